//! Tests a shutdown that meets the founding of the cluster.

mod in_process;

use std::{
    pin::pin,
    sync::{Arc, Barrier},
};

use futures_util::FutureExt as _;
use metastore::{
    config::{ClusterEntry, http_url},
    metrics::Metrics,
    node::Node,
};
use slog::{Drain, Logger, Never, OwnedKVList, Record, o};
use tempfile::TempDir;
use tokio::{runtime::Builder, task::spawn_blocking};

use in_process::{config, free_port};

/// Log that holds the founding between two meetings with the test.
struct HeldFounding(Arc<Barrier>);

impl Drain for HeldFounding {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        if record.msg().to_string().starts_with("founded cluster") {
            self.0.wait();
            self.0.wait();
        }
        Ok(())
    }
}

#[test]
fn a_founding_that_is_under_way_does_not_undo_the_shutdown() {
    let dir = TempDir::with_prefix("metastore-test-").expect("a temporary directory");
    let cluster = [ClusterEntry { id: 1, url: http_url("127.0.0.1", free_port()) }];
    let meeting = Arc::new(Barrier::new(2));
    let logger = Logger::root(HeldFounding(Arc::clone(&meeting)), o!());
    let runtime = Builder::new_multi_thread().enable_all().build().expect("a runtime");
    let node = Node::start(config(1, &cluster, &dir), runtime.handle(), Metrics::new(), logger);
    let node = runtime.block_on(node).expect("a node that starts");
    let handle = node.handle();
    meeting.wait();
    let stopping = Builder::new_current_thread().enable_time().max_blocking_threads(1).build();
    stopping.expect("a runtime").block_on(async {
        let mut shutdown = pin!(node.shutdown());
        let mut has_ended = shutdown.as_mut().now_or_never().is_some();
        // One thread runs all blocking tasks in order. So a shutdown that only joins threads is over.
        spawn_blocking(|| {}).await.expect("no panic");
        has_ended = has_ended || shutdown.as_mut().now_or_never().is_some();
        meeting.wait();
        assert!(!has_ended, "the shutdown has not waited for the founding");
        shutdown.await;
    });
    // Waits for the task of the founding, also if the shutdown has not.
    drop(runtime);
    assert_eq!(handle.status().cluster_id, 0, "the node runs after its shutdown");
}

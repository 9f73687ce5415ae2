//! Tests of the gRPC port beyond the semantics of etcd: plain HTTP on the same port, message sizes,
//! and cleanup after clients that disconnect.

mod frames;
mod large;
mod leader;
mod limits;
mod members;
mod memory;
mod port;
mod reflection;
mod waiting;

use crate::process::{self, Node};
use bytes::Bytes;
use metastore::proto::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, kv_client::KvClient, lease_client::LeaseClient,
    watch_client::WatchClient,
};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

/// Node in a temporary directory of its own. The fields drop in order: the process is killed before
/// its directory is removed.
struct Server {
    node: Node,
    _dir: TempDir,
}

impl Server {
    async fn start(options: &[(&str, &str)]) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let mut node = Node::new(1, dir.path());
        for (option, value) in options {
            node.set(option, *value);
        }
        node.start().await;
        Self { node, _dir: dir }
    }

    /// Opens a new connection.
    async fn channel(&self) -> Channel {
        let url = format!("http://127.0.0.1:{}", self.node.client_port());
        let endpoint = Endpoint::from_shared(url).expect("a URL");
        endpoint.connect().await.expect("a connection")
    }

    async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await).max_decoding_message_size(usize::MAX)
    }

    async fn watch(&self) -> WatchClient<Channel> {
        WatchClient::new(self.channel().await)
    }

    async fn grant(&self) -> i64 {
        let mut leases = LeaseClient::new(self.channel().await);
        let request = LeaseGrantRequest { ttl: 600, id: 0 };
        leases.lease_grant(request).await.expect("a lease").into_inner().id
    }

    /// Returns a sample of the node's metrics, or `None` if it is absent.
    async fn metric(&self, sample: &str) -> Option<f64> {
        let reply = self.node.http().ask(hyper::Method::GET, "/-/metrics", "").await;
        let text = reply.text();
        let value = text.lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' '))?;
        Some(value.parse().expect("a number"))
    }

    /// Returns the number of requests in flight, without the request that reads the metric.
    async fn in_flight(&self) -> f64 {
        let all = self.metric("metastore_http_requests_in_flight").await.expect("the gauge");
        all - 1.0
    }
}

fn put(key: &str, value: impl Into<Bytes>) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: value.into(),
        ..Default::default()
    }
}

fn one(key: &str) -> RangeRequest {
    RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() }
}

/// Returns a range request for all keys.
fn everything() -> RangeRequest {
    RangeRequest { range_end: Bytes::from_static(b"\0"), ..one("\0") }
}

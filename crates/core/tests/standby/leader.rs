//! A site as its leader of one term sees it.

use std::{cell::RefCell, path::PathBuf, rc::Rc, sync::Arc, time::Duration};

use metastore_core::{
    machine::View,
    proto::{Replicate, Replication, command::Op, outcome::Result as Is, replicate::Change},
    standby::{Cluster, Worked},
    storage::memory::MemoryEngine,
};

use super::{
    site::Slot,
    world::{Shared, TICK_MS, until},
};

pub struct Leader {
    world: Shared,
    site: usize,
    term: u64,
    /// The last state that this member has seen. It learns of nothing once it is deposed.
    known: RefCell<Arc<Replication>>,
}

impl Leader {
    pub fn new(world: &Shared, site: usize) -> Self {
        let own = &world.borrow().sites[site];
        let known = RefCell::new(own.machine.replication());
        Self { world: Rc::clone(world), site, term: own.term, known }
    }

    fn leads(&self) -> bool {
        self.world.borrow().sites[self.site].term == self.term
    }
}

impl Cluster for Leader {
    type Engine = MemoryEngine;

    fn id(&self) -> u64 {
        self.world.borrow().sites[self.site].id
    }

    fn client_urls(&self) -> String {
        format!("site {}", self.site)
    }

    fn replication(&self) -> Arc<Replication> {
        if self.leads() {
            self.known.replace(self.world.borrow().sites[self.site].machine.replication());
        }
        Arc::clone(&self.known.borrow())
    }

    fn view(&self) -> View<MemoryEngine> {
        self.world.borrow().sites[self.site].machine.view()
    }

    fn scratch_dir(&self) -> PathBuf {
        self.world.borrow().scratch.path().to_owned()
    }

    async fn confirm(&self) -> Worked<()> {
        if self.leads() { Ok(()) } else { Err("deposed".into()) }
    }

    async fn propose(&self, source_id: u64, change: Change) -> Worked<()> {
        let op = Op::Replicate(Replicate { term: self.term, source_id, change: Some(change) });
        let slot = Slot::default();
        let (is_lost, is_repeated, is_impatient) = {
            let mut world = self.world.borrow_mut();
            (world.fault(3), world.fault(10), world.fault(5))
        };
        // The proposal of a deposed leader may enter the log when that member leads again.
        let copies = usize::from(!is_lost) + usize::from(is_repeated);
        for slot in [Rc::clone(&slot), Slot::default()].into_iter().take(copies) {
            self.world.borrow_mut().sites[self.site].proposals.push_back((op.clone(), slot));
        }
        let limit_ms = if is_impatient { 0 } else { 1_000 };
        until(&self.world, limit_ms, || slot.borrow().is_some()).await;
        match slot.take().and_then(|outcome| outcome.result) {
            Some(Is::Done(_)) => Ok(()),
            other => Err(format!("{other:?}").into()),
        }
    }

    async fn wait(&self, time: Duration, condition: impl Fn(&Replication, u64) -> bool) -> bool {
        let revision = || self.world.borrow().sites[self.site].machine.revision();
        until(&self.world, time.as_millis() as u64, || condition(&self.replication(), revision()))
            .await
    }

    fn elapsed(&self) -> Duration {
        Duration::from_millis(self.world.borrow().now)
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Worked<T> + Send + 'static,
    ) -> Worked<T> {
        let result = work();
        until(&self.world, TICK_MS, || false).await;
        result
    }

    fn warn(&self, _text: &str) {}
}

//! The other site, behind a link that delays and loses requests and answers.

use std::{collections::VecDeque, path::Path, rc::Rc};

use bytes::Bytes;
use metastore_core::{
    machine::{RevisionChanges, View},
    proto::{
        Fence, GrantedLease, KeysChecksum, Replication, SetRole, Successor, Users,
        command::Op,
        mvccpb::{Event, KeyValue, event::EventType},
        outcome::Result as Is,
        set_role::Request,
    },
    standby::{Description, Kind, Link, Source, Watch, WatchMessage, Worked},
    storage::{bolt::Reader, memory::MemoryEngine},
};

use super::{
    site::Site,
    world::{Shared, TICK_MS, until},
};

/// A site as its standby reaches it.
#[derive(Clone)]
pub struct Remote {
    world: Shared,
    site: usize,
    /// Term in which the member that uses this link leads the other site.
    term: u64,
}

impl Remote {
    pub fn new(world: &Shared, site: usize) -> Self {
        Self { world: Rc::clone(world), site, term: world.borrow().sites[1 - site].term }
    }

    /// Carries a message over the link.
    async fn travel(&self) -> Worked<()> {
        let delay = self.world.borrow_mut().dice.pick(&[0, 0, 1, 2]) * TICK_MS;
        until(&self.world, delay, || false).await;
        let mut world = self.world.borrow_mut();
        let is_broken = world.now < world.broken_until || world.fault(3);
        if is_broken || world.sites[self.site].is_stopped {
            Err("no answer".into())
        } else {
            Ok(())
        }
    }

    async fn ask<T>(&self, answer: impl FnOnce(&Site, &Path) -> T) -> Worked<T> {
        self.travel().await?;
        let answer = {
            let world = self.world.borrow();
            answer(&world.sites[self.site], world.scratch.path())
        };
        self.travel().await.map(|()| answer)
    }

    /// Changes the role of the site. The request may also arrive seconds later.
    async fn set_role(&self, request: Request) -> Worked<()> {
        let op = Op::SetRole(SetRole { request: Some(request) });
        {
            let mut world = self.world.borrow_mut();
            if world.fault(200) {
                let due = world.now + world.dice.between(0, 5_000);
                world.late.push((due, self.site, op));
                return Err("no answer".into());
            }
        }
        self.travel().await?;
        let outcome = self.world.borrow_mut().commit(self.site, op);
        self.travel().await?;
        match outcome.result {
            Some(Is::Done(_)) => Ok(()),
            other => Err(format!("{other:?}").into()),
        }
    }

    fn view(&self) -> View<MemoryEngine> {
        self.world.borrow().sites[self.site].machine.view()
    }
}

impl Source for Remote {
    type Link = Self;

    async fn connect(
        &self,
        check: impl Fn(&Description) -> Result<(), String>,
    ) -> Worked<(Self, Description)> {
        let description = self.describe().await?;
        check(&description)?;
        Ok((self.clone(), description))
    }

    async fn is_stopped(&self, _peer_urls: &[String]) -> bool {
        let world = self.world.borrow();
        world.now >= world.broken_until && world.sites[self.site].is_stopped
    }
}

impl Link for Remote {
    type Watch = RemoteWatch;

    fn cluster_id(&self) -> u64 {
        self.world.borrow().sites[self.site].id
    }

    async fn describe(&self) -> Worked<Description> {
        self.ask(|site, _| {
            let (kind, replication) = match site.is_etcd {
                true => (Kind::Etcd, Replication::default()),
                false => (Kind::Metastore, Replication::clone(&site.machine.replication())),
            };
            Description {
                kind,
                cluster_id: site.id,
                revision: site.machine.revision(),
                replication,
            }
        })
        .await
    }

    async fn watch(&self, from: u64) -> Worked<RemoteWatch> {
        self.ask(|site, _| {
            let next = if from == 0 { site.machine.revision() + 1 } else { from };
            let drops_deletions_of = site.is_etcd.then_some(from);
            RemoteWatch { remote: self.clone(), next, drops_deletions_of, arrived: VecDeque::new() }
        })
        .await
    }

    async fn snapshot(&self) -> Worked<Reader> {
        self.ask(|site, scratch| {
            let file = tempfile::tempfile_in(scratch).unwrap();
            let exported = site.machine.view().export(file, scratch, &mut |_| Ok(())).unwrap();
            Reader::from_file(exported.file, Path::new("snapshot")).unwrap()
        })
        .await
    }

    async fn compacted(&self, known: u64) -> Worked<u64> {
        self.ask(|site, _| site.machine.view().compacted().unwrap().max(known)).await
    }

    async fn leases(&self) -> Worked<Vec<i64>> {
        self.ask(|site, _| site.machine.view().leases().unwrap().iter().map(|it| it.id).collect())
            .await
    }

    async fn granted_ttls(&self, ids: &[i64]) -> Worked<Vec<GrantedLease>> {
        self.ask(|site, _| {
            let leases = ids.iter().filter_map(|id| site.machine.view().lease(*id).unwrap());
            leases.map(|lease| GrantedLease { id: lease.id, ttl_s: lease.ttl_s }).collect()
        })
        .await
    }

    async fn users_version(&self, _was_enabled: bool) -> Worked<Bytes> {
        self.ask(|site, _| site.machine.auth().revision().to_string().into()).await
    }

    fn has_auth_revision(&self) -> bool {
        true
    }

    async fn users(&self) -> Worked<Users> {
        self.ask(|site, _| site.machine.auth().export()).await
    }

    async fn checksum(&self) -> Worked<KeysChecksum> {
        self.ask(|site, scratch| {
            let hash = site.machine.view().checksum(0, scratch).unwrap().unwrap().unwrap();
            KeysChecksum { revision: hash.revision, compacted: hash.compacted, hash: hash.hash }
        })
        .await
    }

    async fn fences(&self) -> Worked<Vec<u64>> {
        self.ask(|site, _| site.machine.replication().fences.clone()).await
    }

    async fn raise_fence(&self, fence: Fence) -> Worked<()> {
        if self.world.borrow().sites[1 - self.site].term == self.term {
            let is_new = self.world.borrow_mut().asked_fences.insert(fence.id);
            assert!(is_new, "a fence that the operator may have lifted is raised again");
        }
        self.set_role(Request::RaiseFence(fence)).await
    }

    async fn obeys_fences(&self) -> Worked<bool> {
        self.ask(|_, _| true).await
    }

    async fn lift_fence(&self, fence: u64) -> Worked<()> {
        self.set_role(Request::LiftFence(fence)).await
    }

    async fn hand_over(&self, successor: Successor) -> Worked<()> {
        self.set_role(Request::HandOver(successor)).await
    }

    async fn reachable_peer_urls(&self) -> Worked<Vec<String>> {
        let is_reachable = self.world.borrow_mut().dice.permille(700);
        Ok(Vec::from_iter(is_reachable.then(|| "peer".to_owned())))
    }
}

/// A watch that reads the site's history, and cuts its answers into fragments anywhere.
pub struct RemoteWatch {
    remote: Remote,
    next: u64,
    /// First revision of the watch, if the site drops its deletions once it is compacted there, as
    /// etcd 3.4 does.
    drops_deletions_of: Option<u64>,
    arrived: VecDeque<WatchMessage>,
}

impl RemoteWatch {
    fn receive(&mut self) {
        let Ok(page) = self.remote.view().changes(false, self.next, 400).unwrap() else {
            return self.arrived.push_back(WatchMessage::Compacted);
        };
        self.next = page.next;
        let dropped = self.drops_deletions_of.filter(|revision| *revision == page.compacted);
        let mut events = Vec::new();
        for RevisionChanges { revision, changes } in page.revisions {
            for change in changes {
                let key = change.key;
                let (kind, pair) = match change.record {
                    Some(record) => (EventType::Put, KeyValue::from((key, record))),
                    // The compaction removes the whole life of the key.
                    None if dropped == Some(revision) => {
                        events.retain(|it: &Event| it.kv.as_ref().is_none_or(|it| it.key != key));
                        continue;
                    }
                    None => {
                        let mod_revision = revision.cast_signed();
                        (EventType::Delete, KeyValue { key, mod_revision, ..KeyValue::default() })
                    }
                };
                events.push(Event { r#type: kind.into(), kv: Some(pair), prev_kv: None });
            }
        }
        let rest = events.split_off(self.remote.world.borrow_mut().dice.index(events.len() + 1));
        self.arrived.push_back(WatchMessage::Events { events, is_fragment: true });
        self.arrived.push_back(WatchMessage::Events { events: rest, is_fragment: false });
    }
}

impl Watch for RemoteWatch {
    async fn next(&mut self) -> Worked<WatchMessage> {
        let Remote { world, site, .. } = self.remote.clone();
        loop {
            if self.arrived.is_empty() {
                let has_more = || world.borrow().sites[site].machine.revision() >= self.next;
                until(&world, 500, has_more).await;
            }
            self.remote.travel().await?;
            match self.arrived.pop_front() {
                Some(message) => return Ok(message),
                None => self.receive(),
            }
        }
    }

    fn has_next(&self) -> bool {
        !self.arrived.is_empty()
    }
}

//! Actions of clients, lease keepers and the operator, at either site.

use bytes::Bytes;
use metastore_core::{
    machine::ROOT,
    proto::{
        ChangeAuth, Compact, ExpireLeases, GrantLease, LeaseRenewal, RevokeLease, SetRole, Unit,
        change_auth::Change,
        command::Op,
        etcdserverpb::{
            AuthUserAddRequest, AuthUserGrantRoleRequest, DeleteRangeRequest, PutRequest,
            RequestOp, TxnRequest, request_op::Request as Operation,
        },
        promotion::Step,
        set_role::Request,
    },
};

use super::world::{MAX_FENCE_AGE_MS, World};

/// Number of revisions that a forced promotion skips: more than any run makes.
const SKIPPED: u64 = 1_000_000;

pub fn change_auth(change: Change) -> Op {
    Op::ChangeAuth(ChangeAuth { change: Some(change) })
}

impl World {
    /// Gives the first source its data.
    pub fn fill(&mut self) {
        if self.has_users {
            let add = AuthUserAddRequest { name: ROOT.to_owned(), ..Default::default() };
            let grant = AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
            for change in [Change::AddUser(add), Change::GrantRole(grant), Change::Enable(Unit {})]
            {
                self.commit(0, change_auth(change));
            }
            assert!(self.sites[0].machine.auth().is_enabled());
        }
        while self.sites[0].machine.revision() < 10 {
            self.act_as_client(0);
        }
    }

    fn key(&mut self) -> Bytes {
        vec![b'a' + self.dice.index(8) as u8].into()
    }

    fn put(&mut self) -> PutRequest {
        let value = self.now.to_string().repeat(self.dice.pick(&[1, 20])).into();
        let lease = self.dice.pick(&[0, 0, 0, 1, 2, 3]);
        PutRequest { key: self.key(), value, lease, ..PutRequest::default() }
    }

    fn deletion(&mut self) -> DeleteRangeRequest {
        let range_end = if self.dice.permille(300) { self.key() } else { Bytes::new() };
        DeleteRangeRequest { key: self.key(), range_end, prev_kv: false }
    }

    /// Sends any request to a site. One that is read-only must refuse it.
    pub fn act_as_client(&mut self, site: usize) {
        let view = self.sites[site].machine.view();
        let revision = self.sites[site].machine.revision();
        // A member with a source refuses writes until its cluster is a standby.
        let is_unborn = site == 1 && revision == 1 && self.sites[1].is_writable();
        if is_unborn || self.sites[site].is_stopped {
            return;
        }
        let id = self.dice.between(1, 3).cast_signed();
        let op = match self.dice.index(20) {
            0..=6 => Op::PutRequest(self.put()),
            7 | 8 => Op::DeleteRange(self.deletion()),
            // The deletion may hit the key of a put, so that one revision has it twice.
            9..=12 => {
                let put = Operation::RequestPut(self.put());
                let operations = [put, Operation::RequestDeleteRange(self.deletion())];
                let success = operations.map(|it| RequestOp { request: Some(it) }).to_vec();
                Op::Txn(TxnRequest { success, ..TxnRequest::default() })
            }
            13 | 14 => Op::GrantLease(GrantLease { id, ttl_s: self.dice.pick(&[10, 20]) }),
            15 => Op::RevokeLease(RevokeLease { id }),
            16 => {
                let renewal = view.lease(id).unwrap().map_or(0, |lease| lease.renewal);
                let leases = vec![LeaseRenewal { id, renewal, remaining_s: 0 }];
                Op::ExpireLeases(ExpireLeases { term: self.sites[site].term, leases })
            }
            17 => match self.dice.permille(500) {
                true => change_auth(Change::AddRole(format!("role{id}"))),
                false => change_auth(Change::DeleteRole(format!("role{id}"))),
            },
            _ => {
                let awaited = self.sites[1 - site].machine.revision() + 1;
                let revision = self.dice.pick(&[awaited, awaited, revision, revision * 9 / 10]);
                Op::Compact(Compact { revision })
            }
        };
        self.commit(site, op);
    }

    fn set_role(&mut self, site: usize, request: Request) {
        self.commit(site, Op::SetRole(SetRole { request: Some(request) }));
    }

    /// Lifts an etcd's fence because its standby is silent. The etcd takes a write, and then fails.
    fn give_up_standby(&mut self, source: usize) {
        self.note("lost standby");
        self.was_disarmed = true;
        self.set_role(source, Request::ForceUnfreeze(true));
        let put = Op::PutRequest(PutRequest { lease: 0, ..self.put() });
        self.commit(source, put);
        self.sites[source].is_stopped = true;
    }

    /// Promotes, aborts and forces at any moment, and stops an etcd when the standby says so.
    pub fn act_as_operator(&mut self) {
        let is_standby = |site: &usize| self.sites[*site].machine.replication().following.is_some();
        let Some(standby) = (0..2).find(is_standby) else { return };
        let source = 1 - standby;
        let state = self.sites[standby].machine.replication();
        let promotion = state.following.clone().and_then(|it| it.promotion).unwrap_or_default();
        if self.sites[source].is_etcd {
            let etcd = &self.sites[source].machine;
            // Only an operator who has disarmed the alarm looks at the etcd before stopping it.
            let is_fenced = !self.was_disarmed
                || !etcd.replication().fences.is_empty() && etcd.revision() == promotion.revision;
            if state.step() != Step::Stopping {
                self.sites[source].is_stopped = false;
            } else if self.now > self.linked_at + MAX_FENCE_AGE_MS
                && !self.sites[source].is_stopped
                && self.fault(200)
            {
                return self.give_up_standby(source);
            } else if !is_fenced && promotion.peer_urls.is_empty() {
                self.sites[source].is_stopped = false;
            } else if is_fenced && self.dice.permille(30) {
                self.sites[source].is_stopped = true;
                if promotion.peer_urls.is_empty() {
                    return self.set_role(standby, Request::SourceStopped(true));
                }
            }
        }
        if self.now > 12_000 && self.fault(6) {
            self.set_role(standby, Request::Promote(true));
        } else if state.step() != Step::None && self.fault(6) {
            self.set_role(standby, Request::Promote(false));
        } else if self.now > 20_000 && !self.was_forced && self.fault(1) {
            self.set_role(standby, Request::ForcePromote(SKIPPED));
        } else if state.step() == Step::Draining && self.fault(10) {
            self.was_disarmed = true;
            self.set_role(source, Request::ForceUnfreeze(true));
        }
    }
}

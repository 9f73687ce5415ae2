//! Tracks which protocol versions the other members support.

use std::collections::BTreeMap;

use super::Replica;
use crate::{
    machine::command,
    proto::Command,
    storage::Engine,
    version::{APART, PROTOCOL},
};

/// Newest protocol version that each peer supports, as last reported by the peer.
#[derive(Debug, Default)]
pub(super) struct PeerVersions(BTreeMap<u64, u32>);

impl PeerVersions {
    pub fn heard(&mut self, member: u64, newest: u32) {
        self.0.insert(member, newest);
    }
}

impl<E: Engine> Replica<E> {
    /// Returns why a command may be neither proposed nor forwarded, if so. A member that does not
    /// know the command would have to stop. A leader that does not know a part of it would propose
    /// the rest. A member that has not reported its version may run the oldest one.
    pub(super) fn not_understood(&self, command: &Command) -> Option<String> {
        let needed = command::version_of(command);
        let leader = self.node.raft.leader_id;
        let member = self.members_below(needed).find(|member| self.leads() || *member == leader)?;
        (!mutant!(ProposeUnknown)).then(|| {
            format!(
                "member {member} is not known to support protocol {needed}, which this request \
                 needs; upgrade it or, if it is down, start it"
            )
        })
    }

    /// Returns the minimum protocol version of this leader's payloads. Each version from [`APART`]
    /// on changes what members store, so all of them must support it.
    pub(super) fn payload_version(&self) -> u32 {
        let is_spoken = |version: &u32| self.members_below(*version).next().is_none();
        (APART..=PROTOCOL.newest()).rev().find(is_spoken).unwrap_or(PROTOCOL.oldest())
    }

    /// Returns the other members that are not known to support `protocol`. There are none if an
    /// applied entry needs that protocol: a member without it could not apply the log. So a member
    /// that is down keeps a new leader from nothing that was possible before.
    fn members_below(&self, protocol: u32) -> impl Iterator<Item = u64> {
        let speaks = |id| *self.membership.peer_versions.0.get(&id).unwrap_or(&PROTOCOL.oldest());
        let ids = self.members.members.iter().map(|member| member.id);
        // The oldest protocol is only the default, which no entry has to confirm.
        let is_agreed = (PROTOCOL.oldest() + 1..=self.options.protocol).contains(&protocol);
        ids.filter(move |id| !is_agreed && *id != self.options.id && speaks(*id) < protocol)
    }
}

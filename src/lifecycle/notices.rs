//! Notices, which stop a rival that cannot call back.
//!
//! A side that outranks a rival serves on, because the rival stops. But a firewall or a certificate may
//! keep the winner out of the rival's surveys. So each member of the winner sends its report unasked.
//!
//! The receiver cannot check that the sender has a quorum, and the sender may be a copy that was forced
//! for a drill. So a notice leaves nothing on the disk, and its doubt ends when the notices do.

use super::{Effect, Lifecycle, Report, Survey, advice, standing::outranking};
use crate::proto::{FoundingHello, Members};

/// Last notice from a side that outranks this one.
#[derive(Debug, Clone)]
pub(super) struct RivalNotice {
    pub why: String,
    /// Whether it has come in the present period.
    is_recent: bool,
}

impl Lifecycle {
    /// Notifies the rivals that this side outranks, if it has a quorum.
    pub(super) fn notify_rivals(&self, own: &Report, survey: &Survey, effects: &mut Vec<Effect>) {
        if self.withdrawal.is_some() || !survey.has_quorum(own, Some(own)) {
            return;
        }
        for (url, peer) in survey.reports() {
            if !peer.has_withdrawn() && !peer.is_etcd() && outranking(own, peer).is_some() {
                effects.push(Effect::NotifyRival(url.clone(), Box::new(own.hello.clone())));
            }
        }
        // A cluster with TLS takes no report from the plain URLs of the members before its force.
        // Anybody may listen there, so they get only what proves the force.
        if own.lineage.fork() != 0 {
            let FoundingHello { cluster_id, lineage, .. } = own.hello.clone();
            let origin = own.members().origin.clone();
            let members = Some(Members { cluster_id, origin, ..Members::default() });
            let notice = FoundingHello { cluster_id, lineage, members, ..FoundingHello::default() };
            for contact in self.contacts.iter().filter(|it| !survey.has_asked(&it.url)) {
                effects.push(Effect::NotifyRival(contact.url.clone(), Box::new(notice.clone())));
            }
        }
    }

    /// Keeps a notice for the next surveys, if its side outranks this one. They may find that side, and
    /// then know more.
    pub(super) fn keep_notice(&mut self, rival: &Report) {
        let own = self.own_report();
        if outranking(rival, &own).is_some() {
            self.notice = Some(RivalNotice { why: advice::notified(rival, &own), is_recent: true });
        }
    }

    /// Forgets a notice that was not repeated for a whole period.
    pub(super) fn age_notice(&mut self) {
        let recent = self.notice.take().filter(|notice| notice.is_recent);
        self.notice = recent.map(|notice| RivalNotice { is_recent: false, ..notice });
    }
}

//! Notices, which stop a rival that cannot call back.
//!
//! A side that outranks a rival serves on, because the rival stops. But a firewall or a certificate may
//! keep the winner out of the rival's surveys. So each member of the winner sends its report unasked.
//!
//! The receiver cannot check that the sender has a quorum, and the sender may be a copy that was forced
//! for a drill. So a notice leaves nothing on the disk, and its doubt ends when the notices do.
//!
//! It may also be the side that must stop which makes all calls, and only one of its members may know the
//! rival's URL. That member passes a winner's report on to the others as a notice. Of any other rival
//! it names the URL, and they survey it themselves. They may be unable to call there, so its own report
//! includes that of the rival. Unlike a notice, that needs no period: it ends with the next survey.

use super::{Effect, Lifecycle, Report, Survey, advice, standing::outranking};
use crate::proto::{FoundingHello, Members};

/// Notice that keeps this member in doubt.
#[derive(Debug, Clone)]
pub(super) struct RivalNotice {
    pub why: String,
    /// Whether it has come in the present period.
    is_recent: bool,
}

impl Lifecycle {
    /// Notifies the rivals that this side outranks, if it has a quorum.
    pub(super) fn notify_rivals(&self, own: &Report, survey: &Survey, effects: &mut Vec<Effect>) {
        let has_quorum = survey.has_quorum(own, Some(own)) || mutant!(NotifyWithoutQuorum);
        if self.withdrawal.is_some() || !has_quorum {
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
            let former = self.contacts.iter().filter(|it| own.has_removed(it.id));
            for contact in former.filter(|it| !is_covered(survey, &it.url)) {
                effects.push(Effect::NotifyRival(contact.url.clone(), Box::new(notice.clone())));
            }
        }
    }

    /// Names the rivals with a quorum to the other members of this side, while this one is in doubt.
    pub(super) fn name_rivals(&mut self, own: &Report, survey: &Survey, effects: &mut Vec<Effect>) {
        if self.doubt().is_none() || mutant!(NameNoRival) {
            return;
        }
        let cluster_id = own.hello.cluster_id;
        let peers = || survey.reports().filter(|(_, peer)| peer.hello.cluster_id == cluster_id);
        let rivals = peers().filter(|(_, it)| it.is_rival_of(own) && survey.has_quorum(it, None));
        let rivals = Vec::from_iter(rivals);
        if rivals.is_empty() {
            return;
        }
        let is_equal = |rival: &Report| outranking(rival, own).or(outranking(own, rival)).is_none();
        self.reached_rival = rivals.iter().find(|(_, rival)| is_equal(rival)).map(|(_, rival)| {
            // Two sides would otherwise nest each other's reports without end.
            Box::new(FoundingHello { rival: None, ..rival.hello.clone() })
        });
        let notice = match rivals.iter().find(|(_, rival)| outranking(rival, own).is_some()) {
            // Members that reach a winner stop for good. One outdated flag and a drill must not do that
            // to a whole cluster, so the others only get the notice that the winner would send.
            Some((_, winner)) => winner.hello.clone(),
            // Without a lineage it fits every side, so no receiver takes its sender for a rival.
            None => {
                let rival_urls = rivals.iter().map(|(url, _)| String::clone(url)).collect();
                FoundingHello { cluster_id, rival_urls, ..FoundingHello::default() }
            }
        };
        for (url, _) in peers().filter(|(_, peer)| peer.fits(own) && !peer.has_withdrawn()) {
            effects.push(Effect::NotifyRival(url.clone(), Box::new(notice.clone())));
        }
    }

    /// Keeps the notice of a rival, unless this side outranks it. The next survey acts on it, because it
    /// may find that rival, and then knows more.
    pub(super) fn keep_notice(&mut self, sender: &Report, address: &str) {
        for url in &sender.hello.rival_urls {
            self.note_caller(sender.hello.cluster_id, url.clone(), None);
        }
        // One notice in a period is enough, and several senders would alternate in the log.
        if self.notice.as_ref().is_some_and(|notice| notice.is_recent) {
            return;
        }
        let own = self.own_report();
        let is_rival = self.cluster_id() == Some(sender.hello.cluster_id) && !sender.fits(&own);
        if is_rival && self.can_rank_rivals() && outranking(&own, sender).is_none() {
            let why = advice::notified(sender, &own, address);
            self.notice = Some(RivalNotice { why, is_recent: true });
        }
    }

    /// Forgets a notice that was not repeated for a whole period.
    pub(super) fn age_notice(&mut self) {
        let recent = self.notice.take().filter(|notice| notice.is_recent);
        self.notice = recent.map(|notice| RivalNotice { is_recent: false, ..notice });
    }
}

/// Returns whether a survey has asked a URL, or has found a member at the same address with TLS.
fn is_covered(survey: &Survey, url: &str) -> bool {
    let with_tls = url.replacen("http:", "https:", 1);
    survey.has_asked(url) || matches!(survey.answer(&with_tls), Some(Ok(_)))
}

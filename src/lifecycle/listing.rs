//! Finds the id of a joining member whose flags name only its URLs.
//!
//! A leftover of a force or a restore, or a member that lags, may list those URLs under a former id.
//! A member that took it would wait for a side that never binds it.

use std::collections::BTreeSet;

use super::{Report, Survey, survey::MAX_URLS};
use crate::proto::{Member, Members};

/// Decides whom a joining member asks for its id, and whose answers count.
#[derive(Debug, Default)]
pub struct IdSearch {
    /// URLs of the other members in the flags.
    flag_urls: BTreeSet<String>,
    asked: BTreeSet<String>,
    answers: Survey,
}

impl IdSearch {
    /// Begins a search at the other members in the flags.
    pub fn new(flag_urls: BTreeSet<String>, own_urls: Vec<String>) -> Self {
        Self { flag_urls, asked: own_urls.into_iter().collect(), ..Self::default() }
    }

    /// Returns the URLs to ask now, each only once. Members that only an answer names are asked too, or
    /// their side might seem to have no quorum.
    pub fn take_unasked(&mut self) -> Vec<String> {
        let related = self.related();
        let named = related.running(None).flat_map(Report::listed_urls);
        let urls = self.flag_urls.iter().cloned().chain(named);
        urls.filter(|url| self.asked.len() < MAX_URLS && self.asked.insert(url.clone())).collect()
    }

    /// Adds the answer from a URL.
    pub fn add(&mut self, url: String, report: Report) {
        self.answers.add(url, Ok(report));
    }

    /// Returns the answers from the clusters that the flags name, and from those forced from them. A
    /// machine that only a list names may serve another cluster by now.
    pub fn related(&self) -> Survey {
        let mut related = Survey::default();
        for (url, report) in self.answers.reports() {
            let mut in_flags = self.flag_urls.iter().filter_map(|url| self.answers.running_at(url));
            let is_related = in_flags.any(|named| {
                named.hello.cluster_id == report.hello.cluster_id || report.supersedes(named)
            });
            if is_related || mutant!(TakeIdFromStranger) {
                related.add(url.clone(), Ok(report.clone()));
            }
        }
        related
    }
}

/// Entry of a joining member in the list of a running one.
#[derive(Debug)]
pub struct Listing {
    /// The entry.
    pub own: Member,
    /// The whole list.
    pub members: Members,
    /// Whether a quorum of that side has answered.
    pub has_quorum: bool,
}

impl Listing {
    /// Returns the best entry that `locate` finds in the current lists, each with its sender's URL.
    pub fn find(
        survey: &Survey,
        mut locate: impl FnMut(&str, &Members) -> Option<Member>,
    ) -> Option<Self> {
        let current = survey.reports().filter(|(_, report)| is_current(report, survey));
        let listings = current.filter_map(|(url, report)| {
            let members = with_answering_url(report, url);
            let own = locate(url, &members)?;
            Some(Self { own, members, has_quorum: survey.has_quorum(report, None) })
        });
        // A bound entry is right only if this start is a repeated one.
        listings.max_by_key(|listing| (listing.has_quorum, listing.own.incarnation == 0))
    }

    /// Returns whether a working cluster waits for this member, so that no further answer is needed.
    pub fn is_awaited(&self) -> bool {
        self.has_quorum && self.own.incarnation == 0
    }
}

/// Returns whether a member takes part, has its side's newest list, and is no leftover beside a quorum.
fn is_current(report: &Report, survey: &Survey) -> bool {
    let mut side = survey.side_of(report).filter(|peer| !peer.has_withdrawn());
    let lags = side.any(|peer| peer.hello.applied_index > report.hello.applied_index);
    let mut all_sides = survey.running(Some(report.hello.cluster_id));
    let is_leftover =
        !survey.has_quorum(report, None) && all_sides.any(|peer| survey.has_quorum(peer, None));
    !report.has_no_part()
        && (!lags || mutant!(TakeIdFromOlderList))
        && (!is_leftover || mutant!(TakeIdFromLeftover))
}

/// Returns the members in a report. Adds `url` to those of its sender, because it may not listen at the
/// listed ones yet.
fn with_answering_url(report: &Report, url: &str) -> Members {
    let mut members = report.members().clone();
    let sender = members.members.iter_mut().find(|member| member.id == report.hello.member_id);
    if let Some(sender) = sender.filter(|sender| !sender.has_peer_url(url)) {
        sender.more_peer_urls.push(url.to_owned());
    }
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_asks_a_bounded_number_of_urls_and_each_once() {
        let urls = (0..2 * MAX_URLS).map(|number| format!("http://member-{number}:2380"));
        let mut search = IdSearch::new(urls.collect(), Vec::new());
        assert_eq!(search.take_unasked().len(), MAX_URLS);
        assert_eq!(search.take_unasked(), Vec::<String>::new());
    }
}

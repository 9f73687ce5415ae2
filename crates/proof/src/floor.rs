//! Lower bound of the raft state that a member has confirmed to its peers and must remember.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{
    Failure, Figures, Result,
    process::{DEADLINE, Endpoint, Member, POLL, within},
    report::During,
};

/// Maximum time under load for finding out what a member has confirmed.
const PATIENCE: Duration = Duration::from_secs(3);

/// Content of a member's watermark file: a durable term, and the vote in that term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    /// Raft term.
    pub term: u64,
    /// ID of the member voted for; 0 for none.
    pub vote: u64,
}

impl Mark {
    /// Reads the watermark file in a member's own directory; `None` when there is none.
    ///
    /// # Errors
    /// When the file cannot be read or is too short.
    pub fn read(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join("watermark");
        if !path.exists() {
            return Ok(None);
        }
        let bytes = fs::read(&path).during(format_args!("read {}", path.display()))?;
        // Version, term and vote, eight bytes each.
        let number = |at: usize| {
            let bytes = bytes.get(at..at + 8)?;
            bytes.try_into().ok().map(u64::from_be_bytes)
        };
        Ok(number(8).zip(number(16)).map(|(term, vote)| Self { term, vote }))
    }
}

/// Raft state that a member must still have after any fault.
#[derive(Debug, Clone, Copy, Default)]
pub struct Floor {
    term: u64,
    /// Index up to which the member holds committed entries.
    index: u64,
    mark: Option<Mark>,
}

/// Raft state that a member reports.
#[derive(Debug, Clone, Copy)]
pub struct Standing {
    term: u64,
    last_index: u64,
}

impl Standing {
    /// Starts a member and returns the raft state that it reports. While all others are down or
    /// paused, that is the state on its disk. Returns `None` when the member exits instead.
    ///
    /// # Errors
    /// When the member cannot be started or reports nothing.
    pub async fn of_started(member: &mut Member) -> Result<Option<Self>> {
        member.start()?;
        let start = Instant::now();
        loop {
            if let Some(standing) = member.endpoint().status().await.and_then(|s| Self::read(&s)) {
                return Ok(Some(standing));
            }
            if !member.is_up()? {
                return Ok(None);
            }
            if start.elapsed() >= DEADLINE {
                let (id, log) = (member.id, member.log_tail());
                return Err(Failure::failed(format!("member {id} says nothing:\n{log}")));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Reads a status response. Before a member has read its data, its last index is 0, and the
    /// status is ignored.
    fn read(status: &Value) -> Option<Self> {
        let last_index = status["last_index"].as_u64().filter(|last| *last > 0)?;
        Some(Self { term: status["term"].as_u64()?, last_index })
    }
}

/// A leader's raft state, and its view of one member.
struct Sight {
    leader: u64,
    term: u64,
    commit: u64,
    matched: u64,
}

async fn sight(endpoints: &[Endpoint], id: u64) -> Option<Sight> {
    let mut newest: Option<Sight> = None;
    for endpoint in endpoints {
        let Some(status) = endpoint.status().await else { continue };
        if status["role"] != "leader" {
            continue;
        }
        let peer = status["peers"].as_array()?.iter().find(|peer| peer["id"] == id)?;
        let seen = Sight {
            leader: endpoint.id,
            term: status["term"].as_u64()?,
            commit: status["commit_index"].as_u64()?,
            matched: peer["matched"].as_u64()?,
        };
        if newest.as_ref().is_none_or(|newest| newest.term < seen.term) {
            newest = Some(seen);
        }
    }
    newest
}

impl Floor {
    /// Determines, under load, what member `id` with this directory has confirmed. A member
    /// confirms an entry to a leader only after the leader's term, the member's vote and the entry
    /// are durable. So the content of its watermark file before it confirms one more entry is
    /// durable afterwards.
    ///
    /// Returns `None` when there is no stable leader in time.
    ///
    /// # Errors
    /// When the watermark file cannot be read.
    pub async fn find(id: u64, dir: &Path, endpoints: &[Endpoint]) -> Result<Option<Self>> {
        let mark = Mark::read(dir)?;
        let Some(before) = sight(endpoints, id).await else { return Ok(None) };
        let after = within(PATIENCE, "another confirmed entry", async || {
            let after = sight(endpoints, id).await?;
            (after.matched > before.matched || after.term != before.term).then_some(after)
        });
        let Ok(after) = after.await else { return Ok(None) };
        if (after.leader, after.term) != (before.leader, before.term) {
            return Ok(None);
        }
        // A mark with a newer term than the leader's may not be durable yet.
        let mark = mark.filter(|mark| mark.term <= after.term);
        // Only committed entries are never replaced.
        Ok(Some(Self { term: after.term, index: after.matched.min(after.commit), mark }))
    }

    /// Checks that the watermark file has not gone back behind this state.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn check_mark(&self, id: u64, dir: &Path, figures: &Figures) -> Result<()> {
        let Some(promised) = self.mark else { return Ok(()) };
        let found = Mark::read(dir)?.unwrap_or(Mark { term: 0, vote: 0 });
        let regressed = found.term < promised.term
            || (found.term == promised.term && promised.vote != 0 && found.vote != promised.vote);
        if regressed {
            figures.violation(format!(
                "member {id}: the watermark fell from {promised:?} to {found:?}"
            ));
        }
        figures.count("votes compared", 1);
        Ok(())
    }

    /// Checks that the state reported by a member, which must be cut off from all others, has not
    /// gone back behind this state.
    pub fn check_standing(&self, id: u64, standing: Standing, figures: &Figures) {
        let Standing { term, last_index } = standing;
        if term < self.term || last_index < self.index {
            figures.violation(format!(
                "member {id} came back with term {term} and entries up to {last_index}, after it \
                 had confirmed term {} and entries up to {}",
                self.term, self.index
            ));
        }
        figures.count("terms compared", 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dir: &Path, term: u64, vote: u64) {
        let bytes: Vec<u8> = [1, term, vote].iter().flat_map(|n: &u64| n.to_be_bytes()).collect();
        fs::write(dir.join("watermark"), bytes).expect("a file");
    }

    #[test]
    fn a_watermark_that_goes_back_is_a_violation() {
        let dir = tempfile::tempdir().expect("a directory");
        let floor = Floor { mark: Some(Mark { term: 5, vote: 2 }), ..Floor::default() };
        for (term, vote, fell) in
            [(5, 2, false), (6, 0, false), (5, 1, true), (5, 0, true), (4, 2, true)]
        {
            write(dir.path(), term, vote);
            let figures = Figures::new("test");
            floor.check_mark(1, dir.path(), &figures).expect("a readable mark");
            assert_eq!(figures.violations() > 0, fell, "term {term}, vote {vote}");
        }
        fs::remove_file(dir.path().join("watermark")).expect("a file");
        let figures = Figures::new("test");
        floor.check_mark(1, dir.path(), &figures).expect("nothing to read");
        assert_eq!(figures.violations(), 1, "it is gone");
    }
}

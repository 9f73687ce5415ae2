//! Bootstrap with etcd's command line: the cluster starts once a majority of its founders runs.
//!
//! All ids follow from the flags or from restored data, so every founder can write the initial
//! state by itself. Raft would never notice if these states differed. So a founder takes part only
//! once a majority, or a member of the running cluster, has reported the same *origin*: the hash of
//! the founders and the initial data. Each founder then binds its incarnation through the log, like
//! a member that joins.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{sleep, timeout};

use crate::{
    error::Fatal,
    machine,
    node::Parts,
    proto::{FoundingHello, Members},
    raftlog::{self, FOUNDING_POSITION},
};

/// Pause between two rounds of asking the others.
const PAUSE: Duration = Duration::from_millis(100);

/// Maximum time for an answer. A founder that is down must not delay the others for long.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Meaning of another founder's report.
enum Report {
    /// The founder belongs to the running cluster.
    Runs,
    /// The founder waits with the same origin.
    Agrees,
    /// The founder waits with restored data, and this member has none.
    HasData,
    /// The founder does not count, for this reason.
    Absent(String),
}

impl Parts {
    /// Waits for a majority of the founders, and stores the initial state.
    pub(super) async fn found_by_majority(&self, founders: &Members) -> Result<(), Fatal> {
        let founders = machine::with_origin(founders.clone(), &[]);
        self.await_majority(&founders).await?;
        let name = raftlog::state_dir(FOUNDING_POSITION.index);
        machine::store_founders(&self.data_dir.create_state(&name)?, &founders, FOUNDING_POSITION)?;
        raftlog::found(&self.raft, &self.identity(founders.cluster_id), &name)?;
        let (id, count) = (founders.cluster_id, founders.members.len());
        slog::info!(self.logger, "founded cluster {id:x} with {count} members");
        Ok(())
    }

    /// Waits until a majority of the voters is known to start from the same state as this member.
    ///
    /// # Errors
    /// When the cluster runs already and this member cannot take part in it.
    pub(in crate::node) async fn await_majority(&self, founders: &Members) -> Result<(), Fatal> {
        self.founder.announce(founders.clone());
        let voters = machine::conf_state(founders).voters;
        let others = founders.members.iter().filter(|member| member.id != self.config.id);
        let urls: Vec<_> =
            others.flat_map(|m| m.peer_urls().into_iter().map(|url| (m.id, url))).collect();
        loop {
            let mut answers = FuturesUnordered::new();
            for (id, url) in &urls {
                answers.push(async move { (*id, url, self.ask_founder(founders, *id, url).await) });
            }
            let (mut agreed, mut absent) = (BTreeSet::from([self.config.id]), BTreeSet::new());
            let (mut is_running, mut restored) = (false, None);
            // Every answer counts, because any of them may show that this member lost its data.
            while let Some((id, url, report)) = answers.next().await {
                match report? {
                    Report::Runs => is_running = true,
                    Report::Agrees => agreed.extend([id]),
                    Report::HasData => restored = Some(url),
                    Report::Absent(why) => absent.extend([format!("{url} ({why})")]),
                }
            }
            let count = voters.iter().filter(|id| agreed.contains(id)).count();
            if is_running || (restored.is_none() && count > voters.len() / 2) {
                return Ok(());
            }
            let absent = match restored {
                Some(url) => format!("{url} (it has restored data: restore this member too)"),
                None => Vec::from_iter(absent).join(", "),
            };
            self.warn_waiting(&format!("the cluster is forming: waiting for {absent}"));
            sleep(PAUSE).await;
        }
    }

    async fn ask_founder(&self, founders: &Members, id: u64, url: &str) -> Result<Report, Fatal> {
        match timeout(TIMEOUT, self.client.hello(url)).await {
            Ok(Ok(hello)) => self.judge(founders, id, hello),
            Ok(Err(error)) => Ok(Report::Absent(error.to_string())),
            Err(_) => Ok(Report::Absent("no answer".to_owned())),
        }
    }

    fn judge(&self, founders: &Members, id: u64, hello: FoundingHello) -> Result<Report, Fatal> {
        let absent = |why: &str| Ok(Report::Absent(why.to_owned()));
        let Some(theirs) = hello.members.filter(|members| members.cluster_id != 0) else {
            return absent("it is starting");
        };
        // Whatever its cluster id: the restore may have been given another token.
        if hello.cluster_id == 0 && has_data(&theirs) && !has_data(founders) {
            return Ok(Report::HasData);
        }
        if theirs.cluster_id != founders.cluster_id {
            return absent("cluster ID mismatch: compare --initial-cluster and its token");
        }
        let is_same = theirs.origin == founders.origin;
        if hello.cluster_id == 0 {
            return match (is_same, hello.member_id == id) {
                (true, true) => Ok(Report::Agrees),
                (true, false) => absent("another member answers there"),
                (false, _) => absent("it starts from other data or other names"),
            };
        }
        let own = self.config.id;
        if !is_same {
            return Err(Fatal::new(
                format!("the cluster started from other data or other names than member {own:x}"),
                "to replace that cluster, stop all its members first; to join it, start with an empty \
                 data directory and --initial-cluster-state=existing",
            ));
        }
        let bound = machine::member(&theirs, own).map(|member| member.incarnation);
        if !bound.is_some_and(|bound| bound == 0 || bound == self.founder.incarnation()) {
            return Err(already_bootstrapped(own));
        }
        Ok(Report::Runs)
    }
}

/// Returns whether these founders start from restored or imported data.
fn has_data(founders: &Members) -> bool {
    let listed = Members { origin: Default::default(), ..founders.clone() };
    machine::with_origin(listed, &[]).origin != founders.origin
}

/// Returns the error of a member whose id has had other data.
pub(in crate::node) fn already_bootstrapped(id: u64) -> Fatal {
    Fatal::new(
        format!("member {id:x} has already been bootstrapped with another data directory"),
        format!(
            "run `etcdctl member remove {id:x}` and `etcdctl member add`, then start it with the \
             printed variables and an empty data directory"
        ),
    )
}

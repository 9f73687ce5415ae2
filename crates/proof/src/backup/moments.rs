//! Picks moments of a cluster, restores them, and compares the results with the cluster's own states.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use metastore_harness::{Endpoint, clean_command};
use reqwest::Method;
use serde_json::{Value, json};

use super::s3::{self, S3Server};
use crate::{
    Failure, Figures, Result,
    load::Dice,
    process::{Group, eventually},
};

/// Time for which the members keep moments. It is short, so that they take bases and prune often.
pub(super) const KEEP: Duration = Duration::from_secs(20);

/// Moment with the cluster's own state at it.
pub(super) struct Moment {
    /// Value of `--to`: a revision or a time.
    to: String,
    revision: u64,
    state: State,
}

/// Keys with all their metadata, and the hash of their history.
#[derive(PartialEq)]
struct State {
    keys: Value,
    hash: Value,
}

/// The archive, as the program's commands show it. They reach the server without faults.
pub(super) struct Archive {
    binary: PathBuf,
    server: S3Server,
    /// Time at which the members have last run.
    stopped_at: Instant,
}

impl Archive {
    pub fn new(binary: &Path, server: S3Server) -> Self {
        Self { binary: binary.to_owned(), server, stopped_at: Instant::now() }
    }

    /// Runs `metastore backup`, and returns the lines of its output.
    fn run(&self, arguments: &[&str]) -> Result<Vec<Value>> {
        let mut command = clean_command(&self.binary);
        command.arg("backup").args(arguments).args(["--backup-url", s3::URL, "-o", "json"]);
        let output = command.envs(s3::variables(self.server.address())).output()?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            return Err(Failure::failed(format!("backup {arguments:?}: {errors}")));
        }
        let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        lines.map(|line| line.map_err(|cause| Failure::failed(cause.to_string()))).collect()
    }

    /// Returns the first and the last revision of the only span.
    fn revisions(&self) -> Result<(u64, u64)> {
        match &self.run(&["list"])?[..] {
            [span] => Ok((number(&span["first_revision"]), number(&span["last_revision"]))),
            spans => Err(Failure::failed(format!("the archive has a gap: {spans:?}"))),
        }
    }

    /// Waits until the archive has the cluster's present revision.
    pub async fn wait_current(&self, group: &Group) -> Result<()> {
        let revision = revision(group).await?;
        let is_current = async || self.revisions().ok().filter(|(_, last)| *last >= revision);
        let waited = eventually("a current archive", is_current).await;
        waited.or_else(|late| self.revisions().and(Err(late))).map(drop)
    }

    /// Picks moments, half of them by their time, and then kills the members. They would go on pruning.
    pub async fn choose(
        &mut self,
        group: &mut Group,
        count: u64,
        dice: &mut Dice,
    ) -> Result<Vec<Moment>> {
        group.members_mut().iter_mut().for_each(|member| member.kill());
        self.stopped_at = Instant::now();
        let (first, last) = self.revisions()?;
        group.members_mut().iter_mut().for_each(|member| member.unset("--backup-url"));
        // Nor may they drop log that the archive lacks.
        group.set("--snapshot-count", "100000");
        group.start_all().await?;
        let leader = group.member(group.leader().await?)?.endpoint().clone();
        let mut moments = Vec::new();
        for number in 0..count {
            // The time of the first revision may be before the base.
            let mut revision = dice.between((first + 1).min(last), last);
            let mut to = revision.to_string();
            if number % 2 == 1 {
                to = time_of(&leader, revision).await?;
                let listed =
                    leader.request(Method::GET, &format!("/none?list&at={to}"), "").await?;
                revision = listed.number("x-metastore-revision").unwrap_or_default();
            }
            moments.push(Moment { to, revision, state: state(&leader, revision).await? });
        }
        group.members_mut().iter_mut().for_each(|member| member.kill());
        group.set("--backup-url", s3::URL);
        group.set("--snapshot-count", "50");
        Ok(moments)
    }

    /// Checks that pruning has left each revision that the cluster had within the kept time.
    pub fn check_kept(&self, revisions: &[(Instant, u64)], figures: &Figures) -> Result<()> {
        let (first, _) = self.revisions()?;
        figures.count("series after pruning", u64::from(first > 1));
        let mut kept = revisions.iter().filter(|(time, _)| self.stopped_at - *time < KEEP);
        if let Some((_, revision)) = kept.find(|(_, revision)| *revision < first) {
            figures.violation(format!("revision {revision} is pruned: the span begins at {first}"));
        }
        Ok(())
    }

    /// Restores a moment, starts its member, and compares the states.
    pub async fn check_restore(&self, moment: &Moment, figures: &Figures) -> Result<()> {
        let Moment { to, revision, state: expected } = moment;
        let mut group = Group::on_loopback(&self.binary, 1)?;
        let data_dir = group.dir().join("restored");
        let member = group.member_mut(1)?;
        member.set_data_dir(&data_dir);
        let place = ["--data-dir", &data_dir.to_string_lossy(), "--cluster", &member.peer_url()];
        self.run(&[&["restore", "--to", to, "--bump-revision", "0"], &place[..]].concat())?;
        group.start_all().await?;
        let restored = self::revision(&group).await?;
        if restored != *revision {
            figures.violation(format!("--to {to} gives revision {restored}, not {revision}"));
        } else if state(group.member(1)?.endpoint(), *revision).await? != *expected {
            figures.violation(format!("--to {to} gives other keys than the cluster had"));
        } else {
            figures.count("equal restores", 1);
        }
        Ok(())
    }

    pub fn verify(&self) -> Result<()> {
        self.run(&["verify"]).map(drop)
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

/// Returns the present revision of a cluster.
pub(super) async fn revision(group: &Group) -> Result<u64> {
    let read = async || {
        let member = group.member(group.current_leader().await?).ok()?.endpoint();
        member.request(Method::GET, "/none?list", "").await.ok()?.number("x-metastore-revision")
    };
    eventually("the revision", read).await
}

/// Returns the time of a revision.
async fn time_of(member: &Endpoint, revision: u64) -> Result<String> {
    let path = format!("/?watch&prefix&revision={revision}");
    let mut watch = member.build(Method::GET, &path).send().await.map_err(failed)?;
    let mut text = Vec::new();
    // An empty line is a keep-alive.
    while !text.trim_ascii_start().contains(&b'\n') {
        text.extend(watch.chunk().await.map_err(failed)?.ok_or_else(|| failed("the watch ends"))?);
    }
    let mut lines = serde_json::Deserializer::from_slice(&text).into_iter::<Value>();
    let time = lines.next().and_then(|line| Some(line.ok()?["time"].as_str()?.to_owned()));
    time.ok_or_else(|| failed(format!("revision {revision} has no time: {}", text.escape_ascii())))
}

fn failed(cause: impl ToString) -> Failure {
    Failure::failed(cause.to_string())
}

async fn state(member: &Endpoint, revision: u64) -> Result<State> {
    let ask = async |path, request: Value, field| {
        let reply = member.request(Method::POST, path, request.to_string()).await?;
        if reply.status == 200 { Ok(reply.json()[field].take()) } else { Err(failed(reply.text())) }
    };
    let everything = json!({"key": "AA==", "range_end": "AA==", "revision": revision});
    let keys = ask("/v3/kv/range", everything, "kvs").await?;
    let hash = ask("/v3/maintenance/hashkv", json!({"revision": revision}), "hash").await?;
    Ok(State { keys, hash })
}

/// Makes the kinds of revisions that the ledger does not. Whether they are applied does not matter.
pub(super) async fn churn(group: &Group, dice: &mut Dice) {
    let Some(member) = dice.pick(&group.endpoints()) else { return };
    let deletion = format!("/once-{:05}?prefix", dice.below(50));
    let leased = format!("/leased/{}?ttl=3600", dice.below(5));
    for (method, path) in [(Method::PUT, leased), (Method::DELETE, deletion)] {
        let _outcome = member.request(method, &path, "").await;
    }
}

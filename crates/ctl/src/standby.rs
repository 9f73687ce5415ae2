//! `freeze`, `unfreeze` and `follow status`.

use metastore_proto::{Lag, Replication, SetRole, StandbyQuery, StandbyStatus, set_role::Request};

use crate::{
    client::{Client, Mode},
    error::{Error, Result},
    output::Output,
};

/// Asks a method of metastore's service `Standby` for the role of the cluster.
pub async fn ask(client: &mut Client, mode: Mode) -> Result<StandbyStatus> {
    let method = if mode == Mode::Local { "Status" } else { "Describe" };
    let method = format!("metastore.v1.Standby/{method}");
    client.call(mode, &method, StandbyQuery {}).await.map_err(explain)
}

/// Returns the replication record, or `None` for an etcd or a metastore of an earlier version.
pub async fn replication(client: &mut Client) -> Result<Option<Replication>> {
    match client.call(Mode::Local, "metastore.v1.Standby/Status", StandbyQuery {}).await {
        Ok(StandbyStatus { replication, .. }) => Ok(replication),
        Err(error) if error.is_unsupported() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Changes the role of the cluster, and returns the status after that.
pub async fn change(client: &mut Client, request: Request) -> Result<StandbyStatus> {
    let request = SetRole { request: Some(request) };
    client.call(Mode::Write, "metastore.v1.Standby/Change", request).await.map_err(explain)
}

fn explain(error: Error) -> Error {
    if !error.is_unsupported() {
        return error;
    }
    let what = "the server is an etcd, or a metastore of an earlier version";
    Error::failed(what, "check --endpoints, or upgrade the server")
}

pub async fn freeze(client: &mut Client, out: &mut Output) -> Result<()> {
    let status = change(client, Request::Freeze(true)).await?;
    let revision = status.revision;
    let text = format!("frozen at revision {revision}; `metastore unfreeze` takes writes again");
    out.report(&text, &status.json())
}

#[derive(Debug, Clone, clap::Args)]
pub struct Unfreeze {
    /// Also lift the fences of standbys. If one was promoted, both clusters then take writes.
    #[arg(long)]
    force: bool,
}

impl Unfreeze {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let request =
            if self.force { Request::ForceUnfreeze(true) } else { Request::Freeze(false) };
        out.report("the cluster takes writes", &change(client, request).await?.json())
    }
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum Follow {
    /// Show the role, the lag and the last equal hash; fails if the standby has a problem.
    Status,
}

impl Follow {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let status = ask(client, Mode::Local).await?;
        if out.is_json {
            out.json(&status.json())?;
        } else {
            for (name, value) in facts(&status) {
                out.line(&format!("{name:<10} {value}"))?;
            }
        }
        let following = status.replication.as_ref().and_then(|state| state.following.as_ref());
        if following.is_some_and(|following| following.differs_at != 0) {
            let remedy = "check the source's members; if they are right, keep the standby's data \
                aside, and start it again without data";
            return Err(Error::failed("the keys differ from the source's", remedy));
        }
        match status.problems().first() {
            Some(problem) => {
                Err(Error::failed(problem, "docs/move-from-etcd.md describes standbys"))
            }
            None => Ok(()),
        }
    }
}

/// Returns the lines of the status, each with its name.
fn facts(status: &StandbyStatus) -> Vec<(&'static str, String)> {
    let state = status.replication.clone().unwrap_or_default();
    let mut facts = vec![("role", state.role().to_owned())];
    let Some(following) = &state.following else {
        facts.push(("revision", status.revision.to_string()));
        facts.extend(state.read_only_reason().map(|reason| ("read-only", reason)));
        facts.extend(state.predecessor.map(|it| {
            let how = if it.was_forced { "by force " } else { "" };
            ("promoted", format!("{how}from {} after revision {}", it.urls, it.revision))
        }));
        return facts;
    };
    facts.push(("source", following.urls.clone()));
    if following.has_copy {
        facts.push(("revision", status.revision.to_string()));
        facts.push(("lag", lag(&status.lag.clone().unwrap_or_default())));
    } else {
        let parts = following.staging.map_or(0, |staged| staged.parts);
        facts.push(("copy", format!("not finished, {parts} parts of up to 1 MiB so far")));
    }
    let hashes = match (following.equal_at, following.differs_at) {
        (0, 0) => "not compared yet".to_owned(),
        (equal, 0) => format!("equal at revision {equal}"),
        (0, different) => format!("DIFFERENT at revision {different}"),
        (equal, different) => format!("DIFFERENT at revision {different}, last equal at {equal}"),
    };
    facts.push(("hashes", hashes));
    facts.extend(following.promotion.as_ref().map(|it| ("promotion", it.step().name())));
    facts.extend(status.problems().into_iter().map(|problem| ("problem", problem.to_owned())));
    facts
}

/// Returns a lag in words.
pub fn lag(lag: &Lag) -> String {
    match lag.source_revision {
        0 => format!("unknown, the source has not answered for {} s", lag.seconds),
        _ => format!("{} revisions, {} s", lag.revisions, lag.seconds),
    }
}

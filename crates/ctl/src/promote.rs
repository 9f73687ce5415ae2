//! `promote`: makes a standby writable.
//!
//! The standby's leader takes the steps of a planned promotion, and its log stores them. The command
//! only begins it and shows the steps, so it can be interrupted and repeated at any time.

use std::time::Duration;

use metastore_proto::{Promotion, StandbyStatus, promotion::Step, set_role::Request};
use serde_json::json;

use crate::{
    client::{Client, Mode},
    error::{Error, Result},
    output::{Output, confirm, is_interactive, note},
    quantity::parse_count,
    standby::{ask, change, lag},
};

/// Interval at which the progress is asked for.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The steps of a planned promotion, in order.
const STEPS: [Step; 4] = [Step::Checking, Step::Fencing, Step::Draining, Step::Stopping];

#[derive(Debug, Clone, clap::Args)]
pub struct Promote {
    /// End the promotion in progress, and let the source take writes again.
    #[arg(long, conflicts_with_all = ["force", "source_stopped"])]
    abort: bool,
    /// Confirm that no client reaches the fenced source any more, and finish.
    #[arg(long, conflicts_with = "force")]
    source_stopped: bool,
    /// The source is lost: promote at once, without its last writes.
    #[arg(long)]
    force: bool,
    /// Number of revisions that --force skips; more than the source can have made unseen.
    #[arg(long, value_name = "N", default_value = "1000000000", value_parser = parse_count::<u64>)]
    #[arg(requires = "force", conflicts_with_all = ["abort", "source_stopped"])]
    bump_revision: u64,
    /// Do not ask, and force a promotion even if the source answers.
    #[arg(short, long)]
    yes: bool,
}

impl Promote {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let status = ask(client, Mode::Read).await?;
        let state = status.replication.clone().unwrap_or_default();
        if state.following.is_none() {
            return match state.predecessor {
                Some(_) if self.abort => Err(Error::failed(
                    "the promotion is complete, and cannot be aborted",
                    "docs/move-from-etcd.md describes the way back",
                )),
                Some(_) if state.successor.is_none() => report_promoted(&status, out),
                _ => Err(Error::failed("the cluster is no standby", "check --endpoints")),
            };
        }
        if self.force {
            return self.force(client, out, &status).await;
        }
        let request = match (self.abort, self.source_stopped) {
            (true, _) => Request::Promote(false),
            (_, true) => Request::SourceStopped(true),
            _ => Request::Promote(true),
        };
        let status = change(client, request).await?;
        let status = show_steps(client, out, status).await?;
        let following = status.replication.as_ref().and_then(|state| state.following.as_ref());
        match following {
            None => report_promoted(&status, out),
            Some(_) if self.abort => {
                out.report("no promotion is in progress any more", &status.json())
            }
            Some(following) => {
                // The source is as it was.
                client.has_written = false;
                let what = format!("the promotion was aborted: {}", following.abort_reason);
                Err(Error::failed(what, "the command can be repeated"))
            }
        }
    }

    async fn force(
        &self,
        client: &mut Client,
        out: &mut Output,
        before: &StandbyStatus,
    ) -> Result<()> {
        let behind = before.lag.clone().unwrap_or_default();
        if before.revision.saturating_add(self.bump_revision) <= behind.source_revision {
            let what = format!("the source had reached revision {}", behind.source_revision);
            return Err(Error::usage(what, "raise --bump-revision"));
        }
        if behind.problem.is_empty() && !self.yes {
            let remedy = "promote without --force, or add --yes for a second primary";
            return Err(Error::failed("the source still answers", remedy));
        }
        if !self.yes && is_interactive() {
            let cluster = client.endpoint();
            confirm(&format!("Promote {cluster} without what it lacks ({})?", lag(&behind)))?;
            client.disconnect();
        }
        let status = change(client, Request::ForcePromote(self.bump_revision)).await?;
        let mut object = status.json();
        object["lag_revisions"] = behind.revisions.into();
        object["lag_seconds"] = behind.seconds.into();
        let text = format!(
            "promoted by force at revision {}; last known lag: {}; writes that \
             the source acknowledged after revision {} are lost",
            status.revision,
            lag(&behind),
            status.replication.and_then(|it| it.predecessor).map_or(0, |it| it.revision),
        );
        out.report(&text, &object)
    }
}

fn report_promoted(status: &StandbyStatus, out: &mut Output) -> Result<()> {
    let predecessor = status.replication.clone().and_then(|it| it.predecessor).unwrap_or_default();
    let how = if predecessor.was_forced { " by force" } else { "" };
    let text = format!("promoted{how} after revision {}: send clients here", predecessor.revision);
    out.report(&text, &status.json())
}

/// Shows the steps and the problems of the promotion until it has ended. Returns the status then.
async fn show_steps(
    client: &mut Client,
    out: &mut Output,
    mut status: StandbyStatus,
) -> Result<StandbyStatus> {
    let mut last = Promotion::default();
    let mut shown = Step::None;
    let mut problems = Vec::new();
    loop {
        let following = status.replication.as_ref().and_then(|state| state.following.as_ref());
        let step = match following {
            Some(following) => {
                let Some(promotion) = &following.promotion else { return Ok(status) };
                // A new leader may not reach the ports that show etcd's stop.
                if promotion.peer_urls.len() < last.peer_urls.len() && shown == promotion.step() {
                    shown = Step::None;
                }
                last = promotion.clone();
                promotion.step()
            }
            None => Step::Promoted,
        };
        // Most steps are shorter than the interval.
        let passed =
            STEPS.into_iter().filter(|it| shown != Step::None && shown < *it && *it < step);
        let passed = passed.filter(|_| step != Step::Aborting);
        let current = Some(step).filter(|step| *step != shown && *step != Step::Promoted);
        for new in passed.chain(current) {
            let text = describe(new, (new == step).then_some(&last));
            out.report(&format!("{}: {text}", new.name()), &json!({"step": new.name()}))?;
        }
        out.flush()?;
        shown = step;
        if step == Step::Promoted {
            return Ok(status);
        }
        // The source is expected to fail while it is being stopped.
        let now =
            status.problems().into_iter().filter(|_| step != Step::Stopping || last.hands_over);
        let now: Vec<_> = now.map(str::to_owned).collect();
        now.iter().filter(|problem| !problems.contains(*problem)).for_each(|problem| note(problem));
        if problems.is_empty() && !now.is_empty() && step != Step::Checking {
            note(
                "only if the source is lost for good, end the wait with `metastore promote --force`",
            );
        }
        problems = now;
        tokio::time::sleep(POLL_INTERVAL).await;
        status = ask(client, Mode::Read).await.map_err(|error| {
            Error::failed(error.what, "the promotion goes on; repeat the command to see it")
        })?;
    }
}

/// Returns what happens in a step. `waiting` is the promotion if it is still at that step.
fn describe(step: Step, waiting: Option<&Promotion>) -> String {
    match (step, waiting) {
        (Step::Checking, _) => "comparing the hashes while the source takes writes".to_owned(),
        (Step::Fencing, _) => "making the source refuse writes".to_owned(),
        (Step::Draining, _) => "copying the last revisions, leases and users".to_owned(),
        (Step::Stopping, Some(it)) if !it.hands_over && !it.is_source_stopped => {
            let then = match it.peer_urls.is_empty() {
                true => "then run `metastore promote --source-stopped`",
                false => "which this command notices",
            };
            let revision = it.revision;
            format!("all is copied up to revision {revision}. Stop all of etcd for good, {then}")
        }
        (Step::Stopping, _) => "the source stops serving".to_owned(),
        _ => "lifting the fence".to_owned(),
    }
}

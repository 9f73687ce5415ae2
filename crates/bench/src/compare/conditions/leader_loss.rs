//! Time without acknowledged writes after the leader is lost.

use std::time::{Duration, Instant};

use metastore_bench::{Acknowledged, SteadyWriter};
use rustix::process::Signal;

use super::Trial;
use crate::compare::{
    Result,
    cluster::{Cluster, Setup},
    table::{median, ms},
};

/// Time for which both followers take writes before the loss.
const BEFORE: Duration = Duration::from_millis(200);

/// Time after the signal from which a write surely needs a new leader.
const LOST: Duration = Duration::from_millis(100);

/// Time for which writes are observed once they pass again, because later ones may still stall.
const AFTER: Duration = Duration::from_millis(400);

/// Sends the signal to the leader several times, and restarts it in between.
pub(super) fn measure(trial: &mut Trial, signal: Signal, times: usize) -> Result<()> {
    let mut cluster = trial.start(Setup::default())?;
    let mut of_both = Vec::new();
    let mut of_one = Vec::new();
    for _ in 0..trial.options.pick(times, 1) {
        cluster.start_all()?;
        let puts = lose_leader(&mut cluster, signal)?;
        of_both.push(ms(longest_gap(puts.iter())));
        let of_member = |member| longest_gap(puts.iter().filter(|put| put.member == member));
        of_one.push(ms(of_member(0).max(of_member(1))));
    }
    for (name, gaps) in [("no write acknowledged", of_both), ("none by one of the two", of_one)] {
        trial.record(name, "ms, median", median(&gaps).unwrap_or_default());
        trial.record(name, "ms, longest", gaps.into_iter().fold(0.0, f64::max));
    }
    Ok(())
}

/// Returns the puts that both followers acknowledged around the loss of their leader.
fn lose_leader(cluster: &mut Cluster, signal: Signal) -> Result<Vec<Acknowledged>> {
    let leader = cluster.leader()?;
    let first = cluster.after(leader);
    let followers = [first, cluster.after(first)].map(|at| cluster.endpoint(at));
    let writer = SteadyWriter::start(&followers, cluster.clients())?;
    let wait_for_writes = |cluster: &Cluster, pause: Duration| {
        let moment = Instant::now() + pause;
        cluster.wait_for("writes at both followers", || {
            let puts = writer.acknowledged();
            let wrote = |member| puts.iter().any(|put| put.member == member && put.sent > moment);
            (wrote(0) && wrote(1)).then_some(())
        })
    };
    wait_for_writes(cluster, BEFORE)?;
    if signal == Signal::KILL {
        cluster.kill(leader);
    } else {
        cluster.signal(leader, signal);
    }
    wait_for_writes(cluster, LOST)?;
    wait_for_writes(cluster, AFTER)?;
    cluster.kill(leader);
    Ok(writer.acknowledged())
}

/// Returns the longest time between two successive answers.
fn longest_gap<'a>(puts: impl Iterator<Item = &'a Acknowledged> + Clone) -> Duration {
    let gaps = puts.clone().zip(puts.skip(1)).map(|(put, next)| next.answered - put.answered);
    gaps.max().unwrap_or_default()
}

//! Lag of a standby of metastore behind a distant source, which is either store.

use std::{
    thread,
    time::{Duration, Instant},
};

use metastore_bench::{Options as Load, Workload};

use super::Trial;
use crate::compare::{
    Result, Stop,
    cluster::{Cluster, Setup, Store},
    relay::Relay,
    rows::{self, BUSY},
    table::{median, ms},
};

/// Rate of the steady load, in puts a second.
const STEADY_RATE: u64 = 200;

/// Pause between two samples of the lag.
const SAMPLE_PAUSE: Duration = Duration::from_millis(50);

/// Measures the lag under a steady load, and under the highest that the source takes.
pub(super) fn lag(trial: &mut Trial, round_trip: Duration) -> Result<()> {
    let election_timeout = trial.options.election_timeout();
    let source = trial.start(Setup { election_timeout, ..Setup::default() })?;
    let leader = source.leader()?;
    let relay = Relay::start(source.client_address(leader), round_trip);
    let relay = relay.map_err(|cause| Stop::failed("relay", &cause))?;
    let follow = Some(format!("http://{}", relay.address()));
    let setup = Setup { follow, election_timeout, ..Setup::default() };
    let standby = trial.options.start(Store::Metastore, setup)?;
    for (name, rate) in [("put, 200 a second", Some(STEADY_RATE)), ("put, 256 clients", None)] {
        let load = Load { rate, ..trial.load(&source, leader, Workload::Put, BUSY, 1.0) };
        let writing = thread::spawn(move || rows::run(name, load));
        let mut lags = Vec::new();
        loop {
            // The last sample is taken after the load, and so covers all of it.
            let is_last = writing.is_finished();
            lags.push(sample(&source, leader, &standby)?);
            if is_last {
                break;
            }
            thread::sleep(SAMPLE_PAUSE);
        }
        let puts = writing.join().map_err(|_| Stop::Failed("the writers panicked".into()))??;
        trial.table.note_errors(trial.store, name, &puts.figures);
        trial.record(name, "a second at the source", puts.figures.per_second);
        trial.record(name, "ms of lag, median", median(&lags).unwrap_or_default());
        trial.record(name, "ms of lag, at most", lags.iter().copied().fold(0.0, f64::max));
    }
    Ok(())
}

/// Returns the milliseconds that a member of the standby needs to reach the source's revision.
fn sample(source: &Cluster, leader: usize, standby: &Cluster) -> Result<f64> {
    let begun = Instant::now();
    let revision = source.standing(leader)?.revision;
    let has_it = || standby.standing(0).ok().filter(|own| own.revision >= revision);
    standby.wait_for("the source's revision", has_it)?;
    Ok(ms(begun.elapsed()))
}

//! Cuts the power of members' disks under load.
//!
//! Every member has its own disk, with ext4 in some clusters and XFS in others. A cut affects the
//! disk of a single member, of one member of three, or of all three at once. The process must then
//! exit by itself. The disk is mounted again, which replays its journal, and the member is
//! restarted. Its state is then compared with what it had acknowledged before.

mod flush;
mod leg;

use std::{path::Path, thread};

use rand::RngExt;

use crate::{Failure, Figures, Result, drive::drive, faults::power};
use leg::{Leg, PLANS};

/// Options of the job.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Total number of power cuts.
    #[arg(long, default_value_t = 10)]
    pub cuts: u64,

    /// Seed of the random choices [default: random]. The same seed repeats the same cuts at about
    /// the same moments.
    #[arg(long)]
    pub seed: Option<u64>,

    /// Make all disks ignore syncs. The job must then fail; otherwise it would not notice a missing
    /// sync.
    #[arg(long)]
    pub lying_disks: bool,
}

/// Runs the job. Returns its figures, whether it passed or failed. It must run before anything else
/// starts a process.
///
/// # Errors
/// When the job could not be completed.
pub fn run(binary: &Path, options: &Options) -> Result<Figures> {
    let figures = Figures::new(format!("powercut --cuts {}", options.cuts));
    let seed = options.seed.unwrap_or_else(|| rand::rng().random());
    println!("powercut: seed {seed}");
    figures.require("cuts", options.cuts);
    figures.require("acknowledged writes checked", options.cuts * 10);
    thread::scope(|scope| {
        // On a separate thread, because its mounts are private.
        let job = scope.spawn(|| {
            power::private_mounts()?;
            drive(run_legs(binary, options, seed, &figures))
        });
        job.join().map_err(|_| Failure::failed("the job panicked"))?
    })?;
    Ok(figures)
}

async fn run_legs(binary: &Path, options: &Options, seed: u64, figures: &Figures) -> Result<()> {
    let cuts = options.cuts;
    let legs = PLANS.len() as u64;
    for (number, plan) in (0..).zip(PLANS) {
        // Distribute the cuts evenly.
        let share = cuts / legs + u64::from(number < cuts % legs);
        if share > 0 {
            let mut leg = Leg::new(binary, plan, seed.wrapping_add(number), figures)?;
            if options.lying_disks {
                leg.lie()?;
            }
            match leg.run(share).await {
                Ok(()) => {}
                // With lying disks a failure is expected, so nothing is kept for inspection.
                Err(Failure::Failed(why)) if options.lying_disks => figures.violation(why),
                Err(failure) => {
                    leg.keep();
                    return Err(failure);
                }
            }
            if !options.lying_disks && figures.violations() > 0 {
                leg.keep();
            }
        }
    }
    Ok(())
}

//! Command line of the fault-injection tests.

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, Subcommand};
use metastore_proof::{
    Figures, Result, abuse, backup, chaos, diskfaults, powercut, process::find_binary, upgrade,
};

/// Injects faults into real metastore processes and checks their guarantees.
#[derive(Debug, Parser)]
#[command(version, after_help = "Exit codes: 0 passed, 1 failed, 77 cannot be run here.")]
struct Cli {
    /// Path of the metastore program [default: the one next to this program].
    #[arg(long, global = true, value_name = "PATH")]
    metastore: Option<PathBuf>,

    #[command(subcommand)]
    job: Job,
}

#[derive(Debug, Subcommand)]
enum Job {
    /// Overload a cluster with abusive clients, beside a well-behaved one.
    Abuse(abuse::Options),
    /// Restore random moments from the back-up of a cluster under faults.
    Backup(backup::Options),
    /// Kill, pause and partition the members of a cluster under load.
    Chaos(chaos::Options),
    /// Inject disk faults into members: every kind except power cuts.
    Diskfaults(diskfaults::Options),
    /// Cut the power of members' disks under load.
    Powercut(powercut::Options),
    /// Upgrade the members of a cluster under load.
    Upgrade(upgrade::Options),
}

fn run(cli: Cli) -> Result<Figures> {
    let binary = find_binary(cli.metastore.as_deref())?;
    match cli.job {
        Job::Abuse(options) => abuse::run(&binary, &options),
        Job::Backup(options) => backup::run(&binary, &options),
        Job::Chaos(options) => chaos::run(&binary, &options),
        Job::Diskfaults(options) => diskfaults::run(&binary, &options),
        Job::Powercut(options) => powercut::run(&binary, &options),
        Job::Upgrade(options) => upgrade::run(&binary, &options),
    }
}

fn main() -> ExitCode {
    let verdict = run(Cli::parse()).and_then(|figures| {
        println!("{}", figures.row());
        figures.finish()
    });
    match verdict {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            println!("{failure}");
            ExitCode::from(failure.exit_code())
        }
    }
}

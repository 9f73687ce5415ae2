//! All fuzz targets by name, and how many inputs each must accept and reject.

use std::{
    ops::Range,
    path::{Path, PathBuf},
};

use metastore_proof::{Failure, Result, drive::drive, report::During};

use crate::{
    decoders::{Backups, Commands, Frames, Logs, Messages, Records, Transfers},
    memory,
    requests::{Inside, Requests},
    run::{self, Decoder, Tally},
};

/// Fuzz target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Streams of raft messages.
    Frames,
    /// Raft messages to a running member.
    Messages,
    /// Commands of the raft log.
    Commands,
    /// Records of the databases and the watermark files.
    Records,
    /// Raft databases with one damaged record.
    Logs,
    /// Snapshots received from another member.
    Transfers,
    /// Restoring snapshot files.
    Backups,
    /// Whole requests to a member.
    Requests(Requests),
}

/// Minimum percentages of inputs that must be accepted and rejected. Lower ones would show that the
/// inputs do not reach much code.
type Floors = (u64, u64);

impl Target {
    /// Returns all targets.
    pub fn all() -> Vec<Self> {
        let decoders = [
            Self::Frames,
            Self::Messages,
            Self::Commands,
            Self::Records,
            Self::Logs,
            Self::Transfers,
            Self::Backups,
        ];
        decoders.into_iter().chain(Requests::ALL.map(Self::Requests)).collect()
    }

    /// Returns the target with this name.
    ///
    /// # Errors
    /// When there is none.
    pub fn named(name: &str) -> std::result::Result<Self, String> {
        let all = Self::all();
        let found = all.iter().find(|target| target.name() == name);
        found.copied().ok_or_else(|| {
            let names: Vec<&str> = all.iter().map(|target| target.name()).collect();
            format!("there is no target {name:?}; there are {}", names.join(", "))
        })
    }

    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Frames => "frames",
            Self::Messages => "messages",
            Self::Commands => "commands",
            Self::Records => "records",
            Self::Logs => "logs",
            Self::Transfers => "transfers",
            Self::Backups => "backups",
            Self::Requests(requests) => requests.name(),
        }
    }

    fn floors(self) -> Floors {
        match self {
            Self::Messages => (50, 20),
            Self::Frames | Self::Records | Self::Logs => (25, 25),
            Self::Commands | Self::Transfers | Self::Backups => (10, 25),
            // On a busy machine some responses arrive after the timeout.
            Self::Requests(_) => (4, 25),
        }
    }

    /// Returns the decoder that runs within this process. For whole requests it contains a member,
    /// so that coverage is visible. Returns `None` for peer requests: they contain the cluster ID,
    /// so a kept input would be useless for the next cluster.
    ///
    /// # Errors
    /// When the decoder cannot be created.
    pub fn decoder(self) -> Result<Option<Box<dyn Decoder>>> {
        Ok(Some(match self {
            Self::Frames => Box::new(Frames::new().during("start a runtime")?),
            Self::Messages => Box::new(Messages::new()?),
            Self::Commands => Box::new(Commands::new()?),
            Self::Records => Box::new(Records::new()?),
            Self::Logs => Box::new(Logs::new()?),
            Self::Transfers => Box::new(Transfers::new().during("make a receiver")?),
            Self::Backups => Box::new(Backups::new()?),
            Self::Requests(Requests::Peer) => return Ok(None),
            Self::Requests(requests) => Box::new(Inside::start(requests)?),
        }))
    }

    /// Runs the inputs with these numbers. Whole requests go to a member that runs the program
    /// `binary`.
    ///
    /// # Errors
    /// When the target cannot run here. Failures that inputs cause are in the tally.
    pub fn run(
        self,
        binary: &dyn Fn() -> Result<PathBuf>,
        seed: u64,
        inputs: Range<u64>,
        progress: &mut dyn FnMut(&Tally),
    ) -> Result<Tally> {
        if let Self::Requests(requests) = self {
            let binary = binary()?;
            let binary: &Path = &binary;
            // Generating and sending requests also allocates memory, which must not count for a
            // decoder that is measured at the same time.
            return memory::alone(|| drive(requests.run(binary, seed, inputs, progress)));
        }
        let none = || Failure::failed(format!("nothing reads {}", self.name()));
        let mut decoder = self.decoder()?.ok_or_else(none)?;
        Ok(run::run(decoder.as_mut(), seed, inputs, progress))
    }

    /// Decides whether a run has passed.
    ///
    /// # Errors
    /// When an input failed, fewer inputs ran than were requested, or too few were accepted or
    /// rejected.
    pub fn judge(self, tally: &Tally) -> Result<()> {
        let Tally { asked, ran, accepted, refused, failures, seed, .. } = *tally;
        let name = self.name();
        let mut wrong = Vec::new();
        for finding in &tally.findings {
            wrong.push(format!(
                "{}\n    again: metastore-fuzz --target {name} --seed {seed} --input {}\n    \
                 smaller: {}",
                finding.what, finding.input, finding.minimal
            ));
        }
        if failures > 0 {
            wrong.push(format!("{failures} inputs failed"));
        }
        if ran < asked {
            wrong.push(format!("only {ran} inputs of {asked} were read"));
        }
        // With few inputs, the percentages say little.
        if asked >= 1000 {
            let (most, least) = self.floors();
            for (count, floor, what) in [(accepted, most, "accepted"), (refused, least, "refused")]
            {
                if count * 100 < ran * floor {
                    wrong.push(format!("only {count} of {ran} inputs were {what}"));
                }
            }
        }
        if wrong.is_empty() {
            return Ok(());
        }
        Err(Failure::failed(format!("{name}: {}", wrong.join("\n  "))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::{Finding, Verdict};

    fn tally(accepted: u64, refused: u64) -> Tally {
        let mut tally = Tally::new("frames", 1, 1000);
        (0..accepted).for_each(|_| tally.count(Verdict::Accepted));
        (0..refused).for_each(|_| tally.count(Verdict::Refused));
        tally
    }

    #[test]
    fn missing_one_sided_and_failed_inputs_fail_the_run() {
        let target = Target::Frames;
        assert_eq!(target.judge(&tally(500, 500)), Ok(()));
        let why = |tally: &Tally| target.judge(tally).expect_err("not enough").to_string();
        assert!(why(&tally(499, 500)).contains("only 999 inputs of 1000"));
        assert!(why(&tally(1, 999)).contains("only 1 of 1000 inputs were accepted"));
        assert!(why(&tally(999, 1)).contains("only 1 of 1000 inputs were refused"));
        let mut failed = tally(500, 499);
        let what = "a panic".to_owned();
        failed.fail(Finding { input: 7, what, minimal: String::new() });
        assert!(why(&failed).contains("--target frames --seed 1 --input 7"));
    }

    #[test]
    fn targets_are_found_by_name() {
        for target in Target::all() {
            assert_eq!(Target::named(target.name()), Ok(target));
        }
        assert!(Target::named("nothing").is_err_and(|why| why.contains("frames, messages")));
    }
}

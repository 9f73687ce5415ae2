//! The command `man`, which writes the manual pages.

use std::{fs, io, path::PathBuf};

use clap::{Args, CommandFactory as _};
use clap_mangen::Man;

use super::Cli;
use crate::{config::check_path, error::Fatal};

/// Options of `man`.
#[derive(Debug, Clone, Args)]
pub struct ManArgs {
    /// Write the pages of all commands to this directory instead; it is created if missing.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

impl ManArgs {
    pub(super) fn run(self) -> Result<(), Fatal> {
        let Some(dir) = self.dir else {
            return printed(Man::new(Cli::command()).render(&mut io::stdout()));
        };
        check_path("--dir", &dir)?;
        let written =
            fs::create_dir_all(&dir).and_then(|()| clap_mangen::generate_to(Cli::command(), &dir));
        written.map_err(|cause| {
            let what = format!("cannot write the manual to {}: {cause}", dir.display());
            Fatal::new(what, "check the directory, its permissions and the free space")
        })
    }
}

/// Accepts a reader that ends early, such as a pager.
pub(super) fn printed(outcome: io::Result<()>) -> Result<(), Fatal> {
    match outcome {
        Err(cause) if cause.kind() != io::ErrorKind::BrokenPipe => {
            let what = format!("cannot write to standard output: {cause}");
            Err(Fatal::new(what, "check the free space"))
        }
        _ => Ok(()),
    }
}

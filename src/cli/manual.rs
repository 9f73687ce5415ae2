//! Commands that describe the command line itself: shell completions and manual pages.

use std::{
    fs,
    io::{self, Write as _},
    path::PathBuf,
};

use clap::{
    Args, CommandFactory as _,
    builder::{PossibleValuesParser, TypedValueParser as _},
};
use clap_complete::Shell;
use clap_mangen::Man;

use super::Cli;
use crate::{config::check_path, error::Fatal};

/// Options of `completions`.
#[derive(Debug, Clone, Args)]
pub struct CompletionsArgs {
    /// Shell that reads the script.
    #[arg(value_name = "SHELL", ignore_case = true)]
    #[arg(value_parser = PossibleValuesParser::new(["bash", "zsh", "fish"])
        .try_map(|name| name.to_lowercase().parse::<Shell>()))]
    pub shell: Shell,
}

impl CompletionsArgs {
    pub(super) fn run(self) -> Result<(), Fatal> {
        // The generator panics if it cannot write, so it gets a buffer.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "metastore", &mut script);
        printed(io::stdout().write_all(&script))
    }
}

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
fn printed(outcome: io::Result<()>) -> Result<(), Fatal> {
    match outcome {
        Err(cause) if cause.kind() != io::ErrorKind::BrokenPipe => {
            let what = format!("cannot write to standard output: {cause}");
            Err(Fatal::new(what, "check the free space"))
        }
        _ => Ok(()),
    }
}

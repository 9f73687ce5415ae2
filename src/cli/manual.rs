//! The command `man`, which writes the manual pages.

use std::{fs, io, path::PathBuf};

use clap::{Args, Command, CommandFactory as _};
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
        let command = with_all_help(Cli::command());
        let Some(dir) = self.dir else {
            return printed(Man::new(command).render(&mut io::stdout()));
        };
        check_path("--dir", &dir)?;
        let written =
            fs::create_dir_all(&dir).and_then(|()| clap_mangen::generate_to(command, &dir));
        written.map_err(|cause| {
            let what = format!("cannot write the manual to {}: {cause}", dir.display());
            Fatal::new(what, "check the directory, its permissions and the free space")
        })
    }
}

/// Returns a command whose `-h` hides no option. clap_mangen would list such an option without its
/// text (`option_help` in its `src/render.rs`).
fn with_all_help(command: Command) -> Command {
    command.mut_args(|option| option.hide_short_help(false)).mut_subcommands(with_all_help)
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

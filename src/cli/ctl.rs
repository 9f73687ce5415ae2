//! Joins the commands of the client crate with the options for TLS and the user.

use std::io::{self, Write as _};

use clap::{Arg, ArgMatches, Args as _, Command, FromArgMatches, Subcommand};
use metastore_ctl::{Exit, Operand, Options, candidates, with_help};

use super::ClientArgs;
use crate::error::Fatal;

/// Command of the client, with the options that all of them take.
#[derive(Debug, Clone)]
pub struct ClientCommand {
    command: metastore_ctl::Command,
    options: Options,
    access: ClientArgs,
}

impl ClientCommand {
    /// Runs the command. Ends the process if its exit code is not that of a [`Fatal`].
    pub(super) fn run(self) -> Result<(), Fatal> {
        let access = self.access.into_access(&self.options.cluster.urls())?;
        let Err(error) = self.command.run(&self.options, access) else { return Ok(()) };
        match error.exit {
            Exit::Failed => return Err(Fatal { what: error.what, remedy: error.remedy }),
            Exit::Silent(_) => {}
            // If standard error cannot be written, there is nowhere to report that.
            _ => drop(writeln!(io::stderr(), "metastore: {error}")),
        }
        std::process::exit(error.exit.code())
    }

    /// Returns the keys or members of this command's cluster that begin with `typed`.
    pub(super) fn candidates(self, operand: Operand, typed: &str) -> Vec<String> {
        // A question for the password would garble the line that is being typed.
        if self.access.lacks_password() {
            return Vec::new();
        }
        let access = self.access.into_access(&self.options.cluster.urls());
        access.map(|it| candidates(&self.options, it, operand, typed)).unwrap_or_default()
    }
}

/// Adds options to the innermost commands, which is where the settings reader looks for them.
fn with_options(command: Command, options: &[Arg]) -> Command {
    if command.has_subcommands() {
        command.mut_subcommands(|inner| with_options(inner, options))
    } else {
        command.args(options)
    }
}

impl Subcommand for ClientCommand {
    fn augment_subcommands(program: Command) -> Command {
        let shared = ClientArgs::augment_args(Options::augment_args(Command::new("shared")));
        let options: Vec<_> = shared.get_arguments().cloned().collect();
        let client = metastore_ctl::Command::augment_subcommands(Command::new("client"));
        let commands = client.get_subcommands().cloned();
        program.subcommands(commands.map(|command| with_help(with_options(command, &options))))
    }

    fn augment_subcommands_for_update(program: Command) -> Command {
        Self::augment_subcommands(program)
    }

    fn has_subcommand(name: &str) -> bool {
        metastore_ctl::Command::has_subcommand(name)
    }
}

impl FromArgMatches for ClientCommand {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut innermost = matches;
        while let Some((_, inner)) = innermost.subcommand() {
            innermost = inner;
        }
        Ok(Self {
            command: metastore_ctl::Command::from_arg_matches(matches)?,
            options: Options::from_arg_matches(innermost)?,
            access: ClientArgs::from_arg_matches(innermost)?,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

//! Reads all options from the command line and the environment.
//!
//! Values come from shells, from environment files of Docker, systemd and Compose, and from
//! clipboards. These leave Windows line ends, quotes or comments in the values. This module cleans
//! the values before clap parses them. A new option needs no code here: the `env` attribute of its
//! definition names the variable, and no other module reads the environment.

mod durations;
mod endpoints;
mod placing;
mod typed;
mod value;
mod variables;

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    io::{self, Write as _},
};

use clap::{
    Arg, ArgMatches, Command, CommandFactory as _, FromArgMatches as _,
    builder::Resettable,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};

use super::{Cli, EtcdArgs, completion, etcd::is_etcd};
use crate::error::Fatal;

/// Parsed command line and environment.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Parsed options and command.
    pub cli: Cli,
    /// Warnings about unread variables and about durations without a unit, one line for each.
    pub warnings: Vec<String>,
    /// Options that were set by the environment, each with its variable.
    from_environment: Vec<(String, String)>,
}

/// Reason why there are no settings to run with: an error, or a request for help.
#[derive(Debug)]
pub enum Refusal {
    /// Request for help, or a syntax error; clap prints it.
    Syntax(Box<clap::Error>),
    /// Value that contains quotes, control characters or a comment.
    Value(Fatal),
}

impl From<clap::Error> for Refusal {
    fn from(error: clap::Error) -> Self {
        Self::Syntax(Box::new(error))
    }
}

impl From<Fatal> for Refusal {
    fn from(fatal: Fatal) -> Self {
        Self::Value(fatal)
    }
}

impl Settings {
    /// Returns the settings of this process. Exits the process where clap does: after `--help`, and
    /// with exit code 2 after a syntax error. Also exits after it has answered a shell's completion.
    ///
    /// # Errors
    /// Fails if a value contains quotes, control characters or a comment.
    pub fn of_process() -> Result<Self, Fatal> {
        let mut arguments: Vec<_> = std::env::args_os().collect();
        if arguments.first().is_some_and(|program| is_etcd(program)) {
            arguments.insert(1, "etcd".into());
        }
        if arguments.get(1).is_some_and(|first| first == completion::CALLBACK) {
            std::process::exit(i32::from(!completion::answer(&arguments[2..])));
        }
        spell_as_options(&mut arguments);
        // etcd's flags follow Go's rules, so they bypass clap, and so do its variables.
        let is_for_etcd = arguments.get(1).is_some_and(|command| command == "etcd");
        let unread = if is_for_etcd { arguments.split_off(2) } else { Vec::new() };
        let unread: Result<Vec<_>, _> = unread.into_iter().map(OsString::into_string).collect();
        let unread = unread.map_err(|flag| {
            Fatal::new(format!("{} is not UTF-8", flag.display()), "correct that argument")
        })?;
        match Self::read(arguments, std::env::vars_os().filter(|_| !is_for_etcd)) {
            Ok(mut settings) => {
                if let Some(super::Command::Etcd(EtcdArgs { flags })) = &mut settings.cli.command {
                    flags.extend(unread);
                }
                Ok(settings)
            }
            Err(Refusal::Syntax(error)) => error.exit(),
            Err(Refusal::Value(fatal)) => Err(fatal),
        }
    }

    /// Parses a command line, which begins with the program's name, and an environment. Reads only
    /// the variables of the command that runs, and only those whose option is not on the command
    /// line.
    ///
    /// # Errors
    /// Fails if the command line or the environment is invalid.
    pub fn read(
        arguments: impl IntoIterator<Item = OsString>,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, Refusal> {
        let defined = Cli::command();
        let environment: BTreeMap<_, _> = environment.into_iter().collect();
        let mut line: Vec<_> = arguments.into_iter().collect();
        spell_as_options(&mut line);
        let (command, names) = placing::command_of(&defined, &mut line);
        let typed = line.split_off(names);
        line.extend(typed::clean(command, typed)?);

        let mut parser = without_environment(Cli::command());
        let typed_error = parser.try_get_matches_from_mut(&line).err();
        let found = innermost(&parse_incomplete(&mut parser, &line)?).clone();
        let mut from_environment = Vec::new();
        let known = [known_variables(&defined), vec![endpoints::ENDPOINT]].concat();
        let mut warnings = variables::unknown(&known, &environment);
        for arg in command.get_arguments() {
            let Some((option, variable)) = names_of(arg) else { continue };
            if found.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine) {
                continue;
            }
            let variable = match variable {
                endpoints::ENDPOINTS => endpoints::variable(command, &environment, &mut warnings),
                other => other,
            };
            let Some(set) = environment.get(OsStr::new(variable)) else { continue };
            if variables::is_set_by_orchestrator(variable, &set.to_string_lossy()) {
                continue;
            }
            let set = value::clean(variable, arg, set)?;
            if set.is_empty() {
                continue;
            }
            if !value::is_secret(arg) {
                variables::refuse_comment(variable, &set)?;
            }
            // All earlier arguments have already been parsed, so an error is about this one.
            line.insert(names, with_value(option, &set));
            parse_incomplete(&mut parser, &line).map_err(|error| named(error, variable))?;
            from_environment.push((format!("--{option}"), variable.to_owned()));
        }
        // The usage in a later error would show the options of the variables as if they were required.
        let parsed = parser.try_get_matches_from_mut(&line);
        let mut matches = parsed.map_err(|error| typed_error.unwrap_or(error))?;
        let slips = durations::slips(command, innermost(&matches));
        let cli = Cli::from_arg_matches_mut(&mut matches).map_err(|e| e.format(&mut parser))?;
        // A node and the load generator judge their durations themselves.
        if !matches!(cli.command, None | Some(super::Command::Bench(_))) {
            warnings.extend(slips);
        }
        Ok(Self { cli, warnings, from_environment })
    }

    /// Prints the warnings to standard error, for commands that have no log.
    pub fn print_warnings(&self) {
        for warning in &self.warnings {
            // If standard error cannot be written, there is nowhere to report that.
            let _unheard = writeln!(io::stderr(), "metastore: warning: {warning}");
        }
    }

    /// Adds to an error the variables that set the options it mentions.
    pub fn explain(&self, fatal: Fatal) -> Fatal {
        let text = fatal.to_string();
        let speaks_of = |option: &str| {
            text.match_indices(option).any(|(at, _)| {
                let behind = text[at + option.len()..].chars().next();
                !behind.is_some_and(|c| c == '-' || c.is_ascii_alphanumeric())
            })
        };
        let named: Vec<_> = self
            .from_environment
            .iter()
            .filter(|(option, _)| speaks_of(option))
            .map(|(option, variable)| format!("{variable} sets {option}"))
            .collect();
        if named.is_empty() {
            return fatal;
        }
        Fatal { what: format!("{} ({})", fatal.what, named.join(", ")), ..fatal }
    }
}

/// Rewrites `metastore version` and `metastore help [COMMAND]...` as the options that they stand for.
fn spell_as_options(line: &mut Vec<OsString>) {
    let option = match line.get(1).and_then(|word| word.to_str()).map(str::trim) {
        Some("version") => "--version",
        Some("help") if line.len() == 2 => "-h",
        Some("help") => "--help",
        _ => return,
    };
    line.remove(1);
    line.push(option.into());
}

/// Returns the name and the variable of an option that has both.
fn names_of(arg: &Arg) -> Option<(&str, &str)> {
    Some((arg.get_long()?, arg.get_env()?.to_str()?))
}

fn known_variables(command: &Command) -> Vec<&str> {
    let own = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str());
    own.chain(command.get_subcommands().flat_map(known_variables)).collect()
}

/// Removes the environment variables from a command and its subcommands. Otherwise clap would read
/// them uncleaned, and for a subcommand also those of a node.
fn without_environment(command: Command) -> Command {
    command.mut_args(|arg| arg.env(Resettable::Reset)).mut_subcommands(without_environment)
}

/// Parses a command line that may lack a required option, because a variable can still supply that.
fn parse_incomplete(parser: &mut Command, line: &[OsString]) -> Result<ArgMatches, clap::Error> {
    match parser.try_get_matches_from_mut(line) {
        Err(error) if error.kind() == ErrorKind::MissingRequiredArgument => {
            without_environment(Cli::command()).ignore_errors(true).try_get_matches_from(line)
        }
        parsed => parsed,
    }
}

/// Returns the matches of the innermost subcommand, which is the one that runs.
fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, matches)| innermost(matches))
}

fn with_value(option: &str, value: &OsStr) -> OsString {
    let mut typed = OsString::from(format!("--{option}="));
    typed.push(value);
    typed
}

/// Adds the variable that the value came from to an error.
fn named(mut error: clap::Error, variable: &str) -> clap::Error {
    if let Some(ContextValue::String(option)) = error.get(ContextKind::InvalidArg) {
        let source = ContextValue::String(format!("{option}, set by {variable}"));
        error.insert(ContextKind::InvalidArg, source);
    }
    error
}

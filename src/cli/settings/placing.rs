//! Finds the command of a command line, before or behind its options.

use std::ffi::{OsStr, OsString};

use clap::Command;

use super::typed::{Typed, is_option, is_split, is_switch};

/// Returns the subcommand that a command line names, and the number of arguments before its
/// options, the program's name included. Moves the names of the subcommands before all options,
/// which is where clap expects them.
pub fn command_of<'a>(program: &'a Command, line: &mut [OsString]) -> (&'a Command, usize) {
    let mut command = program;
    let mut names = line.len().min(1);
    while command.has_subcommands() {
        let rest = &mut line[names..];
        let Some(at) = first_operand(command, rest) else { break };
        let found = subcommand(command, &rest[at]);
        let is_moved = match found {
            Some(found) => at == 0 || !definitions(found, &rest[0]).is_empty(),
            // The option is not one of a node, so clap should blame the misspelt command.
            None => Typed::find(command, &rest[0]).is_none(),
        };
        if !is_moved {
            break;
        }
        rest[..=at].rotate_right(1);
        let Some(found) = found else { break };
        rest[0] = found.get_name().into();
        command = found;
        names += 1;
    }
    (command, names)
}

/// Returns the position of the first argument that is neither an option nor the value of one.
/// Returns `None` if there is none, or if an unknown option precedes it.
fn first_operand(command: &Command, arguments: &[OsString]) -> Option<usize> {
    let is_name = |at: usize| arguments.get(at).is_some_and(|it| subcommand(command, it).is_some());
    let mut at = 0;
    while is_option(arguments.get(at)?) {
        let meanings = definitions(command, &arguments[at]);
        let is_attached = meanings.first()?.attached.is_some();
        // `--prefix` is a switch of one command, and takes a value in another.
        let switches = meanings.iter().filter(|typed| is_switch(typed.arg)).count();
        let is_alone = switches == meanings.len() || (switches > 0 && is_name(at + 1));
        at += if is_attached || is_alone { 1 } else { 2 };
        // The rest of a list that the shell has split stays with its option, where it is explained.
        while !is_name(at) && is_split(arguments.get(at - 1)?, arguments.get(at)?) {
            at += 1;
        }
    }
    Some(at)
}

/// Returns the meanings of an option in a command and in all commands below it.
fn definitions<'a>(command: &'a Command, argument: &OsStr) -> Vec<Typed<'a>> {
    let below = command.get_subcommands().flat_map(|inner| definitions(inner, argument));
    Typed::find(command, argument).into_iter().chain(below).collect()
}

fn subcommand<'a>(command: &'a Command, argument: &OsStr) -> Option<&'a Command> {
    command.find_subcommand(argument.to_str()?.trim())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;
    use proptest::{prelude::*, sample::select};

    use super::*;
    use crate::cli::Cli;

    fn placed(program: &Command, line: &str) -> String {
        let mut line: Vec<_> = format!("m {line}").split(' ').map(OsString::from).collect();
        command_of(program, &mut line);
        line[1..].join(OsStr::new(" ")).into_string().unwrap()
    }

    #[test]
    fn commands_move_before_their_options() {
        let program = Cli::command();
        for (typed, expected) in [
            ("--endpoints a:1 -ojson get k", "get --endpoints a:1 -ojson k"),
            ("--user get put get v", "put --user get get v"),
            ("-w json member --user=u list", "member list -w json --user=u"),
            ("--data-dir d snapshot restore f", "snapshot restore --data-dir d f"),
            ("--prefix del k", "del --prefix k"),
            ("--endpoints a:1, b:1 get k", "get --endpoints a:1, b:1 k"),
            ("--endpoints a:1 gte k", "gte --endpoints a:1 k"),
        ] {
            assert_eq!(placed(&program, typed), expected);
        }
        for kept in ["--data-dir get", "--id 1 --data-dir status", "--data-dir d etcd", "--id 1 x"]
        {
            assert_eq!(placed(&program, kept), kept);
        }
    }

    #[test]
    fn no_argument_is_lost() {
        let program = Cli::command();
        let words = ["get", "member", "list", "--user", "-o", "--prefix", "--id", "--", "a,", ",b"];
        proptest!(crate::seeded(), |(mut typed in prop::collection::vec(select(words.to_vec()), 1..6))| {
            let line = placed(&program, &typed.join(" "));
            let mut found: Vec<_> = line.split(' ').collect();
            found.sort_unstable();
            typed.sort_unstable();
            prop_assert_eq!(found, typed);
        });
    }
}

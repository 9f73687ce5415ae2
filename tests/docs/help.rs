//! Checks the help of the commands.

use std::ffi::OsString;

use clap::{Command, CommandFactory as _};
use metastore::cli::{Cli, Settings};

/// Lines of two screens of 80 columns.
const MAX_LINES: usize = 48;

fn check(command: &Command, parents: &str) {
    let path = format!("{parents} {}", command.get_name());
    let help = command.clone().term_width(80).render_help().to_string();
    assert!(help.lines().count() <= MAX_LINES, "{help}");
    for variable in command.get_arguments().filter_map(|arg| arg.get_env()?.to_str()) {
        assert!(help.contains(variable), "{variable} is missing in {help}");
    }
    let examples: Vec<_> =
        help.lines().filter(|line| line.starts_with(&format!("  {path}"))).collect();
    assert!(!examples.is_empty(), "no example in {help}");
    for example in examples {
        let words = shlex::split(example)
            .expect("a line of shell")
            .into_iter()
            .take_while(|word| word != ">");
        let parsed = Settings::read(words.map(OsString::from), []);
        assert!(
            parsed.as_ref().is_ok_and(|settings| settings.warnings.is_empty()),
            "{example}: {parsed:?}"
        );
    }
    for inner in command.get_subcommands() {
        check(inner, &path);
    }
}

#[test]
fn help_of_each_command_is_short_and_has_variables_and_examples_that_parse() {
    let program = Cli::command();
    // `etcd` prints its own help, which `program etcd_command_line::flags` checks.
    let commands: Vec<_> =
        program.get_subcommands().filter(|command| command.get_name() != "etcd").collect();
    assert!(!commands.is_empty());
    for command in commands {
        check(command, "metastore");
    }
}

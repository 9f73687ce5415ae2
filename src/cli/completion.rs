//! Completion for shells. A generated script knows the commands and options. For keys and members it
//! passes the line to `metastore __complete SHELL LINE [WORD]`, which asks the cluster.

use std::{
    env,
    ffi::OsString,
    io::{self, Write as _},
};

use clap::{
    Arg, Args, CommandFactory as _,
    builder::{PossibleValuesParser, TypedValueParser as _},
};
use clap_complete::Shell;
use metastore_ctl::Operand;

use super::{Cli, Command, Settings, manual::printed};
use crate::error::Fatal;

/// First argument with which the scripts call the program. It is no command, so no help lists it.
pub(super) const CALLBACK: &str = "__complete";

/// Options that say how to reach the cluster.
const ACCESS_OPTIONS: [&str; 8] = [
    "endpoints",
    "timeout",
    "cacert",
    "cert",
    "key",
    "user",
    "password",
    "insecure-skip-tls-verify",
];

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
        let mut generated = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "metastore", &mut generated);
        let generated = String::from_utf8_lossy(&generated);
        let script = match self.shell {
            // zsh runs the file as the function itself, so the callback must come before its end.
            Shell::Zsh => {
                let head = "\n_metastore() {\n";
                let callback = include_str!("completion/callback.zsh");
                generated.replacen(head, &format!("{head}{callback}"), 1)
            }
            Shell::Fish => format!("{generated}{}", include_str!("completion/callback.fish")),
            _ => format!("{generated}{}", include_str!("completion/callback.bash")),
        };
        printed(io::stdout().write_all(script.as_bytes()))
    }
}

/// Prints one candidate a line, and nothing if the cluster cannot be asked. Returns whether the
/// last word of the line is a key or a member.
pub(super) fn answer(arguments: &[OsString]) -> bool {
    let argument = |at: usize| arguments.get(at).and_then(|it| it.to_str());
    let Some((mut words, quote)) = argument(1).and_then(split_line) else { return false };
    let typed = words.pop().unwrap_or_default();
    let Some((operand, access)) = operand_after(&words, &typed) else { return false };
    let line = ["metastore", "health"].map(String::from).into_iter().chain(access);
    // The user's own variable comes later, and so replaces this one.
    let short_timeout = [("METASTORE_TIMEOUT".into(), "1s".into())];
    let environment = short_timeout.into_iter().chain(env::vars_os());
    let settings = Settings::read(line.map(OsString::from), environment);
    let Ok(Some(Command::Client(command))) = settings.map(|it| it.cli.command) else { return true };
    for candidate in command.candidates(operand, &typed) {
        let offered = match (argument(0), candidate.strip_prefix(&typed)) {
            // Bash replaces only its own last word, which begins behind a quote, a colon or a `=`.
            (Some("bash"), Some(rest)) => {
                let escaped = escape_for_bash(rest, quote);
                // Readline closes the quote itself, unless the word ends with that character.
                let end = if escaped.ends_with(quote) { quote } else { "" };
                format!("{}{escaped}{end}", argument(2).unwrap_or_default())
            }
            _ => candidate,
        };
        let _shell_is_gone = writeln!(io::stdout(), "{offered}");
    }
    true
}

/// Splits a line up to the cursor into words, of which the last may be empty. Also returns the quote
/// that is still open.
fn split_line(line: &str) -> Option<(Vec<String>, &'static str)> {
    // The added letter keeps an empty last word.
    let closed = |quote| Some((shlex::split(&format!("{line}x{quote}"))?, quote));
    let (mut words, quote) = ["", "'", "\""].into_iter().find_map(closed)?;
    words.last_mut()?.pop();
    Some((words, quote))
}

/// Returns the kind of the operand that follows these words, and their options for the access.
fn operand_after(words: &[String], typed: &str) -> Option<(Operand, Vec<String>)> {
    let program = Cli::command();
    // Options may stand before the command, where they are those of every client command.
    let shared = program.find_subcommand("health")?;
    let mut command = &program;
    let mut access = Vec::new();
    let mut operands = 0;
    let mut takes_options = true;
    let mut words = words.iter().skip(1);
    while let Some(word) = words.next() {
        if takes_options && word == "--" {
            takes_options = false;
        } else if takes_options && word.starts_with('-') && word != "-" {
            let (name, attached) =
                word.split_once('=').map_or((&**word, None), |(a, b)| (a, Some(b)));
            let mut known = shared.get_arguments().chain(command.get_arguments());
            let Some(option) = known.find(|option| is_spelled(option, name)) else { continue };
            let needs_word = option.get_action().takes_values() && !option.is_require_equals_set();
            let value = match attached {
                None if needs_word => Some(words.next()?.as_str()),
                attached => attached,
            };
            if let Some(long) = option.get_long().filter(|long| ACCESS_OPTIONS.contains(long)) {
                access.push(format!("--{long}={}", value.map_or("true".into(), expand)));
            }
        } else if let Some(inner) = command.find_subcommand(word) {
            command = inner;
        } else {
            operands += 1;
        }
    }
    let has_cluster = command.get_arguments().any(|it| it.get_long() == Some("endpoints"));
    if !has_cluster || (takes_options && typed.starts_with('-')) {
        return None;
    }
    let operand = command.get_positionals().nth(operands)?;
    match operand.get_value_names()?.first()?.as_str() {
        "KEY" | "PREFIX" => Some((Operand::Key, access)),
        "MEMBER" => Some((Operand::Member, access)),
        _ => None,
    }
}

fn is_spelled(option: &Arg, word: &str) -> bool {
    let longs = option.get_long().into_iter().chain(option.get_all_aliases().unwrap_or_default());
    let shorts =
        option.get_short().into_iter().chain(option.get_all_short_aliases().unwrap_or_default());
    longs.map(|it| format!("--{it}")).chain(shorts.map(|it| format!("-{it}"))).any(|it| it == word)
}

/// Expands `~/` and an exported `$NAME` at the start of a value, as the shell will.
fn expand(value: &str) -> String {
    let (first, rest) = value.split_at(value.find('/').unwrap_or(value.len()));
    let name = if first == "~" { Some("HOME") } else { first.strip_prefix('$') };
    name.and_then(|name| env::var(name).ok()).map_or(value.to_owned(), |first| first + rest)
}

/// Escapes a text that bash inserts as it is, within this quote.
fn escape_for_bash(text: &str, quote: &str) -> String {
    let escape = |c: char| match (quote, c) {
        ("'", '\'') => r"'\''".to_owned(),
        ("\"", '!') => r#""\!""#.to_owned(),
        ("\"", '"' | '$' | '`' | '\\') => format!("\\{c}"),
        ("", c) if c.is_ascii() && !c.is_alphanumeric() && !"/._-+,".contains(c) => {
            format!("\\{c}")
        }
        _ => c.to_string(),
    };
    text.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn operand(line: &str) -> Option<(Operand, Vec<String>)> {
        let (mut words, _) = split_line(line)?;
        let typed = words.pop()?;
        operand_after(&words, &typed)
    }

    #[test]
    fn the_place_of_a_word_decides_what_is_offered() {
        for line in
            ["m get ", "m rm -y 'a ", "m revert --to 5 a", "m get -- -", "m role grant r read "]
        {
            assert_eq!(operand(line), Some((Operand::Key, Vec::new())), "{line}");
        }
        for line in ["m leader ", "m member rm "] {
            assert_eq!(operand(line), Some((Operand::Member, Vec::new())), "{line}");
        }
        for line in
            ["m ", "m ge", "m get --", "m get --at ", "m put a ", "m backup export ", "m x "]
        {
            assert_eq!(operand(line), None, "{line}");
        }
        let (_, access) = operand("m --endpoint a:1 ls -o json --user=b ").unwrap();
        assert_eq!(access, ["--endpoints=a:1", "--user=b"]);
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn an_inserted_key_is_one_word(key in "[ -~é]{0,12}", quote in "['\"]?") {
            let line = format!("m {quote}{}", escape_for_bash(&key, &quote));
            prop_assert_eq!(split_line(&line).map(|(words, _)| words), Some(vec!["m".into(), key]));
        }
    }
}

//! Checks that the commands in the manual parse. None of them is carried out.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    process::{Command, Output},
};

use clap::error::ErrorKind;
use metastore::cli::{Refusal, Settings};
use metastore_harness::testing::metastore;

use super::page::{Page, assert_none, pages, read, root};

type Verdict = Result<(), String>;

/// Shell variables that a page has set so far.
type Variables = BTreeMap<String, String>;

fn verdict(output: &Output) -> Verdict {
    output.status.success().then_some(()).ok_or(String::from_utf8_lossy(&output.stderr).into())
}

/// Checks a command line of the program. A mention within a sentence may be incomplete.
fn check_metastore(line: &[&str], environment: &[(&str, &str)], is_mention: bool) -> Verdict {
    let environment = environment.iter().map(|(name, value)| (name.into(), value.into()));
    match Settings::read(line.iter().map(OsString::from), environment) {
        Ok(settings) => settings.warnings.into_iter().next().map_or(Ok(()), Err),
        Err(Refusal::Value(fatal)) => Err(fatal.to_string()),
        Err(Refusal::Syntax(error)) => match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(()),
            ErrorKind::MissingRequiredArgument
            | ErrorKind::MissingSubcommand
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                if is_mention =>
            {
                Ok(())
            }
            _ => Err(error.to_string()),
        },
    }
}

fn check_make(arguments: &[&str]) -> Verdict {
    let makefile = read("Makefile");
    let is_known = |word: &str| match word.split_once('=') {
        Some((name, _)) => {
            [format!("$({name})"), format!("({name}=")].iter().any(|usage| makefile.contains(usage))
        }
        None => word.starts_with('-') || makefile.contains(&format!("\n{word}:")),
    };
    let unknown = arguments.iter().find(|word| !is_known(word));
    unknown.map_or(Ok(()), |word| Err(format!("the Makefile has no {word}")))
}

fn check_cargo(arguments: &[&str]) -> Verdict {
    let exists = |name: &str| {
        let has = |suites: &str| {
            [".rs", "/main.rs"]
                .iter()
                .any(|end| root().join(format!("{suites}/{name}{end}")).exists())
        };
        ["tests", "crates/core/tests", "crates/ctl/tests"].into_iter().any(has)
    };
    let unknown = arguments.windows(2).find(|pair| pair[0] == "--test" && !exists(pair[1]));
    unknown.map_or(Ok(()), |pair| Err(format!("there is no test {}", pair[1])))
}

/// Checks a simple command, and records the variables that it sets.
fn check_command(words: &[String], variables: &mut Variables, is_mention: bool) -> Verdict {
    let is_redirection = |word: &str| word.trim_start_matches('2').starts_with(['<', '>']);
    let words: Vec<_> = words
        .iter()
        .map(String::as_str)
        .skip_while(|word| matches!(*word, "export" | "sudo" | "exec" | "do" | "then"))
        .take_while(|word| *word != "…" && !word.ends_with("...") && !is_redirection(word))
        .collect();
    let environment: Vec<_> = words.iter().map_while(|word| word.split_once('=')).collect();
    let line = &words[environment.len()..];
    let Some((program, arguments)) = line.split_first() else {
        variables.extend(environment.iter().map(|&(name, value)| (name.into(), value.into())));
        return Ok(());
    };
    match (program.rsplit('/').next().unwrap_or(program), arguments) {
        // With `--version`, the program reads etcd's flags and starts no member.
        ("metastore", ["etcd", flags @ ..]) | ("etcd", flags)
            if flags.first().is_some_and(|flag| flag.starts_with('-')) =>
        {
            verdict(&metastore(&[&["etcd", "--version"], flags].concat()))
        }
        ("metastore", _) => check_metastore(line, &environment, is_mention),
        ("make", _) => check_make(arguments),
        ("cargo", _) => check_cargo(arguments),
        _ => Ok(()),
    }
}

fn check_lines(code: &str, variables: &mut Variables, is_mention: bool) -> Vec<String> {
    let mut findings = Vec::new();
    for line in code.replace("\\\n", "").lines() {
        // In reverse order, `$AB` is replaced before `$A`.
        let expanded = variables
            .iter()
            .rev()
            .fold(line.to_owned(), |line, (name, value)| line.replace(&format!("${name}"), value));
        // A quotation over several lines does not split; `bash -n` checks it.
        let words = shlex::split(&expanded.replace("; ", " ; ")).unwrap_or_default();
        for command in words.split(|word| matches!(word.as_str(), "|" | "||" | "&" | "&&" | ";")) {
            let finding = check_command(command, variables, is_mention).err();
            findings.extend(finding.map(|why| format!("{line}\n    {why}")));
        }
    }
    findings
}

fn wrong_commands(page: &Page) -> Vec<String> {
    let mut findings = Vec::new();
    // The installation guide has its reader set this one on each machine.
    let mut variables = Variables::from([("ID".to_owned(), "2".to_owned())]);
    for script in &page.scripts {
        let output = Command::new("bash").args(["-n", "-c", script]).output().expect("run bash");
        findings.extend(verdict(&output).err().map(|why| format!("{script}    {why}")));
    }
    for block in page.scripts.iter().chain(&page.blocks) {
        findings.extend(check_lines(block, &mut variables, false));
    }
    for span in &page.spans {
        findings.extend(check_lines(span, &mut variables, true));
    }
    findings.iter().map(|finding| format!("{}: {finding}", page.path)).collect()
}

#[test]
fn every_command_parses() {
    assert_none("wrong commands", &pages().iter().flat_map(wrong_commands).collect::<Vec<_>>());
}

#[test]
fn wrong_commands_are_found() {
    for script in [
        "metastore --id 1 \\\n  --no-such-option",
        "true && target/debug/metastore snapshot status",
        "METASTORE_PORT=many metastore",
        "etcd --no-such-flag",
        "make nothing",
        "make sim NOTHING=1",
        "cargo test --test nothing",
        "curl 'unclosed",
    ] {
        let page = Page::parse("a.md", &format!("```sh\n{script}\n```"));
        assert_eq!(wrong_commands(&page).len(), 1, "{script}");
    }
}

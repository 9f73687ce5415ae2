//! Runs commands of the program that end by themselves.

use std::process::Output;

use super::binary;
use crate::clean_command;

/// Runs a command of the program to its end.
pub fn metastore(arguments: &[&str]) -> Output {
    clean_command(binary()).args(arguments).output().expect("the program starts")
}

/// Runs a command that must succeed. Returns its standard output.
///
/// # Panics
/// When the command fails.
pub fn report(arguments: &[&str]) -> String {
    let output = metastore(arguments);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {errors}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Parses output with one JSON value in each line.
///
/// # Panics
/// When a line is no JSON.
pub fn json_lines(text: &str) -> Vec<serde_json::Value> {
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Runs a command that must fail. Returns its one-line error message.
///
/// # Panics
/// When the command succeeds, or the message names no remedy.
pub fn refusal(arguments: &[&str]) -> String {
    let output = metastore(arguments);
    let text = String::from_utf8(output.stderr).expect("UTF-8");
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
    assert!(text.starts_with("metastore: ") && text.matches('\n').count() == 1, "{text}");
    assert!(text.contains("; "), "it does not say what to do: {text}");
    text
}

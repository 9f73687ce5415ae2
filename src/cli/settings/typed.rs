//! Cleans the arguments of a command line before clap parses them.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt as _,
    path::Path,
};

use clap::{Arg, Command, error::ErrorKind};
use metastore_ctl::takes_raw_operands;

use super::{Refusal, value, with_value};
use crate::{config::printable, error::Fatal};

/// Dashes that word processors and web pages insert instead of `--`.
const DASHES: &[char] = &['\u{2010}', '\u{2011}', '\u{2012}', '–', '—', '\u{2015}', '−'];

/// Returns the arguments that follow a command's name, each option joined to its value by `=`.
/// Leaves unknown options unchanged, so that clap refuses them.
///
/// # Errors
/// Fails if a value contains quotes or control characters, or if a space has split a list.
pub fn clean(command: &Command, typed: Vec<OsString>) -> Result<Vec<OsString>, Refusal> {
    let mut line = Vec::new();
    let mut typed = typed.into_iter().peekable();
    while let Some(argument) = typed.next() {
        if argument == "--" {
            line.push(argument);
            for operand in typed.by_ref() {
                line.push(clean_operand(command, operand)?);
            }
        } else if let Some(Typed { arg, name, attached }) = Typed::find(command, &argument) {
            if is_switch(arg) {
                let next = typed.next_if(|next| attached.is_none() && is_answer(command, next));
                line.extend(switch(arg, name, attached.or(next), argument));
            } else {
                // If the next argument is an option, the value of this one is missing.
                let value = attached.or_else(|| typed.next_if(|next| !is_option(next)));
                let source = format!("--{name}");
                if let Some((value, next)) = value.as_ref().zip(typed.peek()) {
                    refuse_split_list(command, &source, value, next)?;
                }
                line.push(match value {
                    Some(value) => with_value(name, &value::clean(&source, arg, &value)?),
                    None => source.into(),
                });
            }
        } else if is_option(&argument) {
            line.push(argument.to_str().map_or(argument.clone(), |text| value::trim(text).into()));
        } else {
            line.push(clean_operand(command, argument)?);
        }
    }
    Ok(line)
}

/// Returns whether two arguments may be one list that the shell has split at a space beside a comma.
pub fn is_split(before: &OsStr, behind: &OsStr) -> bool {
    let has_comma = before.as_bytes().ends_with(b",") || behind.as_bytes().starts_with(b",");
    has_comma && !is_option(behind)
}

/// Refuses a list that the shell has split at a space beside a comma, as in `--cluster A, B`.
fn refuse_split_list(
    command: &Command,
    option: &str,
    value: &OsStr,
    next: &OsStr,
) -> Result<(), clap::Error> {
    let rest = printable(&next.to_string_lossy());
    // A comma at the end of a list is allowed, so an operand may follow it.
    let port = rest.trim_end_matches([',', '/']).rsplit_once(':').map(|(_, port)| port);
    let is_address = rest.contains("://") || port.is_some_and(|port| port.parse::<u16>().is_ok());
    let is_endpoint = is_address && option == "--endpoints";
    let may_be_operand = command.get_positionals().next().is_some() && !is_endpoint;
    if !is_split(value, next) || may_be_operand {
        return Ok(());
    }
    let text = format!(
        "the value of {option} ends at the space before `{rest}`; remove the spaces beside the \
         commas, or put the whole list in quotes\n"
    );
    Err(clap::Error::raw(ErrorKind::UnknownArgument, text))
}

/// Option as it was typed.
pub struct Typed<'a> {
    /// Definition of the option.
    pub arg: &'a Arg,
    name: &'a str,
    /// Value after `=`, or directly after a short option's letter.
    pub attached: Option<OsString>,
}

impl<'a> Typed<'a> {
    /// Returns the option of a command that an argument names, by any of its spellings.
    pub fn find(command: &'a Command, argument: &OsStr) -> Option<Self> {
        let bytes = argument.as_bytes();
        let (arg, attached) = match bytes.strip_prefix(b"--") {
            Some(long) => {
                let mut parts = long.splitn(2, |byte| *byte == b'=');
                let name = value::trim(std::str::from_utf8(parts.next()?).ok()?);
                let is_meant = |arg: &&Arg| {
                    arg.get_long() == Some(name)
                        || arg.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
                };
                (command.get_arguments().find(is_meant)?, parts.next())
            }
            None => {
                let (letter, behind) = bytes.strip_prefix(b"-")?.split_first()?;
                let letter = char::from(*letter);
                let is_meant = |arg: &&Arg| {
                    arg.get_short() == Some(letter)
                        || arg
                            .get_all_short_aliases()
                            .is_some_and(|aliases| aliases.contains(&letter))
                };
                let behind = behind.strip_prefix(b"=").unwrap_or(behind);
                let attached = (!behind.is_empty()).then_some(behind);
                (command.get_arguments().find(is_meant)?, attached)
            }
        };
        let attached = attached.map(|value| OsStr::from_bytes(value).to_owned());
        Some(Self { arg, name: arg.get_long()?, attached })
    }
}

/// Returns whether clap treats an argument as an option. `-` alone is a file.
pub fn is_option(argument: &OsStr) -> bool {
    argument.as_bytes().starts_with(b"-") && argument != "-"
}

/// Returns whether an option is a switch, which needs no value.
pub fn is_switch(arg: &Arg) -> bool {
    !arg.get_action().takes_values() || arg.is_require_equals_set()
}

/// Returns whether the argument after a switch is its value. If the command takes operands, only
/// `true` and `false` are, because any other word may be a file name. If the operands are keys or
/// values, no word is.
fn is_answer(command: &Command, argument: &OsStr) -> bool {
    let has_operands = command.get_positionals().next().is_some();
    let text = argument.to_str().map(value::trim).unwrap_or_default();
    let is_plain = text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false");
    (is_plain && !takes_raw_operands(command)) || (!has_operands && to_bool(text).is_some())
}

/// Returns the argument for a switch with this value, or `None` if the value turns the switch off.
fn switch(arg: &Arg, name: &str, answer: Option<OsString>, typed: OsString) -> Option<OsString> {
    let text = answer.as_ref().map(|answer| answer.to_str().map(value::trim).unwrap_or_default());
    match text {
        None => Some(format!("--{name}").into()),
        Some(text) if arg.get_action().takes_values() => Some(with_value(name, text.as_ref())),
        Some(text) => match to_bool(text) {
            Some(true) => Some(format!("--{name}").into()),
            Some(false) => None,
            None => Some(typed),
        },
    }
}

/// Parses a boolean like clap's `BoolishValueParser`.
fn to_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" | "t" | "true" | "on" | "1" => Some(true),
        "n" | "no" | "f" | "false" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Cleans an operand: the name of a file or of a workload. Keys and values stay as they are.
fn clean_operand(command: &Command, operand: OsString) -> Result<OsString, Fatal> {
    // An existing file is meant, whatever its name looks like.
    if takes_raw_operands(command) || operand.is_empty() || Path::new(&operand).exists() {
        return Ok(operand);
    }
    let text = operand.to_string_lossy();
    if value::trim(&text).is_empty() {
        // A backslash before white space does not continue the line, so the shell has run the next
        // lines as another command.
        return Err(Fatal::new(
            format!("the argument `{}` is only white space", printable(&text)),
            "remove everything after the last backslash of the line, such as a Windows line ending",
        ));
    }
    if let Some(name) = text.strip_prefix(DASHES) {
        let name = name.trim_start_matches(DASHES).escape_debug();
        return Err(Fatal::new(
            format!("`{}` begins with a typographic dash", printable(&text)),
            format!("type --{name}"),
        ));
    }
    match command.get_positionals().next() {
        Some(arg) => value::clean(&format!("the operand {}", arg.get_id()), arg, &operand),
        None => Ok(value::trim(&text).into()),
    }
}

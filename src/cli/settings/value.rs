//! Removes white space around values, and refuses values that contain quotes or control characters.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
};

use clap::Arg;

use crate::{config::printable, error::Fatal};

/// Quotes. Shells remove them, but environment files for Docker and systemd keep them. Word
/// processors replace the first two by the others.
const QUOTES: &[char] = &['"', '\'', '`', '“', '”', '„', '‘', '’', '‚', '«', '»'];

/// Returns a value without the white space and line ends around it. `source` names the option,
/// operand or variable for error messages.
///
/// A secret loses only line ends behind it, and is never part of an error.
///
/// # Errors
/// Fails if the value is quoted or contains control characters. No other option accepts either.
pub fn clean(source: &str, arg: &Arg, value: &OsStr) -> Result<OsString, Fatal> {
    if is_secret(arg) {
        let end = value.as_bytes().iter().rposition(|byte| !matches!(byte, b'\r' | b'\n'));
        return Ok(OsStr::from_bytes(&value.as_bytes()[..end.map_or(0, |end| end + 1)]).to_owned());
    }
    let Some(text) = value.to_str() else { return clean_bytes(source, value) };
    let text = trim(text);
    if text.starts_with(QUOTES) || text.ends_with(QUOTES) {
        return Err(Fatal::new(
            format!("`{}` in {source} contains its quotes", printable(text)),
            "leave the quotes out; a shell removes them, docker --env-file does not",
        ));
    }
    // In a list, line ends next to commas count as white space.
    if let Some(control) = text.split(',').flat_map(|part| trim(part).chars()).find(is_control) {
        return Err(spoiled(source, value, control));
    }
    Ok(canonical(arg, text).into())
}

/// Returns whether the value of an option is a secret, as its attribute `hide_env_values` says.
pub fn is_secret(arg: &Arg) -> bool {
    arg.is_hide_env_values_set()
}

/// Removes white space and zero-width characters from both ends of a text. Editors and web pages
/// leave the latter there.
pub fn trim(text: &str) -> &str {
    let is_mark = |c| matches!(c, '\u{feff}' | '\u{200b}'..='\u{200d}' | '\u{2060}');
    text.trim_matches(|c: char| c.is_whitespace() || is_mark(c))
}

/// Returns the option's own spelling of a value that differs from it only in letter case.
fn canonical(arg: &Arg, text: &str) -> String {
    let known = arg.get_possible_values();
    let meant = known.iter().find(|known| known.matches(text, true));
    meant.map_or_else(|| text.to_owned(), |known| known.get_name().to_owned())
}

/// Cleans a file name that is not valid UTF-8.
fn clean_bytes(source: &str, value: &OsStr) -> Result<OsString, Fatal> {
    let bytes = value.as_bytes().trim_ascii();
    match bytes.iter().find(|byte| byte.is_ascii_control()) {
        Some(control) => Err(spoiled(source, value, char::from(*control))),
        None => Ok(OsString::from_vec(bytes.to_owned())),
    }
}

fn is_control(c: &char) -> bool {
    c.is_control()
}

fn spoiled(source: &str, value: &OsStr, control: char) -> Fatal {
    let shown = value.to_string_lossy();
    let name = match control {
        '\r' | '\n' => "a line break".to_owned(),
        '\t' => "a tab".to_owned(),
        _ => format!("the control character {}", control.escape_debug()),
    };
    let what = format!("`{}` in {source} contains {name}", printable(&shown));
    Fatal::new(what, "type it again, on one line")
}

#[cfg(test)]
mod tests {
    use clap::builder::PossibleValuesParser;
    use proptest::prelude::*;

    use super::*;

    fn cleaned(value: &str) -> Result<String, String> {
        let arg = Arg::new("x").value_parser(PossibleValuesParser::new(["info", "debug"]));
        let value = clean("--x", &arg, OsStr::new(value)).map_err(|fatal| fatal.to_string());
        value.map(|value| value.into_string().expect("UTF-8"))
    }

    #[test]
    fn white_space_and_byte_order_marks_are_trimmed() {
        for value in ["info", "info\r", " info\r\n", "\u{feff}info", "INFO", "\u{a0}Info\t"] {
            assert_eq!(cleaned(value).as_deref(), Ok("info"), "{value:?}");
        }
        assert_eq!(cleaned(" \r\n").as_deref(), Ok(""));
        assert_eq!(cleaned("/My Data/x").as_deref(), Ok("/My Data/x"));
        assert_eq!(cleaned("a,\r\n  b").as_deref(), Ok("a,\r\n  b"), "a list on two lines");
    }

    #[test]
    fn secrets_are_used_as_given() {
        let arg = Arg::new("password").hide_env_values(true);
        for (value, kept) in [("\"a b\" # c ", "\"a b\" # c "), ("a\r\n", "a"), ("\n", "")] {
            let value = clean("--password", &arg, OsStr::new(value)).expect("any value");
            assert_eq!(value, kept);
        }
    }

    #[test]
    fn quotes_and_control_characters_are_named() {
        for (value, reason) in [
            (r#""/x/store""#, r#"`"/x/store"` in --x contains its quotes"#),
            (r#""/x/my store"/1"#, "contains its quotes"),
            ("'1'", "contains its quotes"),
            ("“1”", "contains its quotes"),
            ("a\nb", r"`a\nb` in --x contains a line break"),
            ("a\u{1b}[200~b", "contains the control character"),
            ("a\0b", "contains the control character"),
            ("a\tb", "contains a tab"),
        ] {
            let refusal = cleaned(value).expect_err(value);
            assert!(refusal.contains(reason), "{refusal}");
        }
        let latin = OsStr::from_bytes(b" /caf\xe9\r\n");
        let arg = Arg::new("x");
        assert_eq!(clean("--x", &arg, latin).expect("a path").as_bytes(), b"/caf\xe9");
        assert!(clean("--x", &arg, OsStr::from_bytes(b"/caf\xe9\r/x")).is_err());
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        /// White space around a plain value has no effect.
        #[test]
        fn white_space_around_a_value_is_ignored(
            value in "[a-z0-9/:.=_-]([a-z0-9/:.,= _-]{0,20}[a-z0-9/:.=_-])?",
            before in "[ \t\r\n\u{feff}]{0,3}",
            behind in "[ \t\r\n\u{a0}]{0,3}",
        ) {
            prop_assert_eq!(cleaned(&format!("{before}{value}{behind}")), Ok(value));
        }

        /// A cleaned value contains no control characters, except line ends next to commas.
        #[test]
        fn cleaned_values_contain_no_control_characters(value in any::<String>()) {
            if let Ok(cleaned) = cleaned(&value) {
                let is_spoiled = cleaned.split(',').any(|part| trim(part).contains(char::is_control));
                prop_assert!(!is_spoiled, "{cleaned:?}");
            }
        }
    }
}

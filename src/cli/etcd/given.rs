//! Reads etcd's flags from the command line and from `ETCD_…` variables, with the rules of etcd.

use std::collections::BTreeMap;

use super::flags::{Effect, FLAGS, Flag, Meaning, ValueKind, meaning};

/// Exit codes of etcd: for a flag that cannot be parsed, and for settings that do not fit.
const SYNTAX: i32 = 2;
const SETTINGS: i32 = 1;

/// Variables that etcd's own images set, and that mean nothing to the program.
const SILENT: [&str; 2] = ["ETCD_VERSION", "ETCD_UNSUPPORTED_ARCH"];

/// Reason why the flags cannot be used, with etcd's exit code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wrong {
    pub code: i32,
    pub text: String,
}

fn syntax(text: String) -> Wrong {
    Wrong { code: SYNTAX, text }
}

fn settings(text: String) -> Wrong {
    Wrong { code: SETTINGS, text }
}

/// Values of the flags that were given.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Given {
    values: BTreeMap<&'static str, String>,
    /// Warnings for the log, one line each.
    pub warnings: Vec<String>,
}

impl Given {
    /// Reads a command line without the program's name, and an environment.
    pub(super) fn read(
        line: &[String],
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, Wrong> {
        let mut given = Self::default();
        given.read_line(line)?;
        given.read_environment(environment)?;
        given.check_effects()?;
        Ok(given)
    }

    /// Returns the value of a flag, if it was given.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Returns the value of a flag, or its default.
    pub(super) fn value(&self, name: &str) -> &str {
        let default =
            || FLAGS.iter().find(|flag| flag.name == name).map_or("", |flag| flag.default);
        self.get(name).unwrap_or_else(default)
    }

    /// Returns whether a switch is on.
    pub(super) fn is_on(&self, name: &str) -> bool {
        self.value(name) == "true"
    }

    /// Reads the command line as Go's `flag` package does: one or two dashes, a value after `=` or
    /// in the next argument, and the last one of several.
    fn read_line(&mut self, line: &[String]) -> Result<(), Wrong> {
        let mut rest = line.iter();
        while let Some(argument) = rest.next() {
            let stray = |word: &str| settings(format!("{word:?} is not a valid flag"));
            if argument == "--" {
                return rest.next().map_or(Ok(()), |word| Err(stray(word)));
            }
            let named = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-'));
            let Some(named) = named.filter(|named| !named.is_empty()) else {
                return Err(stray(argument));
            };
            let (name, value) = match named.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (named, None),
            };
            let Some(meaning) = meaning(name) else {
                return Err(syntax(format!("flag provided but not defined: -{name}")));
            };
            let flag = match meaning {
                Meaning::Flag(flag) => flag,
                Meaning::Renamed(flag) => {
                    self.warnings.push(format!("--{name} is now called --{}", flag.name));
                    flag
                }
                Meaning::Nothing => continue,
            };
            let value = match value {
                Some(value) => value,
                None if flag.kind == ValueKind::Switch => "true",
                None => match rest.next() {
                    Some(value) => value,
                    None => return Err(syntax(format!("flag needs an argument: -{name}"))),
                },
            };
            self.values.insert(flag.name, parse(flag, name, value)?);
        }
        Ok(())
    }

    /// Adds the variables. As in etcd, a setting that is also on the command line is an error.
    fn read_environment(
        &mut self,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<(), Wrong> {
        for (variable, value) in environment {
            let Some(rest) = variable.strip_prefix("ETCD_") else { continue };
            // Environment files leave line ends and spaces around a value.
            let value = value.trim();
            if value.is_empty() || SILENT.contains(&variable.as_str()) {
                continue;
            }
            let name = rest.to_ascii_lowercase().replace('_', "-");
            let flag = match meaning(&name) {
                Some(Meaning::Flag(flag) | Meaning::Renamed(flag)) => flag,
                Some(Meaning::Nothing) => continue,
                None => {
                    self.warnings.push(format!("unrecognized environment variable {variable}"));
                    continue;
                }
            };
            if self.values.contains_key(flag.name) {
                return Err(settings(format!(
                    "conflicting environment variable {variable:?} is shadowed by corresponding \
                     command-line flag (either unset environment variable or disable flag)"
                )));
            }
            let parsed = parse(flag, &name, value).map_err(|wrong| settings(wrong.text))?;
            self.values.insert(flag.name, parsed);
        }
        Ok(())
    }

    /// Warns of flags without an effect, and refuses those whose effect would be missed.
    fn check_effects(&mut self) -> Result<(), Wrong> {
        for flag in FLAGS {
            let Some(value) = self.values.get(flag.name).filter(|value| *value != flag.default)
            else {
                continue;
            };
            match flag.effect {
                Effect::Used => {}
                Effect::Ignored => {
                    self.warnings.push(format!("--{} has no effect in metastore", flag.name));
                }
                Effect::Refused(remedy) => {
                    let value = value.escape_debug();
                    let text = format!("--{}={value} is not supported; {remedy}", flag.name);
                    return Err(settings(text));
                }
            }
        }
        Ok(())
    }
}

/// Returns a value in one spelling. `name` is the flag as it was written.
fn parse(flag: &Flag, name: &str, value: &str) -> Result<String, Wrong> {
    let wrong = |why: &str| {
        let value = value.escape_debug();
        syntax(format!("invalid value \"{value}\" for flag -{name}: {why}"))
    };
    match flag.kind {
        ValueKind::Text => Ok(value.to_owned()),
        ValueKind::Switch => match value {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok("true".to_owned()),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok("false".to_owned()),
            _ => Err(wrong("parse error")),
        },
        ValueKind::Number => match value.parse::<i64>() {
            Ok(number) => Ok(number.to_string()),
            Err(_) => Err(wrong("parse error")),
        },
        ValueKind::Duration => {
            let has_unit = value.ends_with(|last: char| last.is_ascii_alphabetic());
            let is_zero = value.trim_start_matches('0').is_empty() && !value.is_empty();
            match has_unit || is_zero {
                true => Ok(value.to_owned()),
                false => Err(wrong("parse error")),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(line: &[&str], environment: &[(&str, &str)]) -> Result<Given, Wrong> {
        let line: Vec<_> = line.iter().map(ToString::to_string).collect();
        let environment =
            environment.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        Given::read(&line, environment)
    }

    #[test]
    fn the_command_line_is_read_as_go_does() {
        let line = ["-name", "a", "--name=b", "--client-cert-auth", "-data-dir=/x=y", "--"];
        let given = read(&line, &[]).expect("valid flags");
        assert_eq!((given.value("name"), given.value("data-dir")), ("b", "/x=y"));
        assert!(given.is_on("client-cert-auth") && !given.is_on("auto-tls"));
        assert_eq!(given.value("election-timeout"), "1000");
        for (line, code, text) in [
            (&["version"][..], 1, "\"version\" is not a valid flag"),
            (&["--client-cert-auth", "true"], 1, "\"true\" is not a valid flag"),
            (&["--", "x"], 1, "\"x\" is not a valid flag"),
            (&["--bogus"], 2, "flag provided but not defined: -bogus"),
            (&["--name"], 2, "flag needs an argument: -name"),
            (&["--auto-tls=maybe"], 2, "invalid value \"maybe\" for flag -auto-tls: parse error"),
            (&["--election-timeout=1s"], 2, "for flag -election-timeout: parse error"),
            (&["--corrupt-check-time=5"], 2, "for flag -corrupt-check-time: parse error"),
            (&["--discovery-srv=x.org"], 1, "name all members in --initial-cluster"),
        ] {
            let wrong = read(line, &[]).expect_err("a wrong flag");
            assert_eq!(wrong.code, code, "{line:?}: {}", wrong.text);
            assert!(wrong.text.contains(text), "{line:?}: {}", wrong.text);
        }
    }

    #[test]
    fn variables_have_the_rules_of_etcd() {
        let given = read(
            &["--name=a"],
            &[
                ("ETCD_DATA_DIR", "/x\r"),
                ("ETCD_ON_K8S", "yes"),
                ("ETCD_CERT_FILE", ""),
                ("ETCD_VERSION", "3.6.4"),
                ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true"),
                ("PATH", "/bin"),
            ],
        );
        let given = given.expect("valid variables");
        assert_eq!((given.value("data-dir"), given.get("cert-file")), ("/x", None));
        assert_eq!(given.warnings, ["unrecognized environment variable ETCD_ON_K8S"]);
        let twice = read(&["--name=a"], &[("ETCD_NAME", "a")]).expect_err("a conflict");
        assert!(twice.text.contains("is shadowed by corresponding command-line flag"));
        assert_eq!(twice.code, 1);
    }

    #[test]
    fn flags_without_an_effect_cause_a_warning_unless_they_have_the_default() {
        let given = read(&["--max-wals=5", "--metrics=extensive"], &[]).expect("valid flags");
        assert_eq!(given.warnings, ["--metrics has no effect in metastore"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        #[test]
        fn no_command_line_causes_a_panic(line in proptest::collection::vec("-{0,3}[a-z=\\-é]{0,12}", 0..6)) {
            let _read = Given::read(&line, [("ETCD_NAME".to_owned(), "x".to_owned())]);
        }
    }
}

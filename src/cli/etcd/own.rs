//! metastore's own options under etcd's command line. They come from the definition of [`Args`], so
//! a new option needs no code here.

use std::{ffi::OsString, sync::LazyLock};

use clap::{Arg, Args as _, Command};

use super::flags::{Effect, FLAGS, Flag, ValueKind};
use crate::{
    cli::{Args, Refusal, Settings},
    config::MIN_MEMORY_BYTES,
    error::Fatal,
};

/// Options that say who a member is and where it listens, each with etcd's flag for that. They do
/// not count here: scripts set `ETCD_HOST`, `ETCD_PORT` and `ETCD_CLUSTER` for their own use.
const REPLACED: [(&str, &str); 8] = [
    ("id", "name"),
    ("cluster", "initial-cluster"),
    ("join", "initial-cluster-state"),
    ("host", "listen-client-urls"),
    ("port", "listen-client-urls"),
    ("advertise-client-url", "advertise-client-urls"),
    ("advertise-peer-url", "initial-advertise-peer-urls"),
    ("peer-host", "listen-peer-urls"),
];

static DEFINITION: LazyLock<Command> = LazyLock::new(|| Args::augment_args(Command::new("etcd")));

/// Options for which etcd has no flag.
pub(super) static OPTIONS: LazyLock<Vec<Flag>> =
    LazyLock::new(|| DEFINITION.get_arguments().filter_map(as_flag).collect());

fn as_flag(option: &'static Arg) -> Option<Flag> {
    let name = option.get_long()?;
    if FLAGS.iter().any(|flag| flag.name == name) || replacement(name).is_some() {
        return None;
    }
    let value_name = option.get_value_names().and_then(<[_]>::first).map(|name| name.as_str());
    let kind = match value_name {
        _ if option.is_require_equals_set() || !option.get_action().takes_values() => {
            ValueKind::Switch
        }
        Some("DURATION") => ValueKind::OwnDuration,
        _ => ValueKind::Text,
    };
    let default = option.get_default_values().first().and_then(|value| value.to_str());
    Some(Flag { name, kind, default: default.unwrap_or_default(), effect: Effect::Own })
}

/// Returns etcd's flag for an option that does not count here.
pub(super) fn replacement(option: &str) -> Option<&'static str> {
    REPLACED.iter().find(|pair| pair.0 == option).map(|pair| pair.1)
}

/// Returns whether a member starts with this value of `--memory`.
pub(super) fn is_budget(value: &str) -> bool {
    parse([("memory", value)]).is_ok_and(|args| args.memory == 0 || args.memory >= MIN_MEMORY_BYTES)
}

/// Parses options, each a name and a value, as metastore's own command line does. Variables of
/// metastore do not count.
pub(super) fn parse<'a>(
    options: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<Args, Fatal> {
    let words = options.into_iter().map(|(name, value)| format!("--{name}={value}"));
    let line = ["metastore".to_owned()].into_iter().chain(words).map(OsString::from);
    match Settings::read(line, []) {
        Ok(settings) => Ok(settings.cli.node),
        Err(Refusal::Value(fatal)) => Err(fatal),
        Err(Refusal::Syntax(error)) => {
            let text = error.to_string();
            let first = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            Err(Fatal::new(first, "correct the flag of that name"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{file, flags::find, given::Given, options},
        *,
    };

    /// Returns a valid value other than the default.
    fn other_value(flag: &Flag) -> &'static str {
        let is_other = |value: &&str| {
            let parsed = parse([(flag.name, *value)]).map(|args| format!("{args:?}"));
            parsed.is_ok_and(|args| args != format!("{:?}", parse([]).expect("defaults")))
        };
        let values = ["true", "false", "7s", "700MiB", "7"];
        values.into_iter().find(is_other).unwrap_or_else(|| panic!("add a value for {}", flag.name))
    }

    #[test]
    fn a_variable_with_a_duration_needs_a_unit() {
        let variables = [("ETCD_REQUEST_TIMEOUT".to_owned(), "5".to_owned())];
        let given = Given::read(&[], variables).expect("etcd starts with it");
        assert_eq!(given.get("request-timeout"), None);
        assert!(given.warnings[0].contains("no unit"), "{:?}", given.warnings);
    }

    #[test]
    fn a_variable_that_is_no_memory_budget_is_ignored() {
        for value in ["512", "128Mi", "plenty"] {
            let variables = [("ETCD_MEMORY".to_owned(), value.to_owned())];
            let given = Given::read(&[], variables).expect("etcd starts with it");
            assert_eq!(given.get("memory"), None);
            assert!(given.warnings[0].contains("256MiB or more"), "{:?}", given.warnings);
        }
    }

    #[test]
    fn every_option_works_as_flag_as_variable_and_in_the_file() {
        for option in DEFINITION.get_arguments() {
            let name = option.get_long().expect("a long name");
            let flag = find(replacement(name).unwrap_or(name)).expect(name);
            if flag.effect != Effect::Own {
                continue;
            }
            let value = other_value(flag);
            let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
            let expected = parse([(name, value)]).expect("a valid value");
            for given in [
                Given::read(&[format!("--{name}={value}")], []).expect(name),
                Given::read(&[], [(variable, value.to_owned())]).expect(name),
                file::parse(&format!("{name}: {value}")).expect(name),
            ] {
                let args = options::parse_unchanged(&given).expect(name);
                assert_eq!(format!("{args:?}"), format!("{expected:?}"));
                assert_eq!(given.warnings, [""; 0]);
            }
        }
        assert!(OPTIONS.iter().any(|flag| flag.name == "max-response-bytes"));
    }
}

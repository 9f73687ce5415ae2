//! Reads etcd's settings: the configuration file alone, or else flags and `ETCD_…` variables.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    file,
    flags::{
        DEPRECATED, Effect, FEATURE_GATES, FLAGS, Flag, GONE, Meaning, NO_DISCOVERY, ValueKind,
        find, meaning,
    },
    own,
    values::{normalize, parse_duration, parse_gates},
};
use crate::error::Fatal;

/// Exit codes of etcd: for a flag that cannot be parsed, and for settings that do not fit.
pub(super) const SYNTAX: i32 = 2;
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
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Given {
    values: BTreeMap<&'static str, String>,
    /// Warnings for the log, one line each.
    pub warnings: Vec<String>,
    /// Whether `GODEBUG` asks for the headers of HTTP/2 requests.
    pub debugs_http2: bool,
}

impl Given {
    /// Reads a command line without the program's name, and an environment.
    pub(super) fn read(
        line: &[String],
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, Wrong> {
        let mut given = Self::default();
        let typed = given.read_line(line)?;
        if ["version", "help", "h"].iter().any(|command| given.is_on(command)) {
            return Ok(given);
        }
        let environment: BTreeMap<_, _> = environment.into_iter().collect();
        let variable = |name: &str| environment.get(name).map_or("", |value| value.trim());
        let paths = [given.value("config-file"), variable("ETCD_CONFIG_FILE")];
        let path = paths.into_iter().find(|path| !path.is_empty()).map(str::to_owned);
        match path {
            Some(path) => {
                given = Self::read_file(path)?;
                let is_variable = |flag: &Flag| {
                    let name = flag.name.to_ascii_uppercase().replace('-', "_");
                    !variable(&format!("ETCD_{name}")).is_empty()
                };
                let lost = own::OPTIONS
                    .iter()
                    .filter(|flag| typed.contains(flag.name) || is_variable(flag));
                let warning = |flag: &Flag| {
                    format!("--{} is ignored; set it in the configuration file", flag.name)
                };
                given.warnings.extend(lost.map(warning));
            }
            None => given.read_environment(&environment, &typed)?,
        }
        given.debugs_http2 = variable("GODEBUG").split(',').any(|it| it == "http2debug=2");
        given.check_gates()?;
        given.check_effects()?;
        Ok(given)
    }

    /// Returns the value of a flag, if it was given.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Returns the value of a flag, or its default.
    pub(super) fn value(&self, name: &str) -> &str {
        self.get(name).unwrap_or_else(|| find(name).map_or("", |flag| flag.default))
    }

    /// Returns whether a switch is on.
    pub(super) fn is_on(&self, name: &str) -> bool {
        self.value(name) == "true"
    }

    /// Returns the value of a flag that is a duration.
    pub(super) fn duration(&self, name: &str) -> Duration {
        parse_duration(self.value(name)).unwrap_or_default()
    }

    /// Returns the value of a flag that is a number. A negative one is 0.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.value(name).parse().unwrap_or(0)
    }

    /// Removes flags. Warns of those that were changed.
    pub(super) fn ignore(&mut self, names: &[&str], reason: &str) {
        for flag in names.iter().filter_map(|name| find(name)) {
            if self.is_changed(flag) {
                self.warnings.push(format!("--{} has no effect {reason}", flag.name));
            }
            self.values.remove(flag.name);
        }
    }

    /// Parses and stores the value of a flag.
    pub(super) fn parse(&mut self, flag: &Flag, value: &str) -> Result<(), String> {
        let value = normalize(flag.kind, value)?;
        if flag.effect == Effect::Own && !value.is_empty() {
            own::parse([(flag.name, value.as_str())]).map_err(|fatal| fatal.what)?;
        }
        self.set(flag, value);
        Ok(())
    }

    /// Stores a normalized value.
    fn set(&mut self, flag: &Flag, value: String) {
        match flag.kind {
            ValueKind::Gates => self.add_gates(&value),
            // An empty list stands for the default, and satisfies etcd's demand for this flag.
            ValueKind::Urls if value.is_empty() && flag.name == "advertise-client-urls" => {
                self.values.insert(flag.name, flag.default.to_owned());
            }
            // An empty list must not leave a member without a listener.
            ValueKind::Urls if value.is_empty() => drop(self.values.remove(flag.name)),
            _ => drop(self.values.insert(flag.name, value)),
        }
    }

    /// Adds feature gates. Unlike other flags, several lists add up.
    fn add_gates(&mut self, more: &str) {
        let gates = self.values.entry("feature-gates").or_default();
        if !gates.is_empty() {
            gates.push(',');
        }
        gates.push_str(more);
    }

    /// Stores the value of a flag that was written as `name`.
    fn take(&mut self, name: &str, meaning: Meaning, value: &str) -> Result<(), String> {
        match meaning {
            Meaning::Flag(flag) | Meaning::Gone(flag) => self.parse(flag, value)?,
            Meaning::Renamed(flag) => {
                self.warnings.push(format!("--{name} is now called --{}", flag.name));
                self.parse(flag, value)?;
            }
            Meaning::Gate(gate) => {
                self.warnings.push(format!("--{name} is now {gate} in --feature-gates"));
                self.add_gates(&format!("{gate}={}", normalize(ValueKind::Switch, value)?));
            }
            Meaning::Nothing => {}
        }
        Ok(())
    }

    /// Reads the command line as Go's `flag` package does: one or two dashes, a value after `=` or
    /// in the next argument, and the last one of several. Returns the names of the flags.
    fn read_line<'a>(&mut self, line: &'a [String]) -> Result<BTreeSet<&'a str>, Wrong> {
        if let Some(command @ ("gateway" | "grpc-proxy")) = line.first().map(String::as_str) {
            return Err(settings(format!(
                "`etcd {command}` is not supported; give clients the URLs of all members, or run \
                 this command of etcd itself in front of them"
            )));
        }
        let mut typed = BTreeSet::new();
        let mut rest = line.iter().map(|argument| argument.trim());
        while let Some(argument) = rest.next() {
            let stray = |word: &str| settings(format!("{word:?} is not a valid flag"));
            if argument == "--" {
                return rest.next().map_or(Ok(typed), |word| Err(stray(word)));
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
                let remedy = own::replacement(name).map(|flag| format!("; use --{flag}"));
                let remedy = remedy.unwrap_or_default();
                return Err(syntax(format!("flag provided but not defined: -{name}{remedy}")));
            };
            let implied = (meaning.kind() == ValueKind::Switch).then_some("true");
            let Some(value) = value.or(implied).or_else(|| rest.next()) else {
                return Err(syntax(format!("flag needs an argument: -{name}")));
            };
            self.take(name, meaning, value).map_err(|why| {
                syntax(format!("invalid value {value:?} for flag -{name}: {why}"))
            })?;
            typed.insert(present_name(name));
        }
        Ok(typed)
    }

    /// Adds the variables. As in etcd, a setting that is also among the `typed` flags is an error.
    fn read_environment(
        &mut self,
        environment: &BTreeMap<String, String>,
        typed: &BTreeSet<&str>,
    ) -> Result<(), Wrong> {
        for (variable, value) in environment {
            let Some(rest) = variable.strip_prefix("ETCD_") else { continue };
            if value.trim().is_empty() || SILENT.contains(&variable.as_str()) {
                continue;
            }
            let name = rest.to_ascii_lowercase().replace('_', "-");
            let is_help = matches!(name.as_str(), "help" | "h");
            let is_misspelled = rest.contains(|c: char| c.is_ascii_lowercase() || c == '-');
            // Kubernetes sets ETCD_METRICS_PORT for a service named etcd-metrics.
            let is_service_link = name.ends_with("-port") && value.contains("://");
            let is_setting = !(is_help || is_misspelled || is_service_link);
            let is_typed = typed.contains(present_name(&name));
            match meaning(&name).filter(|_| is_setting) {
                Some(Meaning::Flag(_)) if is_typed => {
                    return Err(settings(format!(
                        "conflicting environment variable is shadowed by corresponding \
                         command-line flag (either unset environment variable or disable flag): \
                         {variable}"
                    )));
                }
                // Scripts for etcd have such variables for their clients, and mean seconds.
                Some(Meaning::Flag(Flag { kind: ValueKind::OwnDuration, .. }))
                    if value.trim().parse::<f64>().is_ok_and(|number| number != 0.0) =>
                {
                    self.warnings.push(format!("{variable} is ignored: it has no unit, such as s"));
                }
                // Scripts size their containers with this variable, often in MiB without a unit.
                Some(Meaning::Flag(Flag { name: "memory", .. })) if !own::is_budget(value) => {
                    let why = "it is no size of 256MiB or more";
                    self.warnings.push(format!("{variable} is ignored: {why}"));
                }
                Some(Meaning::Flag(flag)) => self.parse(flag, value).map_err(|why| {
                    settings(format!("invalid value {value:?} for {variable}: {why}"))
                })?,
                // etcd ignores former names, so they yield to the present ones and end no start.
                Some(former @ Meaning::Renamed(flag)) if self.get(flag.name).is_none() => {
                    if let Err(why) = self.take(&name, former, value) {
                        self.warnings.push(format!("{variable} is ignored: {why}"));
                    }
                }
                Some(Meaning::Nothing) => {}
                // Without the value, which may be a password.
                _ => self.warnings.push(format!("unrecognized environment variable {variable}")),
            }
        }
        Ok(())
    }

    fn read_file(path: String) -> Result<Self, Wrong> {
        let mut given = file::read(&path)
            .map_err(|why| settings(format!("cannot use the configuration file {path}: {why}")))?;
        given.values.insert("config-file", path);
        Ok(given)
    }

    /// Refuses gates that contradict each other, and warns of those that were changed.
    fn check_gates(&mut self) -> Result<(), Wrong> {
        let gates = parse_gates(self.value("feature-gates")).map_err(settings)?;
        let is_on = |alpha: &str| gates.get(alpha).or(gates.get("AllAlpha")) == Some(&true);
        if is_on("LeaseCheckpointPersist") && !is_on("LeaseCheckpoint") {
            let text = "enabling feature gate LeaseCheckpointPersist requires enabling feature \
                        gate LeaseCheckpoint";
            return Err(settings(text.to_owned()));
        }
        for (gate, default, _) in FEATURE_GATES {
            if gates.get(gate) == Some(&!default) {
                self.warnings.push(format!("the feature gate {gate} has no effect in metastore"));
            }
        }
        Ok(())
    }

    /// Returns whether a flag has another value than its default.
    fn is_changed(&self, flag: &Flag) -> bool {
        let default = || normalize(flag.kind, flag.default).unwrap_or_default();
        self.get(flag.name).is_some_and(|value| value != default())
    }

    /// Warns of flags without an effect, and refuses those whose effect would be missed.
    fn check_effects(&mut self) -> Result<(), Wrong> {
        for (name, rest) in DEPRECATED {
            if self.values.remove(name).is_some() {
                self.warnings
                    .push(format!("--{name} is deprecated {rest} It has no effect in metastore"));
            }
        }
        let ways = ["initial-cluster", "discovery-endpoints", "discovery-srv"];
        if ways.iter().filter_map(|way| self.get(way)).filter(|it| !it.is_empty()).count() > 1 {
            let text = "multiple discovery or bootstrap flags are set. Choose one of \
                        \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"";
            return Err(settings(text.to_owned()));
        }
        for flag in FLAGS.iter().chain(GONE) {
            match flag.effect {
                _ if !self.is_changed(flag) => {}
                Effect::Used | Effect::Own | Effect::Refused(NO_DISCOVERY) => {}
                Effect::Ignored => self.warnings.push(no_effect(flag.name)),
                Effect::Refused(remedy) => {
                    let value = self.value(flag.name).escape_debug();
                    let text = format!("--{}={value} is not supported; {remedy}", flag.name);
                    return Err(settings(text));
                }
            }
        }
        Ok(())
    }

    /// Refuses the flags for discovery. Only a first start needs this: later ones ignore them.
    pub(super) fn refuse_discovery(&self) -> Result<(), Fatal> {
        let mut flags =
            FLAGS.iter().chain(GONE).filter(|flag| flag.effect == Effect::Refused(NO_DISCOVERY));
        match flags.find(|flag| self.is_changed(flag)) {
            Some(flag) => {
                Err(Fatal::new(format!("--{} is not supported", flag.name), NO_DISCOVERY))
            }
            None => Ok(()),
        }
    }
}

/// Returns the name that a flag has today.
fn present_name(name: &str) -> &str {
    match meaning(name) {
        Some(Meaning::Renamed(flag)) => flag.name,
        _ => name,
    }
}

/// Returns the warning about a flag without an effect.
fn no_effect(name: &str) -> String {
    let detail = match name {
        "unsafe-no-fsync" => ", which syncs every write all the same",
        "pre-vote" => ", which always holds a pre-vote",
        "enable-log-rotation" => "; rotate the file with logrotate and its copytruncate",
        "wal-dir" => ", which keeps its log in --data-dir",
        "bootstrap-defrag-threshold-megabytes" => {
            ", which frees space while it runs. Skipping defragmentation"
        }
        _ => "",
    };
    format!("--{name} has no effect in metastore{detail}")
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
            (&["--debug"], 1, "write --log-level=debug"),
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
        let given = read(&["--max-wals=5", "--raft-read-timeout=5000ms", "--enable-pprof"], &[])
            .expect("valid flags");
        assert_eq!(given.warnings, ["--enable-pprof has no effect in metastore"]);
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn all_spellings_of_a_setting_agree(value in "[!-~é]{1,12}", dashes in "--?") {
            let flag = format!("{dashes}data-dir");
            let apart = read(&[flag.as_str(), value.as_str()], &[]).expect("valid flags");
            prop_assert_eq!(apart.value("data-dir"), value.as_str());
            let joined = format!("{flag}={value}\r");
            prop_assert_eq!(read(&[joined.as_str()], &[]), Ok(apart.clone()));
            prop_assert_eq!(read(&[], &[("ETCD_DATA_DIR", value.as_str())]), Ok(apart));
        }

        #[test]
        fn no_command_line_causes_a_panic(line in proptest::collection::vec("-{0,3}[a-z=\\-é]{0,12}", 0..6)) {
            let _read = Given::read(&line, [("ETCD_NAME".to_owned(), "x".to_owned())]);
        }
    }
}

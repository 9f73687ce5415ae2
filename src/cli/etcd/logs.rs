//! Sets up the log from etcd's flags, and writes its first and last lines.

use slog::{KV, Level, Logger, Record, Serializer, crit, info, o};

use super::{
    flags::{self, ValueKind},
    given::Given,
};
use crate::{
    api::etcd::ETCD_VERSION,
    config::{LogFormat, parse_names},
    error::Fatal,
    logging::{self, LogGuard, Outputs},
    storage::private::with_inherited_umask,
    version::BUILD,
};

/// Flags that the first line leaves out: secrets, commands, and `logger`, a field of etcd's lines.
const UNLISTED: [&str; 7] = [
    "discovery-password",
    "discovery-user",
    "reset-root-password-file",
    "version",
    "help",
    "h",
    "logger",
];

/// Log of the process.
pub(super) struct Log {
    pub logger: Logger,
    guard: LogGuard,
}

impl Log {
    /// Starts the log that the flags describe, with a line that lists all settings.
    pub(super) fn start(given: &Given) -> Result<Self, Fatal> {
        let (format, level) = (format(given)?, level(given)?);
        let names = parse_names(given.value("log-outputs"));
        // etcd's library for logs also takes a file as a URL.
        let path = |name: &String| name.strip_prefix("file://").unwrap_or(name).to_owned();
        let names: Vec<_> = names.iter().map(path).collect();
        // Programs that collect logs often run as another user.
        let outputs = with_inherited_umask(|| Outputs::open(&names))?;
        let (logger, guard) = logging::start_to(outputs, format, level);
        info!(logger.new(o!(given.clone())), "starting an etcd server";
            "etcd-version" => ETCD_VERSION, "metastore-version" => BUILD);
        Ok(Self { logger, guard })
    }

    /// Starts the log for an error in the flags.
    pub(super) fn fallback() -> Self {
        let (logger, guard) = logging::start(LogFormat::EtcdJson, Level::Info);
        Self { logger, guard }
    }

    /// Ends the process with exit code 1, after a line of the level `fatal`. Scripts wait for it.
    pub(super) fn fail(self, message: &str, error: &str) -> ! {
        crit!(self.logger, "{}", message; "error" => error);
        drop(self.guard);
        // SAFETY: it takes a number and never returns. An ordinary exit would destroy RocksDB's
        // globals while other threads may still use them.
        unsafe { libc::_exit(1) }
    }
}

impl KV for Given {
    fn serialize(&self, _: &Record<'_>, fields: &mut dyn Serializer) -> slog::Result {
        for flag in flags::all().filter(|flag| !UNLISTED.contains(&flag.name)) {
            let value = self.value(flag.name);
            match (flag.kind, value.parse()) {
                _ if value.is_empty() => {}
                (ValueKind::Switch, _) => fields.emit_bool(flag.name, self.is_on(flag.name))?,
                (ValueKind::Number | ValueKind::Signed, Ok(number)) => {
                    fields.emit_i64(flag.name, number)?
                }
                _ => fields.emit_str(flag.name, value)?,
            }
        }
        Ok(())
    }
}

pub(super) fn level(given: &Given) -> Result<Level, Fatal> {
    match given.value("log-level").to_ascii_lowercase().as_str() {
        "debug" => Ok(Level::Debug),
        "info" | "" => Ok(Level::Info),
        "warn" | "warning" => Ok(Level::Warning),
        "error" | "dpanic" | "panic" | "fatal" => Ok(Level::Error),
        other => {
            let what = format!("unrecognized level: {other:?}");
            Err(Fatal::new(what, "write debug, info, warn or error in --log-level"))
        }
    }
}

pub(super) fn format(given: &Given) -> Result<LogFormat, Fatal> {
    match given.value("log-format").to_ascii_lowercase().as_str() {
        "json" | "" => Ok(LogFormat::EtcdJson),
        "console" => Ok(LogFormat::Text),
        other => {
            let what = format!("unknown log format: {other}, supported values json, console");
            Err(Fatal::new(what, "correct --log-format"))
        }
    }
}

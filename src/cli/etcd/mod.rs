//! Runs a member with etcd's command line: as `metastore etcd …`, or as a program named `etcd`.

mod file;
mod flags;
mod given;
mod help;
mod listeners;
mod logs;
mod members;
mod options;
mod own;
mod tls;
mod values;

use std::{
    ffi::OsStr,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process,
};

use clap::Args;

use super::start::start_logged;
use crate::{
    api::etcd::ETCD_VERSION,
    config::Config,
    error::Fatal,
    version::{BUILD, REVISION},
};

use given::{Given, SYNTAX};
use logs::Log;

/// Name of a program that takes etcd's flags.
const PROGRAM: &str = "etcd";

/// Messages of the last log line after an error in the flags, and after any other.
const WRONG_FLAGS: &str = "failed to verify flags";
const FAILED: &str = "failed to run the member";

/// Flags of etcd, unread.
#[derive(Debug, Clone, Args)]
pub struct EtcdArgs {
    /// Flags of etcd 3.7, such as --name and --listen-client-urls; --help lists them.
    #[arg(value_name = "FLAGS", trailing_var_arg = true, allow_hyphen_values = true)]
    pub flags: Vec<String>,
}

/// Returns whether a program with this path takes etcd's flags.
pub(super) fn is_etcd(program: &OsStr) -> bool {
    Path::new(program).file_stem().is_some_and(|name| name == PROGRAM)
}

impl EtcdArgs {
    /// Runs the member until it stops. After a failure, ends the process with etcd's exit code.
    ///
    /// # Errors
    /// Fails if the version or the help cannot be printed, or if the member has to start again.
    pub fn run(self) -> Result<(), Fatal> {
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let mut given = match Given::read(&self.flags, environment) {
            Ok(given) => given,
            Err(wrong) if wrong.code != SYNTAX => Log::fallback().fail(WRONG_FLAGS, &wrong.text),
            Err(wrong) => {
                let usage = "Usage: etcd [flags]; etcd --help lists them";
                // If standard error cannot be written, there is nowhere to report that.
                let _unheard = writeln!(io::stderr(), "{}\n{usage}", wrong.text);
                process::exit(wrong.code);
            }
        };
        if given.is_on("version") {
            return print(&version());
        }
        if given.is_on("help") {
            return print(&help::long());
        }
        if given.is_on("h") {
            return print(&help::short());
        }
        let log = Log::start(&given)
            .unwrap_or_else(|fatal| Log::fallback().fail(WRONG_FLAGS, &fatal.to_string()));
        if let Some(path) = given.get("config-file").filter(|path| !path.is_empty()) {
            slog::info!(log.logger, "loaded server configuration, other configuration command line \
                flags and environment variables will be ignored if provided"; "path" => path);
        }
        let config = config(&mut given).map_err(|fatal| (WRONG_FLAGS, fatal));
        let config = config.and_then(|(mut config, password_file)| {
            // This uses the disk and the network, so its errors need not lie in the flags.
            members::identify(&mut given, &mut config).map_err(|fatal| (FAILED, fatal))?;
            Ok((config, password_file))
        });
        // Also before an error, whose reason may be a misspelt variable.
        for warning in &given.warnings {
            slog::warn!(log.logger, "{}", warning);
        }
        match config.map(|(config, password)| start_logged(config, password, log.logger.clone())) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(fatal)) if fatal.is_restart() => Err(fatal),
            Ok(Err(fatal)) => log.fail(FAILED, &fatal.to_string()),
            Err((message, fatal)) => log.fail(message, &fatal.to_string()),
        }
    }
}

/// Returns the configuration without the identity of the member, and the file with a new password for root.
fn config(given: &mut Given) -> Result<(Config, Option<PathBuf>), Fatal> {
    let args = options::parse_unchanged(given)?;
    let password_file = args.users.reset_root_password_file.clone();
    Ok((options::config(given, args)?, password_file))
}

/// Returns the version in the form that scripts take apart: the third word of the first line.
fn version() -> String {
    // In Go's words.
    let processor = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let system = std::env::consts::OS;
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {REVISION}\nGo Version: none\n\
         Go OS/Arch: {system}/{processor}\nmetastore Version: {BUILD}\n"
    )
}

fn print(text: &str) -> Result<(), Fatal> {
    io::stdout().write_all(text.as_bytes()).map_err(|cause| {
        Fatal::new(format!("cannot write to standard output: {cause}"), "check where it goes")
    })
}

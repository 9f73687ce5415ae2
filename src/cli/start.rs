//! Runs the node or the command that the settings ask for.

use std::{path::PathBuf, sync::mpsc, thread, time::Duration};

use slog::{Logger, info, warn};

use super::{Cli, Settings, stored_member::unserved_etcd_warning};
use crate::{
    config::Config,
    error::Fatal,
    logging,
    run::{self, RootPassword},
    storage::private,
};

/// Maximum time for which a start waits until other users have lost access to the files of earlier
/// versions. An ordinary store needs far less.
const CLOSING_TIMEOUT: Duration = Duration::from_millis(250);

impl Settings {
    /// Runs the node until it stops, or the command until it is finished.
    ///
    /// # Errors
    /// Returns the reason why the node did not start or had to stop, or why the command failed. The
    /// error names the variables that set the options it mentions.
    pub fn run(self) -> Result<(), Fatal> {
        let Cli { command, node } = self.cli.clone();
        let password_file = node.users.reset_root_password_file.clone();
        let outcome = match command {
            Some(command) => {
                self.print_warnings();
                command.run()
            }
            // The reason for the error may be a misspelt variable.
            None => match node.into_config().inspect_err(|_| self.print_warnings()) {
                Ok(config) => start(config, password_file, &self.warnings),
                Err(fatal) => Err(fatal),
            },
        };
        outcome.map_err(|fatal| self.explain(fatal))
    }
}

/// Runs the node. All log lines are written when this function returns.
fn start(config: Config, password_file: Option<PathBuf>, warnings: &[String]) -> Result<(), Fatal> {
    let (logger, _flushes_when_dropped) = logging::start(config.log_format, config.log_level);
    for warning in warnings.iter().chain(&unserved_etcd_warning(&config)) {
        warn!(logger, "{}", warning);
    }
    start_logged(config, password_file, logger)
}

/// Runs the node with a log that has been started. With a file that holds a new password for root,
/// runs it only until that is set.
pub(super) fn start_logged(
    config: Config,
    password_file: Option<PathBuf>,
    logger: Logger,
) -> Result<(), Fatal> {
    let password = password_file.map(|file| RootPassword::read(&file, &config)).transpose()?;
    for warning in config.warnings() {
        warn!(logger, "{}", warning);
    }
    if lacks_processor_flags() {
        warn!(logger, "built without the processor's CRC instructions, so writes are slower";
            "remedy" => "build with CXXFLAGS_x86_64_unknown_linux_gnu='-msse4.2 -mpclmul'");
    }
    info!(logger, "memory budget: {}", config.memory);
    raise_open_file_limit(&logger);
    close_to_others(&config, &logger);
    run::run_until_set(config, password, logger)
}

/// Returns whether this is an optimised program whose RocksDB lacks the flags of
/// `.cargo/config.toml`. `cargo install --git` does not read that file.
fn lacks_processor_flags() -> bool {
    let applies = cfg!(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"));
    // RocksDB's build also follows Rust's `-Ctarget-cpu`.
    let by_rust = cfg!(all(target_feature = "sse4.2", target_feature = "pclmulqdq"));
    applies && !cfg!(debug_assertions) && !by_rust && !cfg!(crc_flags)
}

/// Removes other users' permissions from the member's data. This happens on a thread of its own, so
/// that a large store starts as fast as a small one.
fn close_to_others(config: &Config, logger: &Logger) {
    let failed = |logger: &Logger, cause: std::io::Error| {
        warn!(logger, "other users of this machine may read some of the data"; "cause" => %cause);
    };
    let (root, own_logger) = (config.node_dir(), logger.clone());
    let (sender, closed) = mpsc::channel();
    let close = move || {
        if let Err(cause) = private::close_to_others(&root) {
            failed(&own_logger, cause);
        }
        let _nobody_waits_any_more = sender.send(());
    };
    match thread::Builder::new().name("modes".into()).spawn(close) {
        Ok(_) => {
            let _goes_on_beside_the_node = closed.recv_timeout(CLOSING_TIMEOUT);
        }
        Err(cause) => failed(logger, cause),
    }
}

/// Raises the limit on open files, because RocksDB keeps many files open and every connection needs
/// one more.
fn raise_open_file_limit(logger: &Logger) {
    match rlimit::increase_nofile_limit(u64::MAX) {
        Ok(limit) => info!(logger, "open file limit"; "limit" => limit),
        Err(cause) => warn!(logger, "cannot raise the limit on open files, which stays as it is";
            "cause" => %cause),
    }
}

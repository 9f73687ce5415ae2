//! Options for requests at the client port: origins of web pages, the size of transactions, and the
//! log of slow requests.

use std::time::Duration;

use crate::{
    config::{Web, parse_count, parse_duration},
    error::Fatal,
};

/// Default of `--max-txn-ops`, the same as in etcd.
const DEFAULT_TXN_OPS: usize = 128;

/// Options for requests at the client port.
#[derive(Debug, Clone, clap::Args)]
pub struct WebArgs {
    /// Origins of web pages that may read from and write to this node (CORS), separated by commas,
    /// such as app.example.com; * allows all.
    #[arg(long, env = "METASTORE_CORS", hide_env = true, value_name = "ORIGINS")]
    #[arg(default_value = "", help_heading = "Listeners")]
    pub cors: String,

    /// Maximum number of operations in a transaction.
    #[arg(long, env = "METASTORE_MAX_TXN_OPS", hide_env = true, value_name = "N")]
    #[arg(default_value_t = DEFAULT_TXN_OPS, value_parser = parse_count::<usize>)]
    #[arg(help_heading = "Limits")]
    pub max_txn_ops: usize,

    /// Time beyond which a request is logged with its key, at most one a second; 0 = never.
    #[arg(long, env = "METASTORE_SLOW_REQUEST", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "1s", value_parser = parse_duration, help_heading = "Logs")]
    pub slow_request: Duration,
}

impl WebArgs {
    /// Validates the options and returns the configuration.
    ///
    /// # Errors
    /// Fails if no node can run with these values.
    pub fn into_config(self) -> Result<Web, Fatal> {
        if self.max_txn_ops == 0 {
            return Err(Fatal::new("--max-txn-ops is 0", "use at least 1; the default is 128"));
        }
        let origins = Web::parse_origins(&self.cors)?;
        Ok(Web {
            origins,
            max_txn_ops: self.max_txn_ops,
            is_etcd: false,
            slow_request: self.slow_request,
        })
    }
}

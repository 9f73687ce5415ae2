//! Options for users: kind and lifetime of tokens, and the cost of password hashes.

use std::{path::PathBuf, time::Duration};

use crate::{
    config::{TokenKind, Users, parse_count, parse_duration},
    error::Fatal,
};

/// Costs that bcrypt supports.
pub(super) const COSTS: std::ops::RangeInclusive<u32> = 4..=31;

/// Maximum of `--auth-token-ttl`: one year.
pub(super) const MAX_TOKEN_TTL: Duration = Duration::from_hours(366 * 24);

/// Options for users.
#[derive(Debug, Clone, clap::Args)]
pub struct AuthArgs {
    /// Kind of the tokens for users: simple, or signed tokens that survive a restart, as in
    /// jwt,sign-method=ES256,priv-key=FILE,pub-key=FILE,ttl=10m.
    #[arg(long, env = "METASTORE_AUTH_TOKEN", hide_env = true, value_name = "KIND")]
    #[arg(default_value = "simple", help_heading = "Users")]
    pub auth_token: String,

    /// Time without use after which a simple token expires; a bare number is seconds.
    #[arg(long, env = "METASTORE_AUTH_TOKEN_TTL", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "300s", value_parser = parse_ttl, help_heading = "Users")]
    pub auth_token_ttl: Duration,

    /// Cost of new password hashes, 4 to 31; each step doubles the time to check a password.
    #[arg(long, env = "METASTORE_BCRYPT_COST", hide_env = true, value_name = "N")]
    #[arg(default_value = "10", value_parser = parse_count::<u32>, help_heading = "Users")]
    pub bcrypt_cost: u32,

    /// File with a new password for the user root. The member sets it for the whole cluster, and
    /// ends.
    #[arg(long, env = "METASTORE_RESET_ROOT_PASSWORD_FILE", hide_env = true, value_name = "FILE")]
    #[arg(help_heading = "Users")]
    pub reset_root_password_file: Option<PathBuf>,
}

/// Parses a duration. A bare number is seconds, as in etcd.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    match text.trim().parse::<u64>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => parse_duration(text),
    }
}

impl AuthArgs {
    /// Validates the options and returns the configuration.
    ///
    /// # Errors
    /// Fails if no node can run with these values.
    pub fn into_config(self) -> Result<Users, Fatal> {
        let cost = self.bcrypt_cost;
        if !COSTS.contains(&cost) {
            let what = format!("--bcrypt-cost is {cost}");
            return Err(Fatal::new(what, "use 4 to 31; the default is 10"));
        }
        let ttl = self.auth_token_ttl;
        if ttl.is_zero() || ttl > MAX_TOKEN_TTL {
            let what = format!("--auth-token-ttl is {ttl:?}");
            return Err(Fatal::new(what, "use 1s to one year; the default is 300s"));
        }
        let tokens = TokenKind::parse(&self.auth_token)?;
        Ok(Users { tokens, token_ttl: ttl, bcrypt_cost: cost })
    }
}

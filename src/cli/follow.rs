//! Options of a standby: its source, and how to log in there.

use std::{path::PathBuf, sync::Arc, time::Duration};

use metastore_client::{Login, TlsFiles};

use crate::{
    config::{Follow, MAX_CHECK_INTERVAL, MIN_CHECK_INTERVAL, parse_duration},
    error::Fatal,
    run::read_password,
};

/// Options of a standby.
#[derive(Debug, Clone, clap::Args)]
pub struct FollowArgs {
    /// Client URLs of an etcd or a metastore, separated by commas. A cluster that starts empty
    /// copies it, and stays a read-only standby until `metastore promote`. Give it to all members.
    #[arg(long, env = "METASTORE_FOLLOW", hide_env = true, value_name = "URLS")]
    #[arg(help_heading = "Standby")]
    pub follow: Option<String>,

    /// PEM file with the CA of the source's certificates [default: the CAs that this system
    /// trusts].
    #[arg(long, env = "METASTORE_FOLLOW_CACERT", hide_env = true, value_name = "FILE")]
    #[arg(help_heading = "Standby")]
    pub follow_cacert: Option<PathBuf>,

    /// PEM file with the client certificate for the source.
    #[arg(long, env = "METASTORE_FOLLOW_CERT", hide_env = true, value_name = "FILE")]
    #[arg(help_heading = "Standby")]
    pub follow_cert: Option<PathBuf>,

    /// PEM file with the key of that certificate [default: the file of --follow-cert].
    #[arg(long, env = "METASTORE_FOLLOW_KEY", hide_env = true, value_name = "FILE")]
    #[arg(help_heading = "Standby")]
    pub follow_key: Option<PathBuf>,

    /// User at the source, who needs the role root.
    #[arg(long, env = "METASTORE_FOLLOW_USER", hide_env = true, value_name = "NAME")]
    #[arg(help_heading = "Standby")]
    pub follow_user: Option<String>,

    /// File with the password of that user.
    #[arg(long, env = "METASTORE_FOLLOW_PASSWORD_FILE", hide_env = true, value_name = "FILE")]
    #[arg(help_heading = "Standby")]
    pub follow_password_file: Option<PathBuf>,

    /// How often a standby compares its hash with the source's; 0 = only for a promotion. Each
    /// comparison reads all data of one member on either side.
    #[arg(long, env = "METASTORE_FOLLOW_CHECK_INTERVAL", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "1h", value_parser = parse_duration, help_heading = "Standby")]
    pub follow_check_interval: Duration,
}

impl FollowArgs {
    /// Validates the options and returns the configuration, if there is a source.
    pub(super) fn into_config(self) -> Result<Option<Follow>, Fatal> {
        let Some(urls) = &self.follow else { return Ok(None) };
        let urls = urls.split(|c: char| c == ',' || c.is_whitespace());
        let urls: Vec<_> = urls.filter(|url| !url.is_empty()).map(str::to_owned).collect();
        if urls.is_empty() || urls.iter().any(|url| url.contains('@')) {
            return Err(Fatal::new(
                "--follow names no member, or has a user in a URL",
                "write http://host:port or https://host:port, and name a user with --follow-user",
            ));
        }
        let check_interval = self.follow_check_interval;
        let is_sane = (MIN_CHECK_INTERVAL..=MAX_CHECK_INTERVAL).contains(&check_interval);
        if !is_sane && !check_interval.is_zero() {
            return Err(Fatal::new(
                format!("--follow-check-interval is {check_interval:?}"),
                "use 1s to 744h, or 0 to compare only for a promotion; the default is 1h",
            ));
        }
        let has_tls_files = self.follow_cacert.is_some() || self.follow_cert.is_some();
        if has_tls_files && urls.iter().any(|url| url.to_ascii_lowercase().starts_with("http://")) {
            return Err(Fatal::new(
                "--follow has an http:// URL, which would not use the given certificates",
                "write https://, or leave out --follow-cacert and --follow-cert",
            ));
        }
        let login = self.login()?.map(Arc::new);
        let tls = TlsFiles {
            cacert: self.follow_cacert,
            cert: self.follow_cert,
            key: self.follow_key,
            skips_verification: false,
        };
        let follow = Follow { urls, tls, login, check_interval };
        follow.clients().map_err(|why| {
            let remedy = "check its URLs, and --follow-cacert, --follow-cert and --follow-key";
            Fatal::new(format!("--follow cannot be used: {why}"), remedy)
        })?;
        Ok(Some(follow))
    }

    fn login(&self) -> Result<Option<Login>, Fatal> {
        match (&self.follow_user, &self.follow_password_file) {
            (None, None) => Ok(None),
            (Some(user), Some(file)) => match read_password(file) {
                Ok(password) => Ok(Some(Login::new(user, password))),
                // The path may be the password by mistake.
                Err(why) => Err(Fatal::new(
                    format!("the file of --follow-password-file cannot be used: {why}"),
                    "name a file with one line, the password",
                )),
            },
            _ => Err(Fatal::new(
                "only one of --follow-user and --follow-password-file is given",
                "give both, or neither if --follow-cert names the user",
            )),
        }
    }
}

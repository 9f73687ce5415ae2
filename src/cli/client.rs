//! Options of the commands that talk to a server: TLS, and the user.

mod arguments;

use std::{
    fmt,
    io::{self, Write as _},
    path::PathBuf,
    sync::Arc,
};

use clap::{ArgAction, Args, builder::BoolishValueParser};
use metastore_client::{Access, Endpoint, Login, Tls, TlsFiles};

use crate::{
    config::check_path,
    error::{Fatal, of_client},
};

/// Options of the commands that talk to a server.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "TLS and user")]
pub struct ClientArgs {
    /// PEM file with the CA that signed the members' certificates [default: the CAs that this
    /// system trusts].
    #[arg(long, env = "METASTORE_CACERT", hide_env = true, value_name = "FILE")]
    pub cacert: Option<PathBuf>,

    /// PEM file with the certificate of this client.
    #[arg(long, env = "METASTORE_CERT", hide_env = true, value_name = "FILE")]
    pub cert: Option<PathBuf>,

    /// PEM file with the key of that certificate [default: the file of --cert].
    #[arg(long, env = "METASTORE_KEY", hide_env = true, value_name = "FILE")]
    pub key: Option<PathBuf>,

    /// User to log in as. Without a password here or in --password, the command asks for it.
    #[arg(long, env = "METASTORE_USER", hide_env = true, hide_env_values = true)]
    #[arg(value_name = "NAME[:PASSWORD]")]
    pub user: Option<Secret>,

    /// Password of the user. METASTORE_PASSWORD is safer: other users of this machine may see a
    /// command line.
    #[arg(long, env = "METASTORE_PASSWORD", hide_env = true, hide_env_values = true)]
    #[arg(value_name = "PASSWORD")]
    pub password: Option<Secret>,

    /// Accept every certificate of a member: encrypts, but does not show who answers.
    #[arg(long, env = "METASTORE_INSECURE_SKIP_TLS_VERIFY", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(hide_possible_values = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub insecure_skip_tls_verify: bool,
}

/// Text that is never shown.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl ClientArgs {
    /// Returns whether [`ClientArgs::into_access`] would ask for a password.
    pub(super) fn lacks_password(&self) -> bool {
        self.password.is_none()
            && self.user.as_ref().is_some_and(|Secret(user)| !user.contains(':'))
    }

    /// Returns the settings for connections to these members. Hides the password from `ps`, reads
    /// the files if a member may speak TLS, and asks for a missing password.
    ///
    /// # Errors
    /// Fails if a file cannot be used, or if the password is missing and there is no terminal.
    pub fn into_access(self, endpoints: &[String]) -> Result<Access, Fatal> {
        if (self.user.is_some() || self.password.is_some()) && arguments::hide_passwords().is_err()
        {
            // If standard error cannot be written, there is nowhere to report that.
            let _unheard = writeln!(
                io::stderr(),
                "metastore: warning: other users of this machine can see the password in the \
                 command line; set METASTORE_PASSWORD instead"
            );
        }
        for (option, file) in
            [("--cacert", &self.cacert), ("--cert", &self.cert), ("--key", &self.key)]
        {
            file.as_ref().map_or(Ok(()), |file| check_path(option, file))?;
        }
        let has_files = self.cacert.is_some() || self.cert.is_some() || self.key.is_some();
        let files = TlsFiles {
            cacert: self.cacert,
            cert: self.cert,
            key: self.key,
            skips_verification: self.insecure_skip_tls_verify,
        };
        let speaks_tls = endpoints.iter().any(|url| Endpoint::needs_tls(url, has_files));
        Ok(Access {
            tls: speaks_tls.then(|| Tls::read(&files)).transpose().map_err(of_client)?,
            login: login(self.user, self.password)?.map(Arc::new),
        })
    }
}

/// Returns the user with the password, which may be part of the user's option.
fn login(user: Option<Secret>, password: Option<Secret>) -> Result<Option<Login>, Fatal> {
    let Some(Secret(user)) = user else {
        return match password {
            None => Ok(None),
            Some(_) => {
                Err(Fatal::new("--password is given without --user", "name the user with --user"))
            }
        };
    };
    let (name, attached) = match user.split_once(':') {
        Some((name, attached)) => (name, Some(attached.to_owned())),
        None => (user.as_str(), None),
    };
    if name.is_empty() {
        return Err(Fatal::new("--user names nobody", "write --user NAME or --user NAME:PASSWORD"));
    }
    let password = match attached.or(password.map(|Secret(password)| password)) {
        Some(password) => password,
        None => {
            let name = name.escape_debug();
            rpassword::prompt_password(format!("Password of {name}: ")).map_err(|cause| {
                let what = format!("cannot ask for the password of {name}: {cause}");
                Fatal::new(what, "set METASTORE_PASSWORD")
            })?
        }
    };
    Ok(Some(Login::new(name, password)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Option<Secret> {
        Some(Secret(text.to_owned()))
    }

    #[test]
    fn a_password_belongs_to_a_user() {
        assert!(login(None, None).expect("no user").is_none());
        for (user, password) in [("root:a:b", None), ("root", secret("a")), ("root:", None)] {
            let login = login(secret(user), password).expect(user).expect("a user");
            assert_eq!(login.user(), "root");
        }
        for (user, password) in [(None, secret("a")), (secret(":a"), None), (secret(""), None)] {
            let refusal = login(user, password).expect_err("no user").to_string();
            assert!(refusal.contains("--user"), "{refusal}");
        }
        assert_eq!(format!("{:?}", secret("x")), "Some(Secret)");
    }
}

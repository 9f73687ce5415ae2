//! Sets a new password for the user `root`, for whoever can start a member on its data.
//!
//! The member proposes the command of `etcdctl user passwd root` in root's name, so all members
//! apply it at one position of the log, also those of earlier versions. This grants nothing new:
//! every member may act as any user. The process ends afterwards, so the option cannot be forgotten
//! in a running member, where each restart would bring the same password back.

use std::{fs::File, io::Read as _, path::Path, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use slog::{Logger, warn};
use tokio::time::sleep;

use crate::{
    config::Config,
    error::{Fatal, Rejected},
    machine::ROOT,
    node::Handle,
    proto::{
        Caller, ChangeAuth, change_auth::Change, command::Op,
        etcdserverpb::AuthUserChangePasswordRequest, outcome,
    },
};

const OPTION: &str = "--reset-root-password-file";

/// Maximum length of a password. bcrypt would ignore the rest.
const MAX_PASSWORD_BYTES: usize = 72;

/// Maximum number of bytes that are read. The file may be a device without an end.
const MAX_FILE_BYTES: u64 = 1024;

/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// New password for `root`.
pub struct RootPassword {
    /// bcrypt hash in base64, as in etcd's messages.
    hash: String,
}

impl RootPassword {
    /// Reads the password from a file, for the member with this configuration.
    ///
    /// # Errors
    /// Fails if the member has no data, or if the file does not hold one usable password. The error
    /// names neither the content nor the path, which may be the password by mistake.
    pub fn read(path: &Path, config: &Config) -> Result<Self, Fatal> {
        if !config.has_data() {
            return Err(Fatal::new(
                format!("{OPTION} is given, but {} holds no member", config.node_dir().display()),
                "add the option to the usual command line of a stopped member",
            ));
        }
        let password = read_password(path).map_err(|why| unusable(&why))?;
        let hash = bcrypt::hash(password, config.users.bcrypt_cost)
            .map_err(|cause| unusable(&cause.to_string()))?;
        Ok(Self { hash: STANDARD.encode(hash) })
    }

    /// Sets the password through the log. Waits for a quorum as long as it takes.
    pub(super) async fn set(&self, handle: &Handle, logger: &Logger) -> Result<(), Fatal> {
        loop {
            match self.propose(handle).await {
                Ok(done) => {
                    return done.inspect(|()| {
                        warn!(
                            logger,
                            "root has a new password; start this member again without {OPTION}"
                        );
                    });
                }
                // A repetition is harmless, also after an unknown outcome.
                Err(cause) => {
                    warn!(logger, "waiting for a quorum to set root's password"; "cause" => %cause);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Makes one attempt. The inner error is final.
    async fn propose(&self, handle: &Handle) -> Result<Result<(), Fatal>, Rejected> {
        let auth = handle.read().await?.auth().get();
        let Some(root) = auth.user(ROOT) else {
            let remedy = format!("users are off, so no password is needed: leave {OPTION} out");
            return Ok(Err(Fatal::new("there is no user root", remedy)));
        };
        // As in etcd, the command would succeed and change nothing.
        if root.password_hash().is_none() {
            return Ok(Err(Fatal::new(
                "root was added with --no-password, so it cannot get one",
                "use a client certificate with the common name root, and --client-cert-auth",
            )));
        }
        let caller = Caller { user: ROOT.to_owned(), auth_revision: auth.revision() };
        let request = AuthUserChangePasswordRequest {
            name: ROOT.to_owned(),
            password: String::new(),
            hashed_password: self.hash.clone(),
        };
        let op = Op::ChangeAuth(ChangeAuth { change: Some(Change::ChangePassword(request)) });
        Ok(match handle.submit_for(Some(caller), op).await?.result {
            Some(outcome::Result::Done(_)) => Ok(()),
            other => Err(Fatal::new(
                format!("the cluster has refused the new password: {other:?}"),
                "try again while nobody changes the users",
            )),
        })
    }
}

fn unusable(reason: &str) -> Fatal {
    Fatal::new(
        format!("cannot use the file in {OPTION}: {reason}"),
        format!("name a file with one line of 1 to {MAX_PASSWORD_BYTES} bytes"),
    )
}

/// Reads the password in a file. The error names neither the content nor the path.
pub(crate) fn read_password(path: &Path) -> Result<String, String> {
    let mut text = String::new();
    let read = File::open(path).and_then(|it| it.take(MAX_FILE_BYTES).read_to_string(&mut text));
    read.map_err(|cause| cause.to_string())?;
    Ok(parse(&text)?.to_owned())
}

/// Returns the password in the text of a file, without the marks that editors add.
fn parse(text: &str) -> Result<&str, &'static str> {
    let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    if password.trim().is_empty() {
        return Err("the password is empty");
    }
    if password.contains(char::is_control) {
        return Err("it has several lines, or a control character");
    }
    if password.len() > MAX_PASSWORD_BYTES {
        return Err("the password is too long");
    }
    Ok(password)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn only_the_marks_of_editors_are_removed(
            password in " ?[!-~é]{1,30} ?", start in "\u{feff}?", end in "(\r?\n){0,2}",
        ) {
            let text = format!("{start}{password}{end}");
            prop_assert_eq!(parse(&text), Ok(password.as_str()));
        }

        #[test]
        fn a_blank_file_is_no_password(text in "\u{feff}?[ \t\r\n]{0,5}") {
            prop_assert_eq!(parse(&text), Err("the password is empty"));
        }
    }
}

//! Certificates for the members of a measured cluster, made by `metastore cert`.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::Command,
};

use metastore_bench::{Access, Tls, TlsFiles};

use super::{Result, Stop};

/// Name of the members, which all run on this machine.
const MEMBER: &str = "localhost";

/// Files of a CA and of one certificate for all members.
#[derive(Debug, Clone)]
pub struct Certificates {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

impl Certificates {
    /// Has the metastore program make the files in a directory.
    ///
    /// # Errors
    /// When the program fails.
    pub fn make(metastore: &Path, dir: &Path) -> Result<Self> {
        for arguments in [&["cert", "ca"][..], &["cert", "member", MEMBER]] {
            let mut command = Command::new(metastore);
            let made = command.args(arguments).arg("--dir").arg(dir).output();
            let made = made.map_err(|cause| Stop::failed("make certificates", &cause))?;
            if !made.status.success() {
                let why = String::from_utf8_lossy(&made.stderr).trim().to_owned();
                return Err(Stop::failed("make certificates", &why));
            }
        }
        let file = |name: &str| dir.join(name);
        Ok(Self {
            ca: file("ca.crt"),
            cert: file("member-localhost.crt"),
            key: file("member-localhost.key"),
        })
    }

    /// Returns the options of a member. They have the same names in both stores.
    pub fn options(&self) -> Vec<OsString> {
        let options = [
            ("--cert-file", &self.cert),
            ("--key-file", &self.key),
            ("--peer-cert-file", &self.cert),
            ("--peer-key-file", &self.key),
            ("--peer-trusted-ca-file", &self.ca),
        ];
        options.iter().flat_map(|(option, file)| [option.into(), file.into()]).collect()
    }

    /// Returns the settings of clients that trust the CA.
    ///
    /// # Errors
    /// When its file cannot be used.
    pub fn access(&self) -> Result<Access> {
        let files = TlsFiles { cacert: Some(self.ca.clone()), ..TlsFiles::default() };
        let tls = Tls::read(&files).map_err(|failure| Stop::Failed(failure.to_string()))?;
        Ok(Access { tls: Some(tls), login: None })
    }
}

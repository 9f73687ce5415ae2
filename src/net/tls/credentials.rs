//! The certificates, authorities and revocation list of one port, as their files have them now.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use metastore_x509::{Authorities, Chain, Usage, check_path};
use rustls::{Error, pki_types::UnixTime, sign::CertifiedKey};

use super::{lapse::OpenChains, pem, revoked::Revoked, watched::Watched};
use crate::{
    config::{Side, TlsPort},
    error::Fatal,
};

/// Certificate and key of this member.
pub(super) type KeyPair = Arc<Watched<CertifiedKey>>;

/// Credentials of one port. Those of the peer port also serve connections to other members.
#[derive(Debug)]
pub(super) struct Credentials {
    pub(super) side: Side,
    /// Pair that the port presents; `None` if it has no TLS.
    pub(super) server_pair: Option<KeyPair>,
    /// Pair of `--peer-client-cert-file`.
    pub(super) client_pair: Option<KeyPair>,
    /// Authorities of the file; `None` if the system's verify.
    pub(super) listed: Option<Watched<Authorities>>,
    /// Read at the first use, because a cluster without TLS needs none.
    of_system: OnceLock<Arc<Authorities>>,
    pub(super) revoked: Option<Watched<Revoked>>,
    /// Certificates of the other sides of open connections.
    pub(super) open: OpenChains,
}

impl Credentials {
    /// Reads the files of a port. `server_files` has its certificate and its key.
    ///
    /// # Errors
    /// Fails if a file cannot be used.
    pub(super) fn read(
        port: &TlsPort,
        server_files: Option<(PathBuf, PathBuf)>,
    ) -> Result<Self, Fatal> {
        let option = |setting: &str| port.side.option(setting);
        let read_pair = |prefix: &str, (cert_file, key_file): (PathBuf, PathBuf)| {
            let cert_option = option(&format!("{prefix}cert-file"));
            let key_option = option(&format!("{prefix}key-file"));
            let pair = pem::key_pair(&cert_file, &key_file);
            usable(pair, &format!("{cert_option} and {key_option}")).map(Arc::new)
        };
        let read_revoked = |file: &Path| usable(Revoked::watch(file), &option("crl-file"));
        let read_listed = |file: &Path| usable(pem::authorities(file), &option("trusted-ca-file"));
        let connects = port.side == Side::Peer;
        let client_files = port.client_cert_file.clone().zip(port.client_key_file.clone());
        let client_files = client_files.filter(|_| connects);
        let ca_file = port.trusted_ca_file.as_deref().filter(|_| connects || port.is_on());
        Ok(Self {
            side: port.side,
            revoked: port.crl_file.as_deref().map(read_revoked).transpose()?,
            server_pair: server_files.map(|files| read_pair("", files)).transpose()?,
            client_pair: client_files.map(|files| read_pair("client-", files)).transpose()?,
            listed: ca_file.map(read_listed).transpose()?,
            of_system: OnceLock::new(),
            open: OpenChains::default(),
        })
    }

    /// Returns the credentials of a port without any file.
    pub(super) fn none(side: Side) -> Self {
        Self {
            side,
            server_pair: None,
            client_pair: None,
            listed: None,
            of_system: OnceLock::new(),
            revoked: None,
            open: OpenChains::default(),
        }
    }

    /// Returns the authorities that verify the other side.
    pub(super) fn authorities(&self) -> Arc<Authorities> {
        match &self.listed {
            Some(listed) => listed.last_good().unwrap_or_default(),
            None => Arc::clone(self.of_system.get_or_init(|| Arc::new(Authorities::of_system()))),
        }
    }

    /// Checks that a new connection has no revoked certificate.
    ///
    /// # Errors
    /// Fails also if the list is missing or damaged, because then nobody knows who is revoked.
    pub(super) fn check_revoked(&self, chain: &Chain) -> Result<(), String> {
        self.revoked.as_ref().map_or(Ok(()), |revoked| revoked.current()?.check(chain))
    }
}

/// Checks that the authorities vouch for a chain. Returns the last second in which they do.
pub(super) fn verify_chain(
    authorities: &Authorities,
    chain: &Chain,
    usage: Usage,
    now: UnixTime,
) -> Result<i64, Error> {
    authorities.find_path(chain, |path| {
        check_path(mutant!(TrustEveryIssuer, path, &path[..1]), usage, now)
    })
}

/// Refuses a start with files that cannot be used.
fn usable<T>(files: Watched<T>, options: &str) -> Result<Watched<T>, Fatal> {
    files.current().map_err(|why| Fatal::new(why, format!("correct {options}")))?;
    Ok(files)
}

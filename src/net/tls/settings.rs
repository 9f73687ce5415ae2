//! rustls settings for the connections that a port accepts, and what both directions share.

use std::sync::Arc;

use metastore_x509::Authorities;
use parking_lot::Mutex;
use rustls::{
    ConfigBuilder, ServerConfig, SignatureScheme, SupportedProtocolVersion, WantsVerifier,
    client::ResolvesClientCert,
    crypto::{CryptoProvider, aws_lc_rs},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::CertifiedKey,
    version::{TLS12, TLS13},
};

use super::{
    credentials::{Credentials, KeyPair},
    verify::{AllowedNames, ClientVerifier},
    watched::is_same,
};
use crate::{
    config::{Tls, TlsPort, TlsVersion},
    error::Fatal,
};

/// Maximum size of the authorities' names in a handshake. The message has room for 64 KiB.
const MAX_HINT_BYTES: usize = 60 << 10;

/// Settings for the connections that a port accepts.
pub(super) struct ServerSettings {
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    pair: KeyPair,
    /// `None` if the port asks for no certificates.
    allowed: Option<AllowedNames>,
    /// Whether the handshake names the authorities. Those of the system would only make it longer.
    names_authorities: bool,
    /// The last settings, and their authorities. rustls borrows the names of the authorities from
    /// the verifier, so new authorities need new settings.
    // A lock because every connection has a task.
    last: Mutex<Option<Built>>,
}

type Built = (Option<Arc<Authorities>>, Arc<ServerConfig>);

impl ServerSettings {
    /// Creates the settings of a port. Returns `None` if it has no certificate.
    ///
    /// # Errors
    /// Fails if no connection is possible with these options.
    pub(super) fn new(
        tls: &Tls,
        port: &TlsPort,
        credentials: &Credentials,
    ) -> Result<Option<Self>, Fatal> {
        let Some(pair) = credentials.server_pair.clone() else { return Ok(None) };
        let builder = ServerConfig::builder_with_provider(Arc::new(provider(tls)))
            .with_protocol_versions(&versions(tls))
            .map_err(|error| unsuitable(&error))?;
        if port.verifies() && credentials.authorities().0.is_empty() {
            let option = port.side.option("trusted-ca-file");
            let what = "this system has no authorities that could verify certificates";
            return Err(Fatal::new(what, format!("name a file with {option}")));
        }
        Ok(Some(Self {
            builder,
            pair,
            allowed: port.verifies().then(|| AllowedNames::new(port)),
            names_authorities: port.trusted_ca_file.is_some(),
            last: Mutex::default(),
        }))
    }

    /// Returns the settings for a handshake, with the present authorities.
    pub(super) fn current(&self, credentials: &Credentials) -> Arc<ServerConfig> {
        let authorities = self.allowed.is_some().then(|| credentials.authorities());
        let mut last = self.last.lock();
        last.take_if(|(known, _)| !is_same(known.as_ref(), authorities.as_ref()));
        Arc::clone(&last.get_or_insert_with(|| (authorities.clone(), self.build(authorities))).1)
    }

    fn build(&self, authorities: Option<Arc<Authorities>>) -> Arc<ServerConfig> {
        let builder = self.builder.clone();
        let builder = match authorities.zip(self.allowed.clone()) {
            Some((authorities, allowed)) => {
                let subjects = || authorities.0.iter().map(|authority| authority.subject());
                let bytes: usize = subjects().map(|subject| subject.len() + size_of::<u16>()).sum();
                let hinted =
                    subjects().filter(|_| self.names_authorities && bytes <= MAX_HINT_BYTES);
                let hints = hinted.map(|subject| subject.to_vec().into()).collect();
                let verifier = ClientVerifier { authorities, hints, allowed };
                builder.with_client_cert_verifier(Arc::new(verifier))
            }
            None => builder.with_no_client_auth(),
        };
        let mut settings = builder.with_cert_resolver(Arc::new(Resolver(Arc::clone(&self.pair))));
        // A client that offers other protocols alone is refused. One that offers none is served.
        settings.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        if self.allowed.is_some() {
            // rustls does not verify the certificate of a resumed session again
            // (`ClientCertVerifier`), which may have expired or been revoked.
            settings.send_tls13_tickets = 0;
            settings.session_storage = Arc::new(NoServerSessionStorage {});
        }
        Arc::new(settings)
    }
}

/// Returns the algorithms, with only the cipher suites that the options allow.
pub(super) fn provider(tls: &Tls) -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.retain(|suite| {
        suite.tls13().is_some() || suite.suite().as_str().is_some_and(|name| tls.allows_suite(name))
    });
    provider
}

/// Returns the versions of TLS that the options allow.
pub(super) fn versions(tls: &Tls) -> Vec<&'static SupportedProtocolVersion> {
    let all = [(TlsVersion::Tls13, &TLS13), (TlsVersion::Tls12, &TLS12)];
    let allowed = tls.min_version..=tls.max_version;
    all.into_iter().filter(|(version, _)| allowed.contains(version)).map(|(_, it)| it).collect()
}

/// Returns the error for versions and cipher suites that do not fit together.
pub(super) fn unsuitable(error: &rustls::Error) -> Fatal {
    let what = format!("no TLS connection is possible with these options: {error}");
    Fatal::new(what, "correct --cipher-suites, --tls-min-version and --tls-max-version")
}

/// Gives the present certificate to each handshake, or the last good one while the files are half
/// replaced or unreadable.
#[derive(Debug)]
pub(super) struct Resolver(pub(super) KeyPair);

impl ResolvesServerCert for Resolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.last_good()
    }
}

impl ResolvesClientCert for Resolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.last_good()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

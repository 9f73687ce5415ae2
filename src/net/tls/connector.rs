//! TLS of connections to other members.

use std::sync::Arc;

use rustls::{
    ClientConfig, DEFAULT_VERSIONS, SupportedProtocolVersion,
    client::Resumption,
    crypto::{CryptoProvider, aws_lc_rs},
};
use slog::Logger;

use super::{
    credentials::{Credentials, KeyPair},
    lapse::Lapse,
    settings::{Resolver, provider, unsuitable, versions},
    verify::{AllowedNames, ServerVerifier},
};
use crate::{
    config::{Config, Side},
    error::Fatal,
};

/// Source of the settings for connections to other members.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    settings: ClientConfig,
    /// The verifier in `settings`; `None` if the caller has made them.
    verifier: Option<ServerVerifier>,
}

impl From<ClientConfig> for Connector {
    fn from(settings: ClientConfig) -> Self {
        Self { settings, verifier: None }
    }
}

impl Connector {
    /// Creates the connector that uses the credentials of the peer port.
    pub(super) fn new(config: &Config, credentials: &Arc<Credentials>) -> Result<Self, Fatal> {
        let port = &config.tls.peer;
        // Nobody could verify a self-made certificate.
        let given = credentials.server_pair.clone().filter(|_| port.cert_file.is_some());
        let pair = credentials.client_pair.clone().or(given);
        let verifier = ServerVerifier {
            allowed: AllowedNames::new(port),
            accepts_all: port.auto_tls && port.cert_file.is_none(),
            ..ServerVerifier::new(Arc::clone(credentials))
        };
        Self::with(provider(&config.tls), &versions(&config.tls), verifier, pair)
    }

    fn with(
        provider: CryptoProvider,
        versions: &[&'static SupportedProtocolVersion],
        verifier: ServerVerifier,
        pair: Option<KeyPair>,
    ) -> Result<Self, Fatal> {
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(versions)
            .map_err(|error| unsuitable(&error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier.clone()));
        let mut settings = match pair {
            Some(pair) => builder.with_client_cert_resolver(Arc::new(Resolver(pair))),
            None => builder.with_no_client_auth(),
        };
        // Every connection proves who the other side is.
        settings.resumption = Resumption::disabled();
        settings.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self { settings, verifier: Some(verifier) })
    }

    /// Returns settings, and the signal that a certificate which they have accepted has lapsed.
    pub(crate) fn settings(&self) -> (ClientConfig, Lapse) {
        let lapse = Lapse::default();
        let mut settings = self.settings.clone();
        if let Some(verifier) = &self.verifier {
            let verifier = ServerVerifier { lapse: Some(lapse.clone()), ..verifier.clone() };
            settings.dangerous().set_certificate_verifier(Arc::new(verifier));
        }
        (settings, lapse)
    }
}

/// Returns the settings for short calls to other members, before this one runs.
///
/// # Errors
/// Fails if a file cannot be used.
pub fn client_config(config: &Config, _logger: &Logger) -> Result<ClientConfig, Fatal> {
    let port = &config.tls.peer;
    let credentials = Credentials::read(port, port.cert_file.clone().zip(port.key_file.clone()))?;
    Ok(Connector::new(config, &Arc::new(credentials))?.settings)
}

/// Returns the settings for connections without a certificate of one's own. The system's
/// authorities verify the other side.
///
/// # Errors
/// Never, with the versions and suites that rustls has by default.
pub fn plain_client_config() -> Result<ClientConfig, Fatal> {
    let verifier = ServerVerifier::new(Arc::new(Credentials::none(Side::Peer)));
    Ok(Connector::with(aws_lc_rs::default_provider(), DEFAULT_VERSIONS, verifier, None)?.settings)
}

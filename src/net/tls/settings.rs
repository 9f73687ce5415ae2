//! rustls settings for the connections that a port accepts, and for those to other members.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use rustls::{
    ClientConfig, DEFAULT_VERSIONS, ServerConfig, SignatureScheme, SupportedProtocolVersion,
    client::{ResolvesClientCert, Resumption},
    crypto::{CryptoProvider, aws_lc_rs},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier},
    sign::CertifiedKey,
    version::{TLS12, TLS13},
};
use slog::{Logger, warn};

use super::{
    authorities::Authorities,
    pem, self_made,
    verify::{AllowedNames, ClientVerifier, ServerVerifier},
    watched::Watched,
};
use crate::{
    config::{Config, Tls, TlsPort, TlsVersion},
    error::Fatal,
    net::throttle::{LOG_INTERVAL, Throttle},
};

/// Certificate and key of this member.
pub(super) type KeyPair = Arc<Watched<CertifiedKey>>;

/// Returns the settings for connections that a port accepts, and its certificate. Returns `None` if
/// the port has no certificate.
///
/// # Errors
/// Fails if a file cannot be used, or if no certificate can be made.
pub(super) fn server_config(
    config: &Config,
    port: &TlsPort,
    logger: &Logger,
) -> Result<Option<(Arc<ServerConfig>, KeyPair)>, Fatal> {
    let Some((cert_file, key_file)) = files(config, port, logger)? else { return Ok(None) };
    let provider = Arc::new(provider(&config.tls));
    let pair = Arc::new(pem::key_pair(&cert_file, &key_file, &provider));
    check(port, "", &pair)?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions(&config.tls))
        .map_err(|error| unsuitable(&error))?;
    let builder = if port.verifies() {
        builder.with_client_cert_verifier(Arc::new(client_verifier(port, provider)?))
    } else {
        builder.with_no_client_auth()
    };
    let resolver = Resolver { pair: Arc::clone(&pair), reports: None };
    let mut settings = builder.with_cert_resolver(Arc::new(resolver));
    // A client that offers other protocols alone is refused. One that offers none is served.
    settings.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    if port.verifies() {
        // rustls does not verify the certificate of a resumed session again (`ClientCertVerifier`),
        // which may have expired or been revoked.
        settings.send_tls13_tickets = 0;
        settings.session_storage = Arc::new(NoServerSessionStorage {});
    }
    Ok(Some((Arc::new(settings), pair)))
}

fn client_verifier(port: &TlsPort, provider: Arc<CryptoProvider>) -> Result<ClientVerifier, Fatal> {
    let authorities = authorities(port)?.unwrap_or_else(Authorities::of_system);
    let roots = Arc::clone(&authorities.roots);
    let mut webpki = WebPkiClientVerifier::builder_with_provider(roots, provider);
    if port.trusted_ca_file.is_none() {
        // The names of all public authorities would only make each handshake longer.
        webpki = webpki.clear_root_hint_subjects();
    }
    let webpki = webpki.build().map_err(|_| {
        let option = port.side.option("trusted-ca-file");
        let what = "this system has no authorities that could verify certificates";
        Fatal::new(what, format!("name a file with {option}"))
    })?;
    Ok(ClientVerifier { webpki, authorities, allowed: allowed(port)? })
}

/// Returns the settings for connections to other members.
///
/// # Errors
/// Fails if a file cannot be used.
pub fn client_config(config: &Config, logger: &Logger) -> Result<ClientConfig, Fatal> {
    let port = &config.tls.peer;
    let provider = provider(&config.tls);
    let (prefix, files) = match port.client_cert_file {
        Some(_) => ("client-", (&port.client_cert_file, &port.client_key_file)),
        None => ("", (&port.cert_file, &port.key_file)),
    };
    let pair = match files {
        (Some(cert), Some(key)) => Some(Arc::new(pem::key_pair(cert, key, &provider))),
        _ => None,
    };
    pair.as_ref().map_or(Ok(()), |pair| check(port, prefix, pair))?;
    let verifier = ServerVerifier {
        authorities: authorities(port)?.map_or_else(OnceLock::new, OnceLock::from),
        allowed: allowed(port)?,
        accepts_all: port.auto_tls && port.cert_file.is_none(),
        algorithms: provider.signature_verification_algorithms,
    };
    let reports = Some((logger.clone(), Throttle::new(LOG_INTERVAL)));
    let resolver = pair.map(|pair| Resolver { pair, reports });
    outgoing(provider, &versions(&config.tls), verifier, resolver)
}

/// Returns the settings for connections without a certificate of one's own. The system's
/// authorities verify the other side.
///
/// # Errors
/// Never, with the versions and suites that rustls has by default.
pub fn plain_client_config() -> Result<ClientConfig, Fatal> {
    let provider = aws_lc_rs::default_provider();
    let verifier = ServerVerifier {
        authorities: OnceLock::new(),
        allowed: AllowedNames::default(),
        accepts_all: false,
        algorithms: provider.signature_verification_algorithms,
    };
    outgoing(provider, DEFAULT_VERSIONS, verifier, None)
}

fn outgoing(
    provider: CryptoProvider,
    versions: &[&'static SupportedProtocolVersion],
    verifier: ServerVerifier,
    resolver: Option<Resolver>,
) -> Result<ClientConfig, Fatal> {
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(versions)
        .map_err(|error| unsuitable(&error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut settings = match resolver {
        Some(resolver) => builder.with_client_cert_resolver(Arc::new(resolver)),
        None => builder.with_no_client_auth(),
    };
    // Every connection proves who the other side is.
    settings.resumption = Resumption::disabled();
    settings.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(settings)
}

/// Returns the files with the certificate and the key of a port. Makes them if necessary.
fn files(
    config: &Config,
    port: &TlsPort,
    logger: &Logger,
) -> Result<Option<(PathBuf, PathBuf)>, Fatal> {
    match (&port.cert_file, &port.key_file) {
        (Some(cert), Some(key)) => Ok(Some((cert.clone(), key.clone()))),
        _ if port.auto_tls => self_made::files(config, port.side, logger).map(Some),
        _ => Ok(None),
    }
}

/// Refuses a start with files that cannot be used. The names of their options have `prefix`.
fn check(port: &TlsPort, prefix: &str, pair: &KeyPair) -> Result<(), Fatal> {
    let [cert, key] = ["cert", "key"].map(|kind| port.side.option(&format!("{prefix}{kind}-file")));
    pair.current().map(|_| ()).map_err(|why| Fatal::new(why, format!("correct {cert} and {key}")))
}

fn authorities(port: &TlsPort) -> Result<Option<Authorities>, Fatal> {
    let Some(path) = &port.trusted_ca_file else { return Ok(None) };
    let option = port.side.option("trusted-ca-file");
    Authorities::read(path).map(Some).map_err(|why| Fatal::new(why, format!("correct {option}")))
}

fn allowed(port: &TlsPort) -> Result<AllowedNames, Fatal> {
    AllowedNames::new(port).map_err(|name| {
        let option = port.side.option("cert-allowed-hostname");
        let what = format!("`{}` in {option} is not a host name", name.escape_debug());
        Fatal::new(what, "separate names by commas")
    })
}

fn provider(tls: &Tls) -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.retain(|suite| {
        suite.tls13().is_some() || suite.suite().as_str().is_some_and(|name| tls.allows_suite(name))
    });
    provider
}

fn versions(tls: &Tls) -> Vec<&'static SupportedProtocolVersion> {
    let all = [(TlsVersion::Tls13, &TLS13), (TlsVersion::Tls12, &TLS12)];
    let allowed = tls.min_version..=tls.max_version;
    all.into_iter().filter(|(version, _)| allowed.contains(version)).map(|(_, it)| it).collect()
}

fn unsuitable(error: &rustls::Error) -> Fatal {
    let what = format!("no TLS connection is possible with these options: {error}");
    Fatal::new(what, "correct --cipher-suites, --tls-min-version and --tls-max-version")
}

/// Gives the present certificate to each handshake.
#[derive(Debug)]
struct Resolver {
    pair: KeyPair,
    /// Logger for files that cannot be used. `None` if the caller reports them.
    reports: Option<(Logger, Throttle)>,
}

impl Resolver {
    fn current(&self) -> Option<Arc<CertifiedKey>> {
        let pair = self.pair.current();
        if let (Err(why), Some((logger, throttle))) = (&pair, &self.reports)
            && throttle.pass()
        {
            warn!(logger, "no certificate for connections to other members"; "error" => why);
        }
        pair.ok()
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
}

impl ResolvesClientCert for Resolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

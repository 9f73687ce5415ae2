//! TLS settings of the clients, and readable reasons for failed handshakes.

mod verify;

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use metastore_x509::{Authorities, Certificate, Refusal, certified_key};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ConfigBuilder, Error, InconsistentKeys,
    client::{Resumption, WantsClientCert},
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    sign::SingleCertAndKey,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::failure::Failure;
use verify::Verifier;

/// Files and switches from which the TLS settings are made.
#[derive(Debug, Clone, Default)]
pub struct TlsFiles {
    /// PEM file with the CAs that may sign the members' certificates. `None` for the CAs that the
    /// system trusts.
    pub cacert: Option<PathBuf>,
    /// PEM file with the client's certificate.
    pub cert: Option<PathBuf>,
    /// PEM file with the key of that certificate, if `cert` does not contain it.
    pub key: Option<PathBuf>,
    /// Whether to accept every certificate of a member.
    pub skips_verification: bool,
}

/// Protocol to negotiate for a connection (ALPN).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2, which gRPC uses too.
    Http2,
}

/// TLS settings of the clients.
#[derive(Clone)]
pub struct Tls {
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
    /// Name of the trusted CAs in error messages.
    roots: Arc<str>,
    /// File of the client's certificate.
    certificate: Option<PathBuf>,
    /// Whether members without a scheme in their URL are asked over TLS, as etcdctl does it.
    is_default: bool,
}

impl Tls {
    /// Reads the files and checks that they fit together.
    ///
    /// # Errors
    /// When a file cannot be read or used.
    pub fn read(files: &TlsFiles) -> Result<Self, Failure> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_safe_default_protocol_versions().map_err(|cause| {
            Failure::new(format!("TLS cannot be used: {cause}"), "report this as a bug")
        })?;
        let verifies = !files.skips_verification;
        let verifier = Verifier {
            authorities: verifies.then(|| authorities(files.cacert.as_deref())).transpose()?,
            schemes: provider.signature_verification_algorithms.supported_schemes(),
        };
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = with_certificate(builder, files)?;
        // Every connection costs a full handshake, as with etcd's own clients.
        config.resumption = Resumption::disabled();
        let speaking = |protocol: &[u8]| {
            let mut config = config.clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            Arc::new(config)
        };
        let roots = files.cacert.as_ref().map_or_else(
            || "that this system trusts".into(),
            |file| format!("in {}", file.display()).into(),
        );
        Ok(Self {
            http1: speaking(b"http/1.1"),
            http2: speaking(b"h2"),
            roots,
            certificate: files.cert.clone(),
            is_default: files.cacert.is_some() || files.cert.is_some(),
        })
    }

    /// Returns whether members without a scheme in their URL are asked over TLS.
    pub fn is_default(&self) -> bool {
        self.is_default
    }

    /// Returns the same settings, for members without a scheme too.
    #[cfg(test)]
    pub fn as_default(&self) -> Self {
        Self { is_default: true, ..self.clone() }
    }

    /// Secures a connection to a host, which may be an IPv6 address in brackets.
    ///
    /// # Errors
    /// When the handshake fails. [`Self::refusal`] explains the error.
    pub async fn secure<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        host: &str,
        protocol: Protocol,
    ) -> io::Result<TlsStream<S>> {
        let config = match protocol {
            Protocol::Http1 => &self.http1,
            Protocol::Http2 => &self.http2,
        };
        let name = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(config)).connect(name, stream).await
    }

    /// Returns the reason why a member and these settings do not fit together, if that is what the
    /// error of a connection means. Returns `None` if the connection merely broke, or if the member
    /// does not speak TLS.
    pub fn refusal(&self, error: &io::Error, member: &impl fmt::Display) -> Option<Failure> {
        let (what, remedy) = match tls_error(error)? {
            Error::InvalidMessage(_) => return None,
            Error::InvalidCertificate(wrong) => self.explain_certificate(wrong, member),
            Error::AlertReceived(alert) => self.explain_alert(*alert, member),
            other => (
                format!("no TLS connection to {member} can be made: {other}"),
                "check the TLS options of the member".to_owned(),
            ),
        };
        Some(Failure { what, remedy })
    }

    fn explain_certificate(
        &self,
        wrong: &CertificateError,
        member: &impl fmt::Display,
    ) -> (String, String) {
        if let Some(Refusal { reason, remedy }) = Refusal::inside(wrong) {
            let what = format!("the certificate of {member} is refused: {reason}");
            return (what, (*remedy).to_owned());
        }
        let (reason, remedy) = match wrong {
            CertificateError::UnknownIssuer => (
                format!("is not signed by a CA {}", self.roots),
                "name the file of its CA with --cacert",
            ),
            CertificateError::NotValidForNameContext { presented, .. } => (
                format!("is not valid for this name, only for {}", presented.join(", ")),
                "use a name that it is valid for, or make one that is valid for this name",
            ),
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                ("has expired".to_owned(), "renew it, unless the clock of this machine is wrong")
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => (
                "is not valid yet".to_owned(),
                "check the clocks of this machine and of the one that made it",
            ),
            other => (
                format!("cannot be verified: {other}"),
                "use a certificate for servers that a CA has signed",
            ),
        };
        (format!("the certificate of {member} {reason}"), remedy.to_owned())
    }

    fn explain_alert(
        &self,
        alert: AlertDescription,
        member: &impl fmt::Display,
    ) -> (String, String) {
        use AlertDescription as Alert;

        let is_about_certificate = matches!(
            alert,
            Alert::CertificateRequired
                | Alert::NoCertificate
                | Alert::BadCertificate
                | Alert::UnsupportedCertificate
                | Alert::CertificateRevoked
                | Alert::CertificateExpired
                | Alert::CertificateUnknown
                | Alert::UnknownCA
                | Alert::AccessDenied
        );
        match &self.certificate {
            None if is_about_certificate => (
                format!("{member} serves only clients with a certificate"),
                "name one that its CA has signed with --cert and --key".to_owned(),
            ),
            Some(file) if is_about_certificate => (
                format!("{member} refuses the certificate {} ({alert:?})", file.display()),
                "use one for clients that has not expired and that the member's CA has signed"
                    .to_owned(),
            ),
            _ => (
                format!("{member} refuses the TLS connection ({alert:?})"),
                "the log of the member may say more".to_owned(),
            ),
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("roots", &self.roots)
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

/// Returns the error of TLS inside the error of a connection.
pub fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns the CAs in a file, or those of the system.
fn authorities(cacert: Option<&Path>) -> Result<Authorities, Failure> {
    let Some(file) = cacert else {
        let of_system = Authorities::of_system();
        if of_system.0.is_empty() {
            let remedy = "name the file of the cluster's CA with --cacert";
            return Err(Failure::new("this system trusts no CA at all", remedy));
        }
        return Ok(of_system);
    };
    let listed = certificates("--cacert", file, &read("--cacert", file)?)?;
    let parsed: Result<_, _> = listed.iter().map(|der| Certificate::parse(der)).collect();
    parsed.map(Authorities).map_err(|refusal| {
        let what = format!("--cacert {} cannot be used: {}", file.display(), refusal.reason);
        Failure::new(what, "name the certificate of a CA, in PEM")
    })
}

fn with_certificate(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    files: &TlsFiles,
) -> Result<ClientConfig, Failure> {
    let Some(file) = &files.cert else {
        return match &files.key {
            None => Ok(builder.with_no_client_auth()),
            Some(_) => {
                Err(Failure::new("--key is given without --cert", "name the certificate too"))
            }
        };
    };
    let content = read("--cert", file)?;
    let chain = certificates("--cert", file, &content)?;
    let (key_file, key) = match &files.key {
        Some(key_file) => (key_file, PrivateKeyDer::from_pem_slice(&read("--key", key_file)?)),
        None => (file, PrivateKeyDer::from_pem_slice(&content)),
    };
    let key = key.map_err(|_| match &files.key {
        Some(key_file) => Failure::new(
            format!("--key {} contains no private key", key_file.display()),
            "name a PEM file with a key that is not encrypted",
        ),
        None => Failure::new(
            format!("--cert {} contains no private key", file.display()),
            "name the file of its key with --key",
        ),
    })?;
    if let Some(leaf) = chain.first() {
        Certificate::parse(leaf).and_then(|leaf| leaf.check_key()).map_err(|refusal| {
            let what = format!("--cert {} cannot be used: {}", file.display(), refusal.reason);
            Failure::new(what, refusal.remedy)
        })?;
    }
    let key = builder.crypto_provider().key_provider.load_private_key(key);
    let pair = key.and_then(|key| certified_key(chain, key)).map_err(|cause| match cause {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => Failure::new(
            format!("--key {} does not fit --cert {}", key_file.display(), file.display()),
            "name the two files that were made together",
        ),
        cause => Failure::new(
            format!("--cert {} cannot be used: {cause}", file.display()),
            "name a certificate and its key, in PEM",
        ),
    })?;
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair))))
}

fn read(option: &str, file: &Path) -> Result<Vec<u8>, Failure> {
    fs::read(file).map_err(|cause| {
        let what = format!("cannot read {option} {}: {cause}", file.display());
        Failure::new(what, "check the path and the permissions")
    })
}

/// Returns the certificates in a PEM file; at least one.
fn certificates(
    option: &str,
    file: &Path,
    content: &[u8],
) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let wrong = |reason: &str| {
        let what = format!("{option} {} {reason}", file.display());
        Failure::new(what, "name a PEM file that begins with BEGIN CERTIFICATE")
    };
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(content).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) if PrivateKeyDer::from_pem_slice(content).is_ok() => {
            Err(wrong("is a private key, not a certificate"))
        }
        Ok(_) => Err(wrong("contains no certificate")),
        Err(cause) => Err(wrong(&format!("is damaged: {cause}"))),
    }
}

//! Verifier of the members' certificates.

use metastore_x509::{
    Authorities, Chain, Usage, check_path, verify_tls12_signature, verify_tls13_signature,
};
use rustls::{
    DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

/// Verifier that accepts the certificates that etcdctl accepts.
#[derive(Debug)]
pub struct Verifier {
    /// Trusted certificates. `None` accepts every certificate whose key the member has, for
    /// `--insecure-skip-tls-verify`.
    pub authorities: Option<Authorities>,
    /// Signature schemes to offer.
    pub schemes: Vec<SignatureScheme>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(authorities) = &self.authorities {
            let chain = Chain::parse(certificate, intermediates)?;
            authorities.find_path(&chain, |path| check_path(path, Usage::Server, now))?;
            chain.leaf.check_server_name(name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}

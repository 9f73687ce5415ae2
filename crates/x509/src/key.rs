//! Public keys, and the signatures of certificates and handshakes.
//!
//! rustls's own functions for these parse the certificate with webpki, which refuses version 1.

use std::{
    ops::RangeInclusive,
    sync::{Arc, LazyLock},
};

use rustls::{
    CertificateError, DigitallySignedStruct, Error, InconsistentKeys, PeerMisbehaved,
    client::danger::HandshakeSignatureValid,
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, SignatureVerificationAlgorithm},
    sign::{CertifiedKey, SigningKey},
};
use x509_parser::{certificate::X509Certificate, public_key, x509::SubjectPublicKeyInfo};

use crate::{Certificate, Refusal, certificate::field};

/// Sizes of an RSA modulus in bytes that the algorithms accept.
const RSA_BYTES: RangeInclusive<usize> = 256..=1024;

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| aws_lc_rs::default_provider().signature_verification_algorithms);

/// Public key of a certificate.
#[derive(Debug, Clone)]
pub(crate) struct PublicKey {
    /// The whole SubjectPublicKeyInfo in DER.
    info: Vec<u8>,
    algorithm: Vec<u8>,
    bits: Vec<u8>,
    has_supported_size: bool,
}

impl PublicKey {
    pub(crate) fn new(info: &SubjectPublicKeyInfo<'_>) -> Result<Self, Refusal> {
        let has_supported_size = match info.parsed() {
            Ok(public_key::PublicKey::RSA(key)) => {
                RSA_BYTES.contains(&key.modulus.iter().skip_while(|byte| **byte == 0).count())
            }
            _ => true,
        };
        Ok(Self {
            info: info.raw.to_vec(),
            algorithm: field(info.raw, 0)?.to_vec(),
            bits: info.subject_public_key.data.to_vec(),
            has_supported_size,
        })
    }

    pub(crate) fn is_supported(&self) -> bool {
        self.has_supported_size && ALGORITHMS.all.iter().any(|algorithm| self.fits(*algorithm))
    }

    fn fits(&self, algorithm: &dyn SignatureVerificationAlgorithm) -> bool {
        algorithm.public_key_alg_id().as_ref() == self.algorithm
    }

    /// Returns whether this key has signed a message, with the first algorithm that fits the key.
    fn has_signed<'a>(
        &self,
        mut algorithms: impl Iterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let algorithm = algorithms.find(|algorithm| self.fits(**algorithm));
        algorithm.is_some_and(|it| it.verify_signature(&self.bits, message, signature).is_ok())
    }
}

/// Signature of a certificate, and what it covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Signature {
    value: Vec<u8>,
    algorithm: Vec<u8>,
    message: Vec<u8>,
}

impl Signature {
    pub(crate) fn new(certificate: &X509Certificate<'_>) -> Result<Self, Refusal> {
        Ok(Self {
            value: certificate.signature_value.data.to_vec(),
            algorithm: field(certificate.as_raw(), 1)?.to_vec(),
            message: certificate.tbs_certificate.as_ref().to_vec(),
        })
    }
}

/// Checks that `issuer` has signed `certificate`.
pub(crate) fn check_signature(
    certificate: &Certificate,
    issuer: &Certificate,
) -> Result<(), Error> {
    let Signature { value, algorithm, message } = &certificate.signature;
    let named = ALGORITHMS.all.iter().filter(|it| it.signature_alg_id().as_ref() == algorithm);
    if named.clone().next().is_none() {
        let reason = format!("{certificate} is signed with an insecure or unsupported algorithm");
        let remedy = "issue it again with SHA-256, SHA-384 or SHA-512";
        return Err(Refusal::new(reason, remedy).into());
    }
    issuer.check_key()?;
    if !issuer.key.has_signed(named, message, value) {
        // Another authority has the same name.
        return Err(CertificateError::UnknownIssuer.into());
    }
    Ok(())
}

/// Verifies that the other side of a TLS 1.2 handshake has the key of its certificate.
///
/// # Errors
/// Fails if the signature is wrong, or the key is not supported.
pub fn verify_tls12_signature(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = Certificate::parse(certificate)?;
    certificate.check_key()?;
    let offered = ALGORITHMS.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let (_, algorithms) =
        offered.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    if !certificate.key.has_signed(algorithms.iter(), message, signed.signature()) {
        return Err(CertificateError::BadSignature.into());
    }
    Ok(HandshakeSignatureValid::assertion())
}

/// Verifies that the other side of a TLS 1.3 handshake has the key of its certificate.
///
/// # Errors
/// Fails if the signature is wrong, or the key is not supported.
pub fn verify_tls13_signature(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = Certificate::parse(certificate)?;
    certificate.check_key()?;
    verify_tls13_signature_with_raw_key(message, &certificate.key.info.into(), signed, &ALGORITHMS)
}

/// Joins a chain and the private key of its first certificate.
///
/// # Errors
/// Fails with `InconsistentKeys` if the key belongs to another certificate.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: Arc<dyn SigningKey>,
) -> Result<CertifiedKey, Error> {
    let leaf = Certificate::parse(chain.first().ok_or(Error::NoCertificatesPresented)?)?;
    if key.public_key().is_some_and(|public| public.as_ref() != leaf.key.info) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(CertifiedKey::new(chain, key))
}

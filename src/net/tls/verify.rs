//! Verifies the certificates of clients, and of the members that this one connects to.

use std::{iter, sync::Arc};

use metastore_x509::{
    Authorities, Certificate, Chain, Refusal, Usage, verify_tls12_signature, verify_tls13_signature,
};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use super::{
    credentials::{Credentials, verify_chain},
    lapse::Lapse,
};
use crate::config::TlsPort;

/// Names of which a certificate must have one. Applies to both directions, as in etcd.
#[derive(Debug, Clone, Default)]
pub(super) struct AllowedNames {
    hostnames: Vec<String>,
    common_names: Vec<String>,
}

impl AllowedNames {
    pub(super) fn new(port: &TlsPort) -> Self {
        let hostnames = port.allowed_hostnames.clone();
        Self { hostnames, common_names: port.allowed_common_names.clone() }
    }

    /// Refuses with an error that sends the alert `bad_certificate`, which etcd's tools know.
    fn check(&self, certificate: &Certificate) -> Result<(), Error> {
        let Self { hostnames, common_names } = self;
        let is_named = common_names.is_empty() || common_names.contains(&certificate.common_name);
        let has_host =
            hostnames.is_empty() || hostnames.iter().any(|host| certificate.is_valid_for(host));
        if is_named && has_host { Ok(()) } else { Err(CertificateError::NotValidForName.into()) }
    }
}

fn supported_schemes() -> Vec<SignatureScheme> {
    aws_lc_rs::default_provider().signature_verification_algorithms.supported_schemes()
}

/// Verifies the certificates of clients and of connecting peers.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) authorities: Arc<Authorities>,
    /// Names of authorities, by which a client chooses among its certificates.
    pub(super) hints: Vec<DistinguishedName>,
    pub(super) allowed: AllowedNames,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn client_auth_mandatory(&self) -> bool {
        !mutant!(AdmitAnonymousPeer)
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = Chain::parse(end_entity, intermediates)?;
        verify_chain(&self.authorities, &chain, Usage::Client, now)?;
        self.allowed.check(&chain.leaf).map(|()| ClientCertVerified::assertion())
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
        supported_schemes()
    }
}

/// Verifies the certificates of members that this one connects to.
#[derive(Debug, Clone)]
pub(super) struct ServerVerifier {
    pub(super) credentials: Arc<Credentials>,
    pub(super) allowed: AllowedNames,
    /// Whether any certificate is accepted, as between members with `--peer-auto-tls`.
    pub(super) accepts_all: bool,
    /// Signal for the certificates that this verifier accepts, if somebody waits for one.
    pub(super) lapse: Option<Lapse>,
}

impl ServerVerifier {
    /// Creates a verifier that allows all names.
    pub(super) fn new(credentials: Arc<Credentials>) -> Self {
        Self { credentials, allowed: AllowedNames::default(), accepts_all: false, lapse: None }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.accepts_all {
            return Ok(ServerCertVerified::assertion());
        }
        let chain = Chain::parse(end_entity, intermediates)?;
        verify_chain(&self.credentials.authorities(), &chain, Usage::Server, now)?;
        chain.leaf.check_server_name(server_name)?;
        self.allowed.check(&chain.leaf)?;
        // Unlike etcd: a revoked member would otherwise still be sent every write.
        self.credentials.check_revoked(&chain).map_err(|why| {
            Refusal::new(why, "give that member a new certificate, or correct --peer-crl-file")
        })?;
        if let Some(lapse) = &self.lapse {
            let presented = iter::once(end_entity).chain(intermediates);
            let presented = presented.map(|der| der.clone().into_owned()).collect();
            self.credentials.open.register(Usage::Server, presented, lapse);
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
        supported_schemes()
    }
}

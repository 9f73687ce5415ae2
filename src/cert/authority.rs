//! A certificate authority: makes its own certificate, and signs those of members and clients.

use std::{fs, ops::Range, path::Path};

use rand::Rng as _;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _, SerialNumber,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use time::OffsetDateTime;
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

use super::{files::PemPair, subject::host_of};
use crate::error::Fatal;

/// Length of a serial number, in bytes. It is random, so that two certificates never share one.
const SERIAL_BYTES: usize = 16;

/// Certificate authority with its key.
pub struct Authority {
    name: DistinguishedName,
    /// Encoded name in the existing certificate, which the certificates that it signed refer to.
    /// `None` for a new CA.
    encoded_name: Option<Vec<u8>>,
    /// Signs with the CA's key.
    issuer: Issuer<'static, KeyPair>,
}

/// Contents of an existing certificate.
pub struct Old {
    /// Common name of the subject.
    pub common_name: Option<String>,
    /// Host names and addresses that it is valid for.
    pub names: Vec<String>,
    /// Period in which it is valid.
    pub period: Range<OffsetDateTime>,
    is_ca: bool,
    public_key: Vec<u8>,
    der: CertificateDer<'static>,
}

impl Authority {
    /// Makes the key of a new CA.
    pub fn new(name: &str) -> Result<Self, Fatal> {
        if name.is_empty() || name.contains(char::is_control) {
            let what = format!("--name `{}` is not a name", name.escape_debug());
            return Err(Fatal::new(what, "write a few words on one line"));
        }
        let mut subject = DistinguishedName::new();
        subject.push(DnType::CommonName, name);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let issuer = Issuer::new(ca_params(subject.clone()), key);
        Ok(Self { name: subject, encoded_name: None, issuer })
    }

    /// Reads a CA from its files, and checks that it can sign.
    pub fn read(files: &PemPair) -> Result<(Self, Old), Fatal> {
        let certificate = &files.certificate;
        if !certificate.exists() {
            let dir = certificate.parent().unwrap_or(Path::new("."));
            return Err(Fatal::new(
                format!("there is no CA: {} does not exist", certificate.display()),
                format!("make one with: metastore cert ca --dir {}", dir.display()),
            ));
        }
        let old = Old::read(certificate)?;
        if !old.is_ca {
            let what = format!("{} is not the certificate of a CA", certificate.display());
            return Err(Fatal::new(what, "put the files of a CA there, or name another --dir"));
        }
        let key = PrivateKeyDer::from_pem_slice(&read(&files.key)?);
        let key = key.ok().and_then(|key| KeyPair::try_from(&key).ok()).ok_or_else(|| {
            let what = format!("{} contains no private key", files.key.display());
            Fatal::new(what, "put the key of the CA there, in PEM and not encrypted")
        })?;
        if key.subject_public_key_info() != old.public_key {
            let what = format!("{} does not fit {}", files.key.display(), certificate.display());
            return Err(Fatal::new(what, "put the two files there that were made together"));
        }
        let issuer = Issuer::from_ca_cert_der(&old.der, key).map_err(failed)?;
        let (_, parsed) = X509Certificate::from_der(&old.der).map_err(failed)?;
        let (name, encoded_name) =
            (distinguished_name(&parsed), Some(parsed.subject().as_raw().to_vec()));
        Ok((Self { name, encoded_name, issuer }, old))
    }

    /// Returns the CA's own certificate for this period, in PEM.
    pub fn certificate(&self, period: Range<OffsetDateTime>) -> Result<String, Fatal> {
        let mut params = ca_params(self.name.clone());
        (params.not_before, params.not_after) = (period.start, period.end);
        params.serial_number = Some(serial());
        let made = params.self_signed(self.issuer.key()).map_err(failed)?;
        let (_, parsed) = X509Certificate::from_der(made.der()).map_err(failed)?;
        if self.encoded_name.as_ref().is_some_and(|old| old != parsed.subject().as_raw()) {
            return Err(Fatal::new(
                "another program has made this CA, and its name cannot be kept",
                "renew it with that program",
            ));
        }
        Ok(made.pem())
    }

    /// Returns the CA's key, in PEM.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Makes a key and a certificate for it. Returns both in PEM.
    pub fn sign(&self, params: &CertificateParams) -> Result<(String, String), Fatal> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let mut params = params.clone();
        params.serial_number = Some(serial());
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }
}

impl Old {
    /// Reads the first certificate in a PEM file.
    pub fn read(file: &Path) -> Result<Self, Fatal> {
        let der = CertificateDer::from_pem_slice(&read(file)?).map_err(|_| {
            let what = format!("{} contains no certificate", file.display());
            Fatal::new(what, "name a --dir with files that metastore cert has made")
        })?;
        let (_, parsed) = X509Certificate::from_der(&der).map_err(|cause| {
            let what = format!("{} cannot be read: {cause}", file.display());
            Fatal::new(what, "move it away, and make a new one without --renew")
        })?;
        let common_name = parsed.subject().iter_common_name().last();
        let names = parsed.subject_alternative_name().ok().flatten();
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let validity = parsed.validity();
        Ok(Self {
            common_name: common_name.and_then(|name| name.as_str().ok()).map(str::to_owned),
            names: names
                .filter_map(|name| match name {
                    GeneralName::DNSName(name) => Some((*name).to_owned()),
                    GeneralName::IPAddress(bytes) => host_of(bytes),
                    _ => None,
                })
                .collect(),
            period: validity.not_before.to_datetime()..validity.not_after.to_datetime(),
            is_ca: parsed.is_ca(),
            public_key: parsed.public_key().raw.to_vec(),
            der: der.clone().into_owned(),
        })
    }
}

/// Returns the certificate parameters of a CA that signs only members and clients, no other CAs.
fn ca_params(name: DistinguishedName) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Returns the subject of a CA that this program has made, which is a common name alone.
fn distinguished_name(parsed: &X509Certificate<'_>) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    for common in parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok()) {
        name.push(DnType::CommonName, common);
    }
    name
}

/// Returns a random serial number. Its first bit is 0, so that it is positive, and its second is 1,
/// so that it has its full length.
fn serial() -> SerialNumber {
    let mut bytes = [0; SERIAL_BYTES];
    rand::rng().fill_bytes(&mut bytes);
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

fn read(file: &Path) -> Result<Vec<u8>, Fatal> {
    fs::read(file).map_err(|cause| {
        let what = format!("cannot read {}: {cause}", file.display());
        Fatal::new(what, "check the --dir, and leave out --renew for a first certificate")
    })
}

fn failed(cause: impl std::fmt::Display) -> Fatal {
    Fatal::new(format!("cannot make a certificate: {cause}"), "report this as a bug")
}

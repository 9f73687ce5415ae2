//! The parts of a certificate that verification and operators need.

use std::{collections::HashSet, fmt, net::IpAddr};

use rustls::{
    CertificateError, Error,
    pki_types::{CertificateDer, ServerName},
};
use x509_parser::{
    asn1_rs::{Any, Tag},
    certificate::X509Certificate,
    extensions::{ParsedExtension, X509Extension},
    prelude::FromDer as _,
    x509::{AttributeTypeAndValue, X509Version},
};

use crate::{
    Refusal,
    key::{PublicKey, Signature},
    names::{NameConstraints, Names},
};

/// Last parts of the identifiers, below 2.5.29, of the extensions that restrict a certificate: key
/// usage, alternative names, basic constraints, name constraints, policy constraints and extended
/// key usage. One that cannot be read must not count as absent.
const RESTRICTIONS: [u8; 6] = [15, 17, 19, 30, 36, 37];

const EMPTY_SEQUENCE: &[u8] = &[0x30, 0];

/// Purpose for which a certificate is presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Usage {
    /// By the side that has opened the connection.
    Client,
    /// By the side that has accepted it.
    Server,
}

/// What a certificate says about issuing others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Version 1 or 2, which has no way to say it.
    Unstated,
    /// CA:FALSE, or version 3 without basic constraints.
    EndEntity,
    /// CA:TRUE, with the maximum number of intermediates below it.
    Authority(Option<u32>),
}

/// What a certificate says about policies (RFC 5280, sections 4.2.1.4 and 4.2.1.11).
#[derive(Debug, Clone, Default)]
pub(crate) struct Policies {
    pub(crate) identifiers: Vec<String>,
    pub(crate) are_required: bool,
    pub(crate) are_mapped: bool,
}

/// Parsed certificate. Nothing in it is verified yet.
#[derive(Debug, Clone)]
pub struct Certificate {
    /// Common name; empty if there is none. The last one if there are several, as in Go.
    pub common_name: String,
    /// Serial number in hexadecimal.
    pub serial: String,
    /// First second in which it is valid, as Unix time.
    pub not_before: i64,
    /// Last second in which it is valid, as Unix time.
    pub not_after: i64,
    pub(crate) subject: Vec<u8>,
    pub(crate) issuer: Vec<u8>,
    pub(crate) key: PublicKey,
    pub(crate) key_id: Option<Vec<u8>>,
    pub(crate) issuer_key_id: Option<Vec<u8>>,
    pub(crate) signature: Signature,
    pub(crate) role: Role,
    /// Whether it has keyCertSign, or no key usage at all.
    pub(crate) may_sign: bool,
    usages: Vec<Usage>,
    pub(crate) names: Names,
    pub(crate) constraints: Option<NameConstraints>,
    pub(crate) policies: Policies,
    /// Reason why no valid path contains it. Not an error of parsing, because one such certificate
    /// in a file of authorities must not make the others useless.
    pub(crate) flaw: Option<Refusal>,
}

impl Certificate {
    /// Parses a certificate in DER.
    ///
    /// # Errors
    /// Fails if the bytes are not exactly one certificate.
    pub fn parse(der: &[u8]) -> Result<Self, Refusal> {
        let (rest, parsed) = X509Certificate::from_der(der).map_err(Refusal::malformed)?;
        if !rest.is_empty() || parsed.signature_algorithm != parsed.tbs_certificate.signature {
            return Err(Refusal::malformed("its parts do not fit together"));
        }
        let has_extensions = parsed.version() == X509Version::V3;
        if !has_extensions && !parsed.extensions().is_empty() {
            return Err(Refusal::malformed("only version 3 may have extensions"));
        }
        let mut certificate = Self {
            common_name: parsed.subject().iter_common_name().last().map(text).unwrap_or_default(),
            serial: parsed.serial.to_str_radix(16),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            key: PublicKey::new(parsed.public_key())?,
            key_id: None,
            issuer_key_id: None,
            signature: Signature::new(&parsed)?,
            role: if has_extensions { Role::EndEntity } else { Role::Unstated },
            may_sign: true,
            usages: vec![Usage::Client, Usage::Server],
            names: Names::default(),
            constraints: None,
            policies: Policies::default(),
            flaw: None,
        };
        let mut seen = HashSet::new();
        for extension in parsed.extensions() {
            if !seen.insert(extension.oid.as_bytes()) {
                certificate.flaw = Some(Refusal::malformed("it has an extension twice"));
            } else if let Err(flaw) = certificate.read_extension(extension) {
                certificate.flaw = Some(flaw);
            }
        }
        Ok(certificate)
    }

    fn read_extension(&mut self, extension: &X509Extension<'_>) -> Result<(), Refusal> {
        let mut is_understood = true;
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(basic) if basic.ca => {
                self.role = Role::Authority(basic.path_len_constraint);
            }
            ParsedExtension::KeyUsage(usage) => {
                self.may_sign = usage.flags == 0 || usage.key_cert_sign();
            }
            // As in Go, an empty list restricts nothing.
            ParsedExtension::ExtendedKeyUsage(_) if extension.value == EMPTY_SEQUENCE => {}
            ParsedExtension::ExtendedKeyUsage(listed) => self.usages.retain(|usage| match usage {
                Usage::Client => listed.any || listed.client_auth,
                Usage::Server => listed.any || listed.server_auth,
            }),
            ParsedExtension::SubjectAlternativeName(names) => {
                self.names = Names::new(&names.general_names)?;
            }
            ParsedExtension::NameConstraints(constraints) => {
                let constraints = NameConstraints::new(constraints)?;
                is_understood = !constraints.has_other_forms;
                self.constraints = Some(constraints);
            }
            ParsedExtension::SubjectKeyIdentifier(id) => self.key_id = Some(id.0.to_vec()),
            ParsedExtension::AuthorityKeyIdentifier(issuer) => {
                self.issuer_key_id = issuer.key_identifier.as_ref().map(|id| id.0.to_vec());
            }
            ParsedExtension::CertificatePolicies(policies) => {
                let identifiers = policies.iter().map(|policy| policy.policy_id.to_id_string());
                self.policies.identifiers = identifiers.collect();
            }
            ParsedExtension::PolicyConstraints(constraints) => {
                self.policies.are_required = constraints.require_explicit_policy.is_some();
            }
            ParsedExtension::PolicyMappings(_) => self.policies.are_mapped = true,
            ParsedExtension::BasicConstraints(_)
            | ParsedExtension::CRLDistributionPoints(_)
            | ParsedExtension::InhibitAnyPolicy(_) => {}
            _ => match extension.oid.as_bytes() {
                [0x55, 0x1d, last] if RESTRICTIONS.contains(last) => {
                    return Err(Refusal::malformed(format!("invalid extension 2.5.29.{last}")));
                }
                _ => is_understood = false,
            },
        }
        if extension.critical && !is_understood {
            let identifier = extension.oid.to_id_string();
            let reason = format!("unhandled critical extension {identifier} in {self}");
            return Err(Refusal::new(reason, "issue it again without marking that as critical"));
        }
        Ok(())
    }

    /// Returns the subject in DER.
    pub fn subject(&self) -> &[u8] {
        &self.subject
    }

    /// Returns the host names for which the certificate is valid.
    pub fn dns_names(&self) -> &[String] {
        &self.names.hosts
    }

    /// Returns the addresses for which the certificate is valid.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.names.addresses.iter().map(IpAddr::to_canonical).collect()
    }

    /// Returns whether its extended key usage allows this usage.
    pub fn allows(&self, usage: Usage) -> bool {
        self.usages.contains(&usage)
    }

    /// Returns whether the certificate is valid for a host name or an address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.names.cover(host)
    }

    /// Checks that the certificate is valid for the server that was called.
    ///
    /// # Errors
    /// The error lists the names for which it is valid.
    pub fn check_server_name(&self, server: &ServerName<'_>) -> Result<(), Error> {
        if self.is_valid_for(&server.to_str()) {
            return Ok(());
        }
        let hosts = self.dns_names().iter().map(|host| host.escape_debug().to_string());
        let presented: Vec<_> =
            hosts.chain(self.addresses().iter().map(IpAddr::to_string)).collect();
        if presented.is_empty() {
            let reason = format!("{self} names no host, and its common name does not count");
            let remedy = "issue it again with the host as a subject alternative name";
            return Err(Refusal::new(reason, remedy).into());
        }
        let expected = server.to_owned();
        Err(CertificateError::NotValidForNameContext { expected, presented }.into())
    }

    /// Checks that the key is of a supported kind and size.
    ///
    /// # Errors
    /// The error names the supported keys.
    pub fn check_key(&self) -> Result<(), Refusal> {
        if self.key.is_supported() {
            return Ok(());
        }
        Err(Refusal::new(
            format!("the key of {self} is too weak or of an unsupported kind"),
            "issue it again with RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519",
        ))
    }
}

impl PartialEq for Certificate {
    fn eq(&self, other: &Self) -> bool {
        self.signature == other.signature
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "certificate {:?}", self.common_name)
    }
}

/// Certificates that the other side of a connection presents.
#[derive(Debug, Clone)]
pub struct Chain {
    /// Its own certificate.
    pub leaf: Certificate,
    /// Certificates that may lead to an authority, in any order.
    pub intermediates: Vec<Certificate>,
}

impl Chain {
    /// Parses a chain, without the intermediates that cannot be parsed.
    ///
    /// # Errors
    /// Fails if the leaf cannot be parsed.
    pub fn parse(leaf: &[u8], intermediates: &[CertificateDer<'_>]) -> Result<Self, Refusal> {
        let intermediates = intermediates.iter().filter_map(|der| Certificate::parse(der).ok());
        Ok(Self { leaf: Certificate::parse(leaf)?, intermediates: intermediates.collect() })
    }

    /// Returns all certificates, the leaf first.
    pub fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        [&self.leaf].into_iter().chain(&self.intermediates)
    }
}

/// Returns the content of one field of a sequence in DER. x509-parser does not keep the bytes of
/// algorithm identifiers, by which rustls names its algorithms.
pub(crate) fn field(sequence: &[u8], index: usize) -> Result<&[u8], Refusal> {
    let mut rest = Any::from_der(sequence).map_err(Refusal::malformed)?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).map_err(Refusal::malformed)?.0;
    }
    Ok(Any::from_der(rest).map_err(Refusal::malformed)?.1.data)
}

/// Decodes a name in any of the string types of X.520.
fn text(name: &AttributeTypeAndValue<'_>) -> String {
    let bytes = name.as_slice();
    match name.attr_value().tag() {
        Tag::BmpString => {
            let (pairs, _) = bytes.as_chunks::<2>();
            let units: Vec<u16> = pairs.iter().map(|pair| u16::from_be_bytes(*pair)).collect();
            String::from_utf16_lossy(&units)
        }
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

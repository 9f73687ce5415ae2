//! Revocation lists.
//!
//! As in etcd, only the serial numbers count, and the list need not be signed by the authority of
//! the certificates. rustls's own check would refuse everybody for a list of another authority.

use std::{collections::HashSet, path::Path};

use metastore_x509::Chain;
use rustls::pki_types::{CertificateRevocationListDer, pem::PemObject as _};
use x509_parser::{prelude::FromDer as _, revocation_list::CertificateRevocationList};

use super::{pem::without_bom, watched::Watched};

/// Serial numbers of revoked certificates, in hexadecimal.
#[derive(Debug)]
pub(super) struct Revoked(HashSet<String>);

impl Revoked {
    /// Returns the list in a file, which is read again when it has changed.
    pub(super) fn watch(path: &Path) -> Watched<Self> {
        let file = path.to_owned();
        Watched::new(vec![path.to_owned()], move |contents| {
            let content = contents.first().map(Vec::as_slice).unwrap_or_default();
            let other = || format!("{} is not a certificate revocation list", file.display());
            serials(content).map(Self).ok_or_else(other)
        })
    }

    /// Checks that the list contains no certificate of a chain.
    pub(super) fn check(&self, chain: &Chain) -> Result<(), String> {
        match chain.certificates().find(|certificate| self.0.contains(&certificate.serial)) {
            Some(revoked) => Err(format!("certificate serial {} revoked", revoked.serial)),
            None => Ok(()),
        }
    }
}

/// Returns the serial numbers in a list, or in all lists of a PEM file.
fn serials(content: &[u8]) -> Option<HashSet<String>> {
    let from_pem: Result<Vec<_>, _> =
        CertificateRevocationListDer::pem_slice_iter(without_bom(content)).collect();
    let lists = from_pem.ok().filter(|lists| !lists.is_empty());
    let lists = lists.unwrap_or_else(|| vec![CertificateRevocationListDer::from(content)]);
    let mut serials = HashSet::new();
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list.as_ref()).ok()?;
        let revoked = list.iter_revoked_certificates();
        serials.extend(revoked.map(|revoked| revoked.serial().to_str_radix(16)));
    }
    Some(serials)
}

//! Revocation lists.
//!
//! As in etcd, only the serial numbers count, and the list need not be signed by the authority of
//! the certificates. rustls's own check would refuse everybody for a list of another authority.

use std::{collections::HashSet, path::Path};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject as _};
use x509_parser::{prelude::FromDer as _, revocation_list::CertificateRevocationList};

use super::{pem::without_bom, subject::serial, watched::Watched};

/// Serial numbers of revoked certificates, in hexadecimal. Read again when the file has changed.
#[derive(Debug)]
pub(super) struct Revoked(Watched<HashSet<String>>);

impl Revoked {
    pub(super) fn new(path: &Path) -> Self {
        let file = path.to_owned();
        let parse = move |contents: &[Vec<u8>]| {
            let content = contents.first().map(Vec::as_slice).unwrap_or_default();
            serials(content)
                .ok_or_else(|| format!("{} is not a certificate revocation list", file.display()))
        };
        Self(Watched::new(vec![path.to_owned()], parse))
    }

    /// Checks that the list can be read, and that it contains none of these certificates.
    ///
    /// # Errors
    /// Fails also if the list is missing or damaged, because then nobody knows who is revoked.
    pub(super) fn check(&self, certificates: &[CertificateDer<'_>]) -> Result<(), String> {
        let revoked = self.0.current()?;
        for certificate in certificates {
            let serial = serial(certificate)?;
            if revoked.contains(&serial) {
                return Err(format!("certificate serial {serial} revoked"));
            }
        }
        Ok(())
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

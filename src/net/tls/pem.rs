//! Reads certificates and private keys from PEM files, and says what is wrong with a file.

use std::path::Path;

use metastore_x509::{Authorities, Certificate, Refusal, certified_key};
use rustls::{
    crypto::aws_lc_rs::sign::any_supported_type,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};

use super::watched::Watched;

/// Returns a text without the byte order mark that some editors write.
pub(super) fn without_bom(content: &[u8]) -> &[u8] {
    content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content)
}

/// Returns the certificates in a file.
///
/// # Errors
/// The error names the file, and says what it contains instead.
fn certificates(path: &Path, content: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let file = path.display();
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(without_bom(content)).collect();
    let found = found.map_err(|error| format!("{file} is damaged: {error}"))?;
    if !found.is_empty() {
        return Ok(found);
    }
    Err(if PrivateKeyDer::from_pem_slice(without_bom(content)).is_ok() {
        format!("{file} contains a private key, not a certificate")
    } else {
        format!("{file} contains no certificate in PEM form")
    })
}

/// Returns the authorities in a file, which are read again when it has changed.
pub(super) fn authorities(path: &Path) -> Watched<Authorities> {
    let file = path.to_owned();
    Watched::new(vec![path.to_owned()], move |contents| {
        let listed = certificates(&file, contents.first().map(Vec::as_slice).unwrap_or_default())?;
        let parsed = listed.iter().zip(1..).map(|(der, place): (_, u32)| {
            Certificate::parse(der).map_err(|Refusal { reason, .. }| {
                format!("certificate {place} in {} cannot be used: {reason}", file.display())
            })
        });
        parsed.collect::<Result<_, _>>().map(Authorities)
    })
}

/// Returns the first private key in a file.
fn private_key(path: &Path, content: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(without_bom(content)).map_err(|_| {
        let file = path.display();
        let text = String::from_utf8_lossy(content);
        if text.contains("ENCRYPTED") {
            format!("the private key in {file} is encrypted, which is not supported")
        } else if CertificateDer::from_pem_slice(without_bom(content)).is_ok() {
            format!("{file} contains a certificate, not a private key")
        } else {
            format!("{file} contains no private key in PEM form")
        }
    })
}

/// Returns a certificate and its key, which are read again when their files have changed. Expired
/// certificates count as valid here, as in etcd: the other side refuses them.
pub(super) fn key_pair(cert_file: &Path, key_file: &Path) -> Watched<CertifiedKey> {
    let paths = vec![cert_file.to_owned(), key_file.to_owned()];
    let (cert_file, key_file) = (cert_file.to_owned(), key_file.to_owned());
    Watched::new(paths, move |contents| {
        let [cert, key] = contents else { return Err("two files are needed".to_owned()) };
        let chain = certificates(&cert_file, cert)?;
        let key = private_key(&key_file, key)?;
        fit(&cert_file, chain, &key_file, key)
    })
}

/// Returns the pair if the key belongs to the first certificate. rustls itself does not compare
/// them for a resolver of one's own (`ResolvesServerCert`), and clients would see only a wrong
/// signature.
fn fit(
    cert_file: &Path,
    chain: Vec<CertificateDer<'static>>,
    key_file: &Path,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, String> {
    let (cert_file, key_file) = (cert_file.display(), key_file.display());
    if let Some(leaf) = chain.first() {
        let checked = Certificate::parse(leaf).and_then(|leaf| leaf.check_key());
        checked.map_err(|why| format!("the certificate in {cert_file} cannot be used: {why}"))?;
    }
    let bytes = key.secret_der().to_vec();
    // Like Go, tries all three forms, whatever the label says.
    let others = [
        PrivateKeyDer::Pkcs8(bytes.clone().into()),
        PrivateKeyDer::Sec1(bytes.clone().into()),
        PrivateKeyDer::Pkcs1(bytes.into()),
    ];
    let load = |key: PrivateKeyDer<'_>| any_supported_type(&key);
    let loaded =
        load(key).or_else(|error| others.into_iter().find_map(|key| load(key).ok()).ok_or(error));
    let key = loaded.map_err(|error| format!("the key in {key_file} cannot be used: {error}"))?;
    certified_key(chain, key)
        .map_err(|_| format!("the key in {key_file} does not fit the certificate in {cert_file}"))
}

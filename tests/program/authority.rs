//! Authority that signs the certificates of a test.

// Each test binary uses its own part of this module.
#![allow(dead_code)]

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use time::OffsetDateTime;

/// Authority whose files lie in the directory of a test.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    files: Files,
}

/// PEM files of a certificate and its key.
pub struct Files {
    dir: PathBuf,
    name: String,
}

impl Files {
    pub fn cert(&self) -> String {
        self.dir.join(format!("{}.pem", self.name)).display().to_string()
    }

    pub fn key(&self) -> String {
        self.dir.join(format!("{}-key.pem", self.name)).display().to_string()
    }

    fn write(&self, cert: &str, key: &KeyPair) {
        fs::write(self.key(), key.serialize_pem()).expect("write a key");
        fs::write(self.cert(), cert).expect("write a certificate");
    }
}

impl Authority {
    /// Makes an authority, and the file with its certificate.
    pub fn new(dir: &Path, name: &str) -> Self {
        Self::with(dir, name, |_| {})
    }

    /// Like [`new`](Self::new). `change` may change the certificate before it is signed.
    pub fn with(dir: &Path, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        fs::create_dir_all(dir).expect("make a directory");
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.distinguished_name = named(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        change(&mut params);
        let files = Files { dir: dir.to_owned(), name: name.to_owned() };
        files.write(&params.self_signed(&key).expect("a certificate").pem(), &key);
        Self { issuer: Issuer::new(params, key), files }
    }

    /// Returns the path of the authority's certificate.
    pub fn file(&self) -> String {
        self.files.cert()
    }

    /// Returns the files of the authority itself.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Makes a certificate with this common name, for 127.0.0.1 and localhost. `change` may change
    /// it before it is signed.
    pub fn issue(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Files {
        let hosts = ["127.0.0.1", "localhost"].map(str::to_owned);
        let mut params = CertificateParams::new(hosts).expect("valid names");
        params.distinguished_name = named(name);
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        let cert = params.signed_by(&key, &self.issuer).expect("a certificate");
        let files = Files { dir: self.files.dir.clone(), name: name.to_owned() };
        files.write(&cert.pem(), &key);
        files
    }

    /// Writes a list that revokes certificates with these serial numbers. Returns its path.
    pub fn revoke(&self, serials: &[u8], as_pem: bool) -> String {
        let now = OffsetDateTime::now_utc();
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from_slice(&[*serial]),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: now,
            next_update: now + Duration::from_hours(1),
            crl_number: SerialNumber::from_slice(&[1]),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer).expect("a list");
        let bytes =
            if as_pem { list.pem().expect("a list").into_bytes() } else { list.der().to_vec() };
        let path = self.files.dir.join("revoked.crl");
        fs::write(&path, bytes).expect("write a list");
        path.display().to_string()
    }

    /// Returns the settings of a client that trusts this authority, and shows this certificate.
    pub fn client(&self, files: Option<&Files>) -> ClientConfig {
        Self::client_of(Path::new(&self.file()), files)
    }

    /// Returns the settings of a client that trusts the certificate in this file.
    pub fn client_of(authority: &Path, files: Option<&Files>) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        let own = CertificateDer::from_pem_file(authority).expect("the authority");
        roots.add(own).expect("a valid authority");
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the default versions")
            .with_root_certificates(roots);
        match files {
            None => builder.with_no_client_auth(),
            Some(files) => {
                let chain = vec![CertificateDer::from_pem_file(files.cert()).expect("it is there")];
                let key = PrivateKeyDer::from_pem_file(files.key()).expect("it is there");
                builder.with_client_auth_cert(chain, key).expect("they fit")
            }
        }
    }
}

/// Makes a certificate expired.
pub fn expired(params: &mut CertificateParams) {
    params.not_after = OffsetDateTime::now_utc() - Duration::from_secs(60);
}

/// Gives a certificate a serial number.
pub fn numbered(serial: u8) -> impl FnOnce(&mut CertificateParams) {
    move |params| params.serial_number = Some(SerialNumber::from_slice(&[serial]))
}

fn named(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

//! Tests `metastore cert`: its files, and that rustls accepts the certificates.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
    sync::Arc,
};

use crate::process::{refusal, report, skipped};
use rustls::{
    RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::WebPkiClientVerifier,
    sign::CertifiedKey,
};
use tempfile::TempDir;
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

/// Directory in which the commands work.
struct Certs(TempDir);

impl Certs {
    /// Makes a CA in a new directory.
    fn with_ca() -> Self {
        let certs = Self(tempfile::tempdir().expect("a directory"));
        certs.make(&["ca"]);
        certs
    }

    fn dir(&self) -> String {
        self.0.path().join("certs").display().to_string()
    }

    fn make(&self, arguments: &[&str]) -> String {
        report(&[&["cert"], arguments, &["--dir", &self.dir()]].concat())
    }

    fn refusal(&self, arguments: &[&str]) -> String {
        refusal(&[&["cert"], arguments, &["--dir", &self.dir()]].concat())
    }

    fn read(&self, file: &str) -> Vec<u8> {
        fs::read(Path::new(&self.dir()).join(file)).expect(file)
    }

    fn certificate(&self, file: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(&self.read(file)).expect(file)
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate("ca.crt")).expect("a CA");
        Arc::new(roots)
    }

    /// Returns whether a client that trusts the CA accepts this certificate of a server.
    fn is_valid_for(&self, file: &str, name: &str) -> bool {
        let provider = Arc::new(default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(self.roots(), provider);
        let name = ServerName::try_from(name.to_owned()).expect("a name");
        let certificate = self.certificate(file);
        let verifier = verifier.build().expect("a verifier");
        verifier.verify_server_cert(&certificate, &[], &name, &[], UnixTime::now()).is_ok()
    }

    /// Returns whether a server that trusts the CA accepts this certificate of a client.
    fn is_valid_client(&self, file: &str) -> bool {
        let provider = Arc::new(default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots(), provider);
        let verifier = verifier.build().expect("a verifier");
        verifier.verify_client_cert(&self.certificate(file), &[], UnixTime::now()).is_ok()
    }

    /// Checks that a key belongs to a certificate.
    fn assert_fits(&self, stem: &str) {
        let chain = vec![self.certificate(&format!("{stem}.crt"))];
        let key = PrivateKeyDer::from_pem_slice(&self.read(&format!("{stem}.key"))).expect("a key");
        CertifiedKey::from_der(chain, key, &default_provider()).expect("they fit");
    }

    fn common_name(&self, file: &str) -> String {
        let der = self.certificate(file);
        let (_, parsed) = X509Certificate::from_der(&der).expect("a certificate");
        let name = parsed.subject().iter_common_name().next().expect("a common name");
        name.as_str().expect("text").to_owned()
    }
}

#[test]
fn rustls_accepts_the_certificates_of_members_and_clients() {
    let certs = Certs::with_ca();
    let told = certs.make(&["member", "10.0.0.1,store1.example.com", "10.0.0.2"]);
    for option in [
        "--cert-file",
        "--key-file",
        "--trusted-ca-file",
        "--client-cert-auth",
        "--peer-cert-file",
        "--peer-key-file",
        "--peer-trusted-ca-file",
    ] {
        assert!(told.contains(option), "{option}: {told}");
    }
    let told = certs.make(&["client", "root"]);
    assert!(told.contains("client-root.crt") && told.contains("--cacert"), "{told}");

    let first = "member-10.0.0.1.crt";
    for name in ["10.0.0.1", "store1.example.com", "localhost", "127.0.0.1"] {
        assert!(certs.is_valid_for(first, name), "{name}");
    }
    assert!(!certs.is_valid_for(first, "10.0.0.2"));
    assert!(certs.is_valid_for("member-10.0.0.2.crt", "10.0.0.2"));
    assert!(!certs.is_valid_for("client-root.crt", "localhost"));
    // Members also connect to each other.
    assert!(certs.is_valid_client(first) && certs.is_valid_client("client-root.crt"));
    assert_eq!(certs.common_name("client-root.crt"), "root");
    for stem in ["ca", "member-10.0.0.1", "member-10.0.0.2", "client-root"] {
        certs.assert_fits(stem);
    }
    let other = Certs::with_ca();
    other.make(&["member", "10.0.0.1"]);
    fs::copy(Path::new(&other.dir()).join(first), Path::new(&certs.dir()).join("other.crt"))
        .expect("copy a file");
    assert!(!certs.is_valid_for("other.crt", "10.0.0.1"), "the CA has not signed it");
}

#[test]
fn only_the_owner_may_read_the_files() {
    let certs = Certs::with_ca();
    certs.make(&["member", "a"]);
    certs.make(&["client", "b"]);
    certs.make(&["member", "a", "--renew"]);
    let mode = |path: &Path| fs::metadata(path).expect("a file").permissions().mode() & 0o777;
    let dir = certs.dir();
    assert_eq!(mode(Path::new(&dir)), 0o700);
    let files: Vec<_> = fs::read_dir(&dir).expect("the directory").flatten().collect();
    assert_eq!(files.len(), 6, "{files:?}");
    for file in files {
        assert_eq!(mode(&file.path()), 0o600, "{file:?}");
    }
}

#[test]
fn existing_files_are_replaced_only_by_a_renewal() {
    let certs = Certs::with_ca();
    certs.make(&["member", "a"]);
    let before = (certs.read("ca.crt"), certs.read("member-a.crt"), certs.read("member-a.key"));
    assert!(certs.refusal(&["ca"]).contains("ca.crt exists already; replace it with --renew"));
    // Nothing is written if one of several certificates exists.
    assert!(certs.refusal(&["member", "b", "a"]).contains("member-a.crt exists already"));
    assert!(!Path::new(&certs.dir()).join("member-b.crt").exists());
    let after = (certs.read("ca.crt"), certs.read("member-a.crt"), certs.read("member-a.key"));
    assert!(before == after);
    let dir = Path::new(&certs.dir()).join("member-a.crt");
    fs::remove_file(dir).expect("remove a file");
    assert!(certs.refusal(&["member", "a"]).contains("member-a.key exists already"));
    assert!(certs.refusal(&["member", "a", "--renew"]).contains("leave out --renew"));
}

#[test]
fn renewed_certificates_keep_names_and_usage_and_get_new_keys() {
    let certs = Certs::with_ca();
    certs.make(&["member", "a,b.example.com,10.0.0.1"]);
    certs.make(&["client", "root"]);
    let old = (certs.read("member-a.key"), certs.read("client-root.key"));
    certs.make(&["member", "a", "--renew"]);
    certs.make(&["client", "root", "--renew"]);
    assert!(old.0 != certs.read("member-a.key") && old.1 != certs.read("client-root.key"));
    for name in ["a", "b.example.com", "10.0.0.1", "localhost"] {
        assert!(certs.is_valid_for("member-a.crt", name), "{name}");
    }
    assert!(certs.is_valid_client("member-a.crt") && certs.is_valid_client("client-root.crt"));
    assert_eq!(certs.common_name("client-root.crt"), "root");
    certs.assert_fits("member-a");
    certs.assert_fits("client-root");
}

#[test]
fn renewed_files_keep_their_owner_and_mode() {
    let certs = Certs::with_ca();
    certs.make(&["member", "a"]);
    let modes = [("ca.crt", 0o644), ("member-a.crt", 0o444), ("member-a.key", 0o640)];
    let files = modes.map(|(name, mode)| {
        let file = Path::new(&certs.dir()).join(name);
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).expect("change the mode");
        if chown(&file, Some(4711), Some(4712)).is_err() {
            skipped("another owner", "only root can give files away");
        }
        file
    });
    let properties = || {
        let found = files.each_ref().map(|file| fs::metadata(file).expect("a file"));
        found.map(|file| (file.uid(), file.gid(), file.mode()))
    };
    let before = properties();
    certs.make(&["ca", "--renew"]);
    certs.make(&["member", "a", "--renew"]);
    assert_eq!(properties(), before);
}

#[test]
fn a_renewal_follows_a_link_and_keeps_an_access_list() {
    const ATTRIBUTE: &str = "system.posix_acl_access";
    let certs = Certs::with_ca();
    certs.make(&["member", "a"]);
    let link = Path::new(&certs.dir()).join("member-a.key");
    let target = link.with_file_name("elsewhere");
    fs::rename(&link, &target).expect("move the key");
    std::os::unix::fs::symlink(&target, &link).expect("make a link");
    // Version 2, then tag, rights and id for the owner, user 4711, the group, the mask and others.
    let entries =
        [(1, 6, u32::MAX), (2, 4, 4711), (4, 0, u32::MAX), (16, 4, u32::MAX), (32, 0, u32::MAX)];
    let words = entries.into_iter().flat_map(|(tag, rights, id)| [tag | rights << 16, id]);
    let list: Vec<u8> = [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect();
    let has_list = rustix::fs::setxattr(&target, ATTRIBUTE, &list, rustix::fs::XattrFlags::empty());
    let before = certs.read("elsewhere");
    certs.make(&["member", "a", "--renew"]);
    assert!(link.is_symlink() && certs.read("elsewhere") != before);
    if has_list.is_err() {
        return skipped("an access control list", "this file system has none");
    }
    let mut kept = vec![0; list.len()];
    rustix::fs::getxattr(&target, ATTRIBUTE, &mut kept[..]).expect("a list");
    assert_eq!(kept, list);
}

#[test]
fn a_renewed_ca_keeps_its_key_and_what_it_has_signed() {
    let certs = Certs(tempfile::tempdir().expect("a directory"));
    certs.make(&["ca", "--name", "Store CA", "--valid", "1h"]);
    certs.make(&["member", "a"]);
    let (certificate, key) = (certs.read("ca.crt"), certs.read("ca.key"));
    certs.make(&["ca", "--renew", "--valid", "5y"]);
    assert!(certificate != certs.read("ca.crt") && key == certs.read("ca.key"));
    assert_eq!(certs.common_name("ca.crt"), "Store CA");
    assert!(certs.is_valid_for("member-a.crt", "a"));
    certs.make(&["member", "b"]);
    assert!(certs.is_valid_for("member-b.crt", "b"));
    assert!(certs.refusal(&["ca", "--renew", "--name", "Other"]).contains("keeps its name"));
}

#[test]
fn missing_or_wrong_files_of_a_ca_are_named() {
    let certs = Certs(tempfile::tempdir().expect("a directory"));
    let missing = certs.refusal(&["member", "a"]);
    assert!(missing.contains("there is no CA") && missing.contains("metastore cert ca --dir"));
    assert!(!Path::new(&certs.dir()).exists());
    certs.make(&["ca"]);
    let other = Certs::with_ca();
    let key = Path::new(&certs.dir()).join("ca.key");
    for (content, reason) in [
        (other.read("ca.key"), "ca.key does not fit"),
        (other.read("ca.crt"), "ca.key contains no private key"),
        (b"".to_vec(), "ca.key contains no private key"),
    ] {
        fs::write(&key, content).expect("write a file");
        let refused = certs.refusal(&["member", "a"]);
        assert!(refused.contains(reason), "{refused}");
    }
    other.make(&["client", "root"]);
    for (content, reason) in [
        (other.read("client-root.crt"), "ca.crt is not the certificate of a CA"),
        (other.read("ca.key"), "ca.crt contains no certificate"),
    ] {
        fs::write(Path::new(&certs.dir()).join("ca.crt"), content).expect("write a file");
        let refused = certs.refusal(&["client", "a"]);
        assert!(refused.contains(reason), "{refused}");
    }
}

//! Which certificates are admitted. OpenSSL makes them, as it does for operators. With etcd 3.7 on
//! the `PATH` as `etcd-real`, the same table is checked against it.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use metastore_x509::{Authorities, Certificate, Chain, Usage, check_path};
use proptest::{prelude::*, test_runner::RngSeed};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PKCS_RSA_SHA256};
use reqwest::Method;
use rustls::{
    ClientConfig,
    crypto::aws_lc_rs::sign::any_supported_type,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{
    Server,
    authority::Authority,
    process::{Endpoint, Node, eventually, refusal, report, skipped},
};

use Verdict::{Admitted, Refused, RefusedOnPurpose};

// A certificate is described by words: options of `openssl x509`, `key:` with the kind of its key,
// and extensions. Without an extension, OpenSSL 3.0 makes version 1.
const V1: &str = "";
const CA: &str = "basicConstraints=critical,CA:TRUE";
const LEAF: &str = "basicConstraints=CA:FALSE";
const EXPIRED_CA: &str = "basicConstraints=CA:TRUE -days=0";
const LAST_CA: &str = "basicConstraints=CA:TRUE,pathlen:0";
const LIMITED_CA: &str = "basicConstraints=CA:TRUE nameConstraints=critical,permitted;DNS:a.test,\
    excluded;DNS:no.a.test,permitted;IP:127.0.0.0/255.0.0.0,permitted;email:a.test,\
    permitted;URI:.a.test";
const POLICY_CA: &str =
    "basicConstraints=CA:TRUE certificatePolicies=1.2.3 policyConstraints=requireExplicitPolicy:0";

enum Verdict {
    Admitted,
    /// Refused by etcd too. Has a part of the reason in the log.
    Refused(&'static str),
    /// Refused although etcd admits it.
    RefusedOnPurpose(&'static str),
}

/// Chains, each from the certificate in the file of authorities down to the one that is presented.
const CASES: &[(&[&str], Verdict)] = &[
    (&[EXPIRED_CA, LEAF], Refused("expired or is not yet valid: the issuing")),
    (&[CA, EXPIRED_CA, LEAF], Refused("expired or is not yet valid: the issuing")),
    (&[LEAF], Admitted),
    (&[V1], Admitted),
    (&[CA], Admitted),
    (&[CA, V1], Admitted),
    (&[V1, V1], Admitted),
    (&[CA, CA], Admitted),
    (&[CA, CA, CA, V1], Admitted),
    (&[CA, "extendedKeyUsage=anyExtendedKeyUsage"], Admitted),
    (&["basicConstraints=CA:TRUE extendedKeyUsage=anyExtendedKeyUsage", LEAF], Admitted),
    (&[CA, "keyUsage=critical,keyEncipherment certificatePolicies=critical,1.2.3"], Admitted),
    (&["basicConstraints=CA:TRUE key:rsa", "key:ed25519 -sha512"], Admitted),
    (&[LAST_CA, CA], Admitted),
    (&[CA, POLICY_CA, "certificatePolicies=1.2.3"], Admitted),
    (
        &[LIMITED_CA, "subjectAltName=DNS:b.A.test,IP:127.0.0.1,email:b@a.test,URI:s://b.a.test/c"],
        Admitted,
    ),
    (&[LEAF, LEAF], Refused("is no authority; use a certificate whose issuer has CA:TRUE")),
    (&["extendedKeyUsage=clientAuth", LEAF], Refused("is no authority")),
    (&[CA, LEAF, LEAF], Refused("is no authority")),
    (&[CA, V1, LEAF], Refused("is no authority")),
    (&["basicConstraints=CA:TRUE keyUsage=cRLSign", LEAF], Refused("may not sign")),
    (
        &["basicConstraints=CA:TRUE extendedKeyUsage=serverAuth", LEAF],
        Refused("usage: the issuing"),
    ),
    (&[LAST_CA, CA, LEAF], Refused("path length constraint")),
    (&["basicConstraints=CA:TRUE 1.2.3=critical,ASN1:NULL", LEAF], Refused("critical extension")),
    (&[LIMITED_CA, "subjectAltName=DNS:ba.test"], Refused("name constraints")),
    (&[LIMITED_CA, "subjectAltName=DNS:*.a.test"], Refused("name constraints")),
    (&[LIMITED_CA, CA, "subjectAltName=IP:127.0.0.1,IP:::1"], Refused("name constraints")),
    (&[LIMITED_CA, "subjectAltName=email:b@b.test"], Refused("name constraints")),
    (&[LIMITED_CA, "subjectAltName=URI:s://b.a.test@b.test"], Refused("name constraints")),
    (&[CA, POLICY_CA, LEAF], Refused("requires a policy")),
    (&[CA, "extendedKeyUsage=serverAuth"], Refused("incompatible key usage")),
    (&[CA, "-sha1"], Refused("insecure or unsupported algorithm; issue it again with SHA-256")),
    (&[CA, "key:weak"], RefusedOnPurpose("too weak or of an unsupported kind; issue it again")),
];

fn has_openssl() -> bool {
    let version = Command::new("openssl").arg("version").output();
    version.inspect_err(|_| skipped("openssl", "it is not installed")).is_ok()
}

fn openssl(dir: &Path, arguments: &str) {
    let output =
        Command::new("openssl").current_dir(dir).args(arguments.split_whitespace()).output();
    let output = output.expect("openssl runs");
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Writes `NAME.pem` and `NAME-key.pem`.
fn issue(dir: &Path, name: &str, issuer: Option<&str>, description: &str) {
    let mut algorithm = &PKCS_ECDSA_P256_SHA256;
    let mut options = match issuer {
        Some(issuer) => format!("-CA {issuer}.pem -CAkey {issuer}-key.pem -force_pubkey public"),
        None => format!("-key {name}-key.pem"),
    };
    let mut extensions = Vec::new();
    for word in description.split_whitespace() {
        match word {
            "key:rsa" => algorithm = &PKCS_RSA_SHA256,
            "key:ed25519" => algorithm = &PKCS_ED25519,
            "key:weak" => {}
            _ if word.starts_with('-') => options += &format!(" {}", word.replace('=', " ")),
            _ => extensions.push(word),
        }
    }
    let key = KeyPair::generate_for(algorithm).expect("a key");
    fs::write(dir.join(format!("{name}-key.pem")), key.serialize_pem()).expect("write a file");
    fs::write(dir.join("public"), key.public_key_pem()).expect("write a file");
    if description.contains("key:weak") {
        // rustls cannot sign with this key, so only the certificate has it.
        openssl(dir, "genrsa -out weak 1024");
        openssl(dir, "pkey -in weak -pubout -out public");
    }
    if !extensions.is_empty() {
        fs::write(dir.join("extensions"), extensions.join("\n")).expect("write a file");
        options += " -extfile extensions";
    }
    let subject = format!("-subj /CN={name} -set_serial 7 -days 90");
    openssl(dir, &format!("x509 -new {subject} {options} -out {name}.pem"));
}

/// Names of certificates, by the descriptions of their chains. Cases share equal issuers.
type Names = BTreeMap<&'static [&'static str], String>;

/// Makes the certificates of all cases, and adds the first of each to `trusted.pem`. Returns once
/// those that are to be expired are.
async fn issue_all(dir: &Path) -> Names {
    let mut names = Names::new();
    let read = |name: &str| fs::read_to_string(dir.join(format!("{name}.pem"))).expect("a file");
    let mut trusted = read("ca");
    let mut last_expiry = Instant::now();
    for chain in CASES.iter().flat_map(|(chain, _)| (1..=chain.len()).map(|end| &chain[..end])) {
        let (description, issuers) = chain.split_last().expect("a certificate");
        if names.contains_key(chain) {
            continue;
        }
        let name = format!("number-{}", names.len());
        issue(dir, &name, names.get(issuers).map(String::as_str), description);
        if issuers.is_empty() {
            trusted += &read(&name);
        }
        if *description == EXPIRED_CA {
            last_expiry = Instant::now() + Duration::from_secs(1);
        }
        names.insert(chain, name);
    }
    fs::write(dir.join("trusted.pem"), trusted).expect("write a file");
    tokio::time::sleep_until(last_expiry.into()).await;
    names
}

/// Returns the settings of a client that presents a whole chain.
fn client(server: &Server, names: &Names, chain: &'static [&'static str]) -> ClientConfig {
    let file = |chain, suffix| server.dir.path().join(format!("{}{suffix}.pem", names[chain]));
    let files = (1..=chain.len()).rev().map(|end| file(&chain[..end], ""));
    let certificates = files.map(|file| CertificateDer::from_pem_file(file).expect("a file"));
    let key = PrivateKeyDer::from_pem_file(file(chain, "-key")).expect("a file");
    let pair = CertifiedKey::new(certificates.collect(), any_supported_type(&key).expect("a key"));
    let mut settings = server.authority.client(None);
    settings.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(pair));
    settings
}

async fn is_served(port: u16, client: ClientConfig) -> bool {
    Endpoint::secure(1, port, client).request(Method::GET, "/version", "").await.is_ok()
}

/// Real etcd, which is killed when this is dropped.
struct Etcd(Child);

impl Drop for Etcd {
    fn drop(&mut self) {
        let _gone = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Starts etcd with the files of a server, on the ports of a node that does not run.
fn start_etcd(dir: &Path, ports: &Node) -> Option<Etcd> {
    let url = format!("https://127.0.0.1:{}", ports.client_port());
    let started = Command::new("etcd-real")
        .current_dir(dir)
        .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
        .args(["--listen-peer-urls", &ports.peer_url(), "--trusted-ca-file", "trusted.pem"])
        .args(["--initial-advertise-peer-urls", &ports.peer_url()])
        .args(["--initial-cluster", &format!("default={}", ports.peer_url())])
        .args(["--cert-file", "server.pem", "--key-file", "server-key.pem"])
        .stderr(Stdio::null())
        .spawn();
    started.inspect_err(|_| skipped("etcd's verdicts", "there is no etcd-real")).ok().map(Etcd)
}

#[tokio::test(flavor = "multi_thread")]
async fn both_ports_admit_the_certificates_that_etcd_admits() {
    if !has_openssl() {
        return;
    }
    let mut server = Server::new();
    let names = issue_all(server.dir.path()).await;
    let own = server.authority.client(Some(&server.files));
    let node = &mut server.node;
    for option in ["--trusted-ca-file", "--peer-trusted-ca-file"] {
        node.set(option, server.dir.path().join("trusted.pem").display().to_string());
    }
    node.set("--peer-cert-file", server.files.cert());
    node.set("--peer-key-file", server.files.key());
    // Some cases name no host, and no host may be looked up.
    node.set("--peer-cert-allowed-cn", names.values().cloned().collect::<Vec<_>>().join(","));
    node.set("--peer-skip-client-san-verification", "true");
    node.use_tls(own.clone());

    // Each version of TLS proves the possession of the key in its own way.
    for version in ["TLS1.2", "TLS1.3"] {
        server.node.set("--tls-max-version", version);
        server.node.start().await;
        let node = &server.node;
        for (chain, verdict) in CASES {
            for port in [node.client_port(), node.peer_port] {
                let before = node.log().len();
                let is_admitted = is_served(port, client(&server, &names, chain)).await;
                assert_eq!(is_admitted, matches!(verdict, Admitted), "{version}: {chain:?}");
                let (Refused(reason) | RefusedOnPurpose(reason)) = verdict else { continue };
                let is_logged = async || node.log()[before..].contains(reason).then_some(());
                eventually(reason, is_logged).await;
            }
        }
        let mut impostor = client(&server, &names, &[CA, V1]);
        let resolved = impostor.client_auth_cert_resolver.resolve(&[], &[]).expect("a pair");
        let other = own.client_auth_cert_resolver.resolve(&[], &[]).expect("a pair");
        let pair = CertifiedKey::new(resolved.cert.clone(), Arc::clone(&other.key));
        impostor.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(pair));
        assert!(!is_served(node.client_port(), impostor).await, "{version}: another key");
        server.node.kill();
    }

    let Some(_etcd) = start_etcd(server.dir.path(), &server.node) else { return };
    let port = server.node.client_port();
    eventually("etcd", async || is_served(port, own.clone()).await.then_some(())).await;
    for (chain, verdict) in CASES.iter().filter(|(_, it)| !matches!(it, RefusedOnPurpose(_))) {
        let is_admitted = is_served(port, client(&server, &names, chain)).await;
        assert_eq!(is_admitted, matches!(verdict, Admitted), "etcd: {chain:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_commands_follow_the_same_rules() {
    if !has_openssl() {
        return;
    }
    let mut server = Server::new();
    let dir = server.dir.path();
    let path = |name: &str| dir.join(name).display().to_string();
    issue(dir, "old-style", Some("ca"), V1);
    issue(dir, "pinned", None, LEAF);
    server.node.set("--trusted-ca-file", server.authority.file());
    server.node.use_tls(server.authority.client(Some(&server.files)));
    server.node.start().await;
    server.node.http().put("key", "value").await;
    let url = server.node.http().url();
    let named = "subjectAltName=IP:127.0.0.1";
    for (issuer, description, reason) in [
        ("ca", format!("{CA} {named}"), None),
        ("ca", format!("extendedKeyUsage=anyExtendedKeyUsage {named}"), None),
        ("ca", V1.to_owned(), Some("names no host, and its common name does not count; issue it")),
        ("pinned", named.to_owned(), Some("is no authority")),
    ] {
        issue(dir, "server", Some(issuer), &description);
        let cacert = path(&format!("{issuer}.pem"));
        let (cert, key) = (path("old-style.pem"), path("old-style-key.pem"));
        let get =
            ["get", "key", "--endpoints", url, "--cacert", &cacert, "--cert", &cert, "--key", &key];
        match reason {
            None => assert!(report(&get).contains("value"), "{description}"),
            Some(reason) => {
                let told = refusal(&get);
                assert!(told.contains(reason), "{told}");
            }
        }
    }
}

#[test]
fn no_changed_byte_leaves_a_certificate_valid() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let authority = Authority::new(dir.path(), "ca");
    let read = |file| CertificateDer::from_pem_file(file).expect("a certificate").to_vec();
    let trusted = Authorities(vec![Certificate::parse(&read(authority.file())).expect("valid")]);
    let is_valid = |der: &[u8]| {
        let check = |path: &[&Certificate]| check_path(path, Usage::Client, UnixTime::now());
        Chain::parse(der, &[]).is_ok_and(|chain| trusted.find_path(&chain, check).is_ok())
    };
    let original = read(authority.issue("client", |_| {}).cert());
    assert!(is_valid(&original));
    let settings = ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        cases: 500,
        failure_persistence: None,
        ..Default::default()
    };
    // The signature covers everything from the fifth byte up to its own algorithm. The parser ignores
    // the class of the tags around that part, which say nothing about the holder.
    let (_, parsed) = x509_parser::parse_x509_certificate(&original).expect("a certificate");
    let signed = 4..4 + parsed.tbs_certificate.as_ref().len();
    proptest!(settings, |(at in signed, flipped in 1..=u8::MAX)| {
        let mut changed = original.clone();
        changed[at] ^= flipped;
        prop_assert!(!is_valid(&changed));
    });
}

//! Server that speaks TLS and passes everything on to a member that does not.

use std::{fs, path::Path, sync::Arc};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{
    RootCertStore, ServerConfig,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;

/// Running proxy. Dropping it closes its port.
pub struct Proxy {
    /// Port of 127.0.0.1 on which it speaks TLS.
    pub port: u16,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy with the member's certificate in `certs`, in front of a port.
    pub fn start(certs: &Path, member_port: u16, demands_certificate: bool) -> Self {
        let read = |name: &str| fs::read(certs.join(name)).expect(name);
        let chain = CertificateDer::from_pem_slice(&read("member-localhost.crt"));
        let key = PrivateKeyDer::from_pem_slice(&read("member-localhost.key"));
        let provider = Arc::new(default_provider());
        let config = ServerConfig::builder_with_provider(Arc::clone(&provider));
        let config = config.with_safe_default_protocol_versions().expect("versions");
        let config = if demands_certificate {
            let mut roots = RootCertStore::empty();
            let ca = CertificateDer::from_pem_slice(&read("ca.crt")).expect("a certificate");
            roots.add(ca).expect("a CA");
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            config.with_client_cert_verifier(verifier.build().expect("a verifier"))
        } else {
            config.with_no_client_auth()
        };
        let (chain, key) = (chain.expect("a certificate"), key.expect("a key"));
        let mut config = config.with_single_cert(vec![chain], key).expect("a certificate");
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("a socket");
        let port = listener.local_addr().expect("an address").port();
        let listener = TcpListener::from_std(listener).expect("a socket");
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let Ok(mut client) = acceptor.accept(stream).await else { return };
                    let member = TcpStream::connect(("127.0.0.1", member_port)).await;
                    let mut member = member.expect("the member");
                    // Ends with an error if the client just closes its connection.
                    let _ = copy_bidirectional(&mut client, &mut member).await;
                });
            }
        });
        Self { port, task }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Writes a member's certificate that is valid for this name only, signed by the CA in `ca`.
pub fn certificate_for(name: &str, ca: &Path, dir: &Path) {
    let read = |name: &str| fs::read_to_string(ca.join(name)).expect(name);
    let ca_key = KeyPair::from_pem(&read("ca.key")).expect("a key");
    let issuer = Issuer::from_ca_cert_pem(&read("ca.crt"), ca_key).expect("a CA");
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new([name.to_owned()]).expect("a name");
    let certificate = params.signed_by(&key, &issuer).expect("a certificate");
    fs::write(dir.join("member-localhost.crt"), certificate.pem()).expect("write a file");
    fs::write(dir.join("member-localhost.key"), key.serialize_pem()).expect("write a file");
}

/// Writes a member's certificate for 127.0.0.1 that is its own CA, as etcd makes it for
/// `--auto-tls`.
pub fn self_signed(dir: &Path) {
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("an address");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).expect("a certificate");
    fs::write(dir.join("member-localhost.crt"), certificate.pem()).expect("write a file");
    fs::write(dir.join("member-localhost.key"), key.serialize_pem()).expect("write a file");
}

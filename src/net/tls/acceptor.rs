//! Does the TLS handshake for the connections of a listener.

use std::{collections::HashSet, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use metastore_x509::{Certificate, Chain, Usage};
use slog::{Logger, debug, info, warn};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::watch,
    time::timeout,
};
use tokio_rustls::LazyConfigAcceptor;

use super::{
    address::{AddressProof, AddressProofs, Claim},
    connector::Connector,
    credentials::Credentials,
    lapse::Lapse,
    monitor,
    reasons::explain,
    self_made,
    settings::ServerSettings,
    socket::Socket,
};
use crate::{
    config::{Config, Security, Side, TlsPort},
    error::Fatal,
    metrics::Metrics,
    net::{bind::Connected, identity::TlsIdentity, stream::Stream, throttle::Burst},
};

/// Time for a handshake, from the connection on. As in etcd since a flaw that let silent
/// connections pile up (GHSA-6vch-q96h-7gc3).
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// First byte of every TLS connection: the type of a record with a handshake message (RFC 8446,
/// section 5.1).
pub(crate) const HANDSHAKE_RECORD: u8 = 0x16;

/// Maximum amount to read from a refused client, and the time for it to learn the reason.
const UNREAD_BYTES: u64 = 64 << 10;
const FAREWELL: Duration = Duration::from_secs(1);

/// Answer to a plain request at a port that speaks only TLS.
const SPEAKS_HTTPS: &str = "{\"error\":{\"code\":\"https_required\",\"message\":\"this port speaks \
                            https; write https:// in the URL\"}}\n";

/// Accepts the connections of one listener: with TLS, without, or both. Clones share their state.
#[derive(Clone)]
pub struct Acceptor(Arc<AcceptorState>);

struct AcceptorState {
    side: Side,
    credentials: Arc<Credentials>,
    /// `None` if the listener has no certificate.
    tls: Option<Tls>,
    /// Whether connections without TLS are accepted beside it.
    plain: watch::Sender<bool>,
    rejections: Burst,
    logger: Logger,
}

struct Tls {
    settings: ServerSettings,
    /// Whether the common name of a certificate is a user.
    names_users: bool,
    checks_addresses: bool,
    address_proofs: AddressProofs,
    /// Whether the certificates of clients are refused: see [`check_member`].
    refuses_clients: bool,
}

/// Accepted connection.
pub(crate) struct Accepted {
    pub(crate) socket: Socket,
    /// `None` without TLS.
    pub(crate) identity: Option<TlsIdentity>,
    /// Whether plain connections are still accepted, for one beside TLS.
    pub(crate) plain: Option<watch::Receiver<bool>>,
    /// Signal that the client's certificate is no longer valid; `None` if it has shown none.
    pub(crate) lapse: Option<Lapse>,
    /// Proof that the listener keeps while the connection is open; `None` if no address was checked.
    pub(crate) address_proof: Option<Arc<AddressProof>>,
}

impl Accepted {
    fn without_tls(stream: Stream, plain: Option<watch::Receiver<bool>>) -> Self {
        Self {
            socket: Socket::Plain(stream),
            identity: None,
            plain,
            lapse: None,
            address_proof: None,
        }
    }
}

/// Reason why a connection was refused.
#[derive(Debug, Default)]
struct Rejection {
    error: String,
    server_name: String,
    /// Certificate of the client, if the handshake has accepted it.
    certificate: Option<Box<Certificate>>,
    /// Whether the client has just closed the connection, as port probes do.
    is_probe: bool,
    /// Socket of a client that may still have to read the reason.
    socket: Option<Stream>,
}

impl Rejection {
    fn new(error: impl Into<String>) -> Self {
        Self { error: error.into(), ..Self::default() }
    }
}

impl From<io::Error> for Rejection {
    fn from(error: io::Error) -> Self {
        let is_probe = matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::BrokenPipe
        );
        let text = explain(&error).unwrap_or_else(|| error.to_string());
        Self { is_probe, ..Self::new(text) }
    }
}

impl Acceptor {
    /// Returns the acceptor of a listener without TLS.
    pub fn plain(side: Side, logger: Logger) -> Self {
        Self::with(Credentials::none(side), None, true, logger)
    }

    /// Returns the acceptor of the client port.
    ///
    /// # Errors
    /// Fails if the files that the options name cannot be used.
    pub fn for_clients(config: &Config, logger: &Logger) -> Result<Self, Fatal> {
        Self::new(config, &config.tls.client, logger)
    }

    /// Returns the acceptor of the peer port. Unless an option or [`set_plain`](Self::set_plain)
    /// says otherwise, it refuses connections without TLS if it has a certificate.
    ///
    /// # Errors
    /// Fails if the files that the options name cannot be used.
    pub fn for_peers(config: &Config, logger: &Logger) -> Result<Self, Fatal> {
        Self::new(config, &config.tls.peer, logger)
    }

    fn new(config: &Config, port: &TlsPort, logger: &Logger) -> Result<Self, Fatal> {
        let files = match port.cert_file.clone().zip(port.key_file.clone()) {
            None if port.auto_tls => Some(self_made::files(config, port.side, logger)?),
            given => given,
        };
        let credentials = Credentials::read(port, files)?;
        let tls = ServerSettings::new(&config.tls, port, &credentials)?.map(|settings| Tls {
            settings,
            names_users: port.side == Side::Client && port.client_cert_auth,
            checks_addresses: port.side == Side::Peer && !port.skip_address_check,
            address_proofs: AddressProofs::default(),
            refuses_clients: port.side == Side::Peer && port.allowed_common_names.is_empty(),
        });
        if tls.is_some() {
            // As in etcd, whose users search the log for it.
            let file = |path: &Option<PathBuf>| {
                path.as_ref().map(|path| path.display().to_string()).unwrap_or_default()
            };
            let files = format!(
                "cert = {}, key = {}, trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
                file(&port.cert_file),
                file(&port.key_file),
                file(&port.trusted_ca_file),
                port.client_cert_auth,
                file(&port.crl_file)
            );
            info!(logger, "starting with {} TLS", port.side.name(); "tls-info" => files);
        }
        Ok(Self::with(credentials, tls, port.allow_plain, logger.clone()))
    }

    fn with(credentials: Credentials, tls: Option<Tls>, plain: bool, logger: Logger) -> Self {
        Self(Arc::new(AcceptorState {
            side: credentials.side,
            credentials: Arc::new(credentials),
            tls,
            plain: watch::Sender::new(plain),
            rejections: Burst::default(),
            logger,
        }))
    }

    /// Follows the port's files and the clock from now on: ends connections whose certificate is no
    /// longer valid, and reports when the port's own certificates expire.
    ///
    /// # Errors
    /// Fails if the system refuses a thread.
    pub fn start_monitor(&self, metrics: &Metrics) -> Result<(), Fatal> {
        let credentials = &self.0.credentials;
        if !self.has_tls() && credentials.listed.is_none() && credentials.client_pair.is_none() {
            return Ok(());
        }
        monitor::start(credentials, metrics.clone(), &self.0.logger)
    }

    /// Returns the connector that shares the files and the monitor of this peer port.
    pub(crate) fn connector(&self, config: &Config) -> Result<Connector, Fatal> {
        Connector::new(config, &self.0.credentials)
    }

    /// Returns whether the listener speaks TLS.
    pub fn has_tls(&self) -> bool {
        self.0.tls.is_some()
    }

    /// Returns whether connections without TLS are accepted.
    pub fn accepts_plain(&self) -> bool {
        *self.0.plain.borrow()
    }

    /// Sets whether a listener with TLS also accepts connections without. When that ends, present
    /// ones end too, after their requests in progress. Listeners from URLs keep their own schemes.
    pub fn set_plain(&self, is_accepted: bool) {
        self.0
            .plain
            .send_if_modified(|present| std::mem::replace(present, is_accepted) != is_accepted);
    }

    /// Returns the claims of callers that have a valid certificate, but no proof of their address.
    pub(crate) fn unproven_claims(&self) -> HashSet<Claim> {
        self.0.tls.as_ref().map(|tls| tls.address_proofs.unproven()).unwrap_or_default()
    }

    /// Does the handshake, if the client begins one. Returns `None` if the connection was refused,
    /// after logging the reason.
    pub(crate) async fn accept(&self, client: Connected) -> Option<Accepted> {
        let (from, security) = (client.from, client.security);
        let Some(tls) = self.0.tls.as_ref().filter(|_| security != Some(Security::Plain)) else {
            let plain = Accepted::without_tls(client.stream, None);
            return (security != Some(Security::Tls)).then_some(plain);
        };
        // Boxed, because it is large, and connections last much longer than handshakes.
        let handshake = Box::pin(timeout(HANDSHAKE_TIMEOUT, self.handshake(tls, client)));
        let rejection = match handshake.await {
            Ok(Ok(accepted)) => return Some(accepted),
            Ok(Err(rejection)) => rejection,
            Err(_) => Rejection::new("tls: the handshake took too long"),
        };
        self.report(from, &rejection);
        if let Some(socket) = rejection.socket {
            Box::pin(close(socket)).await;
        }
        None
    }

    async fn handshake(&self, tls: &Tls, client: Connected) -> Result<Accepted, Rejection> {
        let Connected { stream: mut socket, from, security } = client;
        // The client of a unix socket has no address that its certificate could name.
        let from = matches!(socket, Stream::Tcp(_)).then_some(from);
        if socket.peek().await? != HANDSHAKE_RECORD {
            if security.map_or_else(|| self.accepts_plain(), |it| it == Security::Both) {
                let plain = security.is_none().then(|| self.0.plain.subscribe());
                return Ok(Accepted::without_tls(socket, plain));
            }
            socket.write_all(speaks_https().as_bytes()).await?;
            let error = "tls: first record does not look like a TLS handshake";
            return Err(Rejection { socket: Some(socket), ..Rejection::new(error) });
        }
        let started = LazyConfigAcceptor::new(Default::default(), socket).await?;
        let server_name = started.client_hello().server_name().unwrap_or_default().to_owned();
        let credentials = &self.0.credentials;
        let finishing = started.into_stream(tls.settings.current(credentials)).into_fallible();
        let mut stream = finishing.await.map_err(|(error, socket)| {
            let server_name = server_name.clone();
            Rejection { server_name, socket: Some(socket), ..Rejection::from(error) }
        })?;
        let presented = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let mut identity = TlsIdentity::default();
        let mut lapse = None;
        let mut address_proof = None;
        if let Some((leaf, intermediates)) = presented.split_first() {
            let chain = Chain::parse(leaf, intermediates)
                .map_err(|refusal| Rejection::new(refusal.to_string()))?;
            let checked = async {
                // First, so that a revoked certificate leaves no unproven claim.
                credentials.check_revoked(&chain)?;
                tls.check(&chain.leaf, from).await
            };
            if let Err(error) = checked.await.map(|proof| address_proof = proof) {
                // The client may be gone already.
                let _unheard = stream.shutdown().await;
                let socket = Some(stream.into_inner().0);
                let certificate = Some(Box::new(chain.leaf));
                return Err(Rejection { error, server_name, certificate, socket, is_probe: false });
            }
            identity.has_certificate = true;
            identity.common_name = tls.names_users.then(|| chain.leaf.common_name.into());
            credentials.open.register(Usage::Client, presented, lapse.insert(Lapse::default()));
        }
        let socket = Socket::Tls(Box::new(stream));
        Ok(Accepted { socket, identity: Some(identity), plain: None, lapse, address_proof })
    }

    /// Logs that a client began a TLS handshake at a listener without TLS.
    pub(crate) fn report_tls(&self, from: SocketAddr) {
        let option = self.0.side.option("cert-file");
        let error = format!(
            "the client speaks https, but this port speaks plain http: write http:// in its URL, \
             or start this member with {option}"
        );
        self.report(from, &Rejection::new(error));
    }

    /// Logs a refused connection, with the message and the fields of etcd.
    fn report(&self, from: SocketAddr, rejection: &Rejection) {
        let Rejection { error, server_name, certificate, is_probe, .. } = rejection;
        let (logger, side) = (&self.0.logger, self.0.side.name());
        let remote = from.to_string();
        let names = certificate.as_ref().map(|it| it.dns_names().join(",")).unwrap_or_default();
        let addresses = certificate.iter().flat_map(|it| it.addresses());
        let addresses: Vec<_> = addresses.map(|address| address.to_string()).collect();
        let addresses = addresses.join(",");
        if *is_probe {
            debug!(logger, "rejected connection on {side} endpoint";
                "remote-addr" => remote, "server-name" => server_name, "error" => error);
        } else if self.0.rejections.pass() {
            warn!(logger, "rejected connection on {side} endpoint";
                "remote-addr" => remote, "server-name" => server_name,
                "ip-addresses" => addresses, "dns-names" => names, "error" => error);
        }
    }
}

impl Tls {
    /// Checks what the handshake itself does not: that a peer is a member, and its address.
    async fn check(
        &self,
        certificate: &Certificate,
        from: Option<SocketAddr>,
    ) -> Result<Option<Arc<AddressProof>>, String> {
        if self.refuses_clients {
            check_member(certificate)?;
        }
        let Some(from) = from.filter(|_| self.checks_addresses) else { return Ok(None) };
        let claim = Claim {
            addresses: certificate.addresses(),
            dns_names: certificate.dns_names().to_vec(),
            from: from.ip().to_canonical(),
        };
        self.address_proofs.prove(claim).await.map(Some)
    }
}

/// Refuses the certificate of a client: one that names no host and is not valid for a server. One
/// authority often signs for both ports, and a peer may act as any user. etcd accepts these.
fn check_member(certificate: &Certificate) -> Result<(), String> {
    let names_host = !certificate.addresses().is_empty() || !certificate.dns_names().is_empty();
    if names_host || certificate.allows(Usage::Server) {
        return Ok(());
    }
    Err(format!(
        "the certificate {:?} is for a client, not for a member: it names no host; to admit it, \
         list the names of all members in --peer-cert-allowed-cn",
        certificate.common_name
    ))
}

/// Returns the answer to a plain request.
fn speaks_https() -> String {
    format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{SPEAKS_HTTPS}",
        SPEAKS_HTTPS.len()
    )
}

/// Closes a connection so that the client can read the last data: the system resets a connection
/// that is closed with unread data, and the client may then lose the alert or the answer.
async fn close(mut socket: Stream) {
    let closing = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket.take(UNREAD_BYTES), &mut tokio::io::sink()).await
    };
    let _client_may_be_gone = timeout(FAREWELL, closing).await;
}

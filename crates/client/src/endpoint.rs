//! Address of a member, and connections to it.

use std::{fmt, io, path::Path, sync::Arc, time::Duration};

use http::uri::{Authority, Scheme};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
    time::timeout,
};

use crate::{
    failure::{Failure, Trouble, Unusable},
    login::{Login, Pass},
    socket::Socket,
    tls::{Protocol, Tls, TlsFiles, tls_error},
};

/// Maximum time for a member to accept a connection and speak first.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

/// First bytes of a client over HTTP/2: the preface, and an empty SETTINGS frame (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// First byte of a server over HTTP/2. It belongs to the length of a SETTINGS frame, which has far
/// less than 64 KiB.
pub(crate) const GREETING: u8 = 0;

/// Settings with which clients connect.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// TLS settings, without which `https://` members cannot be asked.
    pub tls: Option<Tls>,
    /// User of the clients.
    pub login: Option<Arc<Login>>,
}

/// Member, with the settings for connections to it.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// `host:port`, or the name that the member behind a unix socket has to prove.
    authority: Authority,
    /// File of a unix socket.
    socket: Option<Arc<Path>>,
    tls: Option<Tls>,
    login: Option<Arc<Login>>,
}

impl Endpoint {
    /// Parses `http://host:port` or `https://host:port`. As with etcdctl, `host:port` is asked over
    /// TLS if the settings name certificates. `unix://path` is a unix socket, and `unixs://path` is
    /// one with TLS.
    ///
    /// # Errors
    /// When the URL has none of these forms, or needs TLS settings.
    pub fn parse(url: &str, access: &Access) -> Result<Self, Failure> {
        let wrong = |reason: &str| {
            Failure::new(
                format!("`{}` is not a member's address: {reason}", url.escape_debug()),
                "write --endpoints as http://host:port, https://host:port or unix://path, \
                 separated by commas",
            )
        };
        let secure = || access.tls.as_ref().ok_or_else(|| wrong("TLS is not set up"));
        if let Some((path, is_secure)) = unix_path(url) {
            if path.is_empty() {
                return Err(wrong("it names no file"));
            }
            return Ok(Self {
                authority: unix_authority(path),
                socket: Some(Path::new(path).into()),
                tls: is_secure.then(secure).transpose()?.cloned(),
                login: access.login.clone(),
            });
        }
        let (address, tls) = match url.split_once("://") {
            Some((scheme, address)) if scheme.eq_ignore_ascii_case("http") => (address, None),
            Some((scheme, address)) if scheme.eq_ignore_ascii_case("https") => {
                (address, Some(secure()?))
            }
            Some(_) => return Err(wrong("it does not begin with http://, https:// or unix://")),
            None => (url, access.tls.as_ref().filter(|tls| tls.is_default())),
        };
        let address = address.trim_end_matches('/');
        let authority: Authority =
            address.parse().map_err(|_| wrong("it is no host with a port"))?;
        if authority.host().is_empty() || address.contains('@') {
            return Err(wrong("it is no host with a port"));
        }
        match authority.port_u16() {
            Some(1..) => {
                Ok(Self { authority, socket: None, tls: tls.cloned(), login: access.login.clone() })
            }
            _ => Err(wrong("it has no port")),
        }
    }

    /// Returns whether a URL needs TLS settings. `has_certificates` decides for one without a
    /// scheme.
    pub fn needs_tls(url: &str, has_certificates: bool) -> bool {
        match (unix_path(url), url.split_once("://")) {
            (Some((_, is_secure)), _) => is_secure,
            (None, Some((scheme, _))) => scheme.eq_ignore_ascii_case("https"),
            (None, None) => has_certificates,
        }
    }

    /// Returns whether the member is behind a unix socket.
    pub fn is_unix(&self) -> bool {
        self.socket.is_some()
    }

    /// Returns the authority of requests: `host:port`, or a name for a unix socket.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Returns the scheme of requests.
    pub fn scheme(&self) -> Scheme {
        if self.tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP }
    }

    /// Returns the user of the clients.
    pub fn login(&self) -> Option<&Login> {
        self.login.as_deref()
    }

    /// Returns the same member for clients without a user.
    pub fn without_login(&self) -> Self {
        Self { login: None, ..self.clone() }
    }

    /// Opens a connection to the member.
    ///
    /// # Errors
    /// When the connection cannot be established.
    pub async fn connect(&self, protocol: Protocol) -> io::Result<Socket> {
        if let Some(path) = &self.socket {
            return Box::pin(self.connect_unix(path, protocol)).await;
        }
        let stream = TcpStream::connect(self.authority.as_str()).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Socket::Plain(stream)) };
        // Boxed: it runs once per connection, but would enlarge the future of every request.
        let secured = Box::pin(tls.secure(stream, self.authority.host(), protocol)).await?;
        Ok(Socket::Secure(Box::new(secured)))
    }

    async fn connect_unix(&self, path: &Path, protocol: Protocol) -> io::Result<Socket> {
        let stream = UnixStream::connect(path).await?;
        let Some(tls) = &self.tls else { return Ok(Socket::Unix(stream)) };
        let secured = tls.secure(stream, self.authority.host(), protocol).await?;
        Ok(Socket::SecureUnix(Box::new(secured)))
    }

    /// Checks that the member speaks HTTP/2, with or without TLS as its URL says, and that it
    /// accepts the client's certificate. With TLS 1.3, a server refuses a certificate only after
    /// the client's handshake has succeeded.
    ///
    /// # Errors
    /// When the member does not answer, or does not fit the settings.
    pub async fn check(&self) -> Result<(), Unusable> {
        timeout(PATIENCE, async {
            let cause = match self.greet().await {
                Ok(GREETING) => return Ok(()),
                Ok(_) => io::Error::other("it does not speak HTTP/2"),
                Err(cause) => cause,
            };
            Err(self.explain(cause).await)
        })
        .await?
    }

    /// Returns whether a connection has failed because of the settings, or only for now.
    pub(crate) async fn explain(&self, cause: io::Error) -> Unusable {
        if let Some(refusal) = self.tls.as_ref().and_then(|tls| tls.refusal(&cause, self)) {
            return Unusable::Unfit(refusal);
        }
        let unreachable = || Unusable::Unreachable(cause.to_string());
        self.other_scheme().await.map_or_else(unreachable, Unusable::Unfit)
    }

    /// Gets a token for the client, unless the member needs none.
    ///
    /// # Errors
    /// When the member refuses the user, or does not answer.
    pub async fn log_in(&self, pass: &mut Pass) -> Result<(), Unusable> {
        match timeout(PATIENCE, pass.log_in(self)).await? {
            Ok(()) => Ok(()),
            Err(Trouble::Refused(why)) => {
                let user = self.login().map(Login::user).unwrap_or_default().escape_debug();
                Err(Unusable::Unfit(Failure::new(
                    format!("{self} does not accept the user {user}: {why}"),
                    "check --user and the password",
                )))
            }
            Err(trouble) => Err(Unusable::Unreachable(trouble.to_string())),
        }
    }

    /// Speaks first, as a client does over HTTP/2. Returns the first byte of the answer.
    pub(crate) async fn greet(&self) -> io::Result<u8> {
        let mut socket = self.connect(Protocol::Http2).await?;
        socket.write_all(PREFACE).await?;
        socket.flush().await?;
        let first = socket.read_u8().await?;
        // The member may close the connection first.
        let _ = socket.shutdown().await;
        Ok(first)
    }

    /// Returns the failure for a member that speaks TLS although its URL begins with `http://`, or
    /// the reverse; otherwise `None`.
    async fn other_scheme(&self) -> Option<Failure> {
        if self.tls.is_some() {
            let plain = Self { tls: None, ..self.clone() };
            return (plain.greet().await.ok()? == GREETING).then(|| {
                Failure::new(format!("{self} does not speak TLS"), format!("write {plain}"))
            });
        }
        let unverified = TlsFiles { skips_verification: true, ..TlsFiles::default() };
        let secure = Self { tls: Some(Tls::read(&unverified).ok()?), ..self.clone() };
        let speaks_tls = match secure.connect(Protocol::Http2).await {
            Ok(_) => true,
            Err(cause) => {
                tls_error(&cause).is_some_and(|e| !matches!(e, rustls::Error::InvalidMessage(_)))
            }
        };
        let remedy = format!("write {secure}, and name its CA with --cacert");
        speaks_tls.then(|| Failure::new(format!("{self} speaks only TLS"), remedy))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.socket, &self.tls) {
            (None, _) => write!(f, "{}://{}", self.scheme(), self.authority),
            (Some(path), None) => write!(f, "unix://{}", path.display()),
            (Some(path), Some(_)) => write!(f, "unixs://{}", path.display()),
        }
    }
}

/// Returns the file in the URL of a unix socket, and whether it speaks TLS. As in etcd's client,
/// the two slashes are optional. `unix:2379` stays the port of a host with that name.
fn unix_path(url: &str) -> Option<(&str, bool)> {
    let (scheme, rest) = url.split_once(':')?;
    let is_secure = scheme.eq_ignore_ascii_case("unixs");
    let is_unix = is_secure || scheme.eq_ignore_ascii_case("unix");
    let path = rest.strip_prefix("//").unwrap_or(rest).trim_end_matches('/');
    (is_unix && rest.parse::<u16>().is_err()).then_some((path, is_secure))
}

/// Returns the name of the member behind a unix socket. As in etcd's client, that is the file's
/// name without a port. It is `localhost` if no certificate could have that name.
fn unix_authority(path: &str) -> Authority {
    let file = path.rsplit('/').next().unwrap_or(path);
    let host = file.split(':').next().filter(|host| ServerName::try_from(*host).is_ok());
    host.and_then(|host| host.parse().ok()).unwrap_or_else(|| Authority::from_static("localhost"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_parse_with_or_without_a_scheme() {
        let plain = Access::default();
        for url in
            ["http://127.0.0.1:2379", "HTTP://a:2379", "127.0.0.1:2379", "http://[::1]:2379/"]
        {
            let endpoint = Endpoint::parse(url, &plain).expect(url);
            assert!(endpoint.authority().as_str().ends_with(":2379"), "{endpoint}");
            assert_eq!(endpoint.scheme(), Scheme::HTTP);
        }
        for url in [
            "",
            "http://",
            "https://a:1",
            "a",
            "a:",
            "a:0",
            "a:70000",
            "http://a:1/path",
            ":1",
            "u@a:1",
        ] {
            assert!(Endpoint::parse(url, &plain).is_err(), "{url}");
        }
        for (url, reason) in [("https://a:1", "TLS is not set up"), ("http://a", "no port")] {
            let failure = Endpoint::parse(url, &plain).expect_err(url).to_string();
            assert!(failure.contains(reason), "{failure}");
        }
    }

    #[test]
    fn unix_sockets_are_spelt_as_in_etcd() {
        let files = TlsFiles { skips_verification: true, ..TlsFiles::default() };
        let access = Access { tls: Tls::read(&files).ok(), login: None };
        for (url, shown, name) in [
            ("unix:///run/m.sock", "unix:///run/m.sock", "m.sock"),
            ("UNIX:/run/é", "unix:///run/é", "localhost"),
            ("unixs://store:1/", "unixs://store:1", "store"),
            ("unix:2379", "http://unix:2379", "unix"),
        ] {
            let endpoint = Endpoint::parse(url, &access).expect(url);
            assert_eq!(endpoint.to_string(), shown);
            assert_eq!(endpoint.authority().host(), name);
        }
        assert!(Endpoint::parse("unix://", &access).is_err());
    }

    #[test]
    fn certificates_make_tls_the_default() {
        let files = TlsFiles { skips_verification: true, ..TlsFiles::default() };
        let tls = Tls::read(&files).expect("TLS settings");
        let access = Access { tls: Some(tls.clone()), login: None };
        for (url, shown) in
            [("https://a:1", "https://a:1"), ("a:1", "http://a:1"), ("http://a:1", "http://a:1")]
        {
            assert_eq!(Endpoint::parse(url, &access).expect(url).to_string(), shown);
        }
        let access = Access { tls: Some(tls.as_default()), login: None };
        for (url, shown) in [("a:1", "https://a:1"), ("http://a:1", "http://a:1")] {
            assert_eq!(Endpoint::parse(url, &access).expect(url).to_string(), shown);
        }
    }
}

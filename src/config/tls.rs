//! TLS settings of the client port and the peer port.

use std::path::PathBuf;

use super::{Config, is_https};
use crate::error::Fatal;

/// Maximum of `--self-signed-cert-validity`, in years.
pub const MAX_VALIDITY_YEARS: u32 = 100;

/// Cipher suites of TLS 1.2 that rustls has, by the names that Go and rustls share.
const SUITES: [&str; 6] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// Cipher suites of TLS 1.3. They are always on, as in Go.
const SUITES_OF_TLS13: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Cipher suites that Go has and rustls lacks, because they are weak.
const ABSENT_SUITES: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Port that a setting is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Side {
    /// Port for clients.
    #[default]
    Client,
    /// Port for the other members.
    Peer,
}

impl Side {
    /// Returns the name that log lines and directories use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
        }
    }

    /// Returns the option of this port for a setting that both ports have, such as `cert-file`.
    pub fn option(self, setting: &str) -> String {
        match self {
            // etcd's names.
            Self::Client if matches!(setting, "crl-file" | "cert-allowed-hostname") => {
                format!("--client-{setting}")
            }
            Self::Client => format!("--{setting}"),
            Self::Peer => format!("--peer-{setting}"),
        }
    }
}

/// TLS settings of one port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsPort {
    /// Port that these settings are for.
    pub side: Side,
    /// File with the certificate and its intermediates.
    pub cert_file: Option<PathBuf>,
    /// File with the private key.
    pub key_file: Option<PathBuf>,
    /// File with the certificate for connections to other members, if it is not `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    /// File with the private key for `client_cert_file`.
    pub client_key_file: Option<PathBuf>,
    /// File with the authorities that sign the certificates of the other side.
    pub trusted_ca_file: Option<PathBuf>,
    /// Whether the other side must show a certificate even if no authorities are given. For
    /// clients, also whether the certificate's common name is a user.
    pub client_cert_auth: bool,
    /// File with the serial numbers of revoked certificates.
    pub crl_file: Option<PathBuf>,
    /// Host names of which a certificate must have one. Empty to allow all.
    pub allowed_hostnames: Vec<String>,
    /// Common names of which a certificate must have one. Empty to allow all.
    pub allowed_common_names: Vec<String>,
    /// Whether peers may connect from an address that their certificate does not name.
    pub skip_address_check: bool,
    /// Whether this member makes its own certificate if no file is given.
    pub auto_tls: bool,
    /// Whether the port accepts plain connections beside TLS.
    pub allow_plain: bool,
}

/// Version of TLS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// TLS settings of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// Settings of the client port.
    pub client: TlsPort,
    /// Settings of the peer port, and of connections to other members.
    pub peer: TlsPort,
    /// Oldest accepted version.
    pub min_version: TlsVersion,
    /// Newest accepted version.
    pub max_version: TlsVersion,
    /// Names in `--cipher-suites`; empty for all suites.
    pub cipher_suites: Vec<String>,
    /// Time in years for which self-made certificates are valid.
    pub validity_years: u32,
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            client: TlsPort::default(),
            peer: TlsPort { side: Side::Peer, ..TlsPort::default() },
            min_version: TlsVersion::Tls12,
            max_version: TlsVersion::Tls13,
            cipher_suites: Vec::new(),
            validity_years: 1,
        }
    }
}

impl TlsPort {
    /// Returns whether the port speaks TLS.
    pub fn is_on(&self) -> bool {
        self.cert_file.is_some() || self.auto_tls
    }

    /// Returns whether the other side must show a valid certificate. As in etcd, a file with
    /// authorities alone already demands that.
    pub fn verifies(&self) -> bool {
        self.is_on() && (self.client_cert_auth || self.trusted_ca_file.is_some())
    }

    /// Refuses settings that contradict each other, or that would have no effect although they
    /// protect the port.
    fn check(&self) -> Result<(), Fatal> {
        let option = |setting| self.side.option(setting);
        let (cert, key) = (option("cert-file"), option("key-file"));
        let alone = |given: &str, missing: &str| {
            Err(Fatal::new(format!("{given} is given without {missing}"), "give both or neither"))
        };
        match (&self.cert_file, &self.key_file) {
            (Some(_), None) => return alone(&cert, &key),
            (None, Some(_)) => return alone(&key, &cert),
            _ => {}
        }
        let (client_cert, client_key) = (option("client-cert-file"), option("client-key-file"));
        match (&self.client_cert_file, &self.client_key_file) {
            (Some(_), None) => return alone(&client_cert, &client_key),
            (None, Some(_)) => return alone(&client_key, &client_cert),
            _ => {}
        }
        let names = !self.allowed_hostnames.is_empty();
        let common_names = !self.allowed_common_names.is_empty();
        if names && common_names {
            let (one, other) = (option("cert-allowed-cn"), option("cert-allowed-hostname"));
            return Err(Fatal::new(format!("{one} and {other} are both given"), "give only one"));
        }
        // Peers' authorities also verify the members that this one connects to.
        let authorities = self.side == Side::Client && self.trusted_ca_file.is_some();
        for (is_given, setting) in
            [(self.client_cert_auth, "client-cert-auth"), (authorities, "trusted-ca-file")]
        {
            if is_given && !self.is_on() {
                let what = format!(
                    "{} has no effect, because the port has no certificate",
                    option(setting)
                );
                return Err(Fatal::new(what, format!("give {cert} and {key} too")));
            }
        }
        for (is_given, setting) in [
            (self.crl_file.is_some(), "crl-file"),
            (names, "cert-allowed-hostname"),
            (common_names, "cert-allowed-cn"),
        ] {
            if is_given && !self.verifies() {
                let what = format!(
                    "{} has no effect, because no certificates are asked for",
                    option(setting)
                );
                let ca = option("trusted-ca-file");
                return Err(Fatal::new(what, format!("give {cert}, {key} and {ca} too")));
            }
        }
        if self.side == Side::Peer && self.cert_file.is_none() && self.auto_tls && self.verifies() {
            let what = "--peer-auto-tls makes certificates that no authority has signed, so that \
                        members cannot verify each other";
            return Err(Fatal::new(what, format!("give {cert} and {key} instead")));
        }
        Ok(())
    }
}

impl Tls {
    /// Refuses settings that contradict each other.
    ///
    /// # Errors
    /// The error names the options.
    pub fn check(&self) -> Result<(), Fatal> {
        self.client.check()?;
        self.peer.check()?;
        if self.min_version > self.max_version {
            let what = "--tls-min-version is newer than --tls-max-version";
            return Err(Fatal::new(what, "leave --tls-max-version out to allow the newest"));
        }
        if !(1..=MAX_VALIDITY_YEARS).contains(&self.validity_years) {
            let what = format!("--self-signed-cert-validity is {} years", self.validity_years);
            return Err(Fatal::new(what, format!("use 1 to {MAX_VALIDITY_YEARS}")));
        }
        self.check_suites()
    }

    fn check_suites(&self) -> Result<(), Fatal> {
        if self.cipher_suites.is_empty() {
            return Ok(());
        }
        if self.min_version == TlsVersion::Tls13 {
            let what = "--cipher-suites has no effect when only TLS 1.3 is allowed";
            return Err(Fatal::new(what, "leave it out; all suites of TLS 1.3 are safe"));
        }
        let all = [&SUITES[..], &SUITES_OF_TLS13, &ABSENT_SUITES].concat();
        let is_known = |suite: &String| all.contains(&canonical(suite).as_str());
        if let Some(unknown) = self.cipher_suites.iter().find(|suite| !is_known(suite)) {
            return Err(Fatal::new(
                format!("`{}` in --cipher-suites is not a cipher suite", unknown.escape_debug()),
                format!("choose from {}", SUITES.join(", ")),
            ));
        }
        if self.cipher_suites.iter().all(|suite| is_absent(suite)) {
            return Err(Fatal::new(
                "every suite in --cipher-suites is too weak to be supported",
                format!("choose from {}", SUITES.join(", ")),
            ));
        }
        Ok(())
    }

    /// Returns whether connections may use the suite of TLS 1.2 with this name.
    pub fn allows_suite(&self, name: &str) -> bool {
        self.cipher_suites.is_empty()
            || self.cipher_suites.iter().any(|suite| canonical(suite) == name)
    }

    /// Returns warnings about settings that have no effect, or that leave a port unprotected.
    pub fn warnings(&self) -> Vec<String> {
        let absent: Vec<_> = self.cipher_suites.iter().filter(|suite| is_absent(suite)).collect();
        let left_out = (!absent.is_empty()).then(|| {
            let names: Vec<_> = absent.iter().map(|suite| suite.as_str()).collect();
            format!("--cipher-suites: left out, because they are too weak: {}", names.join(", "))
        });
        let mixed =
            [&self.client, &self.peer].into_iter().filter(|port| port.is_on() && port.allow_plain);
        let mixed = mixed.map(|port| {
            format!(
                "{} is on: connections to the {} port may be unencrypted, and need no certificate",
                port.side.option("allow-plain-http"),
                port.side.name()
            )
        });
        let open = (self.peer.trusted_ca_file.is_some() && !self.peer.is_on()).then(|| {
            "--peer-trusted-ca-file does not protect the peer port without --peer-cert-file"
                .to_owned()
        });
        left_out.into_iter().chain(mixed).chain(open).collect()
    }
}

/// Returns whether connections up to this version are possible with a list of suites. An empty
/// list stands for all. An unknown name counts as usable, so that [`Tls::check`] reports it.
pub fn has_usable_suite(suites: &[String], max_version: TlsVersion) -> bool {
    let is_too_new = |suite: &str| {
        max_version < TlsVersion::Tls13 && SUITES_OF_TLS13.contains(&canonical(suite).as_str())
    };
    suites.is_empty() || suites.iter().any(|suite| !is_absent(suite) && !is_too_new(suite))
}

/// Returns the name of a suite without Go's old short forms.
fn canonical(suite: &str) -> String {
    let suite = suite.trim().to_ascii_uppercase();
    if suite.ends_with("_CHACHA20_POLY1305") { format!("{suite}_SHA256") } else { suite }
}

fn is_absent(suite: &str) -> bool {
    ABSENT_SUITES.contains(&canonical(suite).as_str())
}

impl Config {
    /// Returns the directory for the certificate that this member makes for one of its ports, as in
    /// etcd.
    pub fn fixtures(&self, side: Side) -> PathBuf {
        let own = self.node_dir().join("fixtures");
        // Charts name etcd's path, which is beside `member`.
        let is_beside = self.node_dir() == super::member_data(&self.data_dir) && !own.exists();
        (if is_beside { self.data_dir.join("fixtures") } else { own }).join(side.name())
    }

    /// Refuses an https peer URL of this member if it has no certificate.
    ///
    /// # Errors
    /// The error names the options to add.
    pub fn check_peer_certificate(&self, url: &str) -> Result<(), Fatal> {
        if !is_https(url) || self.tls.peer.is_on() {
            return Ok(());
        }
        Err(Fatal::new(
            format!("this member's peer URL is {url}, but it has no certificate"),
            "give --peer-cert-file and --peer-key-file, or --peer-auto-tls",
        ))
    }
}

/// Splits a list of names at its commas.
pub fn parse_names(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(change: impl FnOnce(&mut TlsPort)) -> Result<(), String> {
        let mut tls = Tls::default();
        change(&mut tls.client);
        tls.check().map_err(|fatal| fatal.to_string())
    }

    fn with_pair(port: &mut TlsPort) {
        port.cert_file = Some("cert.pem".into());
        port.key_file = Some("key.pem".into());
    }

    #[test]
    fn settings_that_would_protect_nothing_are_refused() {
        assert_eq!(client(with_pair), Ok(()));
        assert_eq!(client(|port| port.auto_tls = true), Ok(()));
        let refused = [
            (
                client(|port| port.cert_file = Some("c".into())),
                "--cert-file is given without --key",
            ),
            (client(|port| port.key_file = Some("k".into())), "--key-file is given without --cert"),
            (client(|port| port.client_cert_auth = true), "--client-cert-auth has no effect"),
            (client(|port| port.trusted_ca_file = Some("c".into())), "--trusted-ca-file has no"),
            (
                client(|port| {
                    with_pair(port);
                    port.crl_file = Some("crl".into());
                }),
                "--client-crl-file has no effect",
            ),
            (
                client(|port| {
                    with_pair(port);
                    port.allowed_hostnames = parse_names("a");
                }),
                "--client-cert-allowed-hostname has no effect",
            ),
        ];
        for (outcome, reason) in refused {
            let text = outcome.expect_err(reason);
            assert!(text.contains(reason), "{text}");
        }
        let peer = TlsPort { trusted_ca_file: Some("ca".into()), ..Tls::default().peer };
        assert_eq!(peer.check(), Ok(()), "they verify the members that this one connects to");
        assert!(Tls { peer, ..Tls::default() }.warnings().concat().contains("does not protect"));
    }

    #[test]
    fn cipher_suites_have_the_names_of_go() {
        let check = |list: &str| {
            let tls = Tls { cipher_suites: parse_names(list), ..Tls::default() };
            tls.check().map(|()| tls).map_err(|fatal| fatal.to_string())
        };
        let short = check("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,").expect("Go's short form");
        assert!(short.allows_suite("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"));
        assert!(!short.allows_suite("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"));
        let mixed = check("TLS_RSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256");
        assert_eq!(mixed.expect("one is there").warnings().len(), 1);
        assert!(check("TLS_RSA_WITH_AES_256_GCM_SHA384").is_err_and(|why| why.contains("weak")));
        assert!(check("TLS_NULL").is_err_and(|why| why.contains("`TLS_NULL`")));
        assert!(check("").expect("all").allows_suite(SUITES[0]));
    }
}

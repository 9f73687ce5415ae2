//! TLS options of the client port and the peer port, with the names and meanings of etcd's.

use std::path::PathBuf;

use clap::{
    ArgAction,
    builder::{BoolishValueParser, PossibleValuesParser, TypedValueParser},
};

use crate::{
    config::{Side, Tls, TlsPort, TlsVersion, check_path, parse_count, parse_names},
    error::Fatal,
};

/// TLS options.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "TLS")]
pub struct TlsArgs {
    /// Certificate of the client port, followed by its intermediates (PEM). With a certificate, the
    /// port speaks https. Replaced files are used without a restart.
    #[arg(long, env = "METASTORE_CERT_FILE", hide_env = true, value_name = "FILE")]
    pub cert_file: Option<PathBuf>,

    /// Private key for --cert-file (PEM).
    #[arg(long, env = "METASTORE_KEY_FILE", hide_env = true, value_name = "FILE")]
    pub key_file: Option<PathBuf>,

    /// Authorities that sign the certificates of clients (PEM). With them, every client must show a
    /// valid certificate.
    #[arg(long, env = "METASTORE_TRUSTED_CA_FILE", hide_env = true, value_name = "FILE")]
    pub trusted_ca_file: Option<PathBuf>,

    /// Demand a valid certificate from every client, and take its common name as the user.
    #[arg(long, env = "METASTORE_CLIENT_CERT_AUTH", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(hide_possible_values = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub client_cert_auth: bool,

    /// Revocation list: clients whose certificates it lists are refused (DER or PEM).
    #[arg(long, env = "METASTORE_CLIENT_CRL_FILE", hide_env = true, value_name = "FILE")]
    pub client_crl_file: Option<PathBuf>,

    /// Host names, separated by commas; the certificate of a client must be valid for one of them.
    #[arg(long, env = "METASTORE_CLIENT_CERT_ALLOWED_HOSTNAME", hide_env = true)]
    #[arg(value_name = "NAMES", default_value = "", hide_default_value = true)]
    pub client_cert_allowed_hostname: String,

    /// Make a certificate for the client port if --cert-file is not given.
    #[arg(long, env = "METASTORE_AUTO_TLS", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(hide_possible_values = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub auto_tls: bool,

    /// Accept plain http beside https on the client port, while clients change over.
    #[arg(long, env = "METASTORE_ALLOW_PLAIN_HTTP", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(hide_possible_values = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub allow_plain_http: bool,

    /// Certificate of the peer port, and of this member's own connections to others (PEM). Needed
    /// for https:// URLs in --cluster.
    #[arg(long, env = "METASTORE_PEER_CERT_FILE", hide_env = true, value_name = "FILE")]
    pub peer_cert_file: Option<PathBuf>,

    /// Private key for --peer-cert-file (PEM).
    #[arg(long, env = "METASTORE_PEER_KEY_FILE", hide_env = true, value_name = "FILE")]
    pub peer_key_file: Option<PathBuf>,

    /// Certificate of this member's own connections to others, in place of --peer-cert-file (PEM).
    #[arg(long, env = "METASTORE_PEER_CLIENT_CERT_FILE", hide_env = true, value_name = "FILE")]
    pub peer_client_cert_file: Option<PathBuf>,

    /// Private key for --peer-client-cert-file (PEM).
    #[arg(long, env = "METASTORE_PEER_CLIENT_KEY_FILE", hide_env = true, value_name = "FILE")]
    pub peer_client_key_file: Option<PathBuf>,

    /// Authorities that sign the certificates of the members (PEM). With them, every peer must show
    /// a valid certificate.
    #[arg(long, env = "METASTORE_PEER_TRUSTED_CA_FILE", hide_env = true, value_name = "FILE")]
    pub peer_trusted_ca_file: Option<PathBuf>,

    /// Demand a valid certificate from every peer; without --peer-trusted-ca-file, the system's
    /// authorities verify it.
    #[arg(long, env = "METASTORE_PEER_CLIENT_CERT_AUTH", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(hide_possible_values = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub peer_client_cert_auth: bool,

    /// Revocation list: peers whose certificates it lists are refused (DER or PEM).
    #[arg(long, env = "METASTORE_PEER_CRL_FILE", hide_env = true, value_name = "FILE")]
    pub peer_crl_file: Option<PathBuf>,

    /// Common names, separated by commas; the certificate of a peer must have one of them.
    #[arg(long, env = "METASTORE_PEER_CERT_ALLOWED_CN", hide_env = true, value_name = "NAMES")]
    #[arg(default_value = "", hide_default_value = true)]
    pub peer_cert_allowed_cn: String,

    /// Host names, separated by commas; the certificate of a peer must be valid for one of them.
    #[arg(long, env = "METASTORE_PEER_CERT_ALLOWED_HOSTNAME", hide_env = true)]
    #[arg(value_name = "NAMES", default_value = "", hide_default_value = true)]
    pub peer_cert_allowed_hostname: String,

    /// Accept peers from addresses that their certificates do not name, as behind NAT.
    #[arg(long, env = "METASTORE_PEER_SKIP_CLIENT_SAN_VERIFICATION", hide_env = true)]
    #[arg(value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(hide_possible_values = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub peer_skip_client_san_verification: bool,

    /// Make a certificate for the peer port if --peer-cert-file is not given. It encrypts, but
    /// members do not verify each other.
    #[arg(long, env = "METASTORE_PEER_AUTO_TLS", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(hide_possible_values = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub peer_auto_tls: bool,

    /// Accept plain http beside https on the peer port. Without it, plain http ends when this
    /// member's own URL in the cluster is https://.
    #[arg(long, env = "METASTORE_PEER_ALLOW_PLAIN_HTTP", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(hide_possible_values = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub peer_allow_plain_http: bool,

    /// Oldest accepted version of TLS.
    #[arg(long, env = "METASTORE_TLS_MIN_VERSION", hide_env = true, value_name = "VERSION")]
    #[arg(default_value = "TLS1.2", value_parser = version(), ignore_case = true)]
    pub tls_min_version: TlsVersion,

    /// Newest accepted version of TLS.
    #[arg(long, env = "METASTORE_TLS_MAX_VERSION", hide_env = true, value_name = "VERSION")]
    #[arg(default_value = "TLS1.3", value_parser = version(), ignore_case = true)]
    pub tls_max_version: TlsVersion,

    /// Cipher suites of TLS 1.2, separated by commas, by the names of Go [default: all].
    #[arg(long, env = "METASTORE_CIPHER_SUITES", hide_env = true, value_name = "SUITES")]
    #[arg(default_value = "", hide_default_value = true)]
    pub cipher_suites: String,

    /// Years for which certificates of --auto-tls and --peer-auto-tls are valid.
    #[arg(long, env = "METASTORE_SELF_SIGNED_CERT_VALIDITY", hide_env = true)]
    #[arg(value_name = "YEARS", default_value = "1", value_parser = parse_count::<u32>)]
    pub self_signed_cert_validity: u32,
}

fn version() -> impl TypedValueParser<Value = TlsVersion> {
    PossibleValuesParser::new(["TLS1.2", "TLS1.3"]).map(|name| match name.to_uppercase().as_str() {
        "TLS1.3" => TlsVersion::Tls13,
        _ => TlsVersion::Tls12,
    })
}

impl TlsArgs {
    /// Validates the options and returns the configuration.
    ///
    /// # Errors
    /// Fails if options contradict each other, or if they would protect nothing.
    pub fn into_config(self) -> Result<Tls, Fatal> {
        let client = TlsPort {
            side: Side::Client,
            cert_file: self.cert_file,
            key_file: self.key_file,
            client_cert_file: None,
            client_key_file: None,
            trusted_ca_file: self.trusted_ca_file,
            client_cert_auth: self.client_cert_auth,
            crl_file: self.client_crl_file,
            allowed_hostnames: parse_names(&self.client_cert_allowed_hostname),
            allowed_common_names: Vec::new(),
            skip_address_check: false,
            auto_tls: self.auto_tls,
            allow_plain: self.allow_plain_http,
        };
        let peer = TlsPort {
            side: Side::Peer,
            cert_file: self.peer_cert_file,
            key_file: self.peer_key_file,
            client_cert_file: self.peer_client_cert_file,
            client_key_file: self.peer_client_key_file,
            trusted_ca_file: self.peer_trusted_ca_file,
            client_cert_auth: self.peer_client_cert_auth,
            crl_file: self.peer_crl_file,
            allowed_hostnames: parse_names(&self.peer_cert_allowed_hostname),
            allowed_common_names: parse_names(&self.peer_cert_allowed_cn),
            skip_address_check: self.peer_skip_client_san_verification,
            auto_tls: self.peer_auto_tls,
            allow_plain: self.peer_allow_plain_http,
        };
        for port in [&client, &peer] {
            for (setting, path) in [
                ("cert-file", &port.cert_file),
                ("key-file", &port.key_file),
                ("client-cert-file", &port.client_cert_file),
                ("client-key-file", &port.client_key_file),
                ("trusted-ca-file", &port.trusted_ca_file),
                ("crl-file", &port.crl_file),
            ] {
                path.as_ref()
                    .map_or(Ok(()), |path| check_path(&port.side.option(setting), path))?;
            }
        }
        let tls = Tls {
            client,
            peer,
            min_version: self.tls_min_version,
            max_version: self.tls_max_version,
            cipher_suites: parse_names(&self.cipher_suites),
            validity_years: self.self_signed_cert_validity,
        };
        tls.check()?;
        Ok(tls)
    }
}

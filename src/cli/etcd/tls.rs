//! Translates etcd's flags for TLS.
//!
//! A restriction is left out only where no URL has TLS, so that etcd ignores it too. On a port with
//! TLS, one that cannot be enforced ends the start.

use std::path::PathBuf;

use super::{given::Given, options::nearest};
use crate::{
    cli::TlsArgs,
    config::{Listener, MAX_VALIDITY_YEARS, Purpose, Security, has_usable_suite, parse_names},
};

/// Flags that restrict the certificates of peers.
const PEER_RESTRICTIONS: [&str; 3] =
    ["peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"];

/// Sets the options for TLS. Adds warnings to the flags.
pub(super) fn translate(given: &mut Given, listeners: &[Listener], tls: &mut TlsArgs) {
    if has_client_tls(listeners) {
        tls.cert_file = path(given, "cert-file");
        tls.key_file = path(given, "key-file");
        tls.trusted_ca_file = path(given, "trusted-ca-file");
        tls.client_crl_file = path(given, "client-crl-file");
        tls.client_cert_allowed_hostname = given.value("client-cert-allowed-hostname").to_owned();
        tls.client_cert_auth = given.is_on("client-cert-auth");
        tls.auto_tls = given.is_on("auto-tls");
    }
    translate_peers(given, listeners, tls);
    let years = given.number("self-signed-cert-validity");
    let years = nearest(given, "self-signed-cert-validity", years, 1..=MAX_VALIDITY_YEARS.into());
    tls.self_signed_cert_validity = years.try_into().unwrap_or(MAX_VALIDITY_YEARS);
    let suites = given.value("cipher-suites").to_owned();
    if has_usable_suite(&parse_names(&suites), tls.tls_max_version) {
        tls.cipher_suites = suites;
    } else {
        // Every suite of metastore is stronger than those that it lacks.
        let warning = "--cipher-suites names no suite of TLS 1.2 that metastore has; using its own";
        given.warnings.push(warning.to_owned());
    }
}

/// Returns whether a listener needs the certificate for clients.
pub(super) fn has_client_tls(listeners: &[Listener]) -> bool {
    listeners.iter().any(|it| it.purpose != Purpose::Peers && it.security != Security::Plain)
}

fn translate_peers(given: &mut Given, listeners: &[Listener], tls: &mut TlsArgs) {
    let has_files = path(given, "peer-cert-file").is_some();
    let client_pair = ["peer-client-cert-file", "peer-client-key-file"];
    if !has_files && client_pair.iter().any(|flag| !path(given, flag).is_some_and(|it| it.exists()))
    {
        given.ignore(&client_pair, "without --peer-cert-file and both files of the pair");
    }
    let is_plain =
        listeners.iter().all(|it| it.purpose != Purpose::Peers || it.security == Security::Plain);
    if is_plain && !has_files {
        let reason = "without --peer-cert-file and an https URL in --listen-peer-urls";
        given.ignore(&PEER_RESTRICTIONS, reason);
        given.ignore(&["peer-client-cert-auth"], reason);
        if given.is_on("peer-auto-tls") {
            given.ignore(&["peer-trusted-ca-file"], reason);
        }
    }
    tls.peer_cert_file = path(given, "peer-cert-file");
    tls.peer_key_file = path(given, "peer-key-file");
    tls.peer_client_cert_file = path(given, "peer-client-cert-file");
    tls.peer_client_key_file = path(given, "peer-client-key-file");
    tls.peer_trusted_ca_file = path(given, "peer-trusted-ca-file");
    tls.peer_crl_file = path(given, "peer-crl-file");
    tls.peer_cert_allowed_cn = given.value("peer-cert-allowed-cn").to_owned();
    tls.peer_cert_allowed_hostname = given.value("peer-cert-allowed-hostname").to_owned();
    tls.peer_skip_client_san_verification = given.is_on("peer-skip-client-san-verification");
    tls.peer_auto_tls = given.is_on("peer-auto-tls");
    // A plain port asks for no certificate anyway. With this switch, the restrictions still hold
    // for the members that this one connects to.
    let is_restricted = PEER_RESTRICTIONS.iter().any(|flag| !given.value(flag).is_empty());
    tls.peer_client_cert_auth = given.is_on("peer-client-cert-auth") || (is_plain && is_restricted);
}

fn path(given: &Given, flag: &str) -> Option<PathBuf> {
    given.get(flag).filter(|path| !path.is_empty()).map(PathBuf::from)
}

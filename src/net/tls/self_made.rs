//! Certificates that a member makes for itself, for `--auto-tls` and `--peer-auto-tls`.
//!
//! They lie where etcd puts them, because charts and scripts name these paths. Unlike etcd's, they
//! are replaced at the start once they have expired.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use metastore_x509::{Certificate, Usage, check_path};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::UnixTime;
use slog::{Logger, info};
use time::OffsetDateTime;

use super::pem;
use crate::{
    config::{Config, Listener, Side, is_unspecified, normalize_host, split_url},
    error::Fatal,
};

/// Length of a year in seconds.
const YEAR: u64 = 365 * 24 * 60 * 60;

/// Time before its making from which a certificate is valid, for clients whose clocks are slow.
const HEAD_START: Duration = Duration::from_hours(1);

/// Returns the files of the certificate and the key for a port. Makes new ones if they are missing,
/// damaged or expired.
///
/// # Errors
/// Fails if the files cannot be written.
pub(super) fn files(
    config: &Config,
    side: Side,
    logger: &Logger,
) -> Result<(PathBuf, PathBuf), Fatal> {
    let dir = config.fixtures(side);
    let (cert, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    if is_usable(&cert, &key) {
        return Ok((cert, key));
    }
    let (cert_text, key_text) =
        make(hosts(config, side), config.tls.validity_years).map_err(|error| {
            let what = format!("cannot make a certificate: {error}");
            Fatal::new(what, format!("give {} instead", side.option("cert-file")))
        })?;
    let written = fs::create_dir_all(&dir)
        .and_then(|()| write(&key, &key_text))
        .and_then(|()| write(&cert, &cert_text));
    written.map_err(|error| {
        let what = format!("cannot write a certificate to {}: {error}", dir.display());
        Fatal::new(what, "check that --data-dir can be written")
    })?;
    info!(logger, "created cert file"; "path" => cert.display().to_string());
    Ok((cert, key))
}

fn is_usable(cert: &Path, key: &Path) -> bool {
    pem::key_pair(cert, key).current().is_ok_and(|pair| {
        let leaf = pair.cert.first().and_then(|der| Certificate::parse(der).ok());
        leaf.is_some_and(|leaf| check_path(&[&leaf], Usage::Server, UnixTime::now()).is_ok())
    })
}

/// Returns the names and addresses under which this member may be reached.
fn hosts(config: &Config, side: Side) -> Vec<String> {
    let own = match side {
        Side::Client => [config.host.clone(), split_url(&config.advertise_client_url).0.to_owned()],
        Side::Peer => {
            let url = config.peer_url();
            [config.addresses.listener(url).0, split_url(url).0.to_owned()]
        }
    };
    let listeners = config.addresses.listeners.iter().filter_map(Listener::host);
    let own = own.into_iter().chain(listeners.map(str::to_owned));
    let own = own.filter(|host| normalize_host(host).is_ok() && !is_unspecified(host));
    let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    own.chain(local).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns a new certificate and its key as PEM.
fn make(hosts: Vec<String>, years: u32) -> Result<(String, String), rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "metastore");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let now = OffsetDateTime::now_utc();
    params.not_before = now - HEAD_START;
    params.not_after = now + Duration::from_secs(u64::from(years) * YEAR);
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    // An existing file would keep its mode.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

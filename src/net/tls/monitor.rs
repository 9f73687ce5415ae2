//! Follows the files of one port: reports when their certificates expire and when they cannot be
//! used, and ends connections whose certificate is no longer valid.

use std::{
    collections::HashMap,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use metastore_x509::{Authorities, Certificate};
use rustls::pki_types::UnixTime;
use slog::{Logger, info, warn};
use time::OffsetDateTime;

use super::{
    credentials::{Credentials, verify_chain},
    lapse::Lapsed,
    reasons,
    revoked::Revoked,
    watched::{Watched, is_same},
};
use crate::{
    error::Fatal,
    metrics::{CertificateExpiry, Metrics},
};

/// Interval between two looks at the files and the clock. A connection ends at the second look
/// after its certificate has lapsed.
const INTERVAL: Duration = Duration::from_millis(500);

const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Time before the end of a certificate from which the log warns.
const WARNING_SECONDS: i64 = 30 * DAY_SECONDS;

/// Interval at which a warning is repeated while its cause lasts.
const REMINDER_INTERVAL: Duration = Duration::from_secs(DAY_SECONDS.unsigned_abs());

/// Kinds of files with certificates, as metrics and reports name them.
const CERTIFICATE: &str = "certificate";
const CLIENT_CERTIFICATE: &str = "client_certificate";
const AUTHORITY: &str = "authority";

/// Looks at the credentials once, and then on a thread until they are dropped. A thread, because
/// reading files and verifying chains must not delay requests or heartbeats.
///
/// # Errors
/// Fails if the system refuses the thread.
pub(super) fn start(
    credentials: &Arc<Credentials>,
    metrics: Metrics,
    logger: &Logger,
) -> Result<(), Fatal> {
    let mut monitor = Monitor {
        metrics,
        logger: logger.new(slog::o!("port" => credentials.side.name())),
        authorities: None,
        revoked: None,
        expiries: Vec::new(),
        warned: HashMap::new(),
    };
    monitor.look(credentials);
    let credentials = Arc::downgrade(credentials);
    let follow = move || {
        loop {
            thread::sleep(INTERVAL);
            let Some(credentials) = credentials.upgrade() else { return };
            monitor.look(&credentials);
        }
    };
    let spawned = thread::Builder::new().name("certificates".to_owned()).spawn(follow);
    spawned.map(drop).map_err(|error| {
        Fatal::new(format!("cannot start a thread: {error}"), "raise the limit on processes")
    })
}

struct Monitor {
    metrics: Metrics,
    logger: Logger,
    /// Contents of the files at the last look.
    authorities: Option<Arc<Authorities>>,
    revoked: Option<Arc<Revoked>>,
    expiries: Vec<CertificateExpiry>,
    /// Warnings whose causes last, with the time at which each was last logged.
    warned: HashMap<String, Instant>,
}

impl Monitor {
    fn look(&mut self, credentials: &Credentials) {
        let now = UnixTime::now();
        let mut warnings = Vec::new();
        let mut expiries = Vec::new();
        let port = credentials.side.name();
        let pairs = [
            (CERTIFICATE, &credentials.server_pair),
            (CLIENT_CERTIFICATE, &credentials.client_pair),
        ];
        let authorities = read(credentials.listed.as_ref(), &mut warnings);
        for (kind, pair) in pairs {
            let Some(pair) = read(pair.as_deref(), &mut warnings) else { continue };
            let chain: Vec<_> = pair.cert.iter().flat_map(|der| Certificate::parse(der)).collect();
            expiries.extend(expiries_of(port, kind, &chain));
            let unfit = authorities.as_ref().zip(chain.last());
            let unfit = unfit.and_then(|(listed, last)| listed.unfit_issuer_of(last));
            warnings.extend(unfit.map(|why| format!("the authority admits nobody else: {why}")));
        }
        expiries.extend(authorities.iter().flat_map(|all| expiries_of(port, AUTHORITY, &all.0)));
        let revoked = credentials.revoked.as_ref().and_then(|list| {
            if let Err(why) = list.current() {
                warnings.push(format!("{why}; new connections are refused until it is corrected"));
            }
            list.last_good()
        });

        let have_files_changed = !is_same(self.authorities.as_ref(), authorities.as_ref())
            || !is_same(self.revoked.as_ref(), revoked.as_ref());
        self.authorities = authorities;
        self.revoked = revoked;
        self.review_connections(credentials, have_files_changed, now);

        warnings.extend(expiries.iter().filter_map(|expiry| warning(expiry, seconds(now))));
        self.publish(port, expiries);
        self.warn(warnings);
    }

    fn review_connections(&self, credentials: &Credentials, has_changed: bool, now: UnixTime) {
        let lapsed = credentials.open.review(seconds(now), has_changed, |chain, usage| {
            self.revoked.as_ref().map_or(Ok(()), |revoked| revoked.check(chain))?;
            let authorities = self.authorities.clone().unwrap_or_else(|| credentials.authorities());
            verify_chain(&authorities, chain, usage, now).map_err(|error| reasons::text(&error))
        });
        for Lapsed { chain, reason } in lapsed {
            warn!(self.logger, "closing the connections of a certificate that is no longer valid";
                "common-name" => chain.leaf.common_name.escape_debug().to_string(),
                "serial" => chain.leaf.serial, "error" => reason);
        }
    }

    /// Logs the certificates that are new in use, and passes all to the metrics.
    fn publish(&mut self, port: &'static str, expiries: Vec<CertificateExpiry>) {
        if expiries == self.expiries {
            return;
        }
        for new in expiries.iter().filter(|expiry| !self.expiries.contains(expiry)) {
            info!(self.logger, "loaded {} {:?}", new.kind.replace('_', " "), new.common_name;
                "valid-until" => date(new.not_after));
        }
        self.metrics.certificates.replace(port, expiries.clone());
        self.expiries = expiries;
    }

    /// Logs the warnings that are new or due again, and forgets those whose cause is gone.
    fn warn(&mut self, warnings: Vec<String>) {
        self.warned.retain(|text, at| warnings.contains(text) && at.elapsed() < REMINDER_INTERVAL);
        for text in warnings {
            self.warned.entry(text).or_insert_with_key(|text| {
                warn!(self.logger, "{}", text);
                Instant::now()
            });
        }
    }
}

/// Returns the value in use, and adds a warning if its files no longer have it.
fn read<T>(files: Option<&Watched<T>>, warnings: &mut Vec<String>) -> Option<Arc<T>> {
    let files = files?;
    if let Err(why) = files.current() {
        warnings.push(format!("{why}; the last good files stay in use"));
    }
    files.last_good()
}

fn expiries_of(port: &str, kind: &str, certificates: &[Certificate]) -> Vec<CertificateExpiry> {
    let expiry = |(certificate, position): (&Certificate, u32)| CertificateExpiry {
        port: port.to_owned(),
        kind: kind.to_owned(),
        position,
        common_name: match certificate.common_name.as_str() {
            "" => format!("serial {}", certificate.serial),
            name => name.to_owned(),
        },
        not_after: certificate.not_after,
    };
    certificates.iter().zip(1..).map(expiry).collect()
}

/// Returns the warning about a certificate that has expired or will soon.
fn warning(expiry: &CertificateExpiry, now: i64) -> Option<String> {
    let event = match expiry.not_after.saturating_sub(now) {
        ..0 => "has expired",
        0..=WARNING_SECONDS => "expires soon",
        _ => return None,
    };
    Some(format!(
        "the {} {:?} {event}, at {}; replace or remove it in its file, which needs no restart",
        expiry.kind.replace('_', " "),
        expiry.common_name,
        date(expiry.not_after)
    ))
}

fn seconds(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

/// Formats a Unix time as in RFC 3339.
fn date(seconds: i64) -> String {
    let Ok(at) = OffsetDateTime::from_unix_timestamp(seconds) else { return seconds.to_string() };
    format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_begins_thirty_days_before_the_end() {
        let not_after = 40 * DAY_SECONDS;
        let expiry = CertificateExpiry { not_after, ..CertificateExpiry::default() };
        let at = |now| warning(&expiry, now).unwrap_or_default();
        assert_eq!(at(10 * DAY_SECONDS - 1), "");
        assert!(at(10 * DAY_SECONDS).contains("expires soon, at 1970-02-10T00:00:00Z"));
        assert!(at(not_after).contains("expires soon"));
        assert!(at(not_after + 1).contains("has expired"));
    }
}

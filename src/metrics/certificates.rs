//! Ends of the certificates and authorities that this member uses.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::ConstGauge;
use serde::{Deserialize, Serialize};

use super::sheet::Sheet;

/// End of one certificate. The names of the fields are part of the HTTP API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateExpiry {
    /// `client` or `peer`.
    pub port: String,
    /// File that has it: `certificate`, `client_certificate` or `authority`.
    pub kind: String,
    /// Place in that file, from 1.
    pub position: u32,
    /// Common name; empty if there is none.
    pub common_name: String,
    /// Last second in which it is valid, as Unix time.
    pub not_after: i64,
}

/// Ends of the certificates in use, by port.
#[derive(Debug, Default)]
pub struct CertificateExpiries(Mutex<BTreeMap<&'static str, Vec<CertificateExpiry>>>);

impl CertificateExpiries {
    /// Replaces the certificates of one port.
    pub fn replace(&self, port: &'static str, expiries: Vec<CertificateExpiry>) {
        self.0.lock().insert(port, expiries);
    }

    /// Returns the certificates of both ports.
    pub fn all(&self) -> Vec<CertificateExpiry> {
        self.0.lock().values().flatten().cloned().collect()
    }

    pub(super) fn write(&self, sheet: &mut Sheet) {
        let series = self.all().into_iter().map(|expiry| {
            let position = expiry.position.to_string();
            let labels = vec![("port", expiry.port), ("kind", expiry.kind), ("position", position)];
            (labels, ConstGauge::new(expiry.not_after))
        });
        let help = "Time at which a certificate or an authority in use expires";
        sheet.series("metastore_certificate_expiry_timestamp_seconds", help, series);
    }
}

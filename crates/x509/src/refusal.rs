//! Reasons to refuse a certificate for which rustls has no error of its own.

use std::{error::Error, fmt, sync::Arc};

use rustls::{CertificateError, OtherError};

/// Reason why a certificate is refused, with the remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// What is wrong. Names from certificates are quoted and escaped.
    pub reason: String,
    /// What the operator can do.
    pub remedy: &'static str,
}

impl Refusal {
    /// Creates a refusal.
    pub fn new(reason: impl Into<String>, remedy: &'static str) -> Self {
        Self { reason: reason.into(), remedy }
    }

    /// Returns the refusal inside an error of rustls, if it has one.
    pub fn inside(error: &CertificateError) -> Option<&Self> {
        match error {
            CertificateError::Other(other) => other.0.downcast_ref(),
            _ => None,
        }
    }

    pub(crate) fn malformed(detail: impl fmt::Display) -> Self {
        Self::new(format!("malformed certificate: {detail}"), "issue the certificate again")
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.reason, self.remedy)
    }
}

impl Error for Refusal {}

impl From<Refusal> for rustls::Error {
    fn from(refusal: Refusal) -> Self {
        CertificateError::Other(OtherError(Arc::new(refusal))).into()
    }
}

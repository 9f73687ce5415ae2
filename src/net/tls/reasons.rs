//! Texts of handshake errors, in the words of Go's library, because tools and people search the log
//! for these.

use std::io;

use metastore_x509::Refusal;
use rustls::{AlertDescription, CertificateError, Error};

/// Returns the text of a TLS error, or `None` if the error has another cause.
pub fn explain(error: &io::Error) -> Option<String> {
    // rustls's text for a connection that just ends is long, and contains a link.
    if innermost(error).kind() == io::ErrorKind::UnexpectedEof {
        return Some("unexpected EOF".to_owned());
    }
    tls_error(error).map(text)
}

/// Returns the error of rustls inside of an I/O error.
pub(crate) fn tls_error(error: &io::Error) -> Option<&Error> {
    innermost(error).get_ref()?.downcast_ref()
}

/// Returns the last of nested I/O errors. hyper-rustls wraps the error of a handshake in a second one.
fn innermost(error: &io::Error) -> &io::Error {
    error.get_ref().and_then(|cause| cause.downcast_ref()).map_or(error, innermost)
}

/// Returns the text of an error of rustls.
pub(super) fn text(error: &Error) -> String {
    let unverified = |why: &str| format!("tls: failed to verify certificate: x509: {why}");
    match error {
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::AlertReceived(alert) => format!("remote error: tls: {}", name(*alert)),
        Error::InvalidCertificate(error) => match error {
            CertificateError::UnknownIssuer => {
                unverified("certificate signed by unknown authority")
            }
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => {
                unverified("certificate has expired or is not yet valid")
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                unverified("certificate specifies an incompatible key usage")
            }
            // The names of clients are checked only against the allowed ones.
            CertificateError::NotValidForName => {
                "client certificate authentication failed: it has none of the allowed names"
                    .to_owned()
            }
            CertificateError::NotValidForNameContext { expected, presented } => {
                let valid = presented.join(", ");
                unverified(&format!("certificate is valid for {valid}, not {}", expected.to_str()))
            }
            other => unverified(
                &Refusal::inside(other).map_or_else(|| other.to_string(), Refusal::to_string),
            ),
        },
        other => format!("tls: {other}"),
    }
}

/// Returns Go's name of an alert (`alertText` in its `crypto/tls/alert.go`).
fn name(alert: AlertDescription) -> String {
    let name = match alert {
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InternalError => "internal error",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        other => return format!("{other:?}"),
    };
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_a_sentence_however_often_it_is_wrapped() {
        let refusal = Error::from(Refusal::new("it is no authority", "use another"));
        let wrapped = io::Error::other(io::Error::other(refusal));
        let explained = explain(&wrapped).expect("an error of TLS");
        assert!(explained.contains("x509: it is no authority"), "{explained}");
    }
}

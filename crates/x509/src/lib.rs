//! Verifies X.509 certificates by the rules that etcd and its clients apply: those of Go's
//! `crypto/x509`. Both ports of a member and metastore's client commands use this verifier.
//!
//! webpki, the verifier of rustls, follows the rules of the public web, which differ both ways. It
//! keeps only the name, the key and the name constraints of a trusted certificate (`TrustAnchor`),
//! so that every one of them can issue others, for ever. And it refuses what private authorities
//! often issue: version 1, CA:TRUE on a server or a client, and anyExtendedKeyUsage. None of that
//! can be configured. So this crate has the rules; x509-parser reads the certificates, and rustls's
//! algorithms verify all signatures.
//!
//! A verification has two steps. [`Authorities::find_path`] follows signatures from the presented
//! certificate to a trusted one. [`check_path`] decides whether such a path is valid.

mod certificate;
mod key;
mod names;
mod path;
mod refusal;

pub use certificate::{Certificate, Chain, Usage};
pub use key::{certified_key, verify_tls12_signature, verify_tls13_signature};
pub use path::{Authorities, check_path};
pub use refusal::Refusal;

//! Address of a client, and the identity that it has proved with its TLS certificate.

use std::{net::SocketAddr, sync::Arc};

/// Address that a connection came from, in the extensions of its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin(pub SocketAddr);

/// Properties of the TLS connection that a request came on, in the request's extensions. Requests
/// of plain connections have none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsIdentity {
    /// Whether the client has shown a verified certificate.
    pub has_certificate: bool,
    /// Common name in the subject of the client's verified certificate; it may be empty. `None` if
    /// the client showed no certificate, or if certificates do not name users here
    /// (`--client-cert-auth` is off).
    pub common_name: Option<Arc<str>>,
}

//! TLS of the client port, of the peer port, and of connections to other members.
//!
//! An [`Acceptor`] does the handshake for each connection of a listener, within the connection's
//! own task. Certificates, keys, authorities and revocation lists are read again when their files
//! have changed. Open connections continue for as long as the certificate of the other side would
//! be accepted. The crate `metastore_x509` has the rules for that.
//!
//! | module | job |
//! |---|---|
//! | `acceptor` | handshake, plain connections beside TLS, log lines for refused connections |
//! | `connector` | rustls settings for connections to other members |
//! | `socket` | a connection with or without TLS |
//! | `settings` | rustls settings for connections that a port accepts; versions and suites |
//! | `credentials` | the certificates, authorities and revocation list of a port |
//! | `watched` | reads files again when they have changed |
//! | `pem` | reads certificates and keys, and says what is wrong with a file |
//! | `verify` | verifies the certificates of clients and of other members |
//! | `lapse` | ends open connections whose certificate would now be refused |
//! | `monitor` | a thread that follows the files and the clock: lapses, warnings and metrics |
//! | `address` | compares a peer's address with its certificate |
//! | `reverse_lookup` | all host names of an address |
//! | `revoked` | revocation lists |
//! | `self_made` | certificates for `--auto-tls` |
//! | `reasons` | texts of handshake errors, as in Go |

mod acceptor;
mod address;
mod connector;
mod credentials;
mod lapse;
mod monitor;
mod pem;
mod reasons;
mod reverse_lookup;
mod revoked;
mod self_made;
mod settings;
mod socket;
mod verify;
mod watched;

pub use acceptor::Acceptor;
pub use connector::{client_config, plain_client_config};
pub use reasons::explain;

pub(crate) use acceptor::{Accepted, HANDSHAKE_RECORD};
pub(crate) use connector::Connector;
pub(crate) use lapse::Lapse;
pub(crate) use reasons::tls_error;
pub(crate) use socket::Socket;

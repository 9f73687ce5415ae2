//! Network layer shared by the client port and the peer port: sockets, connections, limits and
//! timeouts.
//!
//! | module | job |
//! |---|---|
//! | `listener` | accepts connections and serves HTTP/1 and HTTP/2 on them |
//! | `bind` | opens the listening sockets |
//! | `stream` | a connection of a TCP socket or a unix socket |
//! | `dialer` | connects to peers over both kinds of socket |
//! | `resolver` | finds a connected peer without waiting for DNS |
//! | `ping_limit` | ends the connections of clients that ping too often |
//! | `slots` | limits the number of connections; idle ones make room for new ones |
//! | `connection` | state of one connection: its requests, and timeouts of its answers |
//! | `requests` | runs all requests of a connection in one task |
//! | `head_timeout` | timeout for incomplete request heads |
//! | `read_quota` | limits how much is read before the requests get their turn |
//! | `write_buffer` | coalesces small writes |
//! | `drain_body` | reads request bodies to their end after an early answer |
//! | `body_guard` | keeps a value until an answer's body has been sent |
//! | `frames` | the framing of HTTP/2 |
//! | `authority_fix` | removes an `:authority` that is no valid host |
//! | `stream_resets` | counts, logs and limits the HTTP/2 streams that this side resets |
//! | `explain_refusals` | adds a reason to the errors that hyper sends by itself |
//! | `upgrade` | continues a connection with another protocol after HTTP |
//! | `address_group` | address by which a client counts against limits |
//! | `throttle` | rate limit for log messages |
//! | `tls` | handshakes, certificates and their verification |
//! | `identity` | address of a client, and the identity that it has proved with its TLS certificate |

pub mod address_group;
pub mod authority_fix;
pub mod bind;
pub mod body_guard;
pub mod connection;
pub mod dialer;
pub mod drain_body;
pub mod explain_refusals;
mod frames;
pub mod head_timeout;
pub mod identity;
pub mod listener;
pub mod ping_limit;
pub mod read_quota;
pub mod requests;
mod resolver;
pub mod slots;
pub mod stream;
mod stream_resets;
pub mod throttle;
pub mod tls;
pub mod upgrade;
pub mod write_buffer;

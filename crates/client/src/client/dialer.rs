//! Opens channels to a member, and waits for its greeting.
//!
//! The system accepts connections for a member that is frozen or about to close its port. A write on
//! such a connection would have an unknown outcome.

use std::{io, time::Duration};

use hyper_util::rt::TokioIo;
use tokio::{sync::oneshot, time::timeout};
use tokio_util::io::InspectReader;
use tonic::transport::Channel;

use super::ReceivedBytes;
use crate::{
    endpoint::{Endpoint, GREETING, PATIENCE},
    error::causes,
    failure::Unusable,
    socket::Socket,
    tls::Protocol,
};

/// Interval of pings on streams. etcd closes connections that ping more often than every 5 s.
const PING: Duration = Duration::from_secs(10);

/// Opens a channel on which the member has greeted.
pub(super) async fn dial(endpoint: Endpoint, received: ReceivedBytes) -> Result<Channel, Unusable> {
    let greeted = async {
        let socket = match endpoint.connect(Protocol::Http2).await {
            Ok(socket) => socket,
            Err(cause) => return Err(endpoint.explain(cause).await),
        };
        if let Ok((channel, first_byte)) = open(endpoint.clone(), socket, received).await
            && first_byte.await == Ok(GREETING)
        {
            return Ok(channel);
        }
        // The channel hides the cause, such as a refused certificate or the wrong scheme.
        endpoint.check().await?;
        Err(Unusable::Unreachable("it has closed the connection".to_owned()))
    };
    timeout(PATIENCE, greeted).await?
}

/// Opens a channel without waiting for the member's greeting. Fails with the cause.
pub(crate) async fn channel(endpoint: Endpoint) -> Result<Channel, String> {
    let socket = endpoint.connect(Protocol::Http2).await.map_err(|cause| cause.to_string())?;
    Ok(open(endpoint, socket, ReceivedBytes::default()).await?.0)
}

/// Returns a channel, and the receiver of the member's first byte, which fails if the connection ends.
async fn open(
    endpoint: Endpoint,
    socket: Socket,
    received: ReceivedBytes,
) -> Result<(Channel, oneshot::Receiver<u8>), String> {
    let broken = |error: tonic::transport::Error| {
        causes(&error).last().map_or_else(|| error.to_string(), ToString::to_string)
    };
    let origin = format!("{}://{}", endpoint.scheme(), endpoint.authority());
    let settings = tonic::transport::Endpoint::from_shared(origin).map_err(broken)?;
    let settings = settings.http2_keep_alive_interval(PING).keep_alive_timeout(PING);
    let (sender, first_byte) = oneshot::channel();
    let mut first_connection = Some((socket, sender));
    let connector = tower::service_fn(move |_: http::Uri| {
        let endpoint = endpoint.clone();
        let received = received.clone();
        let (socket, mut sender) = first_connection.take().unzip();
        async move {
            let socket = match socket {
                Some(socket) => socket,
                None => reconnect(&endpoint).await?,
            };
            let inspect = move |bytes: &[u8]| {
                received.add(bytes.len());
                if let Some((sender, byte)) = sender.take().zip(bytes.first()) {
                    let _not_awaited = sender.send(*byte);
                }
            };
            io::Result::Ok(TokioIo::new(InspectReader::new(socket, inspect)))
        }
    });
    let channel = settings.connect_with_connector(connector).await.map_err(broken)?;
    Ok((channel, first_byte))
}

/// Replaces a connection that has ended. The channel sends on it at once, so the member has to greet
/// on another one first.
async fn reconnect(endpoint: &Endpoint) -> io::Result<Socket> {
    timeout(PATIENCE, endpoint.greet()).await??;
    endpoint.connect(Protocol::Http2).await
}

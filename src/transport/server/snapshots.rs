//! Handlers of the requests that transfer a snapshot.

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::{Request, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
};
use futures_util::{StreamExt as _, stream};
use slog::warn;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{Refusal, Server, ServerState};
use crate::transport::snapshot::{self, Extent};

/// Time for which a request waits for the end of another transfer. That of a former leader is just being
/// dropped when the next leader's arrives, and a refusal reaches a sender only after much of its body.
const TURN_WAIT: Duration = Duration::from_secs(5);

pub(super) async fn receive_whole(
    State(server): ServerState,
    request: Request,
) -> Result<Response, Refusal> {
    receive(server, Extent::Whole, request).await
}

pub(super) async fn receive_rest(
    State(server): ServerState,
    request: Request,
) -> Result<Response, Refusal> {
    receive(server, Extent::Rest, request).await
}

/// Lists the files that were kept from a failed transfer, each as soon as it is verified.
pub(super) async fn list_kept(
    State(server): ServerState,
    headers: HeaderMap,
) -> Result<Body, Refusal> {
    let (caller, _) = server.admit(&headers)?;
    let turn = take_turn(&server, caller.from).await?;
    let (lines, mut list) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let offer = |line| lines.blocking_send(Ok::<_, Infallible>(line)).is_ok();
        server.kept_files.offer(&server.options.snapshot_dir, offer);
        // Before the answer ends, because the transfer follows at once.
        drop(turn);
        drop(lines);
    });
    Ok(Body::from_stream(stream::poll_fn(move |cx| list.poll_recv(cx))))
}

/// Returns the right to use the directory of the transfers.
///
/// Ends an earlier transfer of the member `from`. A leader has one for each receiver at a time
/// (`Replica::send_snapshot`), so it has given that one up, perhaps on a dead connection.
async fn take_turn(server: &Server, from: u64) -> Result<OwnedSemaphorePermit, Refusal> {
    let (sender, abandoned) = server.last_transfer.lock().clone();
    if sender == from {
        abandoned.cancel();
    }
    let turn = timeout(TURN_WAIT, Arc::clone(&server.receiving).acquire_owned()).await;
    let busy = || Refusal::new(StatusCode::CONFLICT, "another snapshot is being received");
    turn.ok().and_then(Result::ok).ok_or_else(busy)
}

async fn receive(
    server: Arc<Server>,
    extent: Extent,
    request: Request,
) -> Result<Response, Refusal> {
    let (caller, joined) = server.admit(request.headers())?;
    let from = caller.from;
    // Raft ignores the snapshot of an earlier term, and a leader that fell silent must not keep the
    // next one from sending its own.
    let body = request.into_body().into_data_stream().take_until(joined.directory.end_of_term());
    let turn = take_turn(&server, from).await?;
    let abandoned = CancellationToken::new();
    *server.last_transfer.lock() = (from, abandoned.clone());
    let body = Body::from_stream(body.take_until(abandoned.cancelled_owned())).into_data_stream();
    let to = joined.directory.identity().member_id;
    let receiver = Arc::clone(&server);
    // Needs a task of its own. Otherwise a caller that disconnects could stop it between a failure
    // and the removal of the received files.
    let receiving = tokio::spawn(async move {
        let _turn = turn;
        let dir = &receiver.options.snapshot_dir;
        let (message, image) = snapshot::receive(body, extent, dir, from, to).await?;
        let taken = receiver.service.snapshot_received(message, image.clone()).await;
        match taken {
            Ok(()) => Ok(()),
            Err(why) => {
                snapshot::discard(image).await;
                Err(snapshot::ReceiveError::Local(io::Error::other(why)))
            }
        }
    });
    let received = receiving
        .await
        .unwrap_or_else(|failure| Err(snapshot::ReceiveError::Local(io::Error::other(failure))));
    received.map(|()| StatusCode::OK.into_response()).map_err(|failure| {
        if server.malformed.pass() {
            warn!(server.options.logger, "snapshot not received";
                "peer" => from, "error" => %failure);
        }
        Refusal::new(failure.status(), failure.to_string())
    })
}

//! Answers the followers of earlier versions, which forward many commands in one call instead of
//! using a [stream](super::forward_stream).

use std::{convert::Infallible, sync::Arc};

use axum::body::Body;
use futures_util::{StreamExt as _, stream::FuturesUnordered};

use super::{PeerService, forward_stream::encode_answers};
use crate::proto::ForwardRequest;

/// Path of the call for batches.
pub(super) const PATH: &str = "/raft/forwards";

/// Maximum number of commands in one call.
pub(super) const MAX_BATCH: usize = 512;

/// Carries out the commands of the member `from`. Returns a body with one frame for each answer, in
/// the order in which the answers become known.
pub(super) fn serve(
    service: &Arc<dyn PeerService>,
    from: u64,
    requests: Vec<ForwardRequest>,
) -> Body {
    let answers: FuturesUnordered<_> = (0..)
        .zip(requests)
        .map(|(place, request)| {
            let service = Arc::clone(service);
            async move { (place, service.forward(from, request).await) }
        })
        .collect();
    Body::from_stream(encode_answers(answers).map(Ok::<_, Infallible>))
}

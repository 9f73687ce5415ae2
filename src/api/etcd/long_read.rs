//! Reads whose responses are sent in pieces. A thread reads one snapshot of the store, only as fast
//! as the client takes the pieces (backpressure).

use std::{io, sync::Arc, time::Duration};

use futures_util::{Stream, stream};
use tokio::{runtime, sync::mpsc, time};
use tonic::Status;

use super::Etcd;
use crate::{
    api::{
        auth::{ReadGrant, Requester},
        reads::{AnswerMemory, StreamSlot},
    },
    machine::{LongRead, LongResult, Query, View},
    storage::rocks::RocksEngine,
};

/// Capacity of the channel between the reading thread and the connection, in pieces.
const WAITING_PIECES: usize = 1;

/// Time after which a response is aborted because its client takes no piece. An open response holds
/// a snapshot of the store, which keeps the store from removing the data in it.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Memory that is reserved for a sort in files, in bytes: the run in memory, and the first pair of
/// each other run.
const SORT_BYTES: usize = 16 << 20;

/// Message from the reading thread: a piece, or `None` after the last.
type Sent<T> = Result<Option<T>, Status>;

impl Etcd {
    /// Checks that a user may read everything that a query names.
    pub(super) fn may_query(
        &self,
        requester: &Requester,
        view: &View<RocksEngine>,
        query: &Query,
    ) -> Result<ReadGrant, Status> {
        let checked = match query {
            Query::Range(range) => requester.may_read(view.auth(), &range.key, &range.range_end),
            Query::Txn(txn) => requester.may_read_txn(view.auth(), txn),
        };
        checked.map_err(|refused| self.refused(refused))
    }
}

/// Runs `read` on a thread, if the user may read the query. Returns the pieces that it sends. An
/// incomplete response ends with an error, so that it does not look complete.
pub(super) fn start<T, F>(
    etcd: &Etcd,
    slot: StreamSlot,
    view: View<RocksEngine>,
    query: Arc<Query>,
    read: F,
) -> Result<impl Stream<Item = Result<T, Status>> + use<T, F>, Status>
where
    T: Send + 'static,
    F: FnOnce(&mut PieceSender<T>, &View<RocksEngine>, LongRead<'_>) -> LongResult<()>,
    F: Send + 'static,
{
    let grant = etcd.may_query(&etcd.requester, &view, &query)?;
    let (sender, pieces) = mpsc::channel(WAITING_PIECES);
    let mut sending = PieceSender {
        etcd: etcd.clone(),
        query,
        sender: Some(sender.clone()),
        slot,
        runtime: runtime::Handle::current(),
        grant: Some((view.clone(), grant)),
    };
    let scratch = etcd.handle().scratch_dir().to_path_buf();
    tokio::task::spawn_blocking(move || {
        let check = || if sender.is_closed() { Err(ended()) } else { Ok(()) };
        let result = read(&mut sending, &view, LongRead { scratch: &scratch, check: &check });
        let end = sending.etcd.ruled(result).and_then(|result| result.map_err(failed));
        // A refusal may tell something about the data too.
        let end = sending.confirm_grant().and(end);
        sending.deliver(end.map(|()| None));
    });
    Ok(received(pieces))
}

fn received<T>(pieces: mpsc::Receiver<Sent<T>>) -> impl Stream<Item = Result<T, Status>> {
    stream::unfold(Some(pieces), |pieces| async move {
        let mut pieces = pieces?;
        let sent = pieces.recv().await.unwrap_or_else(|| {
            Err(Status::aborted("etcdserver: the range was read too slowly; start again"))
        });
        let piece = sent.transpose()?;
        let rest = piece.is_ok().then_some(pieces);
        Some((piece, rest))
    })
}

fn ended() -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

fn failed(error: io::Error) -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: cannot build the answer: {error}; ask for less with `limit`, or without a sort"
    ))
}

/// The reading thread's end of a response.
pub(super) struct PieceSender<T> {
    pub(super) etcd: Etcd,
    query: Arc<Query>,
    /// `None` once the response has ended.
    sender: Option<mpsc::Sender<Sent<T>>>,
    slot: StreamSlot,
    runtime: runtime::Handle,
    /// Permission for the read, until the first piece shows that the snapshot has been taken.
    grant: Option<(View<RocksEngine>, ReadGrant)>,
}

impl<T> PieceSender<T> {
    /// Sends a piece, waiting for the client. Fails if the response has ended.
    pub(super) fn send(&mut self, piece: T) -> io::Result<()> {
        let piece = self.confirm_grant().and_then(|()| self.check_rights()).map(|()| Some(piece));
        self.deliver(piece);
        self.sender.as_ref().map(drop).ok_or_else(ended)
    }

    /// Blocks until `ready` completes. Other responses are read meanwhile.
    pub(super) fn wait<R>(&mut self, ready: impl Future<Output = R>) -> R {
        self.slot.wait(&self.runtime, ready)
    }

    /// Waits for the memory of a sort in files.
    pub(super) fn reserve_for_sort(&mut self) -> AnswerMemory {
        let etcd = self.etcd.clone();
        self.wait(etcd.reads().memory_later(SORT_BYTES))
    }

    fn confirm_grant(&mut self) -> Result<(), Status> {
        self.grant.take().map_or(Ok(()), |(view, grant)| self.etcd.confirm(&view, grant))
    }

    /// Checks that the member still serves and the user may still read. Takes a new view, because
    /// the users of the one being read stop changing when the member installs a snapshot.
    fn check_rights(&self) -> Result<(), Status> {
        let Self { etcd, query, .. } = self;
        let view = etcd.view()?;
        loop {
            let requester = etcd.requester.renewed(etcd.handle());
            let checked = etcd.may_query(&requester, &view, query);
            // A change of any user between these two steps would refuse the requester as outdated.
            if checked.is_ok()
                || requester.caller() == etcd.requester.renewed(etcd.handle()).caller()
            {
                return checked.map(drop);
            }
        }
    }

    fn deliver(&mut self, sent: Sent<T>) {
        let Some(sender) = self.sender.take() else { return };
        let goes_on = matches!(sent, Ok(Some(_)));
        let taken = self.wait(async { time::timeout(STALL_TIMEOUT, sender.send(sent)).await });
        if goes_on && matches!(taken, Ok(Ok(()))) {
            self.sender = Some(sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn an_incomplete_response_ends_with_an_error() {
        let collect = async |sent: &[Option<u8>]| {
            let (sender, pieces) = mpsc::channel(4);
            for &piece in sent {
                sender.send(Ok(piece)).await.expect("room");
            }
            drop(sender);
            let codes = received(pieces).map(|piece| piece.map_err(|status| status.code()));
            codes.collect::<Vec<_>>().await
        };
        assert_eq!(collect(&[Some(1), Some(2), None]).await, [Ok(1), Ok(2)]);
        assert_eq!(collect(&[Some(1)]).await, [Ok(1), Err(Code::Aborted)]);
    }
}

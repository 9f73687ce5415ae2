//! The KV service: Range, Put, DeleteRange, Txn and Compact.

use std::{future, sync::Arc};

use axum::{extract::Request, response::Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use tonic::Status;

use super::{
    Etcd, checks,
    diversion::Diversion,
    encoded_aside, held, range_stream,
    status::{self, Error},
    unary::{self, question},
};
use crate::{
    api::{
        auth::Requester,
        reads::{AnswerMemory, NoRoom, ReadThread},
    },
    machine::{EncodedRange, Query, View, txn::has_write},
    metrics::Trace,
    proto::{
        Compact,
        command::Op,
        etcdserverpb::{
            CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, RangeRequest,
            TxnRequest, request_op,
        },
        outcome::Result as Is,
    },
    storage::rocks::RocksEngine,
};

/// Common prefix of the paths of all calls.
pub(super) const PREFIX: &str = "/etcdserverpb.KV/";

/// The KV service. Each call has its own boxed future, because most are far smaller than the
/// largest.
#[derive(Debug, Clone)]
pub(super) struct Kv {
    pub(super) etcd: Etcd,
    /// Maximum size of a request, in bytes.
    pub(super) max_request_bytes: usize,
}

impl Kv {
    /// Answers a call of one of the service's methods.
    pub(super) fn answer(
        &self,
        path: &'static str,
        mut request: Request,
        requester: Requester,
    ) -> BoxFuture<'static, Result<Response, Status>> {
        let (etcd, most) = (self.etcd.acting_for(requester), self.max_request_bytes);
        match path.strip_prefix(PREFIX).unwrap_or_default() {
            "Range" => Box::pin(async move {
                let diversion = request.extensions_mut().remove::<Diversion>();
                let range: RangeRequest = question(request, most).await?;
                if let Some(diversion) = diversion.filter(|_| !range.serializable) {
                    return Ok(diversion.into_response());
                }
                etcd.range(range).await
            }),
            "RangeStream" => {
                Box::pin(async move { etcd.range_stream(question(request, most).await?).await })
            }
            "Put" => Box::pin(async move { etcd.put(question(request, most).await?).await }),
            "DeleteRange" => {
                Box::pin(async move { etcd.delete_range(question(request, most).await?).await })
            }
            "Txn" => Box::pin(async move { etcd.txn(question(request, most).await?).await }),
            "Compact" => {
                Box::pin(async move { etcd.compact(question(request, most).await?).await })
            }
            _ => Box::pin(future::ready(Err(Status::unimplemented("")))),
        }
    }
}

/// Outcome of an attempt to build the response to a Range request in memory.
enum RangeRead {
    Answered(Response),
    /// There is too little memory to keep a response of so many bytes until it is sent.
    NeedsMemory(usize),
    /// The response has to be encoded while it is sent.
    Large,
}

impl Etcd {
    async fn range(&self, request: RangeRequest) -> Result<Response, Status> {
        Trace::with(|trace| trace.set_key(&request.key));
        let view = self.view_for(&request).await?;
        let mut memory = None;
        loop {
            let reading = self.may_read(&view, &request.key, &request.range_end)?;
            match self.read_range(&view, &request, memory).await? {
                RangeRead::Answered(answer) => {
                    self.confirm(&view, reading)?;
                    return Ok(answer);
                }
                RangeRead::NeedsMemory(bytes) => {
                    memory = Some(self.reads().memory_later(bytes).await);
                }
                // Boxed, so that it does not enlarge the future of every call.
                RangeRead::Large => {
                    return Box::pin(self.large_answer(view, Query::Range(request))).await;
                }
            }
        }
    }

    /// Tries to build the response to a Range request in memory. `taken` is memory that was already
    /// reserved for it.
    async fn read_range(
        &self,
        view: &View<RocksEngine>,
        request: &RangeRequest,
        taken: Option<AnswerMemory>,
    ) -> Result<RangeRead, Status> {
        let max_bytes = self.max_buffered_bytes();
        let place = match taken {
            Some(taken) => ReadThread::Aside(Some(taken)),
            None => self.place(view, request).await?,
        };
        let aside = || {
            let (view, request) = (view.clone(), request.clone());
            move || Ok(view.encoded_range(&request, max_bytes))
        };
        let (answer, memory) = match place {
            ReadThread::Here => (view.encoded_range(request, max_bytes), None),
            ReadThread::Aside(memory) => (self.scan(aside()).await?, memory),
            ReadThread::OnDisk => {
                (self.read_with(self.reads().disk_slot().await, aside()).await?, None)
            }
        };
        let Some(EncodedRange { mut head, kvs }) = self.buffered(answer)? else {
            return Ok(RangeRead::Large);
        };
        self.complete(&mut head.header);
        let bytes = head.encoded_len() + kvs.iter().map(Bytes::len).sum::<usize>();
        let Ok(memory) = self.reads().memory_after(memory, bytes) else {
            return Ok(RangeRead::NeedsMemory(bytes));
        };
        let is_encoded = !kvs.is_empty();
        let answer = with_memory(unary::answer(head, kvs), memory);
        Ok(RangeRead::Answered(if is_encoded { held(answer) } else { encoded_aside(answer).await }))
    }

    async fn range_stream(&self, request: RangeRequest) -> Result<Response, Status> {
        checks::range(&request)?;
        // The slot comes before the view, so that the view shows the moment when the reading
        // begins.
        let slot = self.reads().stream_slot().await;
        let view = self.view_for(&request).await?;
        range_stream::start(self, slot, view, request)
    }

    async fn put(&self, request: PutRequest) -> Result<Response, Status> {
        Trace::with(|trace| trace.set_key(&request.key));
        checks::put(&request)?;
        self.check_size(&request)?;
        match self.submit(Op::PutRequest(request)).await? {
            (Is::Put(mut answer), revision) => {
                answer.header = Some(self.header(revision));
                self.answer_to_write(answer).await
            }
            (other, _) => Err(status::unexpected(&other)),
        }
    }

    async fn delete_range(&self, request: DeleteRangeRequest) -> Result<Response, Status> {
        Trace::with(|trace| trace.set_key(&request.key));
        checks::delete_range(&request)?;
        self.check_size(&request)?;
        match self.submit(Op::DeleteRange(request)).await? {
            (Is::DeleteRange(mut answer), revision) => {
                answer.header = Some(self.header(revision));
                self.answer_to_write(answer).await
            }
            (other, _) => Err(status::unexpected(&other)),
        }
    }

    async fn txn(&self, request: TxnRequest) -> Result<Response, Status> {
        Trace::with(|trace| trace.set_key(first_key(&request)));
        checks::txn(&request, self.shared.limits.max_txn_ops)?;
        if !has_write(&request) {
            return self.read_txn(request).await;
        }
        self.check_size(&request)?;
        match self.submit(Op::Txn(request)).await? {
            (Is::Txn(mut answer), revision) => {
                answer.header = Some(self.header(revision));
                self.answer_to_write(answer).await
            }
            (other, _) => Err(status::unexpected(&other)),
        }
    }

    async fn compact(&self, request: CompactionRequest) -> Result<Response, Status> {
        let CompactionRequest { revision, physical } = request;
        // A negative revision is before any data, and so counts as compacted.
        let revision = u64::try_from(revision).map_err(|_| Error::Compacted)?;
        self.confirm_admin().await?;
        let (_, store_revision) = self.submit(Op::Compact(Compact { revision })).await?;
        if physical {
            // This member must first have applied the compaction itself.
            self.read().await?;
            self.reclaim().await?;
        }
        let header = Some(self.header(store_revision));
        Ok(unary::answer(CompactionResponse { header }, Vec::new()))
    }

    /// Checks a Range request and returns the view to read.
    async fn view_for(&self, request: &RangeRequest) -> Result<View<RocksEngine>, Status> {
        checks::range(request)?;
        if request.serializable {
            return self.read_stale().await;
        }
        self.check_voter()?;
        let view = self.read_keys().await?;
        // Health checks use this read, and it may have waited until a new member became a learner.
        self.check_voter()?;
        Ok(view)
    }

    /// Returns where to run the read of a Range request.
    async fn place(
        &self,
        view: &View<RocksEngine>,
        request: &RangeRequest,
    ) -> Result<ReadThread, Status> {
        // Reading an older revision of a key takes many steps.
        if !request.range_end.is_empty() || request.revision != 0 {
            return Ok(ReadThread::Aside(None));
        }
        let key = &request.key;
        let place = self.reads().place(view.get_waits(key), || view.stored_bytes(key));
        self.sound(place.await)
    }

    /// Rewrites this member's data to free the space of deleted and compacted data. Waits for a
    /// rewrite that is already running and then starts another, because the first may not cover the
    /// latest removals.
    pub(super) async fn reclaim(&self) -> Result<(), Status> {
        let turn = Arc::clone(&self.shared.reclaiming).acquire_owned().await;
        let handle = self.handle().clone();
        let reclaimed = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            handle.reclaim_space()
        });
        match reclaimed.await {
            Ok(reclaimed) => reclaimed.map_err(|rejected| self.rejected(rejected)),
            // When the runtime stops, it drops tasks that have not begun.
            Err(_) => Err(Error::Stopped.into()),
        }
    }

    async fn read_txn(&self, request: TxnRequest) -> Result<Response, Status> {
        let view = if checks::is_serializable(&request) {
            self.read_stale().await?
        } else {
            self.read_keys().await?
        };
        let max_bytes = self.max_buffered_bytes();
        let asked = Arc::new((view, request));
        let mut memory = None;
        loop {
            let (reads, reading) = (self.reads(), Arc::clone(&asked));
            let permitted = self.requester.may_read_txn(asked.0.auth(), &asked.1);
            let permitted = permitted.map_err(|refused| self.refused(refused))?;
            let answer = self.scan(move || Ok(reading.0.txn(&reading.1, max_bytes))).await?;
            self.confirm(&asked.0, permitted)?;
            let Some(mut answer) = self.buffered(answer)? else {
                drop(memory);
                let (view, request) = Arc::unwrap_or_clone(asked);
                return Box::pin(self.large_answer(view, Query::Txn(request))).await;
            };
            self.complete(&mut answer.header);
            let bytes = answer.encoded_len();
            if let Ok(memory) = reads.memory_after(memory.take(), bytes) {
                let answer = with_memory(unary::answer(answer, Vec::new()), memory);
                return Ok(encoded_aside(answer).await);
            }
            drop(answer);
            memory = Some(reads.memory_later(bytes).await);
        }
    }

    fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        Ok(checks::size(request, self.shared.limits.max_request_bytes)?)
    }

    /// Returns the response to a write that has taken effect. Waits for memory, because an overload
    /// error would claim that nothing was done. If it gets none, returns a timeout error, which
    /// leaves the outcome open.
    async fn answer_to_write<T: Message + Unpin + 'static>(
        &self,
        answer: T,
    ) -> Result<Response, Status> {
        let time_limit = self.handle().request_timeout();
        let memory = self.reads().memory_in_time(answer.encoded_len(), time_limit).await;
        let memory = memory.map_err(|NoRoom| Error::Timeout)?;
        Ok(encoded_aside(with_memory(unary::answer(answer, Vec::new()), memory)).await)
    }
}

/// Returns the key that stands for a transaction in the log.
fn first_key(txn: &TxnRequest) -> &[u8] {
    if let Some(compare) = txn.compare.first() {
        return &compare.key;
    }
    match txn.success.first().and_then(|op| op.request.as_ref()) {
        Some(request_op::Request::RequestRange(range)) => &range.key,
        Some(request_op::Request::RequestPut(put)) => &put.key,
        Some(request_op::Request::RequestDeleteRange(delete)) => &delete.key,
        Some(request_op::Request::RequestTxn(txn)) => first_key(txn),
        None => b"",
    }
}

/// Attaches reserved memory to a response, if it needs any.
fn with_memory(mut answer: Response, memory: Option<AnswerMemory>) -> Response {
    if let Some(memory) = memory {
        answer.extensions_mut().insert(memory);
    }
    answer
}

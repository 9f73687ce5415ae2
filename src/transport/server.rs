//! Request handlers of the peer port.
//!
//! `Server::admit` guards every handler that can reach raft, except `admission` and `join`, with
//! which a new member introduces itself, and `rival`, whose sender is on another side. `admit` accepts
//! a request only from a member of this cluster, with the incarnation that is bound to its id, and only
//! if the request is meant for this member.

mod snapshots;

use std::{
    collections::HashMap, convert::Infallible, io, path::PathBuf, sync::Arc, time::Duration,
};

use axum::{
    Router,
    body::{self, Body},
    extract::{Request, State},
    http::{HeaderMap, StatusCode, header},
    middleware::{self, Next},
    response::{AppendHeaders, IntoResponse, Response},
    routing::{get, post},
};
use bytes::Bytes;
use futures_util::stream;
use http_body_util::LengthLimitError;
use parking_lot::Mutex;
use raft::eraftpb::MessageType;
use slog::{Logger, debug, warn};
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc},
    time::{self, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;

use super::{
    Dismissal, Joined, PeerService, Timing, batches,
    client::{CallError, PeerClient},
    directory::{Directory, Verdict},
    etcd_peer,
    forward_stream::{self, MAX_FORWARD_BYTES},
    frame::{self, FrameReader, MAX_FRAME_BYTES},
    headers::{self, CLUSTER, Caller, durable_state_header},
    outbox::StreamKind,
    snapshot,
};
use crate::{
    config::normalize_url,
    net::{
        identity::{Origin, TlsIdentity},
        throttle::{LOG_INTERVAL, Throttle},
    },
    proto::{
        Application, ForwardBatch, ForwardRequest, FoundingHello, FoundingRecord, JoinRequest,
        id_text,
    },
    raftlog::DurableState,
};

/// Maximum size of the body of a short call, other than a forwarded request.
const MAX_CALL_BYTES: usize = 1 << 20;

/// Maximum size of an application, whose URLs every member stores.
const MAX_APPLICATION_BYTES: usize = 4 << 10;

/// Timeout for receiving the body of a short call.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of join requests in progress. The limit is needed because anybody can send one.
const MAX_JOINS: usize = 16;

/// Minimum interval at which this member asks its peers for the list of members. It asks when a
/// request comes from an unknown sender.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Options of the peer port.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// Intervals and timeouts of the streams.
    pub timing: Timing,
    /// Existing directory for received snapshots, on the file system of the data.
    pub snapshot_dir: PathBuf,
    /// Token that ends the streams. Otherwise they would keep the listener open.
    pub shutdown: CancellationToken,
    /// Logger for refusals.
    pub logger: Logger,
}

/// Returns the routes of the peer port.
pub fn router(service: Arc<dyn PeerService>, client: PeerClient, options: ServerOptions) -> Router {
    let server = Arc::new(Server {
        service,
        client,
        options,
        streams: Mutex::default(),
        receiving: Arc::new(Semaphore::new(1)),
        last_transfer: Mutex::default(),
        kept_files: snapshot::KeptFiles::default(),
        incompatible_peers: Throttle::new(LOG_INTERVAL),
        joining: Semaphore::new(MAX_JOINS),
        refusals: Throttle::new(LOG_INTERVAL),
        malformed: Throttle::new(LOG_INTERVAL),
        refreshes: Throttle::new(REFRESH_INTERVAL),
    });
    Router::new()
        .route(StreamKind::Messages.path(), post(messages))
        .route(StreamKind::Appends.path(), post(appends))
        .route(snapshot::PATH, post(snapshots::receive_whole))
        .route(snapshot::KEPT_PATH, post(snapshots::list_kept))
        .route(snapshot::REST_PATH, post(snapshots::receive_rest))
        .route("/raft/forward", post(forward))
        .route(forward_stream::PATH, post(forwards))
        .route(batches::PATH, post(forward_batch))
        .route("/raft/admission", post(admission))
        .route("/raft/join", post(join))
        .route("/raft/founding", get(founding).post(decline))
        .route("/raft/founders", get(founders))
        .route("/raft/rival", post(rival))
        .route("/raft/members", get(members))
        .route("/raft/report", get(report))
        .route("/raft/progress", get(progress))
        .layer(middleware::from_fn_with_state(Arc::clone(&server), introduce))
        .with_state(server)
}

struct Server {
    service: Arc<dyn PeerService>,
    client: PeerClient,
    options: ServerOptions,
    // Needs a lock, because each stream has a task. Held for one lookup. A newer stream of a member
    // ends the older one, so each member has at most one of each kind.
    streams: Mutex<HashMap<(u64, StreamKind), CancellationToken>>,
    receiving: Arc<Semaphore>,
    // Needs a lock, because each request has a task. Held for one lookup.
    /// Sender of the newest snapshot, and the token that ends its transfer.
    last_transfer: Mutex<(u64, CancellationToken)>,
    kept_files: snapshot::KeptFiles,
    incompatible_peers: Throttle,
    joining: Semaphore,
    refusals: Throttle,
    malformed: Throttle,
    refreshes: Throttle,
}

type ServerState = State<Arc<Server>>;

/// Answer that refuses a request.
#[derive(Debug)]
struct Refusal {
    status: StatusCode,
    why: String,
    /// Cluster of this member, which the caller compares with its own.
    cluster_id: Option<u64>,
    /// Durable state that the caller is known to have had.
    known: Option<DurableState>,
}

impl Refusal {
    fn new(status: StatusCode, why: impl Into<String>) -> Self {
        Self { status, why: why.into(), cluster_id: None, known: None }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let cluster = self.cluster_id.map(|id| AppendHeaders([(CLUSTER, id.to_string())]));
        let known = self.known.map(|known| AppendHeaders([durable_state_header(&known)]));
        // The caller may have meant another member, and looks its name up only for a new connection.
        let close =
            (self.status == StatusCode::FORBIDDEN).then_some([(header::CONNECTION, "close")]);
        (self.status, cluster, known, close, format!("{}\n", self.why)).into_response()
    }
}

/// Checks the protocols of both sides before anything else. A request in an unsupported protocol is
/// refused without being parsed.
async fn introduce(State(server): ServerState, request: Request, next: Next) -> Response {
    // Browsers send this header with every request of a page that could change something (Fetch,
    // section 3.2). Members never send it.
    if request.headers().contains_key(header::ORIGIN) {
        let why = "this port is for the members of a cluster, not for web pages";
        return Refusal::new(StatusCode::FORBIDDEN, why).into_response();
    }
    let mut response = match headers::speaks(request.headers()) {
        Ok(_) => {
            server.note_announcement(request.headers(), request.extensions().get());
            next.run(request).await
        }
        Err(incompatible_peers) => {
            if server.incompatible_peers.pass() {
                let from = headers::number(request.headers(), headers::FROM).unwrap_or_default();
                warn!(server.options.logger, "peer request refused: {}",
                    incompatible_peers.complaint("this member", "the peer"); "peer" => from);
            }
            let why = incompatible_peers.complaint("the peer", "this member");
            Refusal::new(StatusCode::UPGRADE_REQUIRED, why).into_response()
        }
    };
    response.headers_mut().insert(headers::SPEAKS, headers::spoken());
    response
}

async fn messages(State(server): ServerState, request: Request) -> Result<Response, Refusal> {
    server.open_stream(StreamKind::Messages, request)
}

async fn appends(State(server): ServerState, request: Request) -> Result<Response, Refusal> {
    server.open_stream(StreamKind::Appends, request)
}

async fn forward(State(server): ServerState, request: Request) -> Result<Response, Refusal> {
    let (caller, _) = server.admit(request.headers())?;
    let request: ForwardRequest = decode(request, MAX_FORWARD_BYTES).await?;
    Ok(encode(&server.service.forward(caller.from, request).await))
}

/// Answers each command of a batch as soon as it can.
async fn forward_batch(State(server): ServerState, request: Request) -> Result<Response, Refusal> {
    let (Caller { from, .. }, _) = server.admit(request.headers())?;
    let ForwardBatch { requests } = decode(request, MAX_FORWARD_BYTES).await?;
    if requests.len() > batches::MAX_BATCH {
        let why = format!("a batch of more than {} commands", batches::MAX_BATCH);
        return Err(Refusal::new(StatusCode::BAD_REQUEST, why));
    }
    Ok(batches::serve(&server.service, from, requests).into_response())
}

async fn forwards(State(server): ServerState, request: Request) -> Result<Body, Refusal> {
    let (caller, Joined { directory, .. }) = server.admit(request.headers())?;
    let service = Arc::clone(&server.service);
    Ok(forward_stream::serve(service, &caller, directory, request.into_body(), &server.options))
}

async fn admission(State(server): ServerState, request: Request) -> Result<Response, Refusal> {
    let _turn = server.joining_turn()?;
    let tls = request.extensions().get::<TlsIdentity>();
    let has_certificate = tls.is_some_and(|tls| tls.has_certificate);
    let application: Application = decode(request, MAX_APPLICATION_BYTES).await?;
    Ok(encode(&server.service.admit(application, has_certificate).await))
}

async fn join(State(server): ServerState, request: Request) -> Result<Response, Refusal> {
    let _turn = server.joining_turn()?;
    let request: JoinRequest = decode(request, MAX_CALL_BYTES).await?;
    if request.member_id == 0 || request.incarnation == 0 {
        let why = "a member id and an incarnation are required";
        return Err(Refusal::new(StatusCode::BAD_REQUEST, why));
    }
    Ok(encode(&server.service.join(request).await))
}

async fn founding(State(server): ServerState) -> Response {
    encode(&server.service.hello())
}

/// Gives the same answer as [`founding`], once the promise is on disk. Members of earlier versions
/// do not support this call and the next one. They answer 405 and 404.
async fn decline(State(server): ServerState, request: Request) -> Result<Response, Refusal> {
    let _turn = server.joining_turn()?;
    let record: FoundingRecord = decode(request, MAX_CALL_BYTES).await?;
    let service = Arc::clone(&server.service);
    match tokio::task::spawn_blocking(move || service.decline(&record)).await {
        Ok(true) => Ok(encode(&server.service.hello())),
        _ => Err(Refusal::new(StatusCode::CONFLICT, "this member may take part in that cluster")),
    }
}

async fn founders(State(server): ServerState) -> Response {
    encode(&server.service.founders())
}

/// Members of earlier versions answer this call with 404.
async fn rival(State(server): ServerState, request: Request) -> Result<(), Refusal> {
    let _turn = server.joining_turn()?;
    let address = match request.extensions().get() {
        Some(Origin(address)) => address.ip().to_canonical().to_string(),
        None => "this machine".to_owned(),
    };
    let mut notice: FoundingHello = decode(request, MAX_CALL_BYTES).await?;
    // The next survey calls these URLs and may log them, so a path or a line end must not get that far.
    notice.rival_urls.retain(|url| normalize_url(url).is_ok());
    server.service.notified(notice, address);
    Ok(())
}

async fn members(State(server): ServerState, headers: HeaderMap) -> Result<Response, Refusal> {
    let (_, joined) = server.admit(&headers)?;
    Ok(encode(&*joined.directory.applied()))
}

/// Members of earlier versions answer this call with 404.
async fn report(State(server): ServerState, headers: HeaderMap) -> Result<Response, Refusal> {
    server.answer_aside(&headers, |service| service.report()).await
}

/// Members of earlier versions answer this call with 404.
async fn progress(State(server): ServerState, headers: HeaderMap) -> Result<Response, Refusal> {
    server.answer_aside(&headers, |service| service.progress()).await
}

impl Server {
    /// Passes on the URLs that a caller announces. A survey names no receiver and so cannot be
    /// admitted, but these are only hints.
    fn note_announcement(&self, headers: &HeaderMap, origin: Option<&Origin>) {
        if let Some((cluster_id, url)) = etcd_peer::caller(headers) {
            return self.service.called(cluster_id, url, None);
        }
        let urls = Vec::from_iter(headers::urls_seen_from(headers, origin));
        let Some(first) = urls.first() else { return };
        let Ok(cluster_id) = headers::number(headers, CLUSTER) else { return };
        let from = headers::number(headers, headers::FROM).ok();
        self.service.called(cluster_id, first.clone(), from.zip(headers::lineage(headers)));
        if let Some(Joined { directory, .. }) = self.service.joined()
            && directory.identity().cluster_id == cluster_id
            && let Some(from) = from
        {
            directory.hear_of(from, &urls);
        }
    }

    fn joining_turn(&self) -> Result<SemaphorePermit<'_>, Refusal> {
        let why = "too many members are founding or joining at once";
        self.joining.try_acquire().map_err(|_| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, why))
    }

    /// Answers a member's question on a blocking thread, because heartbeats share this runtime.
    async fn answer_aside<M: prost::Message + 'static>(
        self: Arc<Self>,
        headers: &HeaderMap,
        answer: fn(&dyn PeerService) -> Option<M>,
    ) -> Result<Response, Refusal> {
        self.admit(headers)?;
        match tokio::task::spawn_blocking(move || answer(&*self.service)).await {
            Ok(Some(report)) => Ok(encode(&report)),
            _ => Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "this member has no report")),
        }
    }

    /// Accepts a request if its headers prove that it comes from a member of this cluster and is
    /// meant for this one.
    fn admit(self: &Arc<Self>, headers: &HeaderMap) -> Result<(Caller, Joined), Refusal> {
        let Some(joined) = self.service.joined() else {
            let why = "this member does not belong to a cluster yet";
            return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, why));
        };
        if joined.inbox.suspension().is_some() {
            let why = "this member doubts its data; its log says why";
            return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, why));
        }
        let checked = self.check(headers, &joined.directory);
        checked.map(|caller| (caller, joined.clone())).map_err(|refusal| {
            if self.refusals.pass() {
                warn!(self.options.logger, "peer request refused";
                    "status" => refusal.status.as_u16(), "why" => &refusal.why);
            }
            let cluster_id = Some(joined.directory.identity().cluster_id);
            Refusal { cluster_id, ..refusal }
        })
    }

    fn check(
        self: &Arc<Self>,
        headers: &HeaderMap,
        directory: &Directory,
    ) -> Result<Caller, Refusal> {
        let forbidden = |why| Err(Refusal::new(StatusCode::FORBIDDEN, why));
        let caller =
            Caller::parse(headers).map_err(|why| Refusal::new(StatusCode::BAD_REQUEST, why))?;
        let own = directory.identity();
        if caller.cluster_id != own.cluster_id {
            let (theirs, ours) = (caller.cluster_id, own.cluster_id);
            let why = format!("this is a member of cluster {ours}, not of {theirs}");
            return forbidden(why);
        }
        if caller.to != own.member_id {
            // Begins with etcd's words, because start scripts wait for them.
            let why = format!(
                "ignored streaming request; ID mismatch: this is member {}, not {}",
                own.member_id, caller.to
            );
            return forbidden(why);
        }
        let from = caller.from;
        let about_caller = |what: &str| format!("member {} {what}", id_text(from));
        if from == own.member_id {
            return forbidden(about_caller("cannot be its own peer"));
        }
        let verdict = directory.check(from, caller.incarnation);
        // First, because no verdict applies to a member of another founding.
        if let Some(theirs) = headers::lineage(headers)
            && !self.service.admits_lineage(theirs, verdict == Verdict::Known, directory)
        {
            return forbidden("the two have different logs: keep the data of both".to_owned());
        }
        match verdict {
            Verdict::Known => {}
            Verdict::Unknown => {
                self.refresh(directory);
                return forbidden(about_caller("is unknown here"));
            }
            Verdict::Removed => {
                return Err(Refusal::new(StatusCode::GONE, about_caller("was removed")));
            }
            Verdict::WrongIncarnation => {
                let why =
                    about_caller("has lost its data: remove it and add it again under a new id");
                return forbidden(why);
            }
        }
        if let Some(present) = &caller.durable_state
            && let Some(known) = directory.outdated(from, present)
        {
            let why = about_caller(&format!(
                "comes back with an older copy of its data: it has {present}, and had {known}"
            ));
            let refusal = Refusal::new(StatusCode::PRECONDITION_FAILED, why);
            return Err(Refusal { known: Some(known), ..refusal });
        }
        if let Some(url) = &caller.url {
            directory.claim(from, url);
        }
        Ok(caller)
    }

    /// Asks the known peers for the list of members, because this member may not yet have applied
    /// the change that added the sender.
    fn refresh(self: &Arc<Self>, directory: &Directory) {
        if !self.refreshes.pass() {
            return;
        }
        for (id, url) in directory.peers() {
            let (server, directory) = (Arc::clone(self), directory.clone());
            tokio::spawn(async move {
                let (identity, durable_state) = (directory.identity(), directory.durable_state());
                match server.client.members(&url, identity, &durable_state, id).await {
                    Ok(said) => directory.learn_from_peer(said),
                    Err(CallError::Removed) => server.service.dismissed(Dismissal::Removed),
                    // The streams to this peer will get the same report.
                    Err(error) => {
                        debug!(server.options.logger, "cannot ask a peer for the members";
                            "peer" => id, "error" => %error);
                    }
                }
            });
        }
    }

    /// Accepts a stream of messages. Answers at once, and then sends one byte per heartbeat
    /// interval while the stream is being read.
    fn open_stream(
        self: &Arc<Self>,
        kind: StreamKind,
        request: Request,
    ) -> Result<Response, Refusal> {
        let (caller, joined) = self.admit(request.headers())?;
        let has_tls = request.extensions().get::<TlsIdentity>().is_some();
        joined.directory.note_stream_from(caller.from, headers::to_url(request.headers()), has_tls);
        let end = self.options.shutdown.child_token();
        if let Some(older) = self.streams.lock().insert((caller.from, kind), end.clone()) {
            older.cancel();
        }
        let (alive, signs) = mpsc::channel::<()>(1);
        let silence = self.options.timing.silence();
        let keep_alive = self.options.timing.keep_alive(headers::silence(request.headers()));
        let body = request.into_body().into_data_stream();
        let frames = FrameReader::new(body, MAX_FRAME_BYTES, silence);
        let server = Arc::clone(self);
        tokio::spawn(async move {
            let from = caller.from;
            let reading = read_stream(&caller, &joined, frames, &alive, keep_alive);
            if let Some(Err(error)) = end.run_until_cancelled(reading).await {
                joined.directory.traffic(from).receive_failures.inc();
                if server.malformed.pass() {
                    warn!(server.options.logger, "stream from a peer ended";
                        "peer" => from, "error" => %error);
                }
            }
            let mut streams = server.streams.lock();
            if !end.is_cancelled() {
                streams.remove(&(from, kind));
            }
        });
        let signs = stream::unfold(signs, |mut signs| async move {
            signs.recv().await.map(|()| (Ok::<_, Infallible>(Bytes::from_static(b".")), signs))
        });
        let silence = [(headers::SILENCE, silence.as_millis().to_string())];
        Ok((silence, Body::from_stream(signs)).into_response())
    }
}

/// Delivers the messages of a stream, and sends a sign of life through `alive` at each `keep_alive`.
async fn read_stream(
    caller: &Caller,
    joined: &Joined,
    mut frames: FrameReader,
    alive: &mpsc::Sender<()>,
    keep_alive: Duration,
) -> io::Result<()> {
    let traffic = joined.directory.traffic(caller.from);
    let mut keep_alive = time::interval(keep_alive);
    keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            frame = frames.next() => match frame? {
                Some(frame) if frame.is_empty() => {}
                Some(frame) => {
                    traffic.received_bytes.inc_by((frame::HEAD_BYTES + frame.len()) as u64);
                    *traffic.last_heard.lock() = Some(std::time::Instant::now());
                    deliver(&frame, caller, joined)?;
                }
                None => return Ok(()),
            },
            _ = keep_alive.tick() => {
                // A peer without a stream surveys, and so finds the cause of the suspension.
                if joined.inbox.suspension().is_some() {
                    return Ok(());
                }
                // If the last byte is still unread, another one adds no information.
                let _full = alive.try_send(());
            }
            () = alive.closed() => return Ok(()),
        }
    }
}

/// Delivers a message to raft. If the inbox is full, the message is lost, as if the network had
/// lost it. The replica checks whether the message could make raft panic.
fn deliver(frame: &[u8], caller: &Caller, joined: &Joined) -> io::Result<()> {
    let message = frame::decode(frame).map_err(invalid)?;
    if message.get_from() != caller.from || message.get_to() != caller.to {
        let (from, to) = (message.get_from(), message.get_to());
        return Err(invalid(format!("a message from {from} to {to} on the wrong stream")));
    }
    if message.get_msg_type() == MessageType::MsgSnapshot {
        return Err(invalid("a snapshot must be sent with its files"));
    }
    joined.inbox.message(message);
    Ok(())
}

fn invalid(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Reads and decodes the body of a short call.
async fn decode<M: prost::Message + Default>(request: Request, limit: usize) -> Result<M, Refusal> {
    let body = time::timeout(BODY_TIMEOUT, body::to_bytes(request.into_body(), limit))
        .await
        .map_err(|_| Refusal::new(StatusCode::REQUEST_TIMEOUT, "timed out while reading the body"))?
        .map_err(|error| {
            let source = std::error::Error::source(&error);
            if source.is_some_and(|source| source.is::<LengthLimitError>()) {
                let why = format!("the body is longer than {limit} bytes");
                return Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, why);
            }
            Refusal::new(StatusCode::BAD_REQUEST, format!("cannot read the body: {error}"))
        })?;
    M::decode(body).map_err(|error| {
        Refusal::new(StatusCode::BAD_REQUEST, format!("the body is not a valid request: {error}"))
    })
}

fn encode(answer: &impl prost::Message) -> Response {
    let kind = [(header::CONTENT_TYPE, "application/x-protobuf")];
    (kind, answer.encode_to_vec()).into_response()
}

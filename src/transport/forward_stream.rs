//! Standing stream on which a follower forwards requests to the leader.
//!
//! The follower writes one frame for each request, without waiting for earlier answers. The leader
//! writes one frame for each answer as soon as it has it, with the place of the request in the
//! stream. So a request takes one round trip, however many are under way.
//!
//! No request is written before the leader has accepted the stream, and none is written twice. A
//! request that has left the [`ForwardQueue`] and gets no answer has an unknown outcome. Both ends
//! send keep-alives, and give up on a connection that stays silent.

mod liveness;

use std::{
    collections::HashMap, convert::Infallible, future::ready, io, iter, pin::pin, sync::Arc,
    time::Duration,
};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt as _, Stream, StreamExt as _, future::Fuse, stream};
use parking_lot::Mutex;
use prost::Message as _;
use reqwest::StatusCode;
use tokio::{
    sync::{mpsc, oneshot},
    task::{JoinHandle, yield_now},
    time::{self, Instant},
};

pub(super) use self::liveness::OnStall;
use self::liveness::{HoldUntil, Liveness, Observation, Plan};
use super::{
    PeerService, ServerOptions, Verdict,
    client::{self, CallError, ForwardError, MAX_ANSWER_BYTES},
    directory::Directory,
    forward_queue::ForwardQueue,
    forwarder::{FORWARD_TIMEOUT, ForwardResult, Leader},
    frame::{self, FrameReader, KEEP_ALIVE},
    headers::Caller,
};
use crate::{
    net::tls::Lapse,
    proto::{ForwardAnswer, ForwardRequest, ForwardResponse, forward_response},
};

/// Path of the stream. Members of earlier versions answer it with 404.
pub(super) const PATH: &str = "/raft/stream/forwards";

/// Maximum size of a forwarded request: the largest `--max-request-bytes`, with room for the
/// message around the body.
pub(super) const MAX_FORWARD_BYTES: usize = 20 << 20;

/// Text of the answer with which a leader leaves out the outcome of a command that it has applied.
/// Followers recognize it, and wait for their own.
pub const OUTCOME_TOO_LARGE: &str =
    "the request was processed, but its response is too large to forward";

/// Maximum number of requests of one stream that wait for their answers.
pub(super) const MAX_UNANSWERED: usize = 4_096;

/// Size of such requests from which on no further one is sent.
const MAX_UNANSWERED_BYTES: usize = 16 << 20;

/// Size up to which requests, or answers, are combined into one write, to save system calls.
const BATCH_BYTES: usize = 256 << 10;

/// Maximum number of answers in one write.
const BATCH_ANSWERS: usize = 512;

/// Number of election timeouts without a byte after which a follower gives up a connection. It is
/// more than for raft's streams, because a break leaves outcomes unknown, and the follower's end
/// shares a runtime with its clients. The leader waits twice as long, so that no request is sent
/// into a connection that it no longer reads.
const SILENT_ELECTIONS: u32 = 5;

/// State of a stream's connection.
#[derive(Debug, Default)]
enum State {
    /// There is none, and no reason to doubt that one can be opened.
    #[default]
    Closed,
    Open,
    /// It is open, but requests are held back until it or a successor is known to work.
    Holding,
    /// The last attempt to open one has failed for this reason.
    Failed(String),
}

/// Follower's end of the stream to one leader, across all its connections.
#[derive(Debug)]
pub(super) struct ForwardStream {
    leader: Arc<Leader>,
    on_stall: OnStall,
    queue: Arc<ForwardQueue>,
    // Needs a lock, because the task sets it and callers read it. Held for one copy.
    state: Arc<Mutex<State>>,
    // Needs a lock, because the first caller starts the task. Held for one check.
    task: Mutex<Option<JoinHandle<()>>>,
}

impl ForwardStream {
    /// Returns a stream that is opened for its first request.
    pub fn new(leader: Arc<Leader>, on_stall: OnStall) -> Self {
        Self {
            leader,
            on_stall,
            queue: Arc::default(),
            state: Arc::default(),
            task: Mutex::default(),
        }
    }

    /// Returns why the last attempt to open the stream has failed, if it has.
    pub fn failure(&self) -> Option<String> {
        match &*self.state.lock() {
            State::Failed(why) => Some(why.clone()),
            State::Closed | State::Open | State::Holding => None,
        }
    }

    /// Fails all queued and all later requests as never sent.
    pub fn close(&self) {
        self.queue.close();
    }

    /// Forwards a request and waits for its answer for at most `timeout`. The time in the queue
    /// counts, and has a limit of its own.
    ///
    /// # Errors
    /// Returns [`ForwardError::Busy`] if the queue is full or an open stream had no room in time,
    /// [`ForwardError::NeverSent`] if the request certainly did not arrive, and
    /// [`ForwardError::Unknown`] otherwise.
    pub async fn forward(&self, request: ForwardRequest, timeout: Duration) -> ForwardResult {
        let (answer, mut answered) = oneshot::channel();
        let ticket = self.queue.enter(request, answer)?;
        self.start();
        let time_limit = FORWARD_TIMEOUT.min(timeout);
        let told = match time::timeout(time_limit, &mut answered).await {
            Err(_) if self.queue.withdraw(ticket) => return Err(self.why_unsent()),
            Err(_) => time::timeout(timeout.saturating_sub(time_limit), answered).await,
            told => told,
        };
        let unknown = |why: &str| Err(ForwardError::Unknown(why.to_owned()));
        match told {
            Ok(Ok(told)) => told,
            Ok(Err(_)) => unknown("this node is stopping"),
            Err(_) => unknown("the leader did not answer in time"),
        }
    }

    /// Returns the error for a request that has waited too long. Clients stay with a busy member, and
    /// leave one that cannot reach the leader.
    fn why_unsent(&self) -> ForwardError {
        match &*self.state.lock() {
            State::Open => ForwardError::Busy,
            State::Closed | State::Holding => {
                ForwardError::NeverSent("it does not answer".to_owned())
            }
            State::Failed(why) => ForwardError::NeverSent(why.clone()),
        }
    }

    /// Starts the task, unless it runs. It shares the runtime of the callers, so that their requests
    /// delay no heartbeat.
    fn start(&self) {
        let mut task = self.task.lock();
        if task.as_ref().is_none_or(JoinHandle::is_finished) {
            let leader = Arc::clone(&self.leader);
            let queue = Arc::clone(&self.queue);
            *task = Some(tokio::spawn(run(leader, self.on_stall, queue, Arc::clone(&self.state))));
        }
    }
}

/// Opens a connection whenever requests wait and there is none, until the leader is deposed.
async fn run(
    leader: Arc<Leader>,
    on_stall: OnStall,
    queue: Arc<ForwardQueue>,
    state: Arc<Mutex<State>>,
) {
    let open = || async {
        let has_failed = matches!(*state.lock(), State::Failed(_));
        tokio::select! {
            () = queue.filled() => {}
            // A member that reports a failure may get no request until it has recovered.
            () = time::sleep(leader.election_timeout / 2), if has_failed => {}
        }
        Connection::open(&leader, on_stall).await
    };
    while let Some(opened) = leader.deposed.run_until_cancelled(open()).await {
        match opened {
            Ok(opened) => {
                let mut next = Some(opened);
                while let Some((mut connection, writer)) = next.take() {
                    match connection.feed(&queue, &state, on_stall, writer).await {
                        Ok(Some(successor)) if on_stall == OnStall::Fail => {
                            connection.fail(&interrupted(&io::ErrorKind::TimedOut.into()));
                            next = Some(successor);
                        }
                        Ok(successor) => {
                            // In a task of its own, so that the next connection need not wait.
                            tokio::spawn(connection.drain());
                            next = successor;
                        }
                        Err(error) => connection.fail(&interrupted(&error)),
                    }
                }
                *state.lock() = State::Closed;
            }
            Err(error) => {
                *state.lock() = match error {
                    CallError::Refused { status, .. } if status == StatusCode::NOT_FOUND => {
                        leader.note_lack_of_streams();
                        State::Closed
                    }
                    _ => State::Failed(error.to_string()),
                };
                queue.fail(&ForwardError::NeverSent(error.to_string()));
            }
        }
    }
}

/// A new connection, and the sender of its bytes.
type Opened = (Connection, mpsc::Sender<Bytes>);

/// Connection that the leader has accepted.
struct Connection {
    leader: Arc<Leader>,
    url: String,
    lapse: Lapse,
    answers: FrameReader,
    liveness: Liveness,
    next_place: u32,
    /// Size and caller of each request that was sent, by its place.
    unanswered: HashMap<u32, (usize, oneshot::Sender<ForwardResult>)>,
    unanswered_bytes: usize,
}

impl Connection {
    /// Opens a connection within two election timeouts.
    async fn open(leader: &Arc<Leader>, on_stall: OnStall) -> Result<Opened, CallError> {
        let opened =
            time::timeout(leader.election_timeout * 2, Self::connect(leader, on_stall)).await;
        opened.unwrap_or_else(|_| Err(CallError::Failed("it does not answer".to_owned())))
    }

    /// Opens a connection in place of one that seems stalled. Pauses after a failure, because the next
    /// attempt may follow at once.
    async fn open_successor(leader: Arc<Leader>, on_stall: OnStall) -> Option<Opened> {
        let opened = Self::open(&leader, on_stall).await.ok();
        if opened.is_none() {
            time::sleep(leader.election_timeout / 10).await;
        }
        opened
    }

    async fn connect(leader: &Arc<Leader>, on_stall: OnStall) -> Result<Opened, CallError> {
        let url = leader.url().map_err(CallError::NotConnected)?;
        let (writer, mut batches) = mpsc::channel(1);
        let batches = stream::poll_fn(move |cx| batches.poll_recv(cx));
        let body = reqwest::Body::wrap_stream(with_keep_alives(batches, leader.election_timeout));
        let identity = leader.directory.identity();
        let (request, lapse) = leader.client.lasting_stream(&url, PATH, identity, leader.id)?;
        let response = request.body(body).send().await.map_err(|it| client::call_error(&it))?;
        client::understood(&response)?;
        if response.status() != StatusCode::OK {
            return Err(client::refusal(response, Some(identity.cluster_id)).await);
        }
        let body = Body::new(reqwest::Body::from(response)).into_data_stream();
        let silence = leader.election_timeout * SILENT_ELECTIONS;
        let connection = Self {
            leader: Arc::clone(leader),
            url,
            lapse,
            answers: FrameReader::new(body, MAX_ANSWER_BYTES, silence),
            liveness: Liveness::new(
                leader.election_timeout,
                on_stall,
                Instant::now(),
                leader.raft_stream_since(),
            ),
            next_place: 0,
            unanswered: HashMap::new(),
            unanswered_bytes: 0,
        };
        Ok((connection, writer))
    }

    /// Sends requests and delivers answers. Returns when no further request may take this
    /// connection: the leader is deposed or has moved, its certificate has lapsed, or a successor is open.
    async fn feed(
        &mut self,
        queue: &ForwardQueue,
        state: &Mutex<State>,
        on_stall: OnStall,
        writer: mpsc::Sender<Bytes>,
    ) -> io::Result<Option<Opened>> {
        let mut deposed = pin!(self.leader.deposed.clone().cancelled_owned());
        let mut lapsed = pin!(self.lapse.clone().occurred());
        let mut successor = pin!(Fuse::terminated());
        let mut review = pin!(time::sleep(Duration::ZERO));
        loop {
            let seen = self.observe(queue);
            let Plan { hold, opens_successor, review_at } = self.liveness.plan(&seen);
            *state.lock() = if hold.is_some() { State::Holding } else { State::Open };
            if opens_successor {
                successor.set(Self::open_successor(Arc::clone(&self.leader), on_stall).fuse());
            }
            if let Some(at) = review_at {
                review.as_mut().reset(at);
            }
            let writable = async {
                queue.filled().await;
                // Requests often arrive together. Yielding lets other ready tasks queue theirs.
                yield_now().await;
                writer.reserve().await
            };
            tokio::select! {
                // The end of the connection is seen first, so that no request is sent into it.
                biased;
                frame = self.answers.next() => self.deliver(frame?)?,
                () = &mut deposed => return Ok(None),
                _ = &mut lapsed => return Ok(None),
                opened = &mut successor => match opened {
                    Some(opened) => return Ok(Some(opened)),
                    None => self.liveness.note_failed_attempt(&self.observe(queue)),
                },
                () = &mut review, if review_at.is_some() => {}
                () = queue.filled(), if hold == Some(HoldUntil::Request) => {}
                () = self.leader.message_arrived.notified(), if hold == Some(HoldUntil::RaftMessage) => {}
                permit = writable, if hold.is_none() && self.has_room() => {
                    let permit = permit.map_err(|_| io::ErrorKind::BrokenPipe)?;
                    if self.leader.url().as_ref() != Ok(&self.url) {
                        return Ok(None);
                    }
                    // The connection or the leader may have fallen silent during the wait.
                    if self.liveness.may_send(&self.observe(queue)) {
                        permit.send(self.take_batch(queue));
                    }
                }
            }
        }
    }

    fn has_room(&self) -> bool {
        self.unanswered.len() < MAX_UNANSWERED && self.unanswered_bytes < MAX_UNANSWERED_BYTES
    }

    fn observe(&self, queue: &ForwardQueue) -> Observation {
        Observation {
            now: Instant::now(),
            leader_heard: self.leader.heard(),
            raft_stream_since: self.leader.raft_stream_since(),
            has_queued: !queue.is_empty(),
            has_unanswered: !self.unanswered.is_empty(),
        }
    }

    /// Takes requests from the queue, and returns their frames.
    fn take_batch(&mut self, queue: &ForwardQueue) -> Bytes {
        let mut frames = BytesMut::new();
        for queued in queue.take(MAX_UNANSWERED - self.unanswered.len(), BATCH_BYTES) {
            frame::append(&queued.request, &mut frames);
            self.unanswered.insert(self.next_place, (queued.bytes, queued.answer));
            self.unanswered_bytes += queued.bytes;
            self.next_place = self.next_place.wrapping_add(1);
        }
        frames.freeze()
    }

    /// Passes the answer in a frame to its caller. Fails at the end of the stream.
    fn deliver(&mut self, frame: Option<BytesMut>) -> io::Result<()> {
        let frame = frame.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.liveness.note_frame(Instant::now());
        // A keep-alive decodes as an answer without a response.
        let ForwardAnswer { place, response } = ForwardAnswer::decode(frame.freeze())?;
        if let Some(response) = response
            && let Some((bytes, caller)) = self.unanswered.remove(&place)
        {
            self.unanswered_bytes -= bytes;
            // A caller that has stopped waiting needs no answer.
            let _ = caller.send(Ok(response));
        }
        Ok(())
    }

    /// Delivers the remaining answers, until a deposed leader has had its time for them.
    async fn drain(mut self) {
        let leader = Arc::clone(&self.leader);
        let mut given_up = pin!(async {
            leader.deposed.cancelled().await;
            leader.last_chance().await
        });
        while !self.unanswered.is_empty() {
            tokio::select! {
                biased;
                frame = self.answers.next() => {
                    if let Err(error) = frame.and_then(|frame| self.deliver(frame)) {
                        return self.fail(&interrupted(&error));
                    }
                }
                error = &mut given_up => return self.fail(&error),
            }
        }
    }

    fn fail(self, error: &ForwardError) {
        for (_, caller) in self.unanswered.into_values() {
            // A caller that has stopped waiting needs no answer.
            let _ = caller.send(Err(error.clone()));
        }
    }
}

fn interrupted(error: &io::Error) -> ForwardError {
    ForwardError::Unknown(format!("the leader's response was interrupted: {error}"))
}

/// Carries out the requests in `body`, and returns the stream of their answers. It reads no further
/// after an invalid frame, the removal of the caller or the shutdown, and ends with the last answer.
pub(super) fn serve(
    service: Arc<dyn PeerService>,
    caller: &Caller,
    directory: Directory,
    body: Body,
    options: &ServerOptions,
) -> Body {
    let Caller { from, incarnation, .. } = *caller;
    let silence = options.timing.election * SILENT_ELECTIONS * 2;
    let frames = FrameReader::new(body.into_data_stream(), MAX_FORWARD_BYTES, silence);
    let requests = stream::unfold((frames, 0_u32), |(mut frames, place)| async move {
        loop {
            let frame = frames.next().await.ok()??;
            if !frame.is_empty() {
                let request = ForwardRequest::decode(frame.freeze()).ok()?;
                return Some(((place, request), (frames, place.wrapping_add(1))));
            }
        }
    });
    let answers = requests
        .take_until(options.shutdown.clone().cancelled_owned())
        .take_while(move |_| ready(directory.check(from, incarnation) == Verdict::Known))
        .map(move |(place, request)| {
            let service = Arc::clone(&service);
            async move { (place, service.forward(from, request).await) }
        })
        .buffer_unordered(MAX_UNANSWERED);
    Body::from_stream(with_keep_alives(encode_answers(answers), options.timing.election))
}

/// Adds a keep-alive whenever `pieces` has nothing for half an election timeout.
fn with_keep_alives(
    pieces: impl Stream<Item = Bytes> + Send + 'static,
    election_timeout: Duration,
) -> impl Stream<Item = Result<Bytes, Infallible>> + Send + 'static {
    stream::unfold(pieces.boxed(), move |mut pieces| async move {
        let piece = time::timeout(election_timeout / 2, pieces.next()).await;
        Some((Ok(piece.unwrap_or(Some(KEEP_ALIVE))?), pieces))
    })
}

/// Encodes responses, with the places of their requests, as frames. Each write is encoded only when
/// the connection takes it, because this thread also sends the heartbeats.
pub(super) fn encode_answers(
    answers: impl Stream<Item = (u32, ForwardResponse)>,
) -> impl Stream<Item = Bytes> {
    answers.ready_chunks(BATCH_ANSWERS).flat_map(|ready| {
        let mut ready = ready.into_iter();
        stream::iter(iter::from_fn(move || encode_write(&mut ready)))
    })
}

/// Encodes the next responses for one write. Returns `None` if there are no more.
pub(super) fn encode_write(
    answers: impl IntoIterator<Item = (u32, ForwardResponse)>,
) -> Option<Bytes> {
    let mut frames = BytesMut::new();
    for (place, response) in answers {
        let mut answer = ForwardAnswer { place, response: Some(response) };
        if answer.encoded_len() > MAX_ANSWER_BYTES {
            let result = Some(forward_response::Result::Unknown(OUTCOME_TOO_LARGE.to_owned()));
            answer.response = Some(ForwardResponse { result });
        }
        frame::append(&answer, &mut frames);
        if frames.len() >= BATCH_BYTES {
            break;
        }
    }
    (!frames.is_empty()).then(|| frames.freeze())
}

//! Stream of raft messages to one peer, which reconnects after a failure.

use std::{
    collections::VecDeque, convert::Infallible, error::Error, future, io, iter, pin::pin,
    sync::Arc, time::Duration,
};

use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use reqwest::{Body, Client, Response};
use slog::{Logger, error, info, warn};
use tokio::{
    sync::{mpsc, watch},
    time::{self, Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;

use super::{
    Dismissal, OnDismissed, Timing,
    client::{self, CallError, PeerClient},
    directory::Directory,
    frame, headers,
    inbox::Inbox,
    outbox::{Losses, OutboxReceiver, StreamKind},
};
use crate::{
    metrics::PeerTraffic,
    net::{throttle::LOG_INTERVAL, tls::Lapse},
    proto::Members,
    replica::Event,
};

/// Delay before the second attempt to connect. It doubles up to [`MAX_PAUSE`] until an attempt
/// succeeds.
const MIN_PAUSE: Duration = Duration::from_millis(50);

/// Maximum delay between two attempts to connect. A returning peer ends the delay with its own
/// stream.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Size up to which messages are combined into one batch, to save system calls.
const BATCH_BYTES: usize = 256 << 10;

/// Maximum number of batches queued between a stream and its connection.
const BATCHES: usize = 2;

/// Minimum interval between log lines about a peer that stays unreachable for the same reason.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Interval at which a stream looks for its peer at listed URLs other than its own.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Time in which a peer that has accepted this member's stream is expected to open its own.
const CALL_BACK_TIME: Duration = Duration::from_secs(10);

/// Time for a peer to read the end of a stream.
const FAREWELL: Duration = Duration::from_secs(1);

/// State that all streams share.
pub(super) struct Context {
    pub(super) directory: Directory,
    pub(super) inbox: Inbox,
    pub(super) client: PeerClient,
    pub(super) timing: Timing,
    pub(super) on_dismissed: OnDismissed,
    pub(super) shutdown: CancellationToken,
    pub(super) logger: Logger,
}

impl Context {
    /// Waits until the stream at `url` should be opened elsewhere: because the peer answers at a
    /// listed URL, or because `url` must no longer be used. Returns the URL to try first.
    async fn until_moved(&self, peer: u64, url: &str) -> String {
        let directory = &self.directory;
        let mut members = directory.subscribe();
        loop {
            let urls = directory.peer_urls(peer);
            if let Some(first) = urls.first().filter(|_| !urls.iter().any(|it| it == url)) {
                return first.clone();
            }
            for better in directory.better_urls(peer, url) {
                // This call passes the same checks of identity as a stream.
                let durable_state = directory.durable_state();
                let probe =
                    self.client.members(&better, directory.identity(), &durable_state, peer);
                if probe.await.is_ok() {
                    return better;
                }
            }
            let _either = time::timeout(PROBE_INTERVAL, members.changed()).await;
        }
    }

    /// Warns for as long as `peer`, which this member reaches, has not called since this start. The
    /// calls fail at the peer, so this member would lack a leader without naming any cause.
    async fn warn_until_called(&self, peer: u64) -> Infallible {
        time::sleep(CALL_BACK_TIME).await;
        while !self.directory.has_called(peer) {
            warn!(self.logger, "no stream from a peer that this member reaches";
                "peer" => peer,
                "own-url" => self.directory.own_url(),
                "remedy" => "check that the peer can call that URL; if this member has moved, \
                    run `metastore member update`, or start it at its former address");
            time::sleep(REPEAT_INTERVAL).await;
        }
        future::pending().await
    }
}

/// Stream to one peer, across all its connections.
pub(super) struct Lane {
    peer: u64,
    kind: StreamKind,
    waiting: OutboxReceiver,
    losses: Arc<Losses>,
    context: Arc<Context>,
    members: watch::Receiver<Arc<Members>>,
    /// Changes when the peer opens a stream to this member.
    called: watch::Receiver<()>,
    /// Whether the peer's port has refused a connection since the last search for the peer began.
    is_port_closed: bool,
    traffic: Arc<PeerTraffic>,
    said: Option<(String, Instant)>,
    /// Lineage with which the stream was opened.
    presented: Option<Arc<str>>,
    /// Signal that the certificate with which the peer accepted the stream is no longer valid.
    lapse: Lapse,
    /// Pool that keeps the last stream's connection open until the next stream is accepted. Meanwhile
    /// the peer needs no DNS to check this member's certificate (`net/tls/address.rs`).
    pool: Option<Client>,
}

/// Reason why a connection ended.
enum Ended {
    /// The peer was removed, and all messages were sent.
    Drained,
    /// The peer is to be looked for at this URL.
    Moved(String),
    /// The peer must check a newer lineage before it gets the next batch.
    LineageGrew,
    /// The connection failed.
    Broke(String),
}

impl Lane {
    pub(super) fn new(
        peer: u64,
        kind: StreamKind,
        waiting: OutboxReceiver,
        losses: Arc<Losses>,
        context: Arc<Context>,
    ) -> Self {
        let members = context.directory.subscribe();
        let called = context.directory.streams_from(peer);
        let traffic = context.directory.traffic(peer);
        Self {
            peer,
            kind,
            waiting,
            losses,
            context,
            members,
            called,
            is_port_closed: false,
            traffic,
            said: None,
            presented: None,
            lapse: Lapse::default(),
            pool: None,
        }
    }

    /// Runs until the peer is removed, which drops the sender of the queue.
    pub(super) async fn run(mut self) {
        let mut pause = MIN_PAUSE;
        let mut moved_to = None;
        loop {
            self.members.mark_unchanged();
            self.called.mark_unchanged();
            let mut has_lasted = false;
            if let Some((url, frames, response)) = self.find_peer(moved_to.take()).await {
                // In etcd's words, because start scripts wait for them.
                info!(self.context.logger, "established TCP streaming connection with remote peer";
                    "peer" => self.peer, "url" => &url, "stream" => self.kind.path());
                self.said = None;
                pause = MIN_PAUSE;
                self.traffic.streams.inc();
                self.report(Some(&url));
                let opened = Instant::now();
                let context = Arc::clone(&self.context);
                let warning = context.warn_until_called(self.peer);
                let has_heartbeats = self.kind == StreamKind::Messages;
                let ended = tokio::select! {
                    ended = self.serve(&url, frames, response) => ended,
                    never = warning, if has_heartbeats => match never {},
                };
                has_lasted = opened.elapsed() >= MIN_PAUSE;
                self.report(None);
                self.traffic.streams.dec();
                match ended {
                    Ended::Drained => return,
                    Ended::Moved(url) => {
                        moved_to = Some(url);
                        continue;
                    }
                    Ended::LineageGrew => continue,
                    Ended::Broke(why) => self.complain(&url, &why),
                }
            }
            self.waiting.clear();
            self.losses.report();
            if self.waiting.is_closed() {
                return;
            }
            // The first attempt after a break shows whether the peer's process has ended, and an
            // election may wait for that.
            if !has_lasted {
                pause = self.pause(pause).await;
            }
        }
    }

    /// Opens the stream at the first URL at which the peer accepts it, beginning with `first`. If
    /// there is none and a port was closed, tells the replica.
    async fn find_peer(
        &mut self,
        first: Option<String>,
    ) -> Option<(String, mpsc::Sender<Bytes>, Response)> {
        self.is_port_closed = false;
        let mut urls = VecDeque::from_iter(first);
        urls.extend(self.context.directory.peer_urls(self.peer));
        let mut has_restarted = false;
        while let Some(url) = urls.pop_front() {
            match self.connect(&url, None).await {
                Ok((frames, response)) => return Some((url, frames, response)),
                Err(failure) => self.refused(&url, &failure),
            }
            // A peer that has returned meanwhile must not wait for a timeout at each further guess.
            // Only once, so that a peer whose streams keep breaking cannot hide the last URLs.
            if !has_restarted && self.called.has_changed().unwrap_or_default() {
                has_restarted = true;
                urls = self.context.directory.urls_of_caller(self.peer, &url).into();
            }
        }
        // Without this stream the peer gets no heartbeat response, whatever the other one does.
        if self.is_port_closed && self.kind == StreamKind::Messages {
            self.context.inbox.internal(Event::PortRefused(self.peer));
        }
        None
    }

    /// Publishes the state of the link. The stream that carries the heartbeats speaks for both.
    fn report(&self, url: Option<&str>) {
        if self.kind == StreamKind::Messages {
            self.context.directory.set_link(self.peer, url);
        }
    }

    /// Opens the stream. Sends nothing before the peer has accepted it. Otherwise a refusal could
    /// be lost, because the connection is still being written to.
    ///
    /// Takes a new connection, unless it is given the pool of the last stream.
    async fn connect(
        &mut self,
        url: &str,
        last_pool: Option<Client>,
    ) -> Result<(mpsc::Sender<Bytes>, Response), CallError> {
        let (frames, batches) = mpsc::channel::<Bytes>(BATCHES);
        let batches = stream::unfold(batches, |mut batches| async move {
            batches.recv().await.map(|batch| (Ok::<_, Infallible>(batch), batches))
        });
        let context = &self.context;
        let identity = context.directory.identity();
        let (mut request, lapse) =
            context.client.lasting_stream(url, self.kind.path(), identity, self.peer)?;
        self.presented = context.directory.lineage();
        if let Some(lineage) = self.presented.as_deref() {
            request = request.header(headers::LINEAGE, lineage);
        }
        let silence = context.timing.silence();
        let request = request.header(headers::SILENCE, silence.as_millis().to_string());
        let request = request.header(headers::TO_URL, url);
        let request = headers::with_durable_state(request, &context.directory.durable_state());
        let request = headers::with_urls(request, context.directory.announced_urls());
        let (new_pool, request) = request.body(Body::wrap_stream(batches)).build_split();
        // The signal belongs to its pool.
        if last_pool.is_none() {
            self.lapse = lapse;
        }
        let pool = last_pool.unwrap_or(new_pool);
        let request = request.map_err(|error| client::call_error(&error))?;
        let exchange = async {
            let response = pool.execute(request).await.map_err(|error| {
                self.is_port_closed |= is_port_closed(&error);
                client::call_error(&error)
            })?;
            let newest = client::understood(&response)?.newest();
            if response.status() != StatusCode::OK {
                return Err(client::refusal(response, Some(identity.cluster_id)).await);
            }
            context.inbox.internal(Event::Speaks { member: self.peer, newest });
            Ok(response)
        };
        let response = time::timeout(silence, exchange)
            .await
            .unwrap_or_else(|_| Err(CallError::Failed(format!("no answer for {silence:?}"))))?;
        self.pool = Some(pool);
        Ok((frames, response))
    }

    /// Opens the stream again, on its connection if that is still there. Every join leads here on all
    /// members at once, and must not cost the quorum where only new connections fail.
    async fn reopen(&mut self, url: &str) -> Result<(mpsc::Sender<Bytes>, Response), CallError> {
        match self.connect(url, self.pool.clone()).await {
            // A proxy may have closed the connection.
            Err(CallError::NotConnected(_)) => self.connect(url, None).await,
            outcome => outcome,
        }
    }

    /// Feeds the stream, and opens it again without a loss whenever the lineage has grown.
    async fn serve(
        &mut self,
        url: &str,
        mut frames: mpsc::Sender<Bytes>,
        mut response: Response,
    ) -> Ended {
        let mut batch = BytesMut::new();
        loop {
            // The stream with the heartbeats shows that the peer is still at this address.
            let address = response.remote_addr().filter(|_| self.kind == StreamKind::Messages);
            let _pin = address.map(|at| self.context.client.pin_address(self.peer, url, at));
            match self.feed(url, frames, response, &mut batch).await {
                Ended::LineageGrew => {}
                ended => return ended,
            }
            (frames, response) = match self.reopen(url).await {
                Ok(opened) => opened,
                Err(failure) => return Ended::Broke(failure.to_string()),
            };
        }
    }

    /// Sends queued messages until the connection ends.
    ///
    /// Invariant: a message leaves only after the peer has accepted every incarnation that this
    /// member knew when raft made the message.
    async fn feed(
        &mut self,
        url: &str,
        frames: mpsc::Sender<Bytes>,
        mut response: Response,
        batch: &mut BytesMut,
    ) -> Ended {
        let timing = self.context.timing;
        let mut keep_alive =
            time::interval(timing.keep_alive(headers::silence(response.headers())));
        keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut silence = pin!(time::sleep(timing.silence()));
        let context = Arc::clone(&self.context);
        let mut moved = pin!(context.until_moved(self.peer, url));
        let mut lapsed = pin!(self.lapse.clone().occurred());
        let ended = loop {
            tokio::select! {
                heard = response.chunk() => match heard {
                    Ok(Some(_)) => silence.as_mut().reset(Instant::now() + timing.silence()),
                    Ok(None) => return Ended::Broke("the peer ended the stream".to_owned()),
                    Err(error) => return Ended::Broke(client::call_error(&error).to_string()),
                },
                () = silence.as_mut() => {
                    return Ended::Broke(format!("no data received for {:?}", timing.silence()));
                }
                message = self.waiting.next(), if batch.is_empty() => match message {
                    Some(message) => self.fill(batch, message),
                    None => break Ended::Drained,
                },
                permit = frames.reserve(), if !batch.is_empty() => match permit {
                    Ok(_) if self.has_lineage_grown() => break Ended::LineageGrew,
                    Ok(permit) => {
                        self.traffic.sent_bytes.inc_by(batch.len() as u64);
                        permit.send(batch.split().freeze());
                    }
                    Err(_closed) => return Ended::Broke("the connection broke".to_owned()),
                },
                _ = keep_alive.tick() => {
                    // The next message between followers asks for a vote, and must find the stream open.
                    if self.has_lineage_grown() {
                        break Ended::LineageGrew;
                    }
                    // If the channel is full, the stream is not idle. If it is closed, the
                    // response reports the failure.
                    let _unsent = frames.try_send(frame::KEEP_ALIVE);
                }
                why = lapsed.as_mut() => return Ended::Broke(why),
                url = moved.as_mut() => break Ended::Moved(url),
            }
        };
        drop(frames);
        read_to_end(response).await;
        ended
    }

    fn has_lineage_grown(&self) -> bool {
        self.presented != self.context.directory.lineage()
    }

    /// Adds a message to the batch, and further queued messages as long as they fit.
    fn fill(&mut self, batch: &mut BytesMut, first: raft::eraftpb::Message) {
        let mut next = Some(first);
        while let Some(message) = next {
            if let Err(failure) = frame::encode(&message, batch) {
                error!(self.context.logger, "message dropped";
                    "peer" => self.peer, "error" => %failure);
                self.losses.report();
            }
            next = if batch.len() < BATCH_BYTES { self.waiting.try_next() } else { None };
        }
    }

    /// Waits before the next attempt to connect, and returns the pause after that attempt. A change
    /// of the members ends the wait early. So does a stream from the peer: it is back, and its vote
    /// may be needed at any moment.
    async fn pause(&mut self, pause: Duration) -> Duration {
        let called = async {
            // Two members whose streams break at once must not wake each other without a rest.
            time::sleep(MIN_PAUSE / 2).await;
            self.called.changed().await
        };
        tokio::select! {
            Ok(()) = called => return MIN_PAUSE,
            _ = self.members.changed() => {}
            () = time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))) => {}
        }
        (pause * 2).min(MAX_PAUSE)
    }

    fn refused(&mut self, url: &str, failure: &CallError) {
        match failure {
            CallError::Removed => {
                info!(self.context.logger, "a peer says that this member was removed";
                    "peer" => self.peer);
                (self.context.on_dismissed)(Dismissal::Removed);
            }
            CallError::Outdated(known) => {
                // The peer has compared the durable state that the request reported. This member
                // may have stored more since then, and the peer may know of that. So the report
                // counts only if the present state is behind, too.
                let present = self.context.directory.durable_state();
                if present.are_behind(known) {
                    let (peer, known) = (self.peer, *known);
                    (self.context.on_dismissed)(Dismissal::Outdated { peer, present, known });
                }
            }
            CallError::Refused { cluster_id: Some(other), .. }
                if *other != self.context.directory.identity().cluster_id =>
            {
                let why = format!("it belongs to another cluster, {other}");
                if self.said.as_ref().is_none_or(|(said, _)| *said != why) {
                    // Start scripts for etcd wait for this field.
                    warn!(self.context.logger, "request sent was ignored by remote peer";
                        "peer" => self.peer, "error" => "cluster ID mismatch");
                }
                self.complain(url, &why);
            }
            other => self.complain(url, &other.to_string()),
        }
    }

    /// Logs a failure, unless the same one was logged recently.
    fn complain(&mut self, url: &str, why: &str) {
        let now = Instant::now();
        if let Some((said, at)) = &self.said {
            let interval = if said == why { REPEAT_INTERVAL } else { LOG_INTERVAL };
            if now.duration_since(*at) < interval {
                return;
            }
        }
        self.said = Some((why.to_owned(), now));
        warn!(self.context.logger, "no stream to a peer";
            "peer" => self.peer, "url" => url, "stream" => self.kind.path(), "error" => why);
    }
}

/// Returns whether a request failed because nothing listens at the peer's address.
fn is_port_closed(error: &reqwest::Error) -> bool {
    iter::successors(error.source(), |cause| Error::source(*cause))
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused)
}

/// Waits until the peer has read all messages and ends its answer, but not longer than
/// [`FAREWELL`].
async fn read_to_end(mut response: Response) {
    let end = async { while let Ok(Some(_)) = response.chunk().await {} };
    let _in_time = time::timeout(FAREWELL, end).await;
}

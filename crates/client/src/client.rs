//! Connection to one member at a time, with failover.
//!
//! Invariant: a write is sent again only after an answer that proves that it had no effect. A
//! member has to greet before it gets a request, so a dead or frozen one is passed over without
//! making an outcome unknown.

mod dialer;
mod silence;

use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream::BoxStream};
use metastore_proto::{FAILOVER_METADATA, PASSWORD_METADATA, STAMPS_METADATA};
use prost::Message;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{
    Request, Status, Streaming, body::Body, client::Grpc, metadata::MetadataMap, transport::Channel,
};
use tonic_prost::ProstCodec;
use tower::ServiceExt as _;

use crate::{
    endpoint::{Access, Endpoint},
    error::{Error, Exit, Result, Verdict},
    failure::Unusable,
    login::{NO_USER, Pass},
};

pub(crate) use dialer::channel;
use dialer::dial;
use silence::ReceivedBytes;

/// Pause before the members are asked again.
pub const PAUSE: Duration = Duration::from_millis(100);

/// Time for a member to greet at the first attempt, if there are others.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for the answer to a request of [`Mode::Patient`].
const FOR_EVER: Duration = Duration::from_hours(365 * 24);

/// Time for which a login waits for an election, before a read falls back to the password.
const ELECTION_WAIT: Duration = Duration::from_secs(5);

/// Maximum size of one answer to a read.
const MAX_ANSWER: usize = 64 << 20;

/// Kind of a request, which decides whether it may be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Read that a member answers without a leader.
    Local,
    /// Like `Local`, but the answer may take any time, as long as the member answers pings.
    Patient,
    /// Read that needs a leader, or a write that may be repeated without harm.
    Read,
    /// Request that changes something.
    Write,
}

/// Use of the password in place of a token, for reads while no member can log the user in.
enum Password {
    /// The last request did not need it.
    Unused,
    /// The last request had this header.
    Sent(http::HeaderValue),
    /// The members ignore it, as etcd and earlier versions do.
    Unsupported,
}

/// Client of a cluster.
pub struct Client {
    /// Members to ask, the current one first. Never empty.
    endpoints: Vec<Endpoint>,
    access: Access,
    channel: Option<Channel>,
    /// Bytes on the last channel, which a stream may keep open.
    received: ReceivedBytes,
    pass: Pass,
    password: Password,
    /// Time to wait for the answer to each request.
    pub timeout: Duration,
    /// Whether a write has succeeded.
    pub has_written: bool,
    /// Whether a request that failed is sent again, where that is safe.
    pub repeats: bool,
    /// Whether watches ask for the stamps of their events.
    pub wants_stamps: bool,
}

impl Client {
    /// Creates a client of the members with these URLs, without connecting yet.
    pub fn new(urls: &[String], access: Access, timeout: Duration) -> Result<Self> {
        let urls = urls.iter().flat_map(|urls| urls.split_whitespace());
        let endpoints: Result<Vec<_>, _> = urls.map(|url| Endpoint::parse(url, &access)).collect();
        let endpoints = endpoints.map_err(|wrong| Error::usage(wrong.what, wrong.remedy))?;
        if endpoints.is_empty() {
            return Err(Error::usage("--endpoints names no member", "write http://host:port"));
        }
        let pass = Pass::grpc();
        Ok(Self {
            endpoints,
            access,
            channel: None,
            received: ReceivedBytes::default(),
            pass,
            password: Password::Unused,
            timeout,
            has_written: false,
            repeats: true,
            wants_stamps: false,
        })
    }

    /// Returns a client of the same members, for requests that run beside those of this one.
    pub fn fork(&self) -> Self {
        self.of(self.endpoints.clone())
    }

    /// Like [`fork`](Self::fork), on the connection of this client and with its rule for repeating.
    pub fn share(&self) -> Self {
        Self {
            channel: self.channel.clone(),
            received: self.received.clone(),
            repeats: self.repeats,
            ..self.fork()
        }
    }

    /// Returns one client for each endpoint.
    pub fn each(&self) -> Vec<Self> {
        self.endpoints.iter().map(|endpoint| self.of(vec![endpoint.clone()])).collect()
    }

    /// Returns a client for the URLs that a member advertises. Never gives up TLS for them.
    pub fn at(&self, urls: &[String]) -> Option<Self> {
        let parsed = urls.iter().filter_map(|url| Endpoint::parse(url, &self.access).ok());
        // The unix socket of a remote member is not a file of this machine.
        let parsed = parsed.filter(|at| self.endpoint().is_unix() || !at.is_unix());
        let usable: Vec<_> = parsed.filter(|at| at.scheme() == self.endpoint().scheme()).collect();
        (!usable.is_empty()).then(|| self.of(usable))
    }

    fn of(&self, endpoints: Vec<Endpoint>) -> Self {
        let (access, pass) = (self.access.clone(), Pass::grpc());
        Self {
            endpoints,
            access,
            channel: None,
            received: ReceivedBytes::default(),
            pass,
            password: Password::Unused,
            timeout: self.timeout,
            has_written: false,
            repeats: true,
            wants_stamps: false,
        }
    }

    /// Returns the member that is being asked.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoints[0]
    }

    /// Drops the connection after a wait for a person, during which the member may have gone.
    pub fn disconnect(&mut self) {
        self.channel = None;
    }

    /// Turns to the next member.
    pub fn fail_over(&mut self) {
        self.disconnect();
        self.endpoints.rotate_left(1);
    }

    /// Returns whether a new login mends this error. The next request then logs in.
    pub fn renews_login(&mut self, error: &str) -> bool {
        self.pass.is_stale_after(error)
    }

    /// Returns the error for an answer that did not come in time.
    pub fn late(&self) -> Error {
        let what = format!("{} did not answer within {:?}", self.endpoint(), self.timeout);
        Error::failed(what, "check `metastore status`, or raise --timeout")
    }

    /// Calls a method of etcd's API, such as `KV/Range`, or one with its package.
    pub async fn call<Q, A>(&mut self, mode: Mode, method: &str, request: Q) -> Result<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let send =
            async |channel, metadata| unary(channel, metadata, mode, method, request.clone()).await;
        Box::pin(self.retry(mode, send)).await
    }

    /// Opens a stream that only reads. Returns its first answer, and the stream.
    pub async fn stream<Q, A, S>(
        &mut self,
        mode: Mode,
        method: &str,
        requests: impl Fn() -> S,
    ) -> Result<(A, Streaming<A>)>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
        S: Stream<Item = Q> + Send + 'static,
    {
        let send = async |channel, metadata| {
            let mut answers = open(channel, metadata, mode, method, requests().boxed()).await?;
            let first = answers.message().await?;
            Ok((first.ok_or_else(|| Status::internal("the answer is empty"))?, answers))
        };
        Box::pin(self.retry(mode, send)).await
    }

    /// Gets a page of metastore's HTTP API from the member that is being asked. Returns `None` if the
    /// endpoint answers that it has no such page.
    pub async fn page(&mut self, path: &str) -> Result<Option<http::Response<Body>>> {
        let mut request = http::Request::get(path);
        if let Password::Sent(password) = &self.password {
            request = request.header("authorization", password);
        } else if let Some((_, token)) = self.pass.header() {
            request = request.header("authorization", [b"Bearer ", token.as_bytes()].concat());
        }
        let request = request.body(Body::empty()).map_err(|it| Error::refused(&it.to_string()))?;
        // etcd may close the connection on such a request, so only a success keeps it.
        let channel = timeout(self.timeout, self.connect()).await.map_err(|_| self.late())??;
        self.disconnect();
        let late = self.late();
        let asking = timeout(self.timeout, channel.clone().oneshot(request));
        let Some(Ok(answer)) = self.unless_silent(asking).await else { return Err(late) };
        let answer = answer.map_err(|cause| Status::from_error(cause.into()))?;
        let status = answer.status();
        if matches!(status.as_u16(), 401 | 408 | 429 | 500..) {
            return Err(Error::refused(&format!("{} answers {status}", self.endpoint())));
        }
        let content_type = answer.headers().get("content-type").and_then(|it| it.to_str().ok());
        let is_json = content_type.is_some_and(|it| it.contains("json"));
        Ok((is_json && status.is_success()).then(|| {
            self.channel = Some(channel);
            answer
        }))
    }

    async fn retry<A>(
        &mut self,
        mode: Mode,
        send: impl AsyncFn(Channel, MetadataMap) -> Result<A, Status>,
    ) -> Result<A> {
        let deadline = Instant::now() + self.timeout;
        let mut last = None;
        loop {
            let Ok(prepared) = timeout_at(deadline, self.prepare(mode)).await else {
                let error = last.unwrap_or_else(|| self.late());
                self.fail_over();
                return Err(error);
            };
            let (channel, metadata) = match prepared {
                // With several endpoints a login fails at once, so this loop outlasts an election.
                Err(error) if self.endpoints.len() > 1 && self.cannot_log_in(&error) => {
                    last = Some(error);
                    sleep(PAUSE).await;
                    continue;
                }
                prepared => prepared?,
            };
            let limit = match mode {
                // A write gets the whole time: giving up early would only make its outcome unknown.
                Mode::Write => Instant::now() + self.timeout,
                Mode::Patient => Instant::now() + FOR_EVER,
                Mode::Local | Mode::Read => deadline,
            };
            let attempt = timeout_at(limit, send(channel, metadata));
            let outcome = match self.repeats && mode != Mode::Write {
                true => self.unless_silent(attempt).await,
                false => Some(attempt.await),
            };
            let Some(outcome) = outcome else { continue };
            let failure = match outcome {
                Ok(Ok(answer)) => {
                    self.has_written |= mode == Mode::Write;
                    return Ok(answer);
                }
                Ok(Err(status)) => Some(status),
                Err(_) => None,
            };
            last = Some(self.judge(mode, failure, last)?);
            sleep(PAUSE).await;
            if let Some(error) = last.take_if(|_| Instant::now() >= deadline) {
                return Err(error);
            }
        }
    }

    /// Judges a failed attempt, which has no status if it timed out. Fails unless the request may
    /// be repeated; otherwise returns the error to report when the time is up.
    fn judge(&mut self, mode: Mode, status: Option<Status>, last: Option<Error>) -> Result<Error> {
        let (verdict, error) = match status {
            Some(status)
                if matches!(self.password, Password::Sent(_))
                    && status.message().contains(NO_USER) =>
            {
                self.password = Password::Unsupported;
                return Ok(Status::unavailable("etcdserver: no leader").into());
            }
            Some(status) if self.renews_login(status.message()) => return Ok(status.into()),
            Some(status) => (Verdict::of(&status), status.into()),
            None if mode == Mode::Write => (Verdict::Unknown, self.late()),
            None => (Verdict::Unknown, last.unwrap_or_else(|| self.late())),
        };
        if verdict == Verdict::Refused {
            return Err(error);
        }
        self.fail_over();
        if verdict == Verdict::Unknown && mode == Mode::Write {
            let remedy = "the write may still take effect, so check before you repeat it";
            let what = format!("outcome unknown: {}", error.what);
            return Err(Error::new(Exit::Unknown, what, remedy));
        }
        if self.repeats { Ok(error) } else { Err(error) }
    }

    /// Connects and logs in. Returns the connection and the metadata of a request.
    async fn prepare(&mut self, mode: Mode) -> Result<(Channel, MetadataMap)> {
        let needs_leader = matches!(mode, Mode::Read | Mode::Write);
        self.log_in(needs_leader).await?;
        let channel = self.connect().await?;
        let mut headers = http::HeaderMap::new();
        if let Password::Sent(password) = &self.password {
            headers.insert(PASSWORD_METADATA, password.clone());
        } else if let Some((name, token)) = self.pass.header() {
            headers.insert(name, token.clone());
        }
        if needs_leader {
            // A member without a leader then refuses at once, and surely without effect.
            headers.insert("hasleader", http::HeaderValue::from_static("true"));
        }
        if self.repeats {
            headers.insert(FAILOVER_METADATA, http::HeaderValue::from_static("true"));
        }
        if self.wants_stamps {
            headers.insert(STAMPS_METADATA, http::HeaderValue::from_static("true"));
        }
        Ok((channel, MetadataMap::from_headers(headers)))
    }

    /// Gets a token from the first member that gives one. If none can, a request that needs no leader
    /// falls back to the password. That comes last, because such a member may know only a former one.
    async fn log_in(&mut self, needs_leader: bool) -> Result<()> {
        if matches!(self.password, Password::Sent(_)) {
            self.password = Password::Unused;
        }
        if !self.pass.is_missing(&self.endpoints[0]) {
            return Ok(());
        }
        let may_fall_back = !needs_leader && matches!(self.password, Password::Unused);
        let login = self.access.login.clone().filter(|_| may_fall_back);
        let fallback = login.as_deref().and_then(|login| Some((login, login.basic()?)));
        self.pass.waits_for_others = fallback.is_none();
        // A member that is cut off would use up the time in which another one can answer.
        self.pass.waits_for_leader = fallback.is_none() && self.endpoints.len() == 1;
        self.pass.fails_over = self.repeats && !self.pass.waits_for_leader;
        let mut others = self.endpoints.len() - 1;
        loop {
            // A member may hold a login for seconds before it refuses it, and that time counts.
            let asked = Instant::now();
            let Some(error) = self.ask_for_token().await? else { break };
            if let Some((login, password)) =
                fallback.as_ref().filter(|_| self.cannot_log_in(&error))
            {
                let order = self.endpoints.clone();
                if !self.await_token(login.note_no_leader(asked).await).await? {
                    self.disconnect();
                    self.endpoints = order;
                    self.password = Password::Sent(password.clone());
                }
                break;
            }
            self.fail_over();
            others = others.checked_sub(1).ok_or(error)?;
        }
        Ok(())
    }

    /// Returns whether a member gives nobody a token at present, although it can read its own state.
    fn cannot_log_in(&self, error: &Error) -> bool {
        let says_any = |signs: &[&str]| signs.iter().any(|sign| error.says(sign));
        // The last two come from a member with a leader. A caller that repeats by itself has
        // better ones to ask.
        says_any(&["no leader", "not supported for learner", "has not joined", "was removed"])
            || (self.repeats && says_any(&["is catching up", "leader changed"]))
    }

    /// Asks the members in turn while an election may last, or else for one greeting. Returns whether
    /// one has given a token. Frozen members do not use up the time that the request needs.
    async fn await_token(&mut self, failing_since: Instant) -> Result<bool> {
        let election_end = failing_since + ELECTION_WAIT.min(self.timeout / 2);
        let limit = election_end.max(Instant::now() + GREETING_TIMEOUT.min(self.timeout / 2));
        let asking = async {
            loop {
                for _ in 0..self.endpoints.len() {
                    self.fail_over();
                    if self.ask_for_token().await?.is_none() {
                        return Ok(true);
                    }
                }
                if Instant::now() >= election_end {
                    return Ok(false);
                }
                sleep(PAUSE).await;
            }
        };
        timeout_at(limit, asking).await.unwrap_or(Ok(false))
    }

    /// Logs in at the first member that greets. Returns why it gave no token, if another one may.
    async fn ask_for_token(&mut self) -> Result<Option<Error>> {
        self.connect().await?;
        // A copy of this client watches the member, because the caller turns to the next one.
        let mut copy = self.share();
        let login = self.endpoints[0].log_in(&mut self.pass);
        let Some(outcome) = copy.unless_silent(login).await else { return Ok(Some(self.late())) };
        match outcome {
            Ok(()) => Ok(None),
            Err(Unusable::Unfit(wrong)) if wrong.what.contains("authentication failed") => {
                Err(wrong.into())
            }
            Err(Unusable::Unfit(failure)) => Ok(Some(Error::refused(&failure.what))),
            Err(Unusable::Unreachable(cause)) => Ok(Some(Error::refused(&cause))),
        }
    }

    /// Returns a connection to the first member that greets. Goes on while some member is only
    /// slow; the caller limits the time.
    async fn connect(&mut self) -> Result<Channel> {
        if let Some(channel) = &self.channel {
            return Ok(channel.clone());
        }
        let count = self.endpoints.len();
        let mut patience =
            if count == 1 { self.timeout } else { GREETING_TIMEOUT.min(self.timeout / 3) };
        loop {
            let (mut causes, mut unfit) = (Vec::new(), None);
            for _ in 0..count {
                self.received = ReceivedBytes::default();
                match timeout(patience, dial(self.endpoint().clone(), self.received.clone())).await
                {
                    Ok(Ok(channel)) => return Ok(self.channel.insert(channel).clone()),
                    Ok(Err(Unusable::Unfit(failure))) => unfit = Some(failure),
                    Ok(Err(Unusable::Unreachable(cause))) => {
                        causes.push(format!("{}: {cause}", self.endpoint()));
                    }
                    Err(_) => {}
                }
                self.fail_over();
            }
            if let Some(failure) = unfit {
                return Err(failure.into());
            }
            if causes.len() == count {
                let what = format!("cannot connect to {}", causes.join(", nor to "));
                return Err(Error::failed(what, "start a member, or name one with --endpoints"));
            }
            patience *= 2;
        }
    }
}

/// Makes a lost leader an unknown outcome for changes of members. Their answer lists the members,
/// and on older servers that read can fail after the change was applied.
fn doubted(mode: Mode, method: &str, status: Status) -> Status {
    let is_change = mode == Mode::Write && method.starts_with("Cluster/");
    let is_lost =
        Verdict::of(&status) == Verdict::NotApplied && status.message().contains("leader");
    if is_change && is_lost { Status::unknown("the leader was lost") } else { status }
}

/// Sends one request, once, and returns its answer.
pub(crate) async fn unary<Q: Message + 'static, A: Message + Default + 'static>(
    channel: Channel,
    metadata: MetadataMap,
    mode: Mode,
    method: &str,
    request: Q,
) -> Result<A, Status> {
    let request = futures_util::stream::iter([request]).boxed();
    let opened = open(channel, metadata, mode, method, request).await;
    let mut answers = opened.map_err(|status| doubted(mode, method, status))?;
    let answer = answers.message().await?;
    answers.trailers().await?;
    answer.ok_or_else(|| Status::internal("the answer is empty"))
}

async fn open<Q: Message + 'static, A: Message + Default + 'static>(
    channel: Channel,
    metadata: MetadataMap,
    mode: Mode,
    method: &str,
    requests: BoxStream<'static, Q>,
) -> Result<Streaming<A>, Status> {
    // The answer to a write has no limit, because refusing it would look like a refused write.
    let limit = if mode == Mode::Write { usize::MAX } else { MAX_ANSWER };
    let mut grpc = Grpc::new(channel).max_decoding_message_size(limit);
    grpc.ready().await.map_err(|cause| Status::from_error(cause.into()))?;
    let package = if method.contains('.') { "" } else { "etcdserverpb." };
    let path = format!("/{package}{method}").parse();
    let path = path.map_err(|_| Status::unimplemented(method))?;
    let request = Request::from_parts(metadata, http::Extensions::new(), requests);
    Ok(grpc.streaming(request, path, ProstCodec::<Q, A>::default()).await?.into_inner())
}

//! Well-behaved client, and its success rate and latency.
//!
//! The client sends requests on a fixed schedule, whether or not earlier ones were answered.
//! Latency counts from the time at which a request was due. So a member that stalls delays all
//! requests that were due meanwhile, and not just one (no coordinated omission).

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use metastore_proto::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, auth_client::AuthClient, kv_client::KvClient,
};
use reqwest::Method;
use tokio::{
    sync::{Semaphore, watch},
    task::{JoinHandle, JoinSet},
    time::{MissedTickBehavior, interval, timeout},
};
use tonic::{Request, metadata::AsciiMetadataValue, transport::Channel};

use super::strangers::LOGIN;
use crate::{
    Failure, Result,
    history::End,
    ledger::{Ledger, Told},
    load::{Target, ended},
    process::Endpoint,
};

/// Requests per second to all members together: HTTP and gRPC, reads and writes in turn.
const PER_SECOND: u64 = 120;

/// Interval between two logins while users are on, in requests. It is a multiple of neither the number
/// of members nor that of the kinds of requests.
const LOGIN_EVERY: u64 = 121;

/// Timeout of a request: longer than the members' own.
const LIMIT: Duration = Duration::from_secs(10);

/// Maximum number of requests in flight; with more the load would no longer be light.
const UNDER_WAY: usize = 2_000;

/// Outcome of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Answered,
    /// 429 or 503: certainly not applied.
    Refused,
    /// Any other outcome.
    Unknown,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    write: bool,
    outcome: Outcome,
    took: Duration,
}

/// Requests of a measurement, and their outcomes.
#[derive(Debug, Default)]
struct Window {
    // A lock because every request has a task; held while one sample is added.
    samples: Mutex<Vec<Sample>>,
    asked: AtomicU64,
}

/// Result of a measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct Fared {
    /// Number of requests.
    pub asked: u64,
    /// Number of requests that succeeded.
    pub answered: u64,
    /// Number of requests that were rejected and certainly not applied.
    pub refused: u64,
    /// 99th percentile latency of all reads, including failed ones.
    pub reads: Duration,
    /// 99th percentile latency of all writes, including failed ones.
    pub writes: Duration,
}

/// The well-behaved client. Dropping it ends it.
pub struct Bystander {
    window: Arc<Mutex<Arc<Window>>>,
    token: watch::Sender<Option<AsciiMetadataValue>>,
    task: JoinHandle<()>,
}

/// Client's connections to a member. Cheap to clone.
#[derive(Clone)]
struct Reached {
    endpoint: Endpoint,
    channel: Channel,
    ledger: Arc<Ledger>,
    /// Token for gRPC while users are on. HTTP requests always have the password.
    token: watch::Receiver<Option<AsciiMetadataValue>>,
}

impl Window {
    fn samples(&self) -> MutexGuard<'_, Vec<Sample>> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fared(&self) -> Fared {
        let samples = self.samples();
        let count = |outcome| samples.iter().filter(|s| s.outcome == outcome).count() as u64;
        let percentile = |write| {
            let mut times: Vec<_> =
                samples.iter().filter(|s| s.write == write).map(|s| s.took).collect();
            times.sort_unstable();
            times.get(times.len() * 99 / 100).copied().unwrap_or_default()
        };
        Fared {
            asked: self.asked.load(Ordering::SeqCst),
            answered: count(Outcome::Answered),
            refused: count(Outcome::Refused),
            reads: percentile(false),
            writes: percentile(true),
        }
    }
}

impl Bystander {
    /// Starts sending requests. HTTP writes are recorded in the ledger.
    ///
    /// # Errors
    /// When the clients cannot be created.
    pub fn start(targets: &[Target], ledger: &Arc<Ledger>) -> Result<Self> {
        let mut members = Vec::new();
        let token = watch::Sender::new(None);
        for target in targets {
            let endpoint = Endpoint::new(target.id, target.address, LIMIT)?.with_login(LOGIN);
            let channel = target.channel()?;
            members.push(Reached {
                endpoint,
                channel,
                ledger: Arc::clone(ledger),
                token: token.subscribe(),
            });
        }
        let window = Arc::new(Mutex::new(Arc::<Window>::default()));
        let task = tokio::spawn(ask(members, Arc::clone(&window)));
        Ok(Self { window, token, task })
    }

    /// Sets the token for the time in which users are on. The client then also logs in now and then.
    pub fn set_token(&self, token: Option<AsciiMetadataValue>) {
        self.token.send_replace(token);
    }

    /// Measures the client for this time.
    ///
    /// # Errors
    /// When a response is still missing long after its timeout, or no request was sent.
    pub async fn measure(&self, lasts: Duration) -> Result<Fared> {
        let window = Arc::<Window>::default();
        let change = |to| {
            let mut present = self.window.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::replace(&mut *present, to)
        };
        change(Arc::clone(&window));
        tokio::time::sleep(lasts).await;
        change(Arc::default());
        let start = Instant::now();
        while (window.samples().len() as u64) < window.asked.load(Ordering::SeqCst) {
            if start.elapsed() > 2 * LIMIT || self.task.is_finished() {
                return Err(Failure::failed("the well-behaved client is stuck"));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(window.fared())
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn ask(members: Vec<Reached>, window: Arc<Mutex<Arc<Window>>>) {
    let places = Arc::new(Semaphore::new(UNDER_WAY));
    let mut tasks = JoinSet::new();
    let mut ticks = interval(Duration::from_secs(1) / PER_SECOND as u32);
    // Requests that were due while this task stalled are sent at once. Their latency counts from
    // their own due times.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut number = 0_u64;
    loop {
        let intended = ticks.tick().await.into_std();
        while tasks.try_join_next().is_some() {}
        let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
        let window = Arc::clone(&window.lock().unwrap_or_else(PoisonError::into_inner));
        window.asked.fetch_add(1, Ordering::SeqCst);
        let member = members[number as usize % members.len()].clone();
        // Each member receives each kind of request in turn.
        let kind = number / members.len() as u64 % 4;
        tasks.spawn(async move {
            let asked = member.ask(kind, number);
            let outcome = timeout(LIMIT, asked).await.unwrap_or(Outcome::Unknown);
            let took = intended.elapsed();
            window.samples().push(Sample { write: kind < 2, outcome, took });
            drop(place);
        });
        number += 1;
    }
}

impl Reached {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = self.token.borrow().clone() {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    async fn ask(self, kind: u64, number: u64) -> Outcome {
        let key = format!("modest/{}", number % 100);
        if number.is_multiple_of(LOGIN_EVERY) && self.token.borrow().is_some() {
            let login =
                AuthenticateRequest { name: LOGIN.0.to_owned(), password: LOGIN.1.to_owned() };
            return of_call(AuthClient::new(self.channel).authenticate(login).await);
        }
        let client = KvClient::new(self.channel.clone());
        match kind {
            0 => match self.ledger.write(&self.endpoint).await {
                Told::Acknowledged(_) => Outcome::Answered,
                Told::NotApplied => Outcome::Refused,
                Told::Unknown => Outcome::Unknown,
            },
            1 => {
                let value = number.to_string().into();
                let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
                of_call(client.max_decoding_message_size(1 << 20).put(self.request(put)).await)
            }
            2 => {
                let reply = self.endpoint.request(Method::GET, &format!("/{key}"), "").await;
                match reply.map(|reply| reply.status) {
                    Ok(200 | 404) => Outcome::Answered,
                    Ok(429 | 503) => Outcome::Refused,
                    _ => Outcome::Unknown,
                }
            }
            _ => {
                let range = RangeRequest { key: key.into(), ..RangeRequest::default() };
                of_call(client.max_decoding_message_size(1 << 20).range(self.request(range)).await)
            }
        }
    }
}

fn of_call<T>(answer: std::result::Result<T, tonic::Status>) -> Outcome {
    match answer {
        Ok(_) => Outcome::Answered,
        Err(status) if ended(&status) == Ok(End::NotApplied) => Outcome::Refused,
        Err(_) => Outcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_percentiles_include_failed_requests() {
        let window = Window::default();
        for number in 0..200 {
            let late = number % 50 == 0;
            let took = Duration::from_millis(if late { 900 } else { 5 });
            let outcome = if late { Outcome::Unknown } else { Outcome::Answered };
            window.samples().push(Sample { write: number % 100 < 50, outcome, took });
            window.asked.fetch_add(1, Ordering::SeqCst);
        }
        let fared = window.fared();
        assert_eq!((fared.asked, fared.answered, fared.refused), (200, 196, 0));
        assert_eq!(fared.writes, Duration::from_millis(900));
        assert_eq!(fared.reads, Duration::from_millis(900));
    }
}

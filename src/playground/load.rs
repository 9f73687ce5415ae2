//! A client that writes numbered keys, and remembers which writes were acknowledged.

use std::{
    collections::BTreeSet,
    fmt, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::{
    task::JoinHandle,
    time::{MissedTickBehavior, interval, sleep},
};

use super::{
    PATIENCE, POLL,
    http::{Failure, Http},
};

/// Minimum interval between the starts of two writes.
const INTERVAL: Duration = Duration::from_millis(10);

/// Maximum wait for an acknowledged write after an action.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of keys that one request reads back.
const PAGE_KEYS: usize = 5000;

/// Outcomes of writes.
#[derive(Clone, Copy, Default)]
pub struct Outcomes {
    pub acknowledged: u64,
    pub refused: u64,
    pub unknown: u64,
    /// Time of the last acknowledged write, or at which the writing began. `None` between writings.
    waiting_since: Option<Instant>,
    longest_pause: Duration,
}

impl Outcomes {
    fn record(&mut self, failure: Option<&Failure>) {
        let pause = self.waiting_since.map(|since| since.elapsed()).unwrap_or_default();
        self.longest_pause = self.longest_pause.max(pause);
        match failure {
            Some(failure) if failure.is_unknown => self.unknown += 1,
            Some(_) => self.refused += 1,
            None => {
                self.acknowledged += 1;
                self.waiting_since = Some(Instant::now());
            }
        }
    }
}

impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, refused, unknown, longest_pause, .. } = self;
        write!(
            f,
            "{acknowledged} acknowledged, {refused} refused, {unknown} unknown, longest pause {} ms",
            longest_pause.as_millis()
        )
    }
}

/// View of the client for the screen.
pub struct Progress(Arc<Mutex<State>>);

impl Progress {
    /// Returns the outcomes of all writes so far.
    pub fn outcomes(&self) -> Outcomes {
        self.0.lock().total
    }
}

#[derive(Default)]
struct State {
    urls: Vec<String>,
    /// Client URL of the etcd that takes the writes until the move.
    etcd: Option<String>,
    is_steady: bool,
    /// Outcomes during the present action.
    observation: Option<Outcomes>,
    total: Outcomes,
    /// Number of the last write that has begun. No write is repeated.
    begun: u64,
    acknowledged: BTreeSet<u64>,
}

impl State {
    /// Returns the number and the member's URL for the next write, if one is wanted.
    fn begin(&mut self, failures: usize) -> Option<(u64, String)> {
        if !self.is_steady && self.observation.is_none() {
            self.total.waiting_since = None;
            return None;
        }
        self.total.waiting_since.get_or_insert_with(Instant::now);
        self.begun += 1;
        Some((self.begun, self.urls.get(failures.checked_rem(self.urls.len())?)?.clone()))
    }

    fn record(&mut self, number: u64, failure: Option<Failure>) {
        if failure.is_none() {
            self.acknowledged.insert(number);
        }
        for outcomes in self.observation.iter_mut().chain([&mut self.total]) {
            outcomes.record(failure.as_ref());
        }
    }
}

/// Handle of the writing client. It writes while the steady load is on, and during actions.
pub struct Load {
    /// Prefix of the keys. It is new in each run, so that old keys cannot stand in for lost ones.
    pub prefix: String,
    http: Http,
    state: Arc<Mutex<State>>,
    writer: JoinHandle<()>,
}

impl Load {
    pub fn start(http: Http) -> Self {
        let prefix = format!("playground/{:08x}/", rand::random::<u32>());
        let state = Arc::new(Mutex::new(State::default()));
        let writer = tokio::spawn(write(http.clone(), prefix.clone(), Arc::clone(&state)));
        Self { prefix, http, state, writer }
    }

    pub fn set_urls(&self, urls: Vec<String>) {
        self.state.lock().urls = urls;
    }

    pub fn set_etcd(&self, url: Option<String>) {
        self.state.lock().etcd = url;
    }

    /// Turns the steady load on or off. Returns whether it is on.
    pub fn toggle(&self) -> bool {
        let mut state = self.state.lock();
        state.is_steady = !state.is_steady;
        state.is_steady
    }

    pub fn print_status(&self) {
        let state = self.state.lock();
        let switch = if state.is_steady { "on" } else { "off" };
        say!("load {switch}: {} acknowledged below {}", state.acknowledged.len(), self.prefix);
    }

    pub fn begin_observation(&self) {
        let begun = Outcomes { waiting_since: Some(Instant::now()), ..Outcomes::default() };
        self.state.lock().observation = Some(begun);
    }

    /// Waits for a write that begins after this call: for an acknowledged one if the cluster has a
    /// majority, or else for any outcome. Returns whether one was acknowledged.
    pub async fn await_write(&self, has_majority: bool) -> bool {
        let (start, before) = (Instant::now(), self.state.lock().begun);
        while start.elapsed() < RECOVERY_TIMEOUT {
            sleep(POLL).await;
            let state = self.state.lock();
            if state.acknowledged.last().is_some_and(|&last| last > before) {
                return true;
            }
            if !has_majority && state.begun > before + 1 {
                break;
            }
        }
        false
    }

    /// Returns the outcomes of the writes since the observation began.
    pub fn end_observation(&self) -> Outcomes {
        self.state.lock().observation.take().unwrap_or_default()
    }

    pub fn progress(&self) -> Progress {
        Progress(Arc::clone(&self.state))
    }

    /// Stops writing. Returns the numbers of all acknowledged writes.
    pub fn finish(&self) -> BTreeSet<u64> {
        self.writer.abort();
        mem::take(&mut self.state.lock().acknowledged)
    }

    /// Removes from `missing` the writes that a linearizable list shows with their values.
    pub async fn strike_present(
        &self,
        urls: &[String],
        missing: &mut BTreeSet<u64>,
    ) -> Result<(), Failure> {
        let mut next = Some(format!("/{}?list&limit={PAGE_KEYS}", self.prefix));
        let (mut urls, mut progress) = (urls.iter().cycle(), Instant::now());
        while let (Some(path), Some(url)) = (&next, urls.next()) {
            let page = match self.http.get(format!("{url}{path}")).await {
                Err(failure) if !failure.needs_user && progress.elapsed() < PATIENCE => {
                    sleep(POLL).await;
                    continue;
                }
                page => page?,
            };
            (next, progress) = (None, Instant::now());
            for line in serde_json::Deserializer::from_slice(&page).into_iter::<Value>().flatten() {
                next = line["next"].as_str().map(str::to_owned);
                if let Some(value) = line["value"].as_str()
                    && line["key"] == format!("{}{value}", self.prefix)
                    && let Ok(number) = value.parse::<u64>()
                {
                    missing.remove(&number);
                }
            }
        }
        Ok(())
    }
}

/// Writes as a plain client does: to one member until a write fails, then to the next.
async fn write(http: Http, prefix: String, state: Arc<Mutex<State>>) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut failures = 0;
    loop {
        ticks.tick().await;
        let Some((number, url)) = state.lock().begin(failures) else { continue };
        let key = format!("{prefix}{number}");
        let etcd = state.lock().etcd.clone();
        let failure = match etcd {
            Some(etcd) => http.put_at_etcd(&etcd, &key, &number.to_string()).await.err(),
            None => http.put(format!("{url}/{key}"), number.to_string()).await.err(),
        };
        failures += usize::from(failure.is_some());
        state.lock().record(number, failure);
    }
}

#[cfg(test)]
mod tests {
    use axum::{Router, http::StatusCode};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_count_is_not_retried_when_the_store_asks_for_a_user() {
        let mut urls = Vec::new();
        // A retry would reach the second server, and succeed.
        for status in [StatusCode::UNAUTHORIZED, StatusCode::OK] {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            urls.push(format!("http://{}", listener.local_addr().expect("an address")));
            let router: Router = Router::new().fallback(move || async move { status });
            tokio::spawn(async move { axum::serve(listener, router).await });
        }
        let load = Load::start(Http::new().expect("a client"));
        let outcome = load.strike_present(&urls, &mut BTreeSet::new()).await;
        assert!(outcome.is_err_and(|failure| failure.needs_user));
    }
}

//! Measures how fast watchers receive the events of concurrent writes. All watchers watch the same
//! prefix.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use metastore_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
};
use rand::{Rng as _, rngs::SmallRng};
use tokio::{
    select,
    sync::{Notify, watch},
    time::timeout,
};

use crate::{
    Failure,
    failure::Trouble,
    grpc::{Client, Stream},
    http2::Connection,
    keys::{end_of, number_of},
    plan::Plan,
    progress::Progress,
    rate::Pace,
    session::{Session, path},
    stats::Tally,
    watch_decode, workers,
};

/// Maximum number of writes per client whose events have not reached all watchers. Without a limit,
/// watchers would fall further behind throughout the run. With only two, etcd delivers a fifth
/// fewer events; with more than eight, neither store delivers more.
const OPEN_WRITES: usize = 8;

/// Maximum time for creating the watches of a stream, and for the last events to arrive.
const PATIENCE: Duration = Duration::from_secs(60);

/// Result of a watch workload.
#[derive(Debug)]
pub struct Watched {
    /// Delivered events. The latency is the time from a write's response until its event, or zero
    /// if the event arrived first.
    pub deliveries: Tally,
    /// Time from the first write until the last event.
    pub measured: Duration,
    /// The writes.
    pub puts: Tally,
    /// Duration of the writes' measurement.
    pub writing: Duration,
}

/// State that watchers and writers share.
struct Shared {
    plan: Plan,
    /// Start of the run. Times are stored as nanoseconds since then.
    epoch: Instant,
    /// Number of streams whose watches have all been created.
    ready: watch::Sender<u64>,
    /// Schedule of the writes, which begins when all watches exist.
    pace: OnceLock<Pace>,
    /// The latest writes, [`OPEN_WRITES`] per writer.
    writes: Vec<Write>,
    /// Number of writers that are writing or waiting for the last events.
    writers: watch::Sender<u64>,
    /// Time of the last event.
    last_event: AtomicU64,
    deliveries: Mutex<Tally>,
    puts: Mutex<Tally>,
}

/// Slot for a write. Its writer reuses the slot for a later write.
#[derive(Default)]
struct Write {
    /// Number at the beginning of the value.
    number: AtomicU64,
    /// Time of the response; 0 before it.
    answered: AtomicU64,
    /// Number of watchers that have received the event.
    told: AtomicU64,
    /// Wakes the writer when all watchers have received the event.
    all_told: Notify,
}

impl Write {
    /// Returns an empty slot, which counts as delivered to all watchers.
    fn none(watchers: u64) -> Self {
        Self { told: AtomicU64::new(watchers), ..Self::default() }
    }
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records that a watcher received a value now. Returns the time since the response to its
    /// write.
    fn told(&self, value: &[u8], now: u64) -> Duration {
        // Events may come from another program that writes these keys.
        let Some(number) = number_of(value) else { return Duration::ZERO };
        let write = &self.writes[(number % self.writes.len() as u64) as usize];
        if write.number.load(Ordering::Acquire) != number {
            return Duration::ZERO;
        }
        if write.told.fetch_add(1, Ordering::AcqRel) + 1 == self.plan.options.watchers {
            self.last_event.fetch_max(now, Ordering::Relaxed);
            write.all_told.notify_one();
        }
        match write.answered.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            answered => Duration::from_nanos(now.saturating_sub(answered)),
        }
    }
}

/// Runs watchers and writers until the run has ended.
///
/// # Errors
/// When the watches cannot be created, or break.
pub fn run(plan: &Plan) -> Result<Watched, Failure> {
    let options = &plan.options;
    let connections = plan.connections();
    let streams = connections.len() as u64;
    let shared = Arc::new(Shared {
        plan: plan.clone(),
        epoch: Instant::now(),
        ready: watch::Sender::new(0),
        pace: OnceLock::new(),
        writes: (0..options.clients as usize * OPEN_WRITES)
            .map(|_| Write::none(options.watchers))
            .collect(),
        writers: watch::Sender::new(options.clients),
        last_event: AtomicU64::new(0),
        deliveries: Mutex::default(),
        puts: Mutex::default(),
    });
    let mut first_writes = (0..shared.writes.len()).step_by(OPEN_WRITES);
    let writers = plan.sessions(options.clients).into_iter().map(|sessions| {
        let writers = sessions.into_iter().zip(&mut first_writes).map(|(session, first)| {
            let (shared, random) = (Arc::clone(&shared), rand::make_rng());
            let writes = (first..first + OPEN_WRITES).collect();
            Task::Write(Box::new(Writer { session, random, streams, writes, shared }))
        });
        writers.collect()
    });
    let mut work: Vec<Vec<Task>> = writers.collect();
    let places = 0..work.len();
    for ((number, connection), place) in (0..streams).zip(connections).zip(places.cycle()) {
        let watchers = options.watchers / streams + u64::from(number < options.watchers % streams);
        let shared = Arc::clone(&shared);
        work[place].push(Task::Watch(Watcher { connection, watchers, shared }));
    }
    let progress = Progress::new("watch");
    let work = work.into_iter().map(|tasks| tasks.into_iter().map(Task::run).collect()).collect();
    workers::run(work, || {
        if let Some(pace) = shared.pace.get() {
            progress.show(pace.part_done(), pace.done());
        }
    })?;
    let took = |tally: &Mutex<Tally>| tally.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let begin = shared.pace.get().map_or(shared.epoch, Pace::begin) - shared.epoch;
    let end = Duration::from_nanos(shared.last_event.load(Ordering::Relaxed));
    Ok(Watched {
        deliveries: took(&shared.deliveries),
        measured: end.saturating_sub(begin),
        puts: took(&shared.puts),
        writing: shared.pace.get().map_or(Duration::ZERO, Pace::measured),
    })
}

enum Task {
    Watch(Watcher),
    Write(Box<Writer>),
}

impl Task {
    async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Watch(watcher) => watcher.run().await,
            Self::Write(writer) => writer.run().await,
        }
    }
}

/// Client that writes.
struct Writer {
    session: Session,
    random: SmallRng,
    /// Total number of streams.
    streams: u64,
    /// The writer's slots in `Shared::writes`, the oldest write first.
    writes: VecDeque<usize>,
    shared: Arc<Shared>,
}

impl Writer {
    async fn run(mut self) -> Result<(), Failure> {
        let shared = Arc::clone(&self.shared);
        let mut ready = shared.ready.subscribe();
        // Fails only when the sender is dropped, and `shared` holds the sender.
        let _ = ready.wait_for(|ready| *ready == self.streams).await;
        let options = &shared.plan.options;
        let pace = shared.pace.get_or_init(|| Pace::start(shared.plan.length, options.rate));
        while let Some(turn) = pace.turn().await {
            let outcome = self.put().await;
            pace.end_turn(turn, &outcome, &shared.puts).await;
            self.oldest_told().await?;
        }
        for _ in 0..OPEN_WRITES {
            self.oldest_told().await?;
        }
        shared.writers.send_modify(|writers| *writers -= 1);
        Ok(())
    }

    /// Waits until all watchers have received the oldest write's event.
    async fn oldest_told(&mut self) -> Result<(), Failure> {
        self.writes.rotate_left(1);
        let write = &self.shared.writes[self.writes[0]];
        let told = async {
            while write.told.load(Ordering::Acquire) < self.shared.plan.options.watchers {
                write.all_told.notified().await;
            }
        };
        timeout(PATIENCE, told).await.map_err(|_| watch_failed(&Trouble::Late))
    }

    async fn put(&mut self) -> Result<(), Trouble> {
        let Shared { plan, writes, .. } = &*self.shared;
        let place = self.writes[0];
        let write = &writes[place];
        // A random number whose remainder is the slot's position.
        let number = u64::from(self.random.next_u32()) * writes.len() as u64 + place as u64;
        write.answered.store(0, Ordering::Relaxed);
        write.told.store(0, Ordering::Relaxed);
        write.number.store(number, Ordering::Release);
        let key = plan.keys.key(plan.keys.any(&mut self.random));
        let value =
            plan.options.content.numbered_value(number, &mut self.random, plan.options.value_size);
        let outcome = self.session.put(key, value).await;
        match outcome {
            Ok(_) => write.answered.store(self.shared.now(), Ordering::Relaxed),
            // A failed write may have no event.
            Err(_) => write.told.store(plan.options.watchers, Ordering::Relaxed),
        }
        outcome.map(drop)
    }
}

fn watch_failed(trouble: &Trouble) -> Failure {
    let what = format!("a watch failed: {trouble}");
    Failure::new(what, "check --endpoints, or give fewer --watchers")
}

/// Watchers of one stream.
struct Watcher {
    connection: Arc<Connection>,
    watchers: u64,
    shared: Arc<Shared>,
}

impl Watcher {
    async fn run(self) -> Result<(), Failure> {
        let made = timeout(PATIENCE, self.watch()).await.unwrap_or(Err(Trouble::Late));
        let mut stream = made.map_err(|trouble| watch_failed(&trouble))?;
        self.shared.ready.send_modify(|ready| *ready += 1);
        let mut tally = Tally::default();
        let mut writers = self.shared.writers.subscribe();
        select! {
            trouble = self.listen(&mut stream, &mut tally) => return Err(watch_failed(&trouble)),
            // Fails only when the sender is dropped, and `shared` holds the sender.
            _ = writers.wait_for(|writers| *writers == 0) => {}
        }
        self.shared.deliveries.lock().unwrap_or_else(PoisonError::into_inner).merge(&tally);
        Ok(())
    }

    /// Creates the watches.
    async fn watch(&self) -> Result<Stream, Trouble> {
        let mut stream = Client::new(&self.connection).stream(path::WATCH).await?;
        let prefix = self.shared.plan.keys.prefix();
        let range_end = end_of(&prefix);
        let create = WatchCreateRequest { key: prefix, range_end, ..Default::default() };
        let create = RequestUnion::CreateRequest(create);
        let create = WatchRequest { request_union: Some(create) };
        for _ in 0..self.watchers {
            stream.send(&create)?;
            // Events that arrive now come from another program's writes, or from writes just
            // before.
            while !watch_decode::read(&stream.next().await?, |_| ())? {}
        }
        Ok(stream)
    }

    /// Counts events until the stream breaks. Returns the error.
    async fn listen(&self, stream: &mut Stream, tally: &mut Tally) -> Trouble {
        loop {
            let message = match stream.next().await {
                Ok(message) => message,
                Err(trouble) => return trouble,
            };
            let now = self.shared.now();
            let told =
                watch_decode::read(&message, |value| tally.succeeded(self.shared.told(value, now)));
            if let Err(trouble) = told {
                return trouble;
            }
        }
    }
}

//! Writer that shows when members acknowledge no writes.

use std::{
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    time::{interval, timeout},
};

use crate::{Access, Endpoint, Failure, grpc, http2::Connection, session::Session, workers};

/// Interval between the puts to each member.
const INTERVAL: Duration = Duration::from_millis(20);

/// Time after which a put is given up.
const PATIENCE: Duration = Duration::from_secs(2);

const KEY: Bytes = Bytes::from_static(b"bench-steady");
const VALUE: Bytes = Bytes::from_static(&[b'x'; 256]);

/// Times of a put that was acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Acknowledged {
    /// Position of the member in the list of endpoints.
    pub member: usize,
    /// Time of the request.
    pub sent: Instant,
    /// Time of the answer.
    pub answered: Instant,
}

/// Begins a put at each member every 20 ms until it is dropped. It does not wait for earlier
/// answers, so a put that hangs does not hide the moment at which the members serve again.
#[derive(Debug)]
pub struct SteadyWriter {
    acknowledged: Arc<Mutex<Vec<Acknowledged>>>,
    _running: oneshot::Sender<()>,
}

impl SteadyWriter {
    /// Starts to write on a thread of its own.
    ///
    /// # Errors
    /// When an endpoint is not a member's address.
    pub fn start(endpoints: &[String], access: &Access) -> Result<Self, Failure> {
        let connect = |url: &String| Endpoint::parse(url, access).map(Connection::new);
        let connections = endpoints.iter().map(connect).collect::<Result<Vec<_>, _>>()?;
        let acknowledged = Arc::default();
        let (running, mut ended) = oneshot::channel();
        let record = Arc::clone(&acknowledged);
        let write = async move {
            let mut ticks = interval(INTERVAL);
            while ended.try_recv() == Err(TryRecvError::Empty) {
                ticks.tick().await;
                for (member, connection) in connections.iter().enumerate() {
                    let session = Session::Grpc(grpc::Client::new(connection));
                    tokio::spawn(put(session, member, Arc::clone(&record)));
                }
            }
            Ok(())
        };
        // A writer that cannot start shows as one whose puts are never acknowledged.
        thread::spawn(move || workers::run(vec![vec![write]], || {}));
        Ok(Self { acknowledged, _running: running })
    }

    /// Returns the puts that were acknowledged so far, in the order of their answers.
    pub fn acknowledged(&self) -> Vec<Acknowledged> {
        self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

async fn put(mut session: Session, member: usize, record: Arc<Mutex<Vec<Acknowledged>>>) {
    let sent = Instant::now();
    if let Ok(Ok(_)) = timeout(PATIENCE, session.put(KEY, VALUE)).await {
        let put = Acknowledged { member, sent, answered: Instant::now() };
        record.lock().unwrap_or_else(PoisonError::into_inner).push(put);
    }
}

//! Sends requests to members that serve, so that a load goes on while one restarts or catches up.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use metastore_proto::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::objects::PREFIX;
use crate::{
    endpoint::Endpoint,
    failure::Trouble,
    grpc::{Client, Path, Stream},
    http2::Connection,
    session::{ANSWER_LIMIT, path},
};

/// Pause between attempts to reach a member.
pub const PAUSE: Duration = Duration::from_millis(100);

/// Members, and whether each serves. A failed request takes a member out of use, and a
/// linearizable read that succeeds brings it back.
#[derive(Debug)]
pub struct Members {
    endpoints: Vec<Endpoint>,
    serving: Vec<AtomicBool>,
}

impl Members {
    /// Creates the list, in which all members serve. It must not be empty.
    pub fn new(endpoints: &[Endpoint]) -> Arc<Self> {
        let serving = endpoints.iter().map(|_| AtomicBool::new(true)).collect();
        Arc::new(Self { endpoints: endpoints.to_vec(), serving })
    }

    /// Creates one connection to each member, without opening them.
    pub fn connections(&self) -> Vec<Arc<Connection>> {
        self.endpoints.iter().cloned().map(Connection::new).collect()
    }

    /// Brings a member back into use whenever it serves again. Never returns.
    pub async fn probe(&self, at: usize) {
        let mut client = Client::new(&Connection::new(self.endpoints[at].clone()));
        loop {
            sleep(PAUSE).await;
            if !self.serving[at].load(Ordering::Relaxed) {
                let read = timeout(ANSWER_LIMIT, client.unary(path::RANGE, &empty_read())).await;
                self.serving[at].store(matches!(read, Ok(Ok(_))), Ordering::Relaxed);
            }
        }
    }
}

/// Client of all members, which prefers one of them.
#[derive(Debug)]
pub struct Route {
    members: Arc<Members>,
    clients: Vec<Client>,
    home: usize,
    /// Member of the last request.
    used: usize,
}

impl Route {
    /// Creates a client of [`Members::connections`]. Successive numbers prefer successive members.
    pub fn new(members: &Arc<Members>, connections: &[Arc<Connection>], number: usize) -> Self {
        let clients = connections.iter().map(Client::new).collect();
        let home = number % connections.len();
        Self { members: Arc::clone(members), clients, home, used: home }
    }

    /// Returns the client of the first member that serves, or of the next one if none does.
    fn choose(&mut self) -> &mut Client {
        let count = self.clients.len();
        let mut order = (self.home..self.home + count).map(|at| at % count);
        let serving = order.find(|at| self.members.serving[*at].load(Ordering::Relaxed));
        self.used = serving.unwrap_or((self.used + 1) % count);
        &mut self.clients[self.used]
    }

    /// Takes the member of the last request out of use.
    pub fn avoid_last(&self) {
        self.members.serving[self.used].store(false, Ordering::Relaxed);
    }

    /// Calls a unary method that is safe to repeat. Returns the response message, encoded.
    ///
    /// # Errors
    /// When the call was refused or no response arrived.
    pub async fn call(&mut self, path: Path, request: &impl Message) -> Result<Bytes, Trouble> {
        let client = self.choose();
        let attempts = async {
            match client.unary(path, request).await {
                // The connection may be one from before the member's restart.
                Err(Trouble::Broken(_)) => Box::pin(client.unary(path, request)).await,
                answer => answer,
            }
        };
        let answer = timeout(ANSWER_LIMIT, attempts).await.unwrap_or(Err(Trouble::Late));
        answer.inspect_err(|_| self.avoid_last())
    }

    /// Calls a method with bidirectional streaming.
    ///
    /// # Errors
    /// When the connection broke.
    pub async fn stream(&mut self, path: Path) -> Result<Stream, Trouble> {
        timeout(ANSWER_LIMIT, self.choose().stream(path)).await?
    }

    /// Reads a range. Returns the revision in the header, and the response.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub async fn range(&mut self, range: &RangeRequest) -> Result<(u64, RangeResponse), Trouble> {
        let answer = self.call(path::RANGE, range).await?;
        let answer = RangeResponse::decode(answer).map_err(Trouble::broken)?;
        Ok((answer.header.as_ref().map_or(0, |header| header.revision.unsigned_abs()), answer))
    }

    /// Returns the store's current revision. Asks each member at most once.
    ///
    /// # Errors
    /// When no member answers.
    pub async fn revision(&mut self) -> Result<u64, Trouble> {
        for _ in 1..self.clients.len() {
            if let Ok((revision, _)) = self.range(&empty_read()).await {
                return Ok(revision);
            }
        }
        Ok(self.range(&empty_read()).await?.0)
    }
}

/// Returns a linearizable read of a key that does not exist.
fn empty_read() -> RangeRequest {
    RangeRequest { key: PREFIX.into(), ..RangeRequest::default() }
}

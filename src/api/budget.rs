//! Divides the limits of the client port, so that no client can take the whole of one.
//!
//! A client is a user, or an address while users are off. It may take more of a resource only while
//! it holds less than a multiple of what is still free. A client that is alone gets most of a
//! limit, and always leaves a part for the next one. Switches divide their buffers by this rule
//! (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches").
//! It applies to each connection too, because the clients behind a proxy share an address.
//!
//! A *stranger* is a client that has no user although it may need one. Strangers have small limits
//! of their own, so they take nothing from users.

use std::{
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;

use super::{Limits, reads::Reads, registry::Registry};
use crate::{
    net::{address_group::address_group, identity::Origin, listener::RequestCount},
    node::MAX_WATCH_STREAMS,
};

/// Multiple of the free amount that one connection may hold: alone, it gets four fifths.
const CONNECTION_FACTOR: usize = 4;

/// Multiple of the free amount that one client may hold: alone, it gets eight ninths.
const CLIENT_FACTOR: usize = 8;

/// Bytes of bodies that a connection may hold although its client has its share. So large uploads do
/// not stop the small writes from the same address. All connections together cannot fill the rest.
const SMALL_BODY_BYTES: usize = 1 << 10;

/// Places that only operators and probes get, once clients have taken all others.
const OPERATOR_PLACES: usize = 256;

/// Limits of all strangers together. Logins and probes are brief and small. A request with a wrong
/// token may have any size, and must be read to get the usual answer.
const STRANGER_REQUESTS: usize = 4_096;
const STRANGER_STREAMS: usize = 256;
const STRANGER_BODY_BYTES: usize = 16 << 20;

/// Amounts that each connection of a stranger gets beyond all limits. So a login or a probe passes
/// whatever other strangers at its address hold. The limit on connections bounds the sum.
const GUARANTEED_REQUESTS: usize = 2;
const GUARANTEED_BODY_BYTES: usize = 4 << 10;

/// Something of which the client port has a limited amount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    /// Requests that are answered at once.
    Requests,
    /// Requests beyond the share of their connection, until their response is sent.
    QueuedRequests,
    OperatorRequests,
    /// Streams, and waits for a lock or an election.
    LastingRequests,
    /// Waits for a lock or an election, which outlast their request until they have cleaned up.
    LockWaits,
    /// Targets and headers, beyond what the place of their request covers.
    HeadBytes,
    HttpBodyBytes,
    GrpcBodyBytes,
    WatchStreams,
    Watches,
    WatchKeyBytes,
}

const RESOURCES: usize = Resource::WatchKeyBytes as usize + 1;

impl Resource {
    /// Returns the limit for all clients but strangers.
    fn limit(self, limits: &Limits) -> usize {
        match self {
            Self::Requests | Self::QueuedRequests => limits.max_in_flight,
            Self::OperatorRequests => OPERATOR_PLACES,
            Self::LastingRequests | Self::LockWaits => limits.max_lasting,
            Self::HeadBytes | Self::HttpBodyBytes | Self::GrpcBodyBytes => limits.body_memory_bytes,
            // The node has one limit for all streams, so it must have room for the strangers'.
            Self::WatchStreams => MAX_WATCH_STREAMS - STRANGER_STREAMS,
            Self::Watches => limits.max_watches,
            Self::WatchKeyBytes => limits.watch_key_bytes,
        }
    }

    /// Returns the limit for all strangers. They have watches only if users are turned off while
    /// their stream lasts.
    fn stranger_limit(self, limits: &Limits) -> usize {
        match self {
            Self::Requests => STRANGER_REQUESTS,
            Self::QueuedRequests | Self::OperatorRequests => 0,
            Self::LastingRequests | Self::LockWaits | Self::WatchStreams | Self::Watches => {
                STRANGER_STREAMS
            }
            // One request of the maximum size must fit, also in Base64.
            Self::HeadBytes | Self::HttpBodyBytes | Self::GrpcBodyBytes | Self::WatchKeyBytes => {
                let largest = usize::try_from(limits.max_request_bytes).unwrap_or(usize::MAX);
                STRANGER_BODY_BYTES.max(largest.saturating_mul(2)).min(limits.body_memory_bytes)
            }
        }
    }

    fn guaranteed_to_strangers(self) -> usize {
        match self {
            Self::Requests => GUARANTEED_REQUESTS,
            Self::HttpBodyBytes | Self::GrpcBodyBytes => GUARANTEED_BODY_BYTES,
            _ => 0,
        }
    }
}

/// Amount of each resource that somebody holds.
#[derive(Debug, Default)]
struct Usage([AtomicUsize; RESOURCES]);

/// Holder of a share of the limits.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Owner {
    User(Arc<str>),
    Address(Option<IpAddr>),
    Stranger(Option<IpAddr>),
}

/// Limits of the client port, and their use. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Budget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    limits: Limits,
    used: Usage,
    used_by_strangers: Usage,
    reads: Reads,
    accounts: Registry<Owner, Account>,
}

/// Holdings of one owner, on all its connections.
#[derive(Debug)]
struct Account {
    usage: Usage,
    reads: Reads,
}

/// Clients of one connection. They are kept there, so that a request needs no shared lock.
#[derive(Debug, Default)]
struct ConnectionClients {
    stranger: OnceLock<Client>,
    /// The last client that was no stranger.
    last: Mutex<Option<Client>>,
    /// Usage of all clients but the stranger.
    usage: Arc<Usage>,
}

impl Budget {
    pub(super) fn new(limits: &Limits) -> Self {
        Self(Arc::new(BudgetState {
            limits: limits.clone(),
            used: Usage::default(),
            used_by_strangers: Usage::default(),
            reads: Reads::new(limits),
            accounts: Registry::default(),
        }))
    }

    /// Returns the client for a user on a connection. `user` is `None` while users are off.
    pub(super) fn client(
        &self,
        user: Option<&Arc<str>>,
        origin: Option<Origin>,
        connection: &RequestCount,
    ) -> Client {
        let owner = user.cloned().map_or_else(|| Owner::Address(address(origin)), Owner::User);
        let clients = connection.state::<ConnectionClients>();
        let mut last = clients.last.lock();
        if let Some(client) = last.as_ref().filter(|client| client.0.owner == owner) {
            return client.clone();
        }
        connection.mark_identified();
        last.insert(self.new_client(owner, origin, Arc::clone(&clients.usage))).clone()
    }

    /// Returns the client for the requests of a connection that have no user.
    pub(super) fn stranger(&self, origin: Option<Origin>, connection: &RequestCount) -> Client {
        let create = || self.new_client(Owner::Stranger(address(origin)), origin, Arc::default());
        connection.state::<ConnectionClients>().stranger.get_or_init(create).clone()
    }

    fn new_client(&self, owner: Owner, origin: Option<Origin>, connection: Arc<Usage>) -> Client {
        let open = || Account { usage: Usage::default(), reads: self.0.reads.for_another_client() };
        Client(Arc::new(ClientState {
            account: self.0.accounts.get(owner.clone(), open),
            budget: self.clone(),
            password_turn: Arc::default(),
            owner,
            origin,
            connection,
        }))
    }
}

fn address(origin: Option<Origin>) -> Option<IpAddr> {
    origin.map(|Origin(address)| address_group(address.ip()))
}

/// A client on one connection. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Client(Arc<ClientState>);

#[derive(Debug)]
struct ClientState {
    owner: Owner,
    origin: Option<Origin>,
    budget: Budget,
    account: Arc<Account>,
    connection: Arc<Usage>,
    password_turn: Arc<tokio::sync::Mutex<()>>,
}

/// Error: the client has its share of a resource, or nothing is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Exhausted;

impl Client {
    pub(super) fn is_stranger(&self) -> bool {
        matches!(self.0.owner, Owner::Stranger(_))
    }

    /// Returns whether the client was admitted while users were off.
    pub(super) fn needs_no_user(&self) -> bool {
        matches!(self.0.owner, Owner::Address(_))
    }

    /// Returns the address and the port of the connection.
    pub(super) fn origin(&self) -> Option<Origin> {
        self.0.origin
    }

    /// Returns the address by which the client counts; see [`address_group`].
    pub(super) fn address(&self) -> Option<IpAddr> {
        address(self.0.origin)
    }

    /// Returns the lock that lets this connection have one password hashed at a time.
    pub(super) fn password_turn(&self) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.0.password_turn)
    }

    /// Returns the limits for which this client's reads wait.
    pub(super) fn reads(&self) -> &Reads {
        &self.0.account.reads
    }

    /// Returns an empty reservation, which can grow.
    pub(super) fn reservation(&self, resource: Resource) -> Reservation {
        Reservation { client: self.clone(), resource, amount: 0 }
    }

    /// Reserves an amount of a resource.
    pub(super) fn reserve(
        &self,
        resource: Resource,
        amount: usize,
    ) -> Result<Reservation, Exhausted> {
        let mut reservation = self.reservation(resource);
        reservation.grow(amount)?;
        Ok(reservation)
    }

    /// Reserves the place of a watch whose range has this many bytes.
    pub(super) fn reserve_watch(&self, key_bytes: usize) -> Result<WatchPlace, Exhausted> {
        let watch = self.reserve(Resource::Watches, 1)?;
        Ok([watch, self.reserve(Resource::WatchKeyBytes, key_bytes)?])
    }

    /// Returns the counters of everybody, of the owner and of the connection.
    fn counters(&self, resource: Resource) -> [&AtomicUsize; 3] {
        let ClientState { budget: Budget(budget), account, connection, .. } = &*self.0;
        let total = if self.is_stranger() { &budget.used_by_strangers } else { &budget.used };
        [total, &account.usage, connection].map(|usage| &usage.0[resource as usize])
    }

    /// Returns whether `amount` may be added to these values of the [counters](Self::counters).
    fn may_take(&self, resource: Resource, amount: usize, held: [usize; 3]) -> bool {
        let [total, account, connection] = held;
        let limits = &self.0.budget.0.limits;
        let limit = match self.is_stranger() {
            true if connection + amount <= resource.guaranteed_to_strangers() => return true,
            true => resource.stranger_limit(limits),
            false => resource.limit(limits),
        };
        let free = limit.saturating_sub(total);
        let is_body = matches!(resource, Resource::HttpBodyBytes | Resource::GrpcBodyBytes);
        let is_small_body = is_body && connection + amount <= SMALL_BODY_BYTES;
        let is_within_share = account < free.saturating_mul(CLIENT_FACTOR)
            && connection < free.saturating_mul(CONNECTION_FACTOR);
        amount <= free && (is_within_share || is_small_body)
    }
}

/// Reservations for one watch.
pub(super) type WatchPlace = [Reservation; 2];

/// Amount of a resource that a client holds until this is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    client: Client,
    resource: Resource,
    amount: usize,
}

impl Reservation {
    pub(super) fn amount(&self) -> usize {
        self.amount
    }

    /// Adds to the reservation. A failure leaves it as it was.
    pub(super) fn grow(&mut self, more: usize) -> Result<(), Exhausted> {
        if more == 0 {
            return Ok(());
        }
        // Counting before checking keeps two threads from both taking the last of a resource.
        let counters = self.client.counters(self.resource);
        let held = counters.map(|counter| counter.fetch_add(more, Ordering::Relaxed));
        self.amount += more;
        if self.client.may_take(self.resource, more, held) {
            return Ok(());
        }
        self.shrink_to(self.amount - more);
        Err(Exhausted)
    }

    /// Gives back whatever exceeds `amount`.
    pub(super) fn shrink_to(&mut self, amount: usize) {
        let excess = self.amount.saturating_sub(amount);
        if excess > 0 {
            self.amount = amount;
            for counter in self.client.counters(self.resource) {
                counter.fetch_sub(excess, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
impl Budget {
    /// Returns a client on a new connection from 127.0.0.`host`, while users are off.
    pub(super) fn client_at(&self, host: u8) -> Client {
        self.client(None, Some(Origin(([127, 0, 0, host], 1).into())), &RequestCount::default())
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    fn origin(host: u8) -> Option<Origin> {
        Some(Origin(([127, 0, 0, host], 1).into()))
    }

    fn take_all(client: &Client, resource: Resource) -> Vec<Reservation> {
        from_fn(|| client.reserve(resource, 1).ok()).collect()
    }

    #[test]
    fn a_connection_and_an_address_each_leave_a_part_for_others() {
        let budget = Budget::new(&Limits { max_in_flight: 900, ..Limits::new(1) });
        let first = take_all(&budget.client_at(1), Resource::Requests);
        let more =
            Vec::from_iter((0..9).map(|_| take_all(&budget.client_at(1), Resource::Requests)));
        assert_eq!(first.len(), 720);
        assert_eq!(more.iter().map(Vec::len).sum::<usize>(), 80);
        assert_eq!(take_all(&budget.client_at(2), Resource::Requests).len(), 80);
        drop((first, more));
        assert_eq!(take_all(&budget.client_at(1), Resource::Requests).len(), 720);
    }

    #[test]
    fn a_user_has_one_share_at_all_addresses() {
        let budget = Budget::new(&Limits { max_lasting: 900, ..Limits::new(1) });
        let take = |user: &str, host| {
            let client = budget.client(Some(&user.into()), origin(host), &RequestCount::default());
            take_all(&client, Resource::LastingRequests)
        };
        let held = Vec::from_iter((1..9).map(|host| take("ann", host)));
        assert_eq!(held.iter().map(Vec::len).sum::<usize>(), 800);
        assert_eq!(take("bob", 1).len(), 80);
    }

    #[test]
    fn strangers_take_nothing_from_users_and_each_connection_can_log_in() {
        let budget = Budget::new(&Limits { max_in_flight: 10, ..Limits::new(1) });
        let stranger = |host| budget.stranger(origin(host), &RequestCount::default());
        let held =
            Vec::from_iter((0..99).map(|host| take_all(&stranger(host), Resource::Requests)));
        let count = held.iter().map(Vec::len).sum::<usize>();
        assert!((STRANGER_REQUESTS..STRANGER_REQUESTS + 200).contains(&count), "{count}");
        assert_eq!(take_all(&stranger(0), Resource::Requests).len(), GUARANTEED_REQUESTS);
        assert_eq!(take_all(&budget.client_at(0), Resource::Requests).len(), 8);
    }

    #[test]
    fn a_small_body_passes_although_its_address_has_its_share() {
        let budget = Budget::new(&Limits::new(1));
        let reserve = |bytes| budget.client_at(1).reserve(Resource::HttpBodyBytes, bytes);
        let _large = Vec::from_iter(from_fn(|| reserve(1 << 20).ok()));
        assert!(reserve(SMALL_BODY_BYTES).is_ok() && reserve(SMALL_BODY_BYTES + 1).is_err());
    }

    #[test]
    fn a_refused_growth_keeps_the_reservation() {
        let budget = Budget::new(&Limits { body_memory_bytes: 100, ..Limits::new(1) });
        let mut held = budget.client_at(1).reserve(Resource::HttpBodyBytes, 60).expect("room");
        assert_eq!((held.grow(41), held.amount()), (Err(Exhausted), 60));
        held.shrink_to(10);
        assert!(budget.client_at(2).reserve(Resource::HttpBodyBytes, 91).is_err());
        assert!(budget.client_at(2).reserve(Resource::HttpBodyBytes, 90).is_ok());
    }
}

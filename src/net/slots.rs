//! Limit on the number of connections. When it is reached, idle connections make room for new ones.
//!
//! HTTP allows a server to close a connection without a request at any time. So when all slots are
//! taken, a new connection gets the slot of the one that has been idle for longest. Clients that
//! hold connections without using them cannot keep others out. New connections wait only while
//! every connection has a request in progress, or is so new that it may be about to send one.
//!
//! Busy connections cannot keep other addresses out either. While hardly any connection is idle, the
//! address with the most gives one up for an address that has fewer. A newcomer is idle until it has
//! a request of a user, so strangers can take only those few.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

use super::address_group::address_group;

/// Minimum idle time before a connection has to make room.
const GRACE: Duration = Duration::from_secs(1);

/// Time that a connection has to close after it was told to, before another one is told.
const LEAVE_TIME: Duration = Duration::from_millis(100);

/// Connection slots of one listener. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Slots {
    shared: Arc<SlotTable>,
}

#[derive(Debug)]
struct SlotTable {
    places: Arc<Semaphore>,
    /// Number of idle connections from which on no busy one is evicted.
    enough_idle: usize,
    grace: Duration,
    start: Instant,
    // A lock because each connection has its own task. Held for one insertion or removal, or to
    // find the connection that has to close.
    connections: Mutex<Connections>,
}

/// Connections that can be told to close, ordered by the start of their idle time, or by an earlier
/// time. Requests do not update this order; it is corrected when a connection has to close.
#[derive(Debug, Default)]
struct Connections {
    by_turn: BTreeMap<Turn, Arc<SlotState>>,
    by_address: HashMap<IpAddr, AddressSlots>,
    last_id: u64,
}

/// Connections of one address.
#[derive(Debug)]
struct AddressSlots {
    /// Connections by their id, without those that were evicted.
    open: BTreeMap<u64, Arc<SlotState>>,
    /// Time when one of them last ended by itself, or when the first was accepted.
    last_closed: Instant,
}

/// Nanoseconds since the start, and the connection's id to distinguish equal times.
type Turn = (u64, u64);

/// Slot of one connection, released when dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    shared: Arc<SlotTable>,
    id: u64,
    address: IpAddr,
    slot_state: Arc<SlotState>,
    _place: OwnedSemaphorePermit,
}

#[derive(Debug, Default)]
struct SlotState {
    requests: AtomicUsize,
    /// Number of the requests in spite of which the connection counts as idle.
    expendable: Arc<AtomicUsize>,
    /// Whether the connection has to close even if it is busy.
    is_evicted: AtomicBool,
    /// Time when the last request ended, or when the connection was accepted, in nanoseconds since
    /// the start.
    last_end: AtomicU64,
    /// Time in its [`Turn`]. Changed only under the lock on all connections.
    turn: AtomicU64,
    push: Notify,
}

impl Slots {
    pub(crate) fn new(count: usize) -> Self {
        Self::with_grace(count, GRACE)
    }

    fn with_grace(count: usize, grace: Duration) -> Self {
        Self {
            shared: Arc::new(SlotTable {
                places: Arc::new(Semaphore::new(count)),
                enough_idle: count.div_ceil(16),
                grace,
                start: Instant::now(),
                connections: Mutex::default(),
            }),
        }
    }

    /// Takes a slot for a connection that was already accepted. Waits until one is free.
    pub(crate) async fn take(&self, from: IpAddr) -> Slot {
        let address = address_group(from);
        loop {
            let places = Arc::clone(&self.shared.places);
            if let Ok(place) = Arc::clone(&places).try_acquire_owned() {
                return self.slot(place, address);
            }
            let time_limit = match self.shared.push_out() {
                Ok(()) => LEAVE_TIME,
                Err(_) if self.shared.evict_for(address) => LEAVE_TIME,
                Err(until_next_is_due) => until_next_is_due,
            };
            if let Ok(place) = timeout(time_limit, places.acquire_owned()).await {
                return self.slot(place.expect("the semaphore is never closed"), address);
            }
        }
    }

    /// Returns once a connection from this address waits in vain: no connection is idle, its address
    /// has the most, and none of those has ended for a while.
    pub(crate) async fn stalled(&self, from: IpAddr) {
        let address = address_group(from);
        let is_stalled = || {
            let connections = self.shared.connections.lock();
            let own = connections.by_address.get(&address);
            own.is_some_and(|own| own.last_closed.elapsed() >= 2 * self.shared.grace)
                && connections.crowding(address).is_none()
                && connections.idle().next().is_none()
        };
        while !is_stalled() {
            sleep(LEAVE_TIME).await;
        }
    }

    fn slot(&self, place: OwnedSemaphorePermit, address: IpAddr) -> Slot {
        let slot_state = Arc::new(SlotState::default());
        slot_state.last_end.store(self.shared.now(), Ordering::Relaxed);
        let id = {
            let mut connections = self.shared.connections.lock();
            connections.last_id += 1;
            let id = connections.last_id;
            let first = || AddressSlots { open: BTreeMap::new(), last_closed: Instant::now() };
            let own = connections.by_address.entry(address).or_insert_with(first);
            own.open.insert(id, Arc::clone(&slot_state));
            id
        };
        let slot =
            Slot { shared: Arc::clone(&self.shared), id, address, slot_state, _place: place };
        slot.queue();
        slot
    }
}

impl SlotTable {
    /// Returns the nanoseconds since the start. They suffice for centuries.
    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Tells the connection that has been idle for longest to close, if it was idle long enough.
    /// Otherwise returns the time after which to try again.
    fn push_out(&self) -> Result<(), Duration> {
        let now = self.now();
        let grace = u64::try_from(self.grace.as_nanos()).unwrap_or(u64::MAX);
        let mut connections = self.connections.lock();
        while let Some(first) = connections.by_turn.first_entry() {
            let (turn, id) = *first.key();
            let due = turn.saturating_add(grace);
            if due > now {
                return Err(Duration::from_nanos(due - now));
            }
            let slot_state = first.remove();
            let since = slot_state.idle_since().unwrap_or(now);
            if since == turn {
                slot_state.push.notify_one();
                return Ok(());
            }
            connections.insert((since, id), slot_state);
        }
        Err(self.grace)
    }

    /// Tells the newest connection of an address that crowds out `address` to close, unless enough
    /// connections are idle. Returns whether it did.
    fn evict_for(&self, address: IpAddr) -> bool {
        let mut connections = self.connections.lock();
        if connections.idle().nth(self.enough_idle.saturating_sub(1)).is_some() {
            return false;
        }
        let crowding = connections.crowding(address);
        let slots = crowding.and_then(|crowding| connections.by_address.get_mut(&crowding));
        let Some((_, newest)) = slots.and_then(|slots| slots.open.pop_last()) else { return false };
        newest.is_evicted.store(true, Ordering::Release);
        newest.push.notify_one();
        true
    }
}

impl Connections {
    fn idle(&self) -> impl Iterator<Item = &Arc<SlotState>> {
        let all = self.by_address.values().flat_map(|slots| slots.open.values());
        all.filter(|slot_state| slot_state.idle_since().is_some())
    }

    /// Returns the address with the most connections, if it would have no fewer than `address` after
    /// giving it one.
    fn crowding(&self, address: IpAddr) -> Option<IpAddr> {
        let own = self.by_address.get(&address).map_or(0, |slots| slots.open.len());
        let (largest, slots) = self.by_address.iter().max_by_key(|(_, slots)| slots.open.len())?;
        (slots.open.len() > own + 1).then_some(*largest)
    }

    fn insert(&mut self, turn: Turn, slot_state: Arc<SlotState>) {
        slot_state.turn.store(turn.0, Ordering::Relaxed);
        self.by_turn.insert(turn, slot_state);
    }
}

impl SlotState {
    /// Returns the start of the idle time, or `None` while there is a request.
    fn idle_since(&self) -> Option<u64> {
        let is_idle =
            self.requests.load(Ordering::Acquire) <= self.expendable.load(Ordering::Relaxed);
        is_idle.then(|| self.last_end.load(Ordering::Relaxed))
    }
}

impl Slot {
    /// Records the start of a request.
    pub(crate) fn begin(&self) {
        self.slot_state.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of requests in progress.
    pub(crate) fn requests(&self) -> usize {
        self.slot_state.requests.load(Ordering::Relaxed)
    }

    /// Returns the counter of the requests in spite of which the connection counts as idle.
    pub(crate) fn expendable(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.slot_state.expendable)
    }

    /// Records the end of a request, after its answer was sent. Only a request that is not expendable
    /// renews the grace period, or a stranger could keep its slot by repeating one. So the caller
    /// drops the request's `Expendable` after this call.
    pub(crate) fn end(&self) {
        if self.slot_state.idle_since().is_none() {
            self.slot_state.last_end.store(self.shared.now(), Ordering::Relaxed);
        }
        self.slot_state.requests.fetch_sub(1, Ordering::Release);
    }

    /// Returns once this connection has to close to make room. Ignores the signal if there was a
    /// request since, because its answer may still be on its way.
    pub(crate) async fn pushed_out(&self) {
        loop {
            self.slot_state.push.notified().await;
            let told_by = self.slot_state.turn.load(Ordering::Relaxed);
            let is_evicted = self.slot_state.is_evicted.load(Ordering::Acquire);
            if is_evicted || self.slot_state.idle_since() == Some(told_by) {
                return;
            }
            self.queue();
        }
    }

    /// Adds this connection to those that can be told to close.
    fn queue(&self) {
        let turn = (self.slot_state.last_end.load(Ordering::Relaxed), self.id);
        self.shared.connections.lock().insert(turn, Arc::clone(&self.slot_state));
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut connections = self.shared.connections.lock();
        let turn = self.slot_state.turn.load(Ordering::Relaxed);
        connections.by_turn.remove(&(turn, self.id));
        if let Some(slots) = connections.by_address.get_mut(&self.address) {
            if slots.open.remove(&self.id).is_some() {
                slots.last_closed = Instant::now();
            }
            if slots.open.is_empty() {
                connections.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, pin::pin};

    use super::*;

    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const SOON: Duration = Duration::from_millis(20);
    const SHORT: Duration = Duration::from_millis(1);

    async fn is_pushed_out(slot: &Slot) -> bool {
        timeout(SOON, slot.pushed_out()).await.is_ok()
    }

    #[tokio::test]
    async fn the_longest_idle_connection_is_closed_for_a_new_one() {
        let slots = Slots::with_grace(3, SHORT);
        let (first, second, third) =
            (slots.take(HERE).await, slots.take(HERE).await, slots.take(HERE).await);
        first.begin();
        first.end();
        third.begin();
        let mut newcomer = pin!(slots.take(HERE));
        assert!(timeout(SOON, newcomer.as_mut()).await.is_err(), "none is free yet");
        assert!(is_pushed_out(&second).await);
        assert!(!is_pushed_out(&third).await);
        drop(second);
        let fourth = newcomer.await;
        fourth.begin();
        assert!(!is_pushed_out(&first).await, "one has made room");
    }

    #[tokio::test]
    async fn a_connection_with_a_request_stays_until_that_has_ended() {
        let slots = Slots::with_grace(1, SHORT);
        let only = slots.take(HERE).await;
        only.begin();
        only.begin();
        let mut newcomer = pin!(slots.take(HERE));
        assert!(timeout(SOON, newcomer.as_mut()).await.is_err());
        only.end();
        assert!(timeout(SOON, newcomer.as_mut()).await.is_err());
        assert!(!is_pushed_out(&only).await);
        only.end();
        assert!(timeout(SOON, newcomer.as_mut()).await.is_err());
        assert!(is_pushed_out(&only).await);
        drop(only);
        newcomer.await;
        assert!(slots.shared.connections.lock().by_turn.is_empty());
    }

    #[tokio::test]
    async fn a_connection_that_is_busy_again_is_closed_once_it_is_idle() {
        let slots = Slots::with_grace(1, SHORT);
        let only = slots.take(HERE).await;
        let mut newcomer = pin!(slots.take(HERE));
        assert!(timeout(SOON, newcomer.as_mut()).await.is_err());
        only.begin();
        assert!(slots.shared.connections.lock().by_turn.is_empty(), "it was told");
        assert!(!is_pushed_out(&only).await);
        only.end();
        sleep(2 * SHORT).await;
        assert_eq!(slots.shared.push_out(), Ok(()));
        assert!(is_pushed_out(&only).await);
    }

    #[tokio::test]
    async fn busy_connections_of_one_address_make_room_for_another_address_only() {
        let slots = Slots::with_grace(2, SHORT);
        let first = slots.take(HERE).await;
        let second = slots.take(HERE).await;
        first.begin();
        second.begin();
        assert!(timeout(SOON, slots.take(HERE)).await.is_err());
        assert!(!is_pushed_out(&second).await);
        slots.stalled(HERE).await;
        let mut other = pin!(slots.take(IpAddr::from([127, 0, 0, 2])));
        assert!(timeout(SOON, other.as_mut()).await.is_err());
        assert!(is_pushed_out(&second).await && !is_pushed_out(&first).await);
        drop((second, first));
        drop(other.await);
        assert!(slots.shared.connections.lock().by_address.is_empty());
    }

    #[tokio::test]
    async fn no_busy_connection_is_evicted_while_others_are_idle() {
        let slots = Slots::with_grace(3, Duration::from_hours(1));
        let busy = [slots.take(HERE).await, slots.take(HERE).await];
        busy.iter().for_each(Slot::begin);
        let _silent = slots.take(IpAddr::from([127, 0, 0, 2])).await;
        assert!(timeout(SOON, slots.take(IpAddr::from([127, 0, 0, 3]))).await.is_err());
        assert!(!is_pushed_out(&busy[1]).await);
    }

    #[tokio::test]
    async fn an_expendable_request_does_not_protect_its_connection() {
        let slots = Slots::with_grace(1, SHORT);
        let only = slots.take(HERE).await;
        only.begin();
        only.expendable().fetch_add(1, Ordering::Relaxed);
        let accepted = only.slot_state.idle_since();
        sleep(2 * SHORT).await;
        only.end();
        only.begin();
        assert_eq!(only.slot_state.idle_since(), accepted, "nor does the next one");
        assert!(timeout(SOON, slots.take(HERE)).await.is_err());
        assert!(is_pushed_out(&only).await);
    }

    #[tokio::test]
    async fn a_new_connection_is_not_closed_during_its_grace_period() {
        let slots = Slots::with_grace(1, Duration::from_hours(1));
        let only = slots.take(HERE).await;
        let mut newcomer = pin!(slots.take(HERE));
        assert!(timeout(SOON, newcomer.as_mut()).await.is_err());
        assert!(!is_pushed_out(&only).await);
        drop(only);
        newcomer.await;
    }
}

//! Parameters of a run, drawn from its seed.

use super::dice::Dice;

/// Virtual time in microseconds since the start of the run.
pub type Time = u64;
pub const MS: Time = 1_000;
pub const SECOND: Time = 1_000 * MS;

/// Nominal length of a tick. Each node's clock is off by up to a tenth.
pub const TICK: Time = 100 * MS;
/// Number of ticks without a leader after which a follower starts an election.
pub const ELECTION_TICKS: usize = 10;
/// Nominal election timeout.
pub const ELECTION: Time = ELECTION_TICKS as Time * TICK;
/// Maximum time from the last fault until a write commits.
pub const RECOVERY: Time = 10 * ELECTION;
/// Maximum time from then until all members are equal.
pub const CONVERGENCE: Time = 30 * ELECTION;

/// One run of this many has users.
const USERS_EACH: u64 = 3;

/// One run of this many has members with different leader priorities.
const PRIORITIES_EACH: u64 = 7;

/// Parameters of one run.
#[derive(Debug, Clone)]
pub struct Plan {
    pub founders: u64,
    /// Minimum number of members. None is removed below that.
    pub least_members: usize,
    pub clients: usize,
    pub etcd_clients: usize,
    pub watchers: usize,
    pub keys: u64,
    /// Whether the run has users, and enforces their permissions most of the time.
    pub users: bool,
    /// Maximum pause between two changes of users, roles or permissions.
    pub users_pause: Time,
    /// Leader priorities, which the members take in turn by their ids.
    pub priorities: [u16; 3],
    pub snapshot_count: u64,
    pub max_entry_bytes: usize,
    /// Bytes of durable log entries that a member keeps in memory.
    pub cache_bytes: usize,
    /// Maximum bytes in the queues to the disk and to the state machine.
    pub max_waiting_bytes: usize,
    /// Percentage of faults that are membership changes.
    pub changes: u64,
    /// Percentage of the other faults that are leadership transfers.
    pub transfers: u64,
    /// Share of etcd clients' requests, in permille, that are questions about leases.
    pub lease_questions: u64,
    /// Time during which faults are injected.
    pub chaos: Time,
    /// Maximum pause between two faults.
    pub fault_pause: Time,
    /// Share of messages, in permille, that are lost. `doubled` are sent twice and `held_up` are
    /// delayed for long.
    pub lost: u64,
    pub doubled: u64,
    pub held_up: u64,
    /// Maximum delay of an ordinary message.
    pub delay: Time,
    /// Time that every message takes in addition.
    pub distance: Time,
    /// Maximum service time of an ordinary write.
    pub disk: Time,
    /// Maximum service time of an ordinary apply.
    pub apply: Time,
    /// Maximum pause of a client between two requests.
    pub think: Time,
    /// Maximum pause between two marks.
    pub mark_pause: Time,
}

impl Plan {
    /// Draws a plan. Whether there are users or priorities follows from the seed alone, so that they
    /// leave the other runs as they are.
    pub fn new(seed: u64, dice: &mut Dice) -> Self {
        Self {
            founders: dice.pick(&[1, 2, 3, 3, 3, 3, 5, 5, 5]),
            least_members: dice.pick(&[1, 3, 3]),
            clients: dice.between(2, 8) as usize,
            etcd_clients: dice.between(1, 4) as usize,
            watchers: dice.between(1, 3) as usize,
            keys: dice.between(1, 5),
            users: seed.is_multiple_of(USERS_EACH),
            users_pause: [100 * MS, 500 * MS, 3 * SECOND][(seed / USERS_EACH % 3) as usize],
            priorities: if (seed + 1).is_multiple_of(PRIORITIES_EACH) { [0, 1, 2] } else { [1; 3] },
            snapshot_count: dice.pick(&[8, 30, 100, 400]),
            max_entry_bytes: dice.pick(&[300, 4 << 10, 1 << 20]),
            cache_bytes: dice.pick(&[0, 2 << 10, 64 << 20]),
            max_waiting_bytes: dice.pick(&[400, 2 << 10, 64 << 20]),
            changes: dice.pick(&[5, 15, 50]),
            transfers: dice.pick(&[5, 5, 40]),
            lease_questions: dice.pick(&[300, 600]),
            chaos: dice.between(20, 80) * SECOND,
            fault_pause: dice.pick(&[500, 2_000, 8_000]) * MS,
            lost: dice.pick(&[0, 5, 30, 100]),
            doubled: dice.pick(&[0, 10, 50]),
            held_up: dice.pick(&[0, 5, 50]),
            delay: dice.pick(&[1, 5, 20]) * MS,
            distance: 0,
            disk: dice.pick(&[1, 5, 30]) * MS,
            apply: dice.pick(&[1, 5, 30]) * MS,
            think: dice.pick(&[20, 60, 200]) * MS,
            mark_pause: dice.pick(&[1, 5, 20]) * SECOND,
        }
    }
}

//! Model in which one stream with the real [`Liveness`] meets every pair of faults.
//!
//! Time passes in ticks, and a round trip takes one. The model asks for a new plan only after the
//! events that wake the real connection, so that a missing wake-up shows as a request that waits.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::{HoldUntil, Liveness, Observation, OnStall, Plan};

const TICK: Duration = Duration::from_millis(50);

/// Ticks in an election timeout.
const ELECTION: u32 = 20;

/// Ticks that an attempt to connect takes at most, with the pause after its failure.
const ATTEMPT: u32 = 2 * ELECTION + ELECTION / 10;

/// Fault between the follower and the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// A firewall forgets this connection alone.
    Forgotten,
    /// Requests no longer arrive on this connection, but keep-alives do. Raft's stream reopens.
    OneWayLoss,
    /// Raft's stream breaks and new connections hang, but this one works.
    NoNewConnections,
    /// Nothing arrives for so many ticks. Raft's messages then return before this connection's.
    Cut(u32),
}

const FAULTS: [Fault; 6] = [
    Fault::Forgotten,
    Fault::OneWayLoss,
    Fault::NoNewConnections,
    Fault::Cut(ELECTION / 3),
    Fault::Cut(ELECTION),
    Fault::Cut(3 * ELECTION),
];

/// Part of the mechanism that is switched off, to show that the model misses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Omitted {
    Nothing,
    Timer,
    WakeUp(HoldUntil),
    RaftStream,
    LeaderSilence,
    Frames,
    FailedAttempts,
    Repetition,
}

/// Requests of a run.
#[derive(Debug, Clone, Copy)]
struct Load {
    on_stall: OnStall,
    /// Ticks between two requests.
    period: u32,
    /// Number of unanswered requests that fill a connection.
    capacity: usize,
}

/// The connection that takes requests.
struct Connection {
    liveness: Liveness,
    plan: Option<Plan>,
    /// Ticks at which the unanswered requests were made.
    unanswered: Vec<u32>,
    last_frame: u32,
    /// Tick from which on frames arrive.
    resumes_at: u32,
    loses_requests: bool,
    /// Tick at which the attempt to open a successor began, while one is under way.
    attempt_began: Option<u32>,
}

impl Connection {
    fn new(liveness: Liveness, tick: u32) -> Self {
        Self {
            liveness,
            plan: None,
            unanswered: Vec::new(),
            last_frame: tick,
            resumes_at: tick,
            loses_requests: false,
            attempt_began: None,
        }
    }
}

struct World {
    load: Load,
    omitted: Omitted,
    start: Instant,
    tick: u32,
    connection: Connection,
    /// Ticks at which the queued requests were made.
    queue: VecDeque<u32>,
    leader_heard: u32,
    raft_stream_since: Option<u32>,
    cut_until: u32,
    accepts_connections: bool,
    /// Tick by which every request that was made before it must have left.
    recovery_deadline: u32,
    /// Each fault justifies one successor. That also bounds the replaced connections that drain.
    successors_left: u32,
}

impl World {
    fn new(load: Load, omitted: Omitted) -> Self {
        let start = Instant::now();
        let on_stall = if omitted == Omitted::Repetition { OnStall::Wait } else { load.on_stall };
        let liveness = Liveness::new(TICK * ELECTION, on_stall, start, Some(start));
        Self {
            load,
            omitted,
            start,
            tick: 0,
            connection: Connection::new(liveness, 0),
            queue: VecDeque::new(),
            leader_heard: 0,
            raft_stream_since: Some(0),
            cut_until: 0,
            accepts_connections: true,
            recovery_deadline: 0,
            successors_left: 0,
        }
    }

    fn inject(&mut self, fault: Fault) {
        let connection = &mut self.connection;
        let recovery = match fault {
            Fault::Forgotten => {
                connection.resumes_at = u32::MAX;
                ELECTION
            }
            Fault::OneWayLoss => {
                connection.loses_requests = true;
                self.raft_stream_since = self.accepts_connections.then_some(self.tick);
                ELECTION / 2
            }
            Fault::NoNewConnections => {
                self.accepts_connections = false;
                self.raft_stream_since = None;
                self.load.period + ATTEMPT
            }
            Fault::Cut(ticks) => {
                self.cut_until = self.cut_until.max(self.tick + ticks);
                connection.resumes_at = connection.resumes_at.max(self.tick + 2 * ticks);
                2 * ticks
            }
        };
        self.recovery_deadline = self.recovery_deadline.max(self.tick) + recovery;
        self.successors_left += 1;
    }

    fn observe(&self) -> Observation {
        let at = |tick| self.start + TICK * tick;
        let mut seen = Observation {
            now: at(self.tick),
            leader_heard: at(self.leader_heard),
            raft_stream_since: self.raft_stream_since.map(at),
            has_queued: !self.queue.is_empty(),
            has_unanswered: !self.connection.unanswered.is_empty(),
        };
        match self.omitted {
            Omitted::RaftStream => seen.raft_stream_since = Some(self.start),
            Omitted::LeaderSilence => seen.leader_heard = seen.now,
            _ => {}
        }
        seen
    }

    fn step(&mut self) -> Result<(), &'static str> {
        self.tick += 1;
        self.receive_frames();
        self.finish_attempt()?;
        if self.tick >= self.cut_until {
            self.leader_heard = self.tick;
            self.wake(HoldUntil::RaftMessage);
        }
        if self.tick.is_multiple_of(self.load.period) {
            self.queue.push_back(self.tick);
            self.wake(HoldUntil::Request);
        }
        let now = self.observe().now;
        if self.omitted != Omitted::Timer {
            self.connection.plan.take_if(|plan| plan.review_at.is_some_and(|at| at <= now));
        }
        self.send()?;
        self.check_waits()
    }

    fn wake(&mut self, event: HoldUntil) {
        if self.omitted != Omitted::WakeUp(event) {
            self.connection.plan.take_if(|plan| plan.hold == Some(event));
        }
    }

    fn receive_frames(&mut self) {
        let now = self.observe().now;
        let connection = &mut self.connection;
        let has_answers = !connection.unanswered.is_empty() && !connection.loses_requests;
        let is_keep_alive_due = self.tick >= connection.last_frame + ELECTION / 2;
        if self.tick < connection.resumes_at || !(has_answers || is_keep_alive_due) {
            return;
        }
        if has_answers {
            connection.unanswered.clear();
        }
        if self.omitted != Omitted::Frames {
            connection.liveness.note_frame(now);
        }
        connection.last_frame = self.tick;
        connection.plan = None;
    }

    fn finish_attempt(&mut self) -> Result<(), &'static str> {
        let Some(began) = self.connection.attempt_began else { return Ok(()) };
        if self.accepts_connections && self.tick >= self.cut_until {
            let left = self.successors_left.checked_sub(1);
            self.successors_left = left.ok_or("a connection is replaced without a fault")?;
            let on_stall = self.load.on_stall;
            if on_stall == OnStall::Fail {
                self.queue.extend(&self.connection.unanswered);
            }
            let Observation { now, raft_stream_since, .. } = self.observe();
            let liveness = Liveness::new(TICK * ELECTION, on_stall, now, raft_stream_since);
            self.connection = Connection::new(liveness, self.tick);
        } else if self.tick >= began + ATTEMPT {
            if self.omitted != Omitted::FailedAttempts {
                let seen = self.observe();
                self.connection.liveness.note_failed_attempt(&seen);
            }
            self.connection.attempt_began = None;
            self.connection.plan = None;
        }
        Ok(())
    }

    /// Returns the plan in force. Asks for a new one if an event has ended the last.
    fn plan(&mut self) -> Result<Plan, &'static str> {
        if let Some(plan) = self.connection.plan {
            return Ok(plan);
        }
        let seen = self.observe();
        let plan = self.connection.liveness.plan(&seen);
        if plan.opens_successor && self.connection.attempt_began.replace(self.tick).is_some() {
            return Err("an attempt to connect displaces another");
        }
        if plan.review_at.is_some_and(|at| at <= seen.now) {
            return Err("the timer spins");
        }
        Ok(*self.connection.plan.insert(plan))
    }

    fn send(&mut self) -> Result<(), &'static str> {
        if self.plan()?.hold.is_some() || self.queue.is_empty() || !self.has_room() {
            return Ok(());
        }
        let seen = self.observe();
        if self.connection.liveness.may_send(&seen) {
            if self.tick > self.connection.last_frame + ELECTION {
                return Err("a request takes a silent connection");
            }
            if seen.has_unanswered && self.tick > self.leader_heard + ELECTION / 4 {
                return Err("a further request goes to a silent leader");
            }
            self.connection.unanswered.extend(self.queue.drain(..));
        }
        self.connection.plan = None;
        self.plan().map(drop)
    }

    fn has_room(&self) -> bool {
        self.connection.unanswered.len() < self.load.capacity
    }

    fn check_waits(&self) -> Result<(), &'static str> {
        let connection = &self.connection;
        if !self.queue.is_empty()
            && self.has_room()
            && connection.liveness.may_send(&self.observe())
        {
            return Err("a hold outlasts its cause");
        }
        let is_lost = connection.resumes_at == u32::MAX || connection.loses_requests;
        if is_lost && !self.accepts_connections {
            return Ok(());
        }
        // One round trip opens a connection, and another brings the answer.
        let is_late = |made: &u32| self.tick > self.recovery_deadline.max(*made) + 2;
        if self.queue.iter().any(is_late) {
            return Err("a request waits although the leader can be reached");
        }
        if self.load.on_stall == OnStall::Fail && connection.unanswered.iter().any(is_late) {
            return Err("a request that can be repeated stays unanswered");
        }
        Ok(())
    }
}

/// Runs a stream with these faults, each at its tick. Returns the first broken rule.
fn run(load: Load, faults: [(u32, Fault); 2], omitted: Omitted) -> Option<String> {
    let mut world = World::new(load, omitted);
    (0..20 * ELECTION).find_map(|tick| {
        for (_, fault) in faults.into_iter().filter(|(at, _)| *at == tick) {
            world.inject(fault);
        }
        let rule = world.step().err()?;
        Some(format!("{rule} at tick {}: {load:?}, {faults:?}", world.tick))
    })
}

fn loads() -> Vec<Load> {
    let mut loads = Vec::new();
    for on_stall in [OnStall::Wait, OnStall::Fail] {
        for period in [1, ELECTION / 3, 2 * ELECTION] {
            loads.extend([1, usize::MAX].map(|capacity| Load { on_stall, period, capacity }));
        }
    }
    loads
}

/// Returns every pair of faults: at several moments between two requests, together and apart.
fn schedules() -> Vec<[(u32, Fault); 2]> {
    let gaps = [0, 1, ELECTION / 2, ELECTION, ELECTION + 1, ATTEMPT, 4 * ELECTION];
    let mut schedules = Vec::new();
    for at in (2 * ELECTION..=4 * ELECTION).step_by(13) {
        for first in FAULTS {
            for second in FAULTS {
                schedules.extend(gaps.map(|gap| [(at, first), (at + gap, second)]));
            }
        }
    }
    schedules
}

fn first_failure(omitted: Omitted) -> Option<String> {
    let loads = loads();
    schedules().iter().find_map(|faults| loads.iter().find_map(|load| run(*load, *faults, omitted)))
}

#[test]
fn requests_reach_the_leader_in_time_after_any_two_faults() {
    assert_eq!(first_failure(Omitted::Nothing), None);
}

#[test]
fn every_part_of_the_mechanism_is_needed() {
    for omitted in [
        Omitted::Timer,
        Omitted::WakeUp(HoldUntil::Request),
        Omitted::WakeUp(HoldUntil::RaftMessage),
        Omitted::RaftStream,
        Omitted::LeaderSilence,
        Omitted::Frames,
        Omitted::FailedAttempts,
        Omitted::Repetition,
    ] {
        assert!(first_failure(omitted).is_some(), "{omitted:?}");
    }
}

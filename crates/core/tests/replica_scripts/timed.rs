//! Latency and batching of three replicas in simulated time, over a network and disks that are slow
//! but lose nothing. All times are in microseconds.

use std::{collections::BTreeMap, mem, time::Duration};

use metastore_core::{
    machine::{self, StateMachine},
    proto::{Command, Founder, FoundingRecord, Identity, Put, RequestId, command::Op},
    raftlog::{self, LogWriter, Persist, RaftLog, Recovered},
    replica::{Answer, Effect, Event, Options, Replica},
    storage::memory::MemoryEngine,
};
use raft::eraftpb::{Entry, Message, MessageType};
use slog::{Discard, Logger, o};

const MS: u64 = 1_000;
const LEADER: u64 = 1;
const FOLLOWER: u64 = 2;

/// Time to apply one command.
const APPLY_TIME: u64 = 12;

/// Time in which the client port passes on one answer and takes the next request.
const PORT_TIME: u64 = 25;

enum Step {
    Handle(Event),
    /// Runs the replica because its timer has fired.
    Wake,
    Synced(Vec<Persist>),
    Applied(Vec<Entry>),
}

struct Member {
    replica: Replica<MemoryEngine>,
    machine: StateMachine<MemoryEngine>,
    writer: LogWriter<MemoryEngine>,
    unwritten: Vec<Persist>,
    is_syncing: bool,
    syncs: u64,
    applying_until: u64,
    alarm: u64,
}

impl Member {
    fn found(id: u64, record: &FoundingRecord) -> Self {
        let raft = MemoryEngine::new();
        let state = MemoryEngine::new();
        StateMachine::bootstrap(&state, record).expect("a state");
        let cluster_id = machine::cluster_id(record);
        let identity = Identity { cluster_id, member_id: id, incarnation: id };
        raftlog::found(&raft, &identity, &raftlog::state_dir(1)).expect("a log");
        let recovered = Recovered::read(&raft).expect("a log");
        let machine = StateMachine::open(state).expect("a state");
        let applied = machine.position();
        let conf_state = machine::conf_state(&machine.members());
        let log = RaftLog::open(raft.clone(), &recovered, conf_state, &applied).expect("a log");
        let options = Options::new(id, id, id);
        let logger = Logger::root(Discard, o!());
        let replica =
            Replica::new(options, log, applied, machine.members(), machine.alarms(), logger);
        Self {
            replica: replica.expect("a replica"),
            machine,
            writer: LogWriter::new(raft, &recovered),
            unwritten: Vec::new(),
            is_syncing: false,
            syncs: 0,
            applying_until: 0,
            alarm: 0,
        }
    }
}

#[derive(Default)]
struct Cluster {
    round_trip: u64,
    sync: u64,
    /// Whether the replicas never learn the time, so that no pause ends.
    is_timeless: bool,
    now: u64,
    members: BTreeMap<u64, Member>,
    /// Steps and their members, by time and order of creation.
    steps: BTreeMap<(u64, u64), (u64, Step)>,
    sequence: u64,
    begun: BTreeMap<u64, u64>,
    put_times: Vec<u64>,
    read_times: Vec<u64>,
    /// Number of puts that still follow the answer to another.
    further_puts: u64,
    port_busy_until: u64,
}

impl Cluster {
    fn new(round_trip: u64, sync: u64) -> Self {
        let founder = |id| Founder { id, peer_url: format!("n{id}"), incarnation: id };
        let record = FoundingRecord { founders: (1..=3).map(founder).collect() };
        let members = (1..=3).map(|id| (id, Member::found(id, &record))).collect();
        let mut cluster = Self { round_trip, sync, members, ..Self::default() };
        let mut campaign = Message { from: FOLLOWER, to: LEADER, term: 1, ..Message::default() };
        campaign.set_msg_type(MessageType::MsgTimeoutNow);
        cluster.schedule(0, LEADER, Step::Handle(Event::Message(Box::new(campaign))));
        cluster.run();
        cluster
    }

    fn schedule(&mut self, time: u64, member: u64, step: Step) {
        self.sequence += 1;
        self.steps.insert((time, self.sequence), (member, step));
    }

    fn begin(&mut self, time: u64, member: u64) -> RequestId {
        self.sequence += 1;
        self.begun.insert(self.sequence, time);
        RequestId { member, nonce: member, sequence: self.sequence }
    }

    fn put(&mut self, time: u64, member: u64) {
        let op = Some(Op::Put(Put { key: "key".into(), ..Put::default() }));
        let command = Command { id: Some(self.begin(time, member)), op, caller: None };
        if member == LEADER {
            self.schedule(time, LEADER, Step::Handle(Event::Propose(command)));
        } else {
            let forwarded = Step::Handle(Event::ProposeFor(member, command));
            self.schedule(time + self.round_trip / 2, LEADER, forwarded);
        }
    }

    fn put_steadily(&mut self, member: u64, interval: u64, count: u64) {
        (0..count).for_each(|turn| self.put(self.now + turn * interval, member));
    }

    fn read_steadily(&mut self, member: u64, interval: u64, count: u64) {
        for time in (0..count).map(|turn| self.now + turn * interval).collect::<Vec<_>>() {
            let id = self.begin(time, member);
            self.schedule(time, member, Step::Handle(Event::Read(id)));
        }
    }

    /// Runs until every request is answered.
    fn run(&mut self) {
        while let Some(((time, _), (id, step))) = self.steps.pop_first() {
            self.now = time;
            let event = self.complete(id, step);
            let member = self.members.get_mut(&id).expect("a member");
            let mut effects = Vec::new();
            let clock = (!self.is_timeless).then(|| Event::Time(Duration::from_micros(time)));
            for event in event.into_iter().chain(clock) {
                member.replica.handle(event, &mut effects).expect("no failure");
            }
            member.replica.flush(&mut effects).expect("no failure");
            // Timers have a resolution of one millisecond.
            let held_until = member.replica.held_until().filter(|_| !self.is_timeless);
            let alarm = held_until.map(|end| (end.as_micros() as u64).next_multiple_of(MS));
            if let Some(alarm) = alarm.filter(|at| mem::replace(&mut member.alarm, *at) != *at) {
                self.schedule(alarm, id, Step::Wake);
            }
            effects.into_iter().for_each(|effect| self.perform(id, effect));
            self.start_sync(id);
        }
        assert_eq!(self.begun, BTreeMap::new(), "requests without an answer");
    }

    /// Does the work of a step, and returns the event for the replica.
    fn complete(&mut self, id: u64, step: Step) -> Option<Event> {
        let member = self.members.get_mut(&id).expect("a member");
        match step {
            Step::Handle(event) => Some(event),
            Step::Wake => None,
            Step::Synced(group) => {
                member.writer.write(&group).expect("a write");
                member.is_syncing = false;
                group.last().map(|persist| Event::Persisted(persist.number))
            }
            Step::Applied(entries) => {
                let batch = member.machine.apply(&entries).expect("valid entries");
                let outcomes = batch.entries.iter().flat_map(|entry| &entry.outcomes);
                for (request, _) in outcomes.filter(|(request, _)| request.member == id) {
                    self.put_answered(request);
                }
                Some(Event::Applied(batch))
            }
        }
    }

    fn put_answered(&mut self, request: &RequestId) {
        self.put_times.extend(self.begun.remove(&request.sequence).map(|begun| self.now - begun));
        if self.further_puts > 0 {
            self.further_puts -= 1;
            self.port_busy_until = self.port_busy_until.max(self.now) + PORT_TIME;
            self.put(self.port_busy_until, request.member);
        }
    }

    fn perform(&mut self, id: u64, effect: Effect) {
        let member = self.members.get_mut(&id).expect("a member");
        match effect {
            Effect::Send(message) => {
                let to = message.to;
                let arrival = Step::Handle(Event::Message(Box::new(message)));
                self.schedule(self.now + self.round_trip / 2, to, arrival);
            }
            Effect::Persist(persist) => member.unwritten.push(persist),
            Effect::Apply(entries) => {
                let payloads = entries.iter().filter(|entry| !entry.data.is_empty());
                let commands = payloads.map(|entry| {
                    let payload = machine::command::decode_payload(entry.data.clone());
                    payload.expect("a payload").commands.len() as u64
                });
                let end = member.applying_until.max(self.now) + commands.sum::<u64>() * APPLY_TIME;
                member.applying_until = end;
                self.schedule(end, id, Step::Applied(entries));
            }
            Effect::Answer(request, Answer::Readable) => {
                let begun = self.begun.remove(&request.sequence);
                self.read_times.extend(begun.map(|begun| self.now - begun));
            }
            _ => {}
        }
    }

    fn start_sync(&mut self, id: u64) {
        let member = self.members.get_mut(&id).expect("a member");
        if !member.is_syncing && !member.unwritten.is_empty() {
            member.is_syncing = true;
            member.syncs += 1;
            let group = mem::take(&mut member.unwritten);
            self.schedule(self.now + self.sync, id, Step::Synced(group));
        }
    }

    /// Runs 256 clients that each wait for their answer.
    fn run_clients(&mut self, member: u64) {
        self.further_puts = 3_000;
        self.put_steadily(member, PORT_TIME, 256);
        self.run();
    }
}

fn longest(times: &[u64]) -> u64 {
    times.iter().copied().max().expect("requests were answered")
}

#[test]
fn a_steady_put_takes_one_round_trip_at_the_leader_and_two_at_a_follower() {
    // In the last row, each put in an entry of its own would exceed raft's appends in flight.
    let rows = [(50 * MS, 500, 5 * MS), (5 * MS, 500, MS), (80 * MS, 100, 300)];
    for (round_trip, sync, interval) in rows {
        for (member, trips) in [(LEADER, 1), (FOLLOWER, 2)] {
            let mut cluster = Cluster::new(round_trip, sync);
            cluster.put_steadily(member, interval, 3 * round_trip / interval);
            cluster.run();
            let aim = (trips * round_trip + sync) * 105 / 100;
            let time = longest(&cluster.put_times);
            assert!(time <= aim, "{time} µs at member {member}, round trip {round_trip}");
        }
    }
}

#[test]
fn many_clients_of_a_distant_follower_wait_for_two_round_trips() {
    let mut cluster = Cluster::new(50 * MS, 500);
    cluster.run_clients(FOLLOWER);
    let mean = cluster.put_times.iter().sum::<u64>() / cluster.put_times.len() as u64;
    assert!(mean <= 105 * MS, "{mean} µs");
}

#[test]
fn many_clients_of_near_members_share_as_many_syncs_as_with_an_unlimited_wait() {
    for (round_trip, sync) in [(100, 200), (1_000, 200), (100, 2_000)] {
        let syncs = |is_timeless| {
            let mut cluster = Cluster { is_timeless, ..Cluster::new(round_trip, sync) };
            cluster.run_clients(LEADER);
            cluster.members[&LEADER].syncs
        };
        let limited = syncs(false);
        let unlimited = syncs(true);
        assert!(limited * 100 <= unlimited * 105, "{limited} syncs instead of {unlimited}");
    }
}

#[test]
fn a_read_beside_puts_waits_for_no_sync() {
    for member in [LEADER, FOLLOWER] {
        let mut cluster = Cluster::new(200, 5 * MS);
        cluster.put_steadily(LEADER, MS, 100);
        cluster.read_steadily(member, 700, 140);
        cluster.run();
        let time = longest(&cluster.read_times);
        assert!(time < MS, "{time} µs at member {member}");
    }
}

#[test]
fn a_steady_read_waits_for_no_earlier_round() {
    for (member, trips) in [(LEADER, 1), (FOLLOWER, 2)] {
        let mut cluster = Cluster::new(50 * MS, 500);
        // Tells the followers the commit index.
        cluster.put_steadily(member, 0, 1);
        cluster.run();
        cluster.read_steadily(member, MS, 200);
        cluster.run();
        let time = longest(&cluster.read_times);
        assert!(time <= trips * 50 * MS + 3 * MS, "{time} µs at member {member}");
    }
}

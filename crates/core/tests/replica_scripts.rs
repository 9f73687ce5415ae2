//! Golden scripts of the replica: the effects of each step in a small cluster.
//! `UPDATE_GOLDENFILES=1` rewrites the expected output, which must then be reviewed.
//!
//! Nothing happens by itself. Messages wait in the network, and writes and applies wait in each
//! node's queues, until a command moves them. A replica is flushed after every event, unless the
//! command is tagged `[and]`. The flush then comes with the node's next event, as for events that
//! arrive together.

#[path = "replica_scripts/cluster.rs"]
mod cluster;
#[path = "replica_scripts/older_copies.rs"]
mod older_copies;
#[path = "replica_scripts/show.rs"]
mod show;
#[path = "replica_scripts/timed.rs"]
mod timed;

use std::{error::Error, path::Path, time::Duration};

use cluster::{Cluster, Which};
use goldenscript::Context;
use metastore_core::{
    proto::{
        AddMember, BindIncarnation, LogPosition, PromoteMember, PublishMember, Put, RemoveMember,
        RevokeLease, SetAlarm, command::Op, etcdserverpb::AlarmType,
    },
    raftlog::Space,
    replica::{Event, Options},
};
use protobuf::ProtobufEnum as _;
use raft::eraftpb::{Entry, Message, MessageType};
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// Directory of the scripts, relative to this crate.
const SCRIPTS: &str = "tests/scripts/replica";

/// Generates a test for each named script.
macro_rules! scripts {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                let path = Path::new(SCRIPTS).join(stringify!($name));
                goldenscript::run(&mut Runner::default(), path).expect("a script that runs");
            }
        )*

        #[test]
        fn every_script_is_run() {
            let mut run = vec![$(stringify!($name).to_owned()),*];
            let dir = std::fs::read_dir(SCRIPTS).expect("the scripts are there");
            let name = |file: std::io::Result<std::fs::DirEntry>| {
                file.expect("a readable directory").file_name().to_string_lossy().into_owned()
            };
            let mut present: Vec<String> = dir.map(name).collect();
            run.sort_unstable();
            present.sort_unstable();
            assert_eq!(run, present);
        }
    };
}

scripts! {
    accused
    announce
    append
    apply_stall
    batching
    came_back
    cancel
    catching_up
    disk_stall
    election
    failover
    failover_of_five
    false_alarm
    forwarding
    joining_voter
    learner
    long_apply
    malformed
    membership
    overload
    overwritten
    priority
    priority_zero
    reads
    remove_leader
    remove_member
    renewals
    restart
    retention
    shorten
    single_voter
    slow_disk
    snapshot
    snapshot_dropped
    snapshot_in_flight
    spoken
    stop
    transfer
    unhealthy
    witness
}

#[derive(goldenscript::Command)]
enum Step {
    /// Bootstraps a cluster and starts its nodes. Example: cluster nodes=3
    Cluster {
        #[arg(key)]
        nodes: u64,
        #[arg(key)]
        snapshot_count: Option<u64>,
        #[arg(key)]
        catchup_entries: Option<u64>,
        #[arg(key)]
        backlog_mib: Option<u64>,
    },
    /// Starts nodes 1, 2, … again with these leader priorities. Example: priorities 1 2 0
    Priorities(Vec<u16>),
    /// Starts a node that has no data yet. Adding it to the cluster is a separate step.
    Join(u64),
    /// Advances a node's clock. Example: tick 1 10
    Tick(u64, Option<u64>),
    /// Advances a node's clock until the node sends or writes something.
    Campaign(u64),
    /// Sends the node an `Announce` event, which comes a moment after the last other event.
    Announce(u64),
    /// Proposes commands that arrive together. Example: put 1 a=1 b=2
    Put {
        node: u64,
        #[arg(key, many)]
        pairs: Vec<(String, String)>,
    },
    /// Proposes commands that another node forwarded. Example: pass 1 2 a=1
    Pass {
        node: u64,
        asker: u64,
        #[arg(key, many)]
        pairs: Vec<(String, String)>,
    },
    /// Proposes an incompressible value of this many MiB.
    Fill {
        node: u64,
        key: String,
        mib: usize,
    },
    /// Requests reads that arrive together.
    Read(u64, Option<u64>),
    /// Proposes to revoke a lease.
    Revoke(u64, i64),
    /// Renews leases without a wait for the state machine. Example: renew 1 7 8
    Renew(u64, #[arg(optional)] Vec<i64>),
    /// Adds a member through the node named first. Example: add 1 4 learner=true
    Add {
        node: u64,
        member: u64,
        #[arg(key, optional)]
        learner: bool,
    },
    Bind(u64, u64),
    Publish(u64, u64),
    Promote(u64, u64),
    Remove(u64, u64),
    /// Asks a node to transfer leadership to a member. Example: transfer 1 2
    Transfer(u64, u64),
    /// Cancels a request, because its client no longer waits. Example: cancel 1 w1
    Cancel(u64, String),
    /// Raises the CORRUPT alarm for a member. Example: accuse 1 3
    Accuse(u64, u64),
    /// Disarms the CORRUPT alarm of a member.
    Clear(u64, u64),
    /// Tells a node the newest protocol version that a member speaks. Example: speaks 1 3 2
    Speaks(u64, u64, u32),
    /// Tells a node that the port of a member refuses connections. Example: refused 2 1
    Refused(u64, u64),
    /// Runs all nodes for some election timeouts. In each, the syncs of nodes 1, 2, … take the
    /// given milliseconds. Prints only the log. Example: syncs 10 40 1 1
    Syncs(u64, Vec<u64>),
    /// Runs these nodes for some election timeouts. Prints only the log. Example: rounds 10 1 3
    Rounds(u64, Vec<u64>),
    /// Tells the node that its process was asked to stop.
    Stop(u64),
    /// Lets the log thread write and confirm all queued writes, or this many.
    Persist(u64, Option<usize>),
    /// Lets the apply thread do all queued tasks, or this many.
    Apply(u64, Option<usize>),
    /// Makes the state durable and tells the replica.
    Durable(u64),
    /// Tells the replica the MiB of its state and of the free disk space. Example: space 1 100 5000
    Space(u64, u64, u64),
    /// Tells the replica that the snapshot it made was deleted.
    Spare(u64),
    /// Delivers messages. Example: deliver Append from=1 to=2 count=1
    Deliver {
        kind: Option<String>,
        #[arg(key)]
        from: Option<u64>,
        #[arg(key)]
        to: Option<u64>,
        #[arg(key)]
        count: Option<usize>,
        /// Number of matching messages that the delivered ones overtake.
        #[arg(key, optional)]
        skip: usize,
        /// Whether the messages also stay in the network, for a later delivery.
        #[arg(key, optional)]
        twice: bool,
    },
    /// Drops messages.
    Drop {
        kind: Option<String>,
        #[arg(key)]
        from: Option<u64>,
        #[arg(key)]
        to: Option<u64>,
        #[arg(key)]
        count: Option<usize>,
    },
    /// Delivers a message that no replica sent. Positions are index@term. Example: forge Append
    /// from=2 to=1 term=3 at=4@2 entries="5@2,6@3" commit=4
    Forge {
        kind: String,
        #[arg(key)]
        from: u64,
        #[arg(key)]
        to: u64,
        #[arg(key, optional)]
        term: u64,
        #[arg(key)]
        at: Option<String>,
        #[arg(key)]
        entries: Option<String>,
        #[arg(key, optional)]
        commit: u64,
    },
    /// Writes, applies, delivers and announces until nothing is left, between these nodes or all.
    Stabilize(#[arg(optional)] Vec<u64>),
    /// Simulates a power loss, which loses all unsynced writes.
    Crash(u64),
    /// Ends the process at once. All its writes survive.
    Kill(u64),
    Start(u64),
    Get(u64, String),
    Status(#[arg(optional)] Vec<u64>),
}

type Answer<T = ()> = Result<T, Box<dyn Error>>;

#[derive(Default)]
struct Runner {
    cluster: Cluster,
}

impl goldenscript::Runner for Runner {
    type Command = Step;

    fn run(&mut self, step: &Step, context: &Context) -> Answer<String> {
        self.cluster.together = context.tags.contains("and");
        self.run_step(step)?;
        Ok(std::mem::take(&mut self.cluster.out))
    }
}

impl Runner {
    fn run_step(&mut self, step: &Step) -> Answer {
        let cluster = &mut self.cluster;
        match step {
            Step::Cluster { nodes, snapshot_count, catchup_entries, backlog_mib } => {
                let max_backlog_bytes = backlog_mib.map(|mib| mib << 20);
                cluster.found(*nodes, *snapshot_count, *catchup_entries, max_backlog_bytes)
            }
            Step::Priorities(priorities) => cluster.set_priorities(priorities),
            Step::Join(node) => cluster.join(*node),
            Step::Tick(node, times) => {
                (0..times.unwrap_or(1)).try_for_each(|_| cluster.handle(*node, Event::Tick))
            }
            Step::Announce(node) => cluster.handle(*node, Event::Announce),
            Step::Campaign(node) => cluster.campaign(*node),
            Step::Read(node, count) => cluster.read(*node, count.unwrap_or(1)),
            Step::Transfer(node, to) => cluster.transfer(*node, *to),
            Step::Renew(node, leases) => cluster.renew(*node, leases),
            Step::Cancel(node, name) => cluster.cancel(*node, name),
            Step::Speaks(node, member, newest) => {
                cluster.handle(*node, Event::Speaks { member: *member, newest: *newest })
            }
            Step::Refused(node, member) => cluster.handle(*node, Event::PortRefused(*member)),
            Step::Syncs(rounds, millis) => {
                let nodes: Vec<u64> = (1..=millis.len() as u64).collect();
                self.run_rounds(*rounds, &nodes, millis)
            }
            Step::Rounds(rounds, nodes) => self.run_rounds(*rounds, nodes, &[]),
            Step::Stop(node) => cluster.handle(*node, Event::StepDown),
            Step::Persist(node, count) => cluster.persist(*node, count.unwrap_or(usize::MAX)),
            Step::Apply(node, count) => cluster.apply(*node, count.unwrap_or(usize::MAX)),
            Step::Durable(node) => cluster.make_durable(*node),
            Step::Space(node, state, free) => {
                let space = Space { state_bytes: state << 20, free_bytes: free << 20 };
                cluster.handle(*node, Event::Measured(space))
            }
            Step::Spare(node) => cluster.handle(*node, Event::SnapshotDropped),
            Step::Deliver { kind, from, to, count, skip, twice } => {
                let which = which(kind, *from, *to, *count)?;
                cluster.deliver(&Which { skip: *skip, ..which }, *twice)
            }
            Step::Drop { kind, from, to, count } => cluster.lose(&which(kind, *from, *to, *count)?),
            Step::Stabilize(nodes) => cluster.stabilize(nodes),
            Step::Crash(node) => cluster.crash(*node, false),
            Step::Kill(node) => cluster.crash(*node, true),
            Step::Start(node) => cluster.start(*node),
            Step::Get(node, key) => cluster.get(*node, key),
            Step::Status(nodes) => cluster.status(nodes),
            _ => self.send(step),
        }
    }

    fn run_rounds(&mut self, rounds: u64, nodes: &[u64], millis: &[u64]) -> Answer {
        let cluster = &mut self.cluster;
        for _ in 0..rounds * Options::new(1, 1, 1).election_ticks as u64 {
            for (at, node) in nodes.iter().enumerate() {
                if let Some(took) = millis.get(at) {
                    cluster.handle(*node, Event::Synced(Duration::from_millis(*took)))?;
                }
                cluster.handle(*node, Event::Tick)?;
            }
            cluster.stabilize(&[])?;
        }
        let lines = cluster.out.split_inclusive('\n');
        cluster.out = lines.filter(|line| line.contains(" log: ")).collect();
        Ok(())
    }

    /// Runs the steps that build a command or a message.
    fn send(&mut self, step: &Step) -> Answer {
        let cluster = &mut self.cluster;
        let (node, op) = match step {
            Step::Put { node, pairs } => {
                let puts = pairs.iter().map(|(key, value)| put(key, value.as_bytes()));
                return cluster.propose(*node, "w", puts);
            }
            Step::Pass { node, asker, pairs } => {
                let puts = pairs.iter().map(|(key, value)| put(key, value.as_bytes()));
                return cluster.propose_for(*node, *asker, puts);
            }
            Step::Fill { node, key, mib } => {
                let mut value = vec![0; mib << 20];
                ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut value);
                return cluster.propose(*node, "w", [put(key, &value)]);
            }
            Step::Add { node, member, learner } => {
                let add = AddMember {
                    id: *member,
                    peer_url: format!("n{member}"),
                    promote_when_caught_up: !learner,
                    more_peer_urls: Vec::new(),
                };
                (node, Op::AddMember(add))
            }
            Step::Bind(node, id) => {
                let incarnation = cluster::incarnation(*id);
                (node, Op::BindIncarnation(BindIncarnation { id: *id, incarnation }))
            }
            Step::Publish(node, id) => {
                (node, Op::PublishMember(PublishMember { id: *id, ..Default::default() }))
            }
            Step::Promote(node, id) => (node, Op::PromoteMember(PromoteMember { id: *id })),
            Step::Remove(node, id) => (node, Op::RemoveMember(RemoveMember { id: *id })),
            Step::Revoke(node, id) => (node, Op::RevokeLease(RevokeLease { id: *id })),
            Step::Accuse(node, id) => (node, corrupt(*id, true)),
            Step::Clear(node, id) => (node, corrupt(*id, false)),
            Step::Forge { kind, from, to, term, at, entries, commit } => {
                let mut message = Message { from: *from, to: *to, term: *term, ..<_>::default() };
                let at = at.as_deref().map_or(Ok(LogPosition::default()), position)?;
                (message.index, message.log_term, message.commit) = (at.index, at.term, *commit);
                message.set_msg_type(message_type(kind)?);
                let names = entries.as_deref().unwrap_or_default().split_terminator(',');
                for place in names.map(position) {
                    let LogPosition { index, term } = place?;
                    message.mut_entries().push(Entry { index, term, ..Entry::default() });
                }
                return cluster.handle(*to, Event::Message(Box::new(message)));
            }
            _ => return Err("not a step".into()),
        };
        cluster.propose(*node, "m", [op])
    }
}

fn put(key: &str, value: &[u8]) -> Op {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    Op::Put(Put { key, value, condition: None, ..Put::default() })
}

fn corrupt(member: u64, active: bool) -> Op {
    Op::SetAlarm(SetAlarm { member, alarm: AlarmType::Corrupt.into(), active })
}

fn which(
    kind: &Option<String>,
    from: Option<u64>,
    to: Option<u64>,
    count: Option<usize>,
) -> Answer<Which> {
    let kind = kind.as_deref().map(message_type).transpose()?;
    Ok(Which { kind, from, to, skip: 0, count: count.unwrap_or(usize::MAX) })
}

/// Returns the message type of this name, which is raft's name without "Msg".
fn message_type(name: &str) -> Answer<MessageType> {
    let kinds = (0..).map_while(MessageType::from_i32);
    let mut named = kinds.filter(|kind| format!("{kind:?}") == format!("Msg{name}"));
    named.next().ok_or_else(|| format!("there are no {name} messages").into())
}

/// Parses index@term.
fn position(text: &str) -> Answer<LogPosition> {
    let (index, term) = text.split_once('@').ok_or("a position is index@term")?;
    Ok(LogPosition { index: index.parse()?, term: term.parse()? })
}

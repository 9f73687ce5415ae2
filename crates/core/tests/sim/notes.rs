//! Trace entries for events and writes, which also go into the hash of the trace.

use metastore_core::{raftlog::Persist, replica::Event};

use super::sim::Sim;

/// Records an event that a replica is about to handle.
pub fn event(sim: &mut Sim, node: u64, event: &Event) {
    match event {
        Event::Message(m) => {
            let kind = m.get_msg_type();
            let numbers = [
                m.from,
                kind as u64,
                m.term,
                m.log_term,
                m.index,
                m.commit,
                m.entries.len() as u64,
                u64::from(m.reject),
                m.reject_hint,
                m.get_snapshot().get_metadata().index,
            ];
            sim.note("message", node, &numbers, || format!("{kind:?}"));
        }
        Event::SnapshotDropped => sim.note("snapshot dropped", node, &[], String::new),
        Event::Announce => sim.note("announce", node, &[], String::new),
        Event::Tick => sim.note("tick", node, &[], String::new),
        Event::Durable(index) => sim.note("durable", node, &[*index], String::new),
        Event::Persisted(number) => sim.note("persisted", node, &[*number], String::new),
        Event::Propose(command) | Event::ProposeFor(_, command) => {
            let sequence = command.id.map_or(0, |id| id.sequence);
            sim.note("propose", node, &[sequence], || format!("{:?}", command.op));
        }
        Event::Read(id) | Event::ReadKeys(id) => {
            sim.note("read", node, &[id.sequence], String::new)
        }
        Event::Renew(id, ids) => sim.note("renew", node, &[id.sequence], || format!("{ids:?}")),
        Event::Cancel(id) => sim.note("cancel", node, &[id.sequence], String::new),
        Event::Unreachable(to) => sim.note("unreachable", node, &[*to], String::new),
        Event::PortRefused(of) => sim.note("port refused", node, &[*of], String::new),
        Event::Synced(took) => sim.note("synced", node, &[took.as_micros() as u64], String::new),
        Event::Speaks { member, newest } => {
            sim.note("speaks", node, &[*member, u64::from(*newest)], String::new);
        }
        Event::TransferLeader(id, to) => {
            sim.note("transfer leader", node, &[id.sequence, *to], String::new);
        }
        Event::SnapshotSent { to, position, success } => {
            let numbers = [*to, position.index, u64::from(*success)];
            sim.note("snapshot sent", node, &numbers, String::new);
        }
        Event::Applied(_)
        | Event::Restored(_)
        | Event::SnapshotMade(_)
        | Event::Measured(_)
        | Event::Archived(_)
        | Event::StepDown
        | Event::Time(_)
        | Event::WallClock(_)
        | Event::Suspend(_)
        | Event::PollPassed(_) => {
            sim.note("event", node, &[], || format!("{event:?}").chars().take(60).collect());
        }
    }
}

/// Records a write that raft ordered.
pub fn persist(sim: &mut Sim, node: u64, persist: &Persist) {
    let hard = persist.hard_state.clone().unwrap_or_default();
    let numbers = [
        persist.number,
        hard.term,
        hard.vote,
        hard.commit,
        persist.install.map_or(0, |position| position.index),
        persist.entries.first().map_or(0, |entry| entry.index),
        persist.entries.len() as u64,
        persist.compact.map_or(0, |position| position.index),
        u64::from(persist.sync),
    ];
    sim.note("persist", node, &numbers, String::new);
}

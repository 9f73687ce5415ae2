//! Fuzzes a running member with raft messages.

use metastore::{
    error::Fatal,
    proto::{AddMember, Command, Put, RemoveMember, RequestId, command::Op},
    replica::{Event, validate},
};
use protobuf::Message as _;
use raft::eraftpb::Message;

use super::SET_ASIDE_BYTES;
use crate::{
    dice::Dice,
    mutate::mutate,
    raft_message::{Standing, encoded, message},
    rig::{Disk, Rig, Trouble},
    run::{Decoder, Verdict, within},
};

/// Memory limit for a member that stores little, and for the messages that each byte of a script
/// can cause.
pub const MEMORY: (usize, usize) = (1024, SET_ASIDE_BYTES + (4 << 20));

/// Approximate length of a script, in bytes.
const TAPE_BYTES: usize = 2_000;

/// Maximum number of steps in a script.
const MAX_STEPS: u64 = 60;

/// Number of ticks after which a follower without a leader starts an election.
const LONG_TICKS: u64 = 20;

/// Decoder that runs scripts. Each byte selects what happens to a member next. Messages of its
/// peers match the member's raft state, or nearly so.
pub struct Messages {
    /// Disks of members in clusters of one, two and three, and of one that has just joined.
    disks: Vec<Disk>,
}

impl Messages {
    /// Creates the disks from which members start.
    ///
    /// # Errors
    /// When the disks cannot be created.
    pub fn new() -> Result<Self, Fatal> {
        let mut disks: Vec<Disk> = (1..=3).map(Disk::found).collect::<Result<_, _>>()?;
        disks.push(Disk::join()?);
        Ok(Self { disks })
    }
}

impl Decoder for Messages {
    fn name(&self) -> &'static str {
        "messages"
    }

    fn input(&mut self, dice: &mut Dice) -> Vec<u8> {
        // Also generates short scripts of a few messages, none of which may be valid.
        let most = if dice.percent(30) { 40 } else { TAPE_BYTES };
        let length = dice.index(most);
        dice.noise(length)
    }

    /// Accepts an input when at least one message of a peer was valid.
    fn read(&mut self, input: &[u8]) -> Result<Verdict, String> {
        let dice = &mut Dice::of_tape(input);
        let disk = dice.pick(&self.disks).copy();
        let accepted = within(input.len(), MEMORY, || script(dice, disk))?;
        let accepted = accepted.map_err(|trouble| trouble.to_string())?;
        Ok(if accepted { Verdict::Accepted } else { Verdict::Refused })
    }
}

/// Runs a script to its end. Returns whether a message of a peer was valid.
fn script(dice: &mut Dice, disk: Disk) -> Result<bool, Trouble> {
    let mut rig = Rig::start(disk)?;
    let mut accepted = false;
    for sequence in 0..MAX_STEPS {
        if dice.is_spent() || rig.is_stopped {
            break;
        }
        accepted |= step(dice, &mut rig, sequence)?;
    }
    if !rig.is_stopped {
        rig.settle()?;
    }
    Ok(accepted)
}

/// Runs one step. Returns whether it was a valid message of a peer.
fn step(dice: &mut Dice, rig: &mut Rig, sequence: u64) -> Result<bool, Trouble> {
    match dice.below(20) {
        0 => rig.handle(Event::Tick)?,
        1 => {
            for _ in 0..LONG_TICKS {
                rig.handle(Event::Tick)?;
            }
        }
        2 => rig.write()?,
        3 => drop(rig.apply()?),
        4 | 5 => rig.settle()?,
        6 => {
            let id = Some(RequestId { member: 1, nonce: 7, sequence });
            let op = Some(op(dice));
            rig.handle(Event::Propose(Command { id, op, caller: None }))?;
        }
        7 => {
            let id = RequestId { member: 1, nonce: 7, sequence };
            let event = match dice.below(3) {
                0 => Event::TransferLeader(id, 1 + dice.below(4)),
                _ => Event::Read(id),
            };
            rig.handle(event)?;
        }
        8 => rig.end_transfers(dice.percent(50))?,
        9 if dice.percent(50) => rig.handle(Event::PortRefused(1 + dice.below(4)))?,
        9 => rig.handle(Event::Unreachable(1 + dice.below(4)))?,
        _ => return peer(dice, rig),
    }
    Ok(false)
}

fn op(dice: &mut Dice) -> Op {
    let id = 2 + dice.below(4);
    match dice.below(4) {
        0 => {
            let peer_url = format!("http://h:{id}");
            Op::AddMember(AddMember {
                id,
                peer_url,
                promote_when_caught_up: dice.percent(50),
                more_peer_urls: Vec::new(),
            })
        }
        1 => Op::RemoveMember(RemoveMember { id: 1 + dice.below(4) }),
        _ => Op::Put(Put { key: "k".into(), value: "v".into(), ..Put::default() }),
    }
}

/// Sends a peer's message to the member. Returns whether the message was valid.
fn peer(dice: &mut Dice, rig: &mut Rig) -> Result<bool, Trouble> {
    let status = rig.status();
    let standing =
        Standing { term: status.role.term, last: status.last_index, commit: status.commit_index };
    let mut given = message(dice, standing);
    if dice.percent(15) {
        let mut bytes = encoded(&given);
        let other = encoded(&message(dice, standing));
        mutate(dice, &mut bytes, &other);
        let Ok(damaged) = Message::parse_from_bytes(&bytes) else { return Ok(false) };
        given = damaged;
    }
    let passes = validate::message(&given, 1).is_ok();
    rig.step(given)?;
    Ok(passes)
}

//! Encoding of log entries: commands in a versioned payload.
//!
//! The data of a normal entry is a [`Payload`] of any number of commands, which may be
//! compressed. The context of a configuration-change entry is a [`Payload`] of exactly one command.
//! Raft reads that entry's data; the state machine ignores the data and executes the command in the
//! context.
//!
//! A committed entry that cannot be decoded stops the node. If the node skipped the entry or a part
//! of it, its state would diverge from members that can decode it. The leader prevents this case:
//! [`version_of`] tells which members know a command.

mod compression;

use bytes::{Buf, Bytes};
use prost::Message;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

pub use compression::payload_bytes;

use super::txn;
use crate::{
    error::Fatal,
    proto::{Command, Payload, command::Op, etcdserverpb::request_op::Request, replicate::Change},
    version::{AUTH, NAMES, PROTOCOL, REPLICATION, STAMPS},
};

/// Newest payload version that this program reads: the protocol version of the newest command it
/// knows.
pub const PAYLOAD_VERSION: u32 = PROTOCOL.newest();

/// Maximum bytes of a payload. Peers exchange entries in frames of at most 64 MiB, so a larger
/// payload cannot have been replicated.
pub const MAX_PAYLOAD_BYTES: usize = 64 << 20;

/// Returns the protocol version that introduced a command. Members with an older protocol do not
/// know the command. If a command has a newer field, and the field is set, this is the version of
/// the field, so that no older member applies the command with the default instead.
pub fn version_of(command: &Command) -> u32 {
    let version = version_of_op(command.op.as_ref());
    if command.caller.is_some() { version.max(AUTH) } else { version }
}

fn version_of_op(op: Option<&Op>) -> u32 {
    match op {
        None => PROTOCOL.newest(),
        Some(Op::AddMember(add)) if !add.more_peer_urls.is_empty() => NAMES,
        Some(Op::SetPeerUrl(set)) if !set.more_peer_urls.is_empty() => NAMES,
        Some(Op::PublishMember(_) | Op::SetDowngrade(_)) => NAMES,
        Some(
            Op::Put(_)
            | Op::Delete(_)
            | Op::BindIncarnation(_)
            | Op::SetClientUrl(_)
            | Op::SetPeerUrl(_)
            | Op::AddMember(_)
            | Op::PromoteMember(_)
            | Op::RemoveMember(_)
            | Op::PutRequest(_)
            | Op::DeleteRange(_)
            | Op::Txn(_)
            | Op::Compact(_)
            | Op::GrantLease(_)
            | Op::RevokeLease(_)
            | Op::ExpireLeases(_)
            | Op::RenewLeases(_)
            | Op::CheckpointLeases(_)
            | Op::SetAlarm(_),
        ) => 1,
        Some(Op::CheckState(_)) => 2,
        Some(Op::ChangeAuth(_) | Op::GrantToken(_)) => AUTH,
        Some(Op::Replicate(_) | Op::SetRole(_)) => REPLICATION,
    }
}

/// Encodes commands as the data of a normal entry, with the lowest version that supports them all.
/// The caller keeps the sum of their sizes well below [`MAX_PAYLOAD_BYTES`].
pub fn encode_payload(commands: Vec<Command>) -> Vec<u8> {
    encode_payload_from(PROTOCOL.oldest(), commands)
}

/// Like [`encode_payload`], with this version at least. Every member must support it: from
/// [`APART`](crate::version::APART) on, the version also determines how changes are stored.
pub fn encode_payload_from(version: u32, commands: Vec<Command>) -> Vec<u8> {
    encode_payload_at(version, 0, commands)
}

/// Like [`encode_payload_from`], with the leader's Unix time in milliseconds if the version has one.
pub fn encode_payload_at(version: u32, time_ms: u64, commands: Vec<Command>) -> Vec<u8> {
    let version = commands.iter().map(version_of).fold(version, u32::max);
    let time_ms = if version >= STAMPS { time_ms } else { 0 };
    let count = commands.len();
    compression::compress(Payload { version, commands, time_ms }.encode_to_vec(), version, count)
}

/// Decodes the data of a normal entry. If the data is `Bytes` and not compressed, the commands
/// share its memory.
///
/// # Errors
/// When the data is larger than [`MAX_PAYLOAD_BYTES`], is no payload, has a newer version, or holds
/// an operation or a field that this program does not know.
pub fn decode_payload(mut data: impl Buf) -> Result<Payload, Fatal> {
    decode_with_size(data.copy_to_bytes(data.remaining())).map(|(payload, _)| payload)
}

/// Like [`decode_payload`]. Also returns the size of the payload without compression.
pub(super) fn decode_with_size(data: Bytes) -> Result<(Payload, usize), Fatal> {
    let data = compression::decompress(data)?;
    let size = data.len();
    if size > MAX_PAYLOAD_BYTES {
        return Err(Fatal::corrupt(format!("a payload of {size} bytes is too large")));
    }
    let payload = Payload::decode(data)
        .map_err(|cause| Fatal::corrupt(format!("a payload cannot be decoded: {cause}")))?;
    if !(1..=PAYLOAD_VERSION).contains(&payload.version) {
        let version = payload.version;
        return Err(too_new(&format!(
            "a payload has version {version}, this program reads version {PAYLOAD_VERSION}"
        )));
    }
    if payload.commands.iter().any(|command| command.op.is_none()) {
        return Err(too_new("a payload contains an operation unknown to this program"));
    }
    // Decoding skips unknown fields, so only the length reveals them.
    if payload.encoded_len() != size {
        return Err(too_new("a payload contains a field unknown to this program"));
    }
    Ok((payload, size))
}

/// Encodes one command as the context of a configuration-change entry.
pub fn encode_command(command: &Command) -> Vec<u8> {
    encode_payload(vec![command.clone()])
}

/// Decodes the context of a configuration-change entry.
///
/// # Errors
/// As [`decode_payload`], and when there is not exactly one command.
pub fn decode_command(context: impl Buf) -> Result<Command, Fatal> {
    let mut commands = decode_payload(context)?.commands;
    match (commands.pop(), commands.len()) {
        (Some(command), 0) => Ok(command),
        (_, rest) => Err(Fatal::corrupt(format!(
            "a configuration change holds {} commands instead of one",
            if rest == 0 { 0 } else { rest + 1 }
        ))),
    }
}

/// Returns whether every member can apply the command: it has a request id and an operation that
/// this program knows. No other command may be proposed.
pub fn is_complete(command: &Command) -> bool {
    command.id.is_some() && command.op.is_some()
}

/// Returns whether a command may delete any number of keys. Such a command must be the last one of
/// its log entry, because the deletion of many keys is deferred until after all others.
pub fn may_delete_many(command: &Command) -> bool {
    fn has_range(request: &Request) -> bool {
        match request {
            Request::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
            Request::RequestTxn(txn) => txn::operations(txn).any(has_range),
            Request::RequestRange(_) | Request::RequestPut(_) => false,
        }
    }
    match &command.op {
        Some(Op::DeleteRange(delete)) => !delete.range_end.is_empty(),
        Some(Op::Txn(request)) => txn::operations(request).any(has_range),
        Some(Op::RevokeLease(_) | Op::ExpireLeases(_)) => true,
        Some(Op::Replicate(replicate)) => matches!(replicate.change, Some(Change::Install(_))),
        _ => false,
    }
}

/// Returns whether a command works for a client: on keys, leases, users or roles. Members and operators
/// issue the other commands.
pub fn is_of_clients(op: &Op) -> bool {
    match op {
        Op::Put(_)
        | Op::Delete(_)
        | Op::PutRequest(_)
        | Op::DeleteRange(_)
        | Op::Txn(_)
        | Op::Compact(_)
        | Op::GrantLease(_)
        | Op::RevokeLease(_)
        | Op::ChangeAuth(_)
        | Op::GrantToken(_) => true,
        Op::ExpireLeases(_)
        | Op::RenewLeases(_)
        | Op::CheckpointLeases(_)
        | Op::SetAlarm(_)
        | Op::CheckState(_)
        | Op::BindIncarnation(_)
        | Op::SetClientUrl(_)
        | Op::SetPeerUrl(_)
        | Op::AddMember(_)
        | Op::PromoteMember(_)
        | Op::PublishMember(_)
        | Op::SetDowngrade(_)
        | Op::Replicate(_)
        | Op::SetRole(_)
        | Op::RemoveMember(_) => false,
    }
}

/// Returns whether a read-only cluster refuses a command: it changes keys, history, leases or users.
/// A login does not, and operators need one to make the cluster writable again.
pub fn is_write(op: &Op) -> bool {
    match op {
        Op::GrantToken(_) => false,
        Op::ExpireLeases(_) => !mutant!(StandbyEndsLease),
        Op::CheckpointLeases(_) => true,
        op => is_of_clients(op),
    }
}

/// Returns the configuration change that a command requests from raft, or `None` if the command
/// belongs in a normal entry. It is always a single change without joint consensus, and a new
/// member always joins as a learner.
pub fn conf_change(command: &Command) -> Option<ConfChangeV2> {
    let (id, kind) = match command.op.as_ref()? {
        Op::AddMember(add) => (add.id, ConfChangeType::AddLearnerNode),
        Op::PromoteMember(promote) => (promote.id, ConfChangeType::AddNode),
        Op::RemoveMember(remove) => (remove.id, ConfChangeType::RemoveNode),
        _ => return None,
    };
    let mut single = ConfChangeSingle::default();
    single.set_node_id(id);
    single.set_change_type(kind);
    let mut change = ConfChangeV2::default();
    change.set_transition(ConfChangeTransition::Auto);
    change.mut_changes().push(single);
    Some(change)
}

fn too_new(what: &str) -> Fatal {
    Fatal::new(what, "run the version of metastore that the other members run")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{AddMember, CheckState, PromoteMember, Put, RemoveMember, RequestId};

    fn command(op: Op) -> Command {
        Command {
            id: Some(RequestId { member: 1, nonce: 2, sequence: 3 }),
            op: Some(op),
            caller: None,
        }
    }

    fn put(key: &'static [u8], value: &'static [u8]) -> Command {
        command(Op::Put(Put {
            key: key.into(),
            value: value.into(),
            condition: None,
            ..Put::default()
        }))
    }

    #[test]
    fn commands_survive_the_round_trip_with_any_bytes() {
        let commands = vec![put(b"a", b""), put(b"\xff\x00\xfe", b"\x80"), put(b"", b"x")];
        let payload = decode_payload(&encode_payload(commands.clone())[..]).unwrap();
        assert_eq!(payload.commands, commands);
        assert_eq!(decode_command(&encode_command(&commands[1])[..]).unwrap(), commands[1]);
    }

    #[test]
    fn the_payload_encoding_is_stable() {
        let bytes = encode_payload(vec![put(b"k", b"v")]);
        let expected =
            b"\x08\x01\x12\x10\x0a\x06\x08\x01\x10\x02\x18\x03\x12\x06\x0a\x01k\x12\x01v";
        assert_eq!(bytes, expected);
    }

    #[test]
    fn an_envelope_has_the_version_of_its_newest_command() {
        let mark = command(Op::CheckState(CheckState {}));
        for (commands, version) in [
            (vec![put(b"k", b"v")], 1),
            (vec![mark.clone()], 2),
            (vec![put(b"k", b"v"), mark.clone(), put(b"k", b"w")], 2),
        ] {
            let bytes = encode_payload(commands.clone());
            assert_eq!(
                decode_payload(&bytes[..]).unwrap(),
                Payload { version, commands, time_ms: 0 }
            );
        }
    }

    #[test]
    fn an_unsupported_payload_version_stops_the_node_and_is_named() {
        for version in [0, PAYLOAD_VERSION + 1, u32::MAX] {
            let bytes =
                Payload { version, commands: vec![put(b"a", b"b")], time_ms: 0 }.encode_to_vec();
            let fatal = decode_payload(&bytes[..]).unwrap_err();
            assert!(fatal.what.contains(&format!("version {version}, ")), "{fatal}");
            assert!(fatal.remedy.contains("run the version"), "{fatal}");
        }
    }

    #[test]
    fn an_unknown_operation_stops_the_node() {
        // Field 99 of `Command`, as a newer program might write it.
        let bytes = b"\x08\x01\x12\x05\x9a\x06\x02hi";
        assert!(
            decode_payload(&bytes[..])
                .unwrap_err()
                .what
                .contains("an operation unknown to this program")
        );
    }

    #[test]
    fn an_unknown_field_stops_the_node_wherever_it_is() {
        let whole = put(b"k", b"v");
        let Some(Op::Put(op)) = &whole.op else { unreachable!("it is a put") };
        let id = whole.id.expect("it has an id").encode_to_vec();
        // Field 99, a number, appended to a put, to a command and to a payload.
        let field = b"\x98\x06\x07";
        let nested = |tag: u8, content: &[u8]| {
            [&[tag, u8::try_from(content.len()).expect("small")], content].concat()
        };
        let command =
            |op: &[u8], more: &[u8]| [nested(0x0a, &id), nested(0x12, op), more.to_vec()].concat();
        let payload = |command: &[u8], more: &[u8]| {
            [b"\x08\x01".to_vec(), nested(0x12, command), more.to_vec()].concat()
        };
        let op = op.encode_to_vec();
        let read = decode_payload(&payload(&command(&op, b""), b"")[..]).unwrap();
        assert_eq!(read.commands, [whole]);
        let newer_op = [&op[..], field].concat();
        for bytes in [
            payload(&command(&newer_op, b""), b""),
            payload(&command(&op, field), b""),
            payload(&command(&op, b""), field),
        ] {
            let fatal = decode_payload(&bytes[..]).unwrap_err();
            assert!(fatal.what.contains("a field unknown to this program"), "{fatal}");
        }
    }

    #[test]
    fn damaged_data_stops_the_node() {
        let bytes = encode_payload(vec![put(b"key", b"value")]);
        for length in 1..bytes.len() {
            // A cut directly after the version leaves a valid, empty payload.
            assert_eq!(decode_payload(&bytes[..length]).is_ok(), length == 2, "at {length}");
        }
        assert!(decode_payload(&b"\xff\xff\xff"[..]).is_err());
        let huge = vec![0; MAX_PAYLOAD_BYTES + 1];
        assert!(decode_payload(&huge[..]).unwrap_err().what.contains("too large"));
    }

    #[test]
    fn a_configuration_change_holds_exactly_one_command() {
        for (count, commands) in [(0, vec![]), (2, vec![put(b"a", b""), put(b"b", b"")])] {
            let fatal = decode_command(&encode_payload(commands)[..]).unwrap_err();
            assert!(fatal.what.contains(&format!("holds {count} commands")), "{fatal}");
        }
    }

    #[test]
    fn only_a_command_with_an_id_and_an_operation_is_complete() {
        let whole = put(b"a", b"");
        assert!(is_complete(&whole));
        assert!(!is_complete(&Command { id: None, ..whole.clone() }));
        assert!(!is_complete(&Command { op: None, ..whole }));
    }

    #[test]
    fn configuration_changes_are_simple_and_add_learners() {
        let add = AddMember {
            id: 4,
            peer_url: "http://d:1".into(),
            promote_when_caught_up: true,
            more_peer_urls: Vec::new(),
        };
        for (op, id, kind) in [
            (Op::AddMember(add), 4, ConfChangeType::AddLearnerNode),
            (Op::PromoteMember(PromoteMember { id: 5 }), 5, ConfChangeType::AddNode),
            (Op::RemoveMember(RemoveMember { id: 6 }), 6, ConfChangeType::RemoveNode),
        ] {
            let change = conf_change(&command(op)).unwrap();
            assert_eq!(change.enter_joint(), None);
            assert!(!change.leave_joint());
            assert_eq!(change.get_changes().len(), 1);
            assert_eq!(change.get_changes()[0].get_node_id(), id);
            assert_eq!(change.get_changes()[0].get_change_type(), kind);
        }
        assert!(conf_change(&put(b"a", b"b")).is_none());
    }
}

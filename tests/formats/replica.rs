//! Samples of what a replica stores and sends: entries, raft's messages, watermarks and snapshots.

use std::{path::Path, sync::Arc, time::Duration};

use axum::{Router, body, extract::Request, routing::post};
use bytes::{Bytes, BytesMut};
use metastore::{
    machine::command,
    proto::{AddMember, Command, LogPosition, SnapshotFile, SnapshotHeader, command::Op},
    raftlog::{Recovered, Watermark},
    storage::keys,
    transport::{PeerClient, frame, snapshot},
};
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeV2, ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot,
};

use super::samples::{Sample, id, identity, same, sample};

pub async fn samples() -> Vec<Sample> {
    let mut all = raft_messages();
    all.extend(watermark());
    all.push(transfer().await);
    all
}

/// Returns a sample of a raft message that is stored as it is.
fn of_raft<M: protobuf::Message + PartialEq>(name: &str, meant: M) -> Sample {
    sample(name, meant.write_to_bytes().expect("encodable"), move |bytes| {
        same(&M::parse_from_bytes(bytes).map_err(|error| error.to_string())?, &meant)
    })
}

fn entry(kind: EntryType) -> Entry {
    let add = AddMember {
        id: 4,
        peer_url: "http://d:1".to_owned(),
        promote_when_caught_up: true,
        more_peer_urls: Vec::new(),
    };
    let command = Command { id: Some(id()), op: Some(Op::AddMember(add)), caller: None };
    let mut entry = Entry::default();
    entry.set_entry_type(kind);
    (entry.index, entry.term) = (500, 6);
    if kind == EntryType::EntryConfChangeV2 {
        let change: ConfChangeV2 = command::conf_change(&command).expect("one of the members");
        entry.data = change.write_to_bytes().expect("encodable").into();
        entry.context = command::encode_command(&command).into();
    } else {
        entry.data = command::encode_payload(vec![command]).into();
    }
    entry
}

fn from_one_to_two(kind: MessageType) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    (message.from, message.to, message.term) = (1, 2, 6);
    (message.log_term, message.index, message.commit) = (5, 499, 498);
    message
}

fn snapshot_message() -> Message {
    let conf_state = ConfState { voters: vec![1], learners: vec![2], ..ConfState::default() };
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.set_conf_state(conf_state);
    (metadata.index, metadata.term) = (499, 5);
    let mut message = from_one_to_two(MessageType::MsgSnapshot);
    message.set_snapshot(snapshot);
    message
}

/// Returns samples of raft messages in frames, and of the parts that are stored.
fn raft_messages() -> Vec<Sample> {
    let mut append = from_one_to_two(MessageType::MsgAppend);
    append.mut_entries().push(entry(EntryType::EntryNormal));
    append.mut_entries().push(entry(EntryType::EntryConfChangeV2));
    let mut rejection = from_one_to_two(MessageType::MsgAppendResponse);
    rejection.reject = true;
    rejection.reject_hint = 450;
    let mut read = from_one_to_two(MessageType::MsgReadIndex);
    read.mut_entries().push(entry(EntryType::EntryNormal));
    let frames = [
        ("append", append),
        ("rejection", rejection),
        ("vote", from_one_to_two(MessageType::MsgRequestPreVote)),
        ("heartbeat", from_one_to_two(MessageType::MsgHeartbeat)),
        ("read", read),
    ];
    let mut all: Vec<Sample> =
        frames.into_iter().map(|(name, meant)| framed(name, meant)).collect();
    let mut hard_state = HardState::default();
    (hard_state.term, hard_state.vote, hard_state.commit) = (6, 2, 498);
    all.push(of_raft("stored hard state", hard_state));
    all.push(of_raft("stored entry", entry(EntryType::EntryNormal)));
    all.push(of_raft("stored change of members", entry(EntryType::EntryConfChangeV2)));
    all.push(sample("frame keep-alive", frame::KEEP_ALIVE, |bytes| {
        same(&bytes, &&frame::KEEP_ALIVE[..])
    }));
    all
}

fn framed(name: &str, meant: Message) -> Sample {
    let mut buffer = BytesMut::new();
    frame::encode(&meant, &mut buffer).expect("small");
    sample(format!("frame {name}"), buffer, move |bytes| {
        let (head, content) = bytes.split_first_chunk::<4>().ok_or("it has no length")?;
        same(&(u32::from_be_bytes(*head) as usize), &content.len())?;
        same(&frame::decode(content).map_err(|error| error.to_string())?, &meant)
    })
}

/// Returns samples of both files of a watermark.
fn watermark() -> Vec<Sample> {
    let synced = Recovered {
        hard_state: {
            let mut hard_state = HardState::default();
            (hard_state.term, hard_state.vote) = (6, 2);
            hard_state
        },
        last: LogPosition { index: 500, term: 6 },
        ..Recovered::default()
    };
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut mark = Watermark::open(dir.path().join("watermark"), &Recovered::default())
        .expect("a new watermark");
    mark.advance(&synced.hard_state, synced.last).expect("a disk that works");
    mark.synced(synced.last).expect("a disk that works");
    let of_file = |file: &'static str| {
        let bytes = std::fs::read(dir.path().join(file)).expect("it was just written");
        let synced = synced.clone();
        sample(format!("file {file}"), bytes, move |bytes| {
            let dir = tempfile::tempdir().expect("a temporary directory");
            std::fs::write(dir.path().join(file), bytes).expect("a disk that works");
            let path = dir.path().join("watermark");
            Watermark::check(&path, &synced).map_err(|fatal| fatal.to_string())?;
            let mut behind = synced.clone();
            behind.last.index -= 1;
            match Watermark::check(&path, &behind) {
                Err(fatal) if fatal.to_string().contains("behind its own watermark") => Ok(()),
                other => Err(format!("a log that lost its end: {other:?}")),
            }
        })
    };
    vec![of_file("watermark"), of_file("watermark-log")]
}

/// Returns a sample of a whole snapshot transfer.
async fn transfer() -> Sample {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for (name, content) in [("000007.sst", &b"table"[..]), ("CURRENT", b"MANIFEST-000005\n")] {
        std::fs::write(dir.path().join(name), content).expect("a disk that works");
    }
    let body = sent(dir.path()).await;
    sample("snapshot transfer", body, |bytes| {
        let (head, rest) = bytes.split_first_chunk::<4>().ok_or("it has no length")?;
        let (header, files) = rest
            .split_at_checked(u32::from_be_bytes(*head) as usize)
            .ok_or("it ends within its header")?;
        let header: SnapshotHeader =
            prost::Message::decode(header).map_err(|error| error.to_string())?;
        let file = |name: &str, size| SnapshotFile { name: name.to_owned(), size };
        same(&header.files, &vec![file("000007.sst", 5), file("CURRENT", 16)])?;
        let message = frame::decode(&header.message).map_err(|error| error.to_string())?;
        same(&message, &snapshot_message())?;
        same(&(&files[..5], files.len()), &(&b"table"[..], 5 + 32 + 16 + 32))
    })
}

/// Returns the body of the request that sends the snapshot in `dir`.
async fn sent(dir: &Path) -> Vec<u8> {
    let received = Arc::new(Mutex::new(Bytes::new()));
    let keep = Arc::clone(&received);
    let take = move |request: Request| async move {
        let body = body::to_bytes(request.into_body(), 1 << 20).await.expect("a whole body");
        *keep.lock() = body;
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let router = Router::new().route("/raft/snapshot", post(take));
    let server = tokio::spawn(async move { axum::serve(listener, router).await });
    let client = PeerClient::new(Duration::from_secs(20)).expect("a client");
    let transfer = snapshot::Transfer {
        url,
        identity: identity(),
        message: snapshot_message(),
        format: keys::STATE_FORMAT_VERSION,
        dir: dir.to_owned(),
        // The directory holds no database, which an unset flag would have verified.
        sound: Arc::new(true.into()),
        sent: snapshot::SentHashes::default(),
        rate: 0,
    };
    snapshot::send(&client, transfer).await.expect("a receiver that takes it");
    server.abort();
    received.lock().to_vec()
}

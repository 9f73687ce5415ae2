//! Tests of transferring snapshot images between members.

mod resuming;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use prost::Message as _;
use protobuf::Message as _;
use sha2::{Digest as _, Sha256};

use super::*;
use crate::{
    proto::{SnapshotFile, SnapshotHeader},
    storage::{
        Batch, DiskSpace, Engine as _, Family,
        keys::STATE_FORMAT_VERSION,
        rocks::{Budget, Image, Kind, RocksEngine},
        sums,
    },
    transport::snapshot::{self, SendError, Transfer},
};

/// Returns members 1 and 2 of a cluster of three, so that a test can send requests as another leader.
fn pair_of_three() -> (Node, Node) {
    let mut nodes = nodes(3);
    (nodes.remove(0), nodes.remove(0))
}

fn snapshot_message(from: u64, to: u64) -> Message {
    let mut message = heartbeat(from, to, 0);
    message.set_msg_type(MessageType::MsgSnapshot);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (42, 3);
    message
}

const FILES: [(&str, usize); 4] =
    [("000009.sst", 3 << 20), ("000010.sst", (256 << 10) + 1), ("CURRENT", 16), ("EMPTY", 0)];

fn content(name: &str, size: usize) -> Vec<u8> {
    name.bytes().cycle().take(size).collect()
}

pub(super) fn image() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, size) in FILES {
        fs::write(dir.path().join(name), content(name, size)).expect("writable");
    }
    dir
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).expect("readable").next().is_none()
}

/// Waits until a member has finished with the transfer that it was receiving. Asks as member 3,
/// because a request of the sender would end that transfer.
async fn until_idle(node: &Node) {
    loop {
        let answer = node.post("/raft/snapshot/kept", 3).send().await.expect("an answer");
        if answer.status() != StatusCode::CONFLICT {
            assert_eq!(answer.status(), StatusCode::OK);
            answer.bytes().await.expect("a whole list");
            return;
        }
    }
}

async fn send(from: &Node, to: &Node, dir: &Path) -> Result<(), String> {
    send_inspected(from, to, dir, &Arc::new(AtomicBool::new(true))).await.map_err(|failure| {
        let SendError::Failed(why) = failure else { panic!("{failure:?}") };
        why
    })
}

async fn send_inspected(
    from: &Node,
    to: &Node,
    dir: &Path,
    sound: &Arc<AtomicBool>,
) -> Result<(), SendError> {
    let transfer = Transfer { sound: Arc::clone(sound), ..transfer_of(from, to, dir) };
    snapshot::send(&client(), transfer).await
}

pub(super) fn transfer_of(from: &Node, to: &Node, dir: &Path) -> Transfer {
    Transfer {
        url: to.url.clone(),
        identity: identity(from.id),
        message: snapshot_message(from.id, to.id),
        format: 2,
        dir: dir.to_owned(),
        sound: Arc::new(AtomicBool::new(true)),
        sent: snapshot::SentHashes::default(),
        rate: 0,
    }
}

/// Returns a checkpoint of a database, and its largest file.
fn checkpoint() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = RocksEngine::open(&dir.path().join("db"), Kind::State, &Budget::default());
    let (engine, mut batch) = (engine.expect("a database"), Batch::default());
    for number in 0..2000_u64 {
        let value: Vec<u8> = std::iter::repeat_with(rand::random).take(1000).collect();
        batch.put(Family::Current, number.to_be_bytes().to_vec(), value);
    }
    engine.write(batch, false).expect("written");
    engine.checkpoint(&dir.path().join("image")).expect("made");
    let files = fs::read_dir(dir.path().join("image")).expect("readable");
    let files = files.map(|file| file.expect("readable").path());
    let largest = files.max_by_key(|file| fs::metadata(file).expect("there").len());
    (dir, largest.expect("not empty"))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_arrives_whole_with_its_message() {
    let (one, mut two) = pair_of_three();
    let image = image();
    let leftover = two.snapshot_dir.path().join("recv-42-3-1");
    fs::create_dir(&leftover).expect("writable");
    fs::write(leftover.join("CURRENT"), b"of an earlier attempt").expect("writable");

    send(&one, &two, image.path()).await.expect("confirmed");
    let (message, dir) = two.snapshots.recv().await.expect("taken over");
    assert_eq!(message, snapshot_message(1, 2));
    assert_eq!(dir, leftover);
    // One more file has the hashes of the others, for a start after a crash.
    assert_eq!(fs::read_dir(&dir).expect("readable").count(), FILES.len() + 1);
    for (name, size) in FILES {
        assert_eq!(fs::read(dir.join(name)).expect("there"), content(name, size), "{name}");
    }
    sums::verify_sums(&dir).expect("what was received");
    fs::write(dir.join(FILES[0].0), b"damaged").expect("writable");
    let damage = sums::verify_sums(&dir).expect_err("damage");
    assert!(damage.what.contains(FILES[0].0), "{damage}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sending_a_damaged_checkpoint_fails() {
    let (one, mut two) = pair_of_three();
    let (dir, table) = checkpoint();
    let (image, sound) = (dir.path().join("image"), Arc::default());
    let content = fs::read(&table).expect("readable");
    let mut damaged = content.clone();
    damaged[content.len() / 2] ^= 1;

    fs::write(&table, damaged).expect("writable");
    let failure = send_inspected(&one, &two, &image, &sound).await.expect_err("damaged");
    assert!(matches!(failure, SendError::Damaged(_)), "{failure:?}");
    assert!(!sound.load(Ordering::Relaxed));
    until_idle(&two).await;
    assert!(two.snapshots.try_recv().is_err(), "it was taken over");

    fs::write(&table, content).expect("writable");
    send_inspected(&one, &two, &image, &sound).await.expect("confirmed");
    assert!(sound.load(Ordering::Relaxed), "the next transfer need not look again");
    let (_, received) = two.snapshots.recv().await.expect("taken over");
    Image::open(&received).and_then(|image| image.inspect()?.finish()).expect("sound");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_the_receiver_refuses_is_removed() {
    let (one, two) = pair_of_three();
    *two.service.refuse_snapshots.lock() = true;
    let failure = send(&one, &two, image().path()).await.expect_err("refused");
    assert!(failure.contains("not now"), "{failure}");
    assert!(is_empty(two.snapshot_dir.path()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receiver_that_cannot_store_says_so() {
    let (one, two) = pair_of_three();
    fs::remove_dir(two.snapshot_dir.path()).expect("empty");
    let small = tempfile::tempdir().expect("a directory");
    fs::write(small.path().join("CURRENT"), b"x").expect("writable");
    let failure = send(&one, &two, small.path()).await.expect_err("no place");
    assert!(failure.contains("500") && failure.contains("cannot store"), "{failure}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_that_does_not_fit_the_disk_is_refused_before_its_first_file() {
    let (one, two) = pair_of_three();
    let image = tempfile::tempdir().expect("a directory");
    let disk = DiskSpace::of(two.snapshot_dir.path()).expect("a file system");
    let sparse = fs::File::create(image.path().join("000001.sst")).expect("writable");
    sparse.set_len(disk.total).expect("a hole takes no space");
    let outcome = snapshot::send(&client(), transfer_of(&one, &two, image.path())).await;
    let Err(SendError::NoRoom(why)) = outcome else { panic!("{outcome:?}") };
    assert!(why.contains("make room there, or replace the member"), "{why}");
    assert!(is_empty(two.snapshot_dir.path()));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_with_a_directory_in_it_is_not_sent() {
    let (one, two) = pair_of_three();
    let image = image();
    fs::create_dir(image.path().join("sub")).expect("writable");
    let failure = send(&one, &two, image.path()).await.expect_err("not plain");
    assert!(failure.contains("not a plain file"), "{failure}");
    assert!(is_empty(two.snapshot_dir.path()));
}

/// Returns the bytes of a transfer, which the tests then damage.
fn transfer(version: u32, message: &Message, files: &[(&str, &[u8])]) -> Vec<u8> {
    let message = message.write_to_bytes().expect("encodes").into();
    let listed = |(name, content): &(&str, &[u8])| SnapshotFile {
        name: (*name).to_owned(),
        size: content.len() as u64,
    };
    let header = SnapshotHeader { version, message, files: files.iter().map(listed).collect() };
    let header = header.encode_to_vec();
    let mut bytes = u32::try_from(header.len()).expect("small").to_be_bytes().to_vec();
    bytes.extend_from_slice(&header);
    for (_, content) in files {
        bytes.extend_from_slice(content);
        bytes.extend_from_slice(&Sha256::digest(content));
    }
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_and_unsafe_images_are_refused_and_leave_nothing() {
    let (_one, mut two) = pair_of_three();
    let good = snapshot_message(1, 2);
    let files: [(&str, &[u8]); 2] = [("A", b"some content"), ("B", b"more")];
    let whole = transfer(1, &good, &files);
    let mut tampered = whole.clone();
    let first_of_b = whole.len() - 32 - 4;
    tampered[first_of_b] ^= 1;
    let mut bad_hash = whole.clone();
    *bad_hash.last_mut().expect("not empty") ^= 1;
    let mut trailing = whole.clone();
    trailing.push(0);
    let mut without_index = good.clone();
    without_index.mut_snapshot().mut_metadata().set_index(0);
    let named = |name| transfer(1, &good, &[(name, b"x")]);

    for (what, body) in [
        ("tampered content", tampered),
        ("tampered hash", bad_hash),
        ("cut within a hash", whole[..whole.len() - 1].to_vec()),
        ("cut within a file", whole[..first_of_b + 1].to_vec()),
        ("nothing", Vec::new()),
        ("trailing bytes", trailing),
        ("another version", transfer(STATE_FORMAT_VERSION + 1, &good, &files)),
        ("another sender", transfer(1, &snapshot_message(3, 2), &files)),
        ("another receiver", transfer(1, &snapshot_message(1, 3), &files)),
        ("no snapshot", transfer(1, &heartbeat(1, 2, 1), &files)),
        ("index 0", transfer(1, &without_index, &files)),
        ("no files", transfer(1, &good, &[])),
        ("a file twice", transfer(1, &good, &[("A", b"x"), ("A", b"x")])),
        ("unsorted", transfer(1, &good, &[("B", b"x"), ("A", b"x")])),
        ("a parent", named("../A")),
        ("an absolute path", named("/tmp/A")),
        ("a dot", named("..")),
        ("no name", named("")),
        ("a zero byte", named("A\0")),
    ] {
        let answer = two.post("/raft/snapshot", 1).body(body).send().await.expect("an answer");
        assert_eq!(answer.status(), StatusCode::BAD_REQUEST, "{what}");
        assert!(is_empty(two.snapshot_dir.path()), "{what} left something behind");
        assert!(two.snapshots.try_recv().is_err(), "{what} was taken over");
    }
    let answer = two.post("/raft/snapshot", 1).body(whole).send().await.expect("an answer");
    assert_eq!(answer.status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_transfer_leaves_no_files_and_allows_the_next() {
    let (_one, mut two) = pair_of_three();
    let whole = transfer(1, &snapshot_message(1, 2), &[("A", &[7; 100_000])]);
    let (chunks, body) = mpsc::unbounded_channel();
    let body = futures_util::stream::unfold(body, |mut body| async move {
        body.recv().await.map(|chunk| (chunk, body))
    });
    let request = two.post("/raft/snapshot", 1).body(reqwest::Body::wrap_stream(body));
    let sending = tokio::spawn(request.send());
    chunks.send(Ok::<_, std::io::Error>(whole[..50_000].to_vec())).expect("sending");
    let received = two.snapshot_dir.path().join("recv-42-3-1").join("A");
    while !received.exists() {
        tokio::task::yield_now().await;
    }

    let second = two.post("/raft/snapshot", 3).body(whole.clone()).send().await;
    assert_eq!(second.expect("an answer").status(), StatusCode::CONFLICT, "one at a time");

    chunks.send(Err(std::io::Error::other("the sender's disk failed"))).expect("sending");
    assert!(sending.await.expect("no panic").is_err(), "the request is broken off");
    while !is_empty(two.snapshot_dir.path()) {
        tokio::task::yield_now().await;
    }
    loop {
        let third = two.post("/raft/snapshot", 1).body(whole.clone()).send().await;
        match third.expect("an answer").status() {
            StatusCode::OK => break,
            status => assert_eq!(status, StatusCode::CONFLICT),
        }
    }
    assert!(two.snapshots.recv().await.is_some());
}

/// Begins a transfer from member 1 to member 2 whose last byte never comes. Returns its request.
async fn begin_stalled(two: &Node) -> JoinHandle<reqwest::Result<reqwest::Response>> {
    use futures_util::{StreamExt as _, stream};

    let mut part = transfer(1, &snapshot_message(1, 2), &[("A", b"some content")]);
    part.pop();
    let body = stream::iter([Ok::<_, std::io::Error>(part)]).chain(stream::pending());
    let request = two.post("/raft/snapshot", 1).body(reqwest::Body::wrap_stream(body));
    let silent = tokio::spawn(request.send());
    let begun = async {
        while is_empty(two.snapshot_dir.path()) {
            tokio::time::sleep(TIMING.heartbeat).await;
        }
    };
    timeout(TIMEOUT, begun).await.expect("the transfer begins");
    silent
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_transfer_gives_way_to_the_next_of_its_sender() {
    let (one, two) = pair_of_three();
    let _stalled = begin_stalled(&two).await;
    send(&one, &two, image().path()).await.expect("the next one is taken");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_transfer_of_a_silent_leader_ends_with_its_term() {
    let (one, two) = pair_of_three();
    let silent = begin_stalled(&two).await;
    // The next leader's request that comes before the end of that transfer is not refused.
    let mut early = tokio::spawn(two.post("/raft/snapshot/kept", 3).send());
    assert!(timeout(TIMING.heartbeat, &mut early).await.is_err(), "it waits for its turn");
    let next_term = DurableState { term: 4, ..DurableState::default() };
    two.directory.set_durable_states(next_term, Arc::default());
    let _refused = timeout(TIMEOUT, silent).await.expect("the transfer ends");
    assert_eq!(early.await.expect("no panic").expect("an answer").status(), StatusCode::OK);
    send(&one, &two, image().path()).await.expect("the next one is taken");
}

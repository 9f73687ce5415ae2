//! Tests of transfers that resume after a broken connection.

use std::{
    sync::atomic::AtomicU64,
    time::{Duration, SystemTime},
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::*;

const MIB: u64 = 1 << 20;

/// Returns an image of four table files of 1 MiB each.
fn tables() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for name in ["000001.sst", "000002.sst", "000003.sst", "000004.sst"] {
        fs::write(dir.path().join(name), content(name, MIB as usize)).expect("writable");
    }
    fs::write(dir.path().join("CURRENT"), "x").expect("writable");
    dir
}

/// Sends through a relay that ends each connection after `limit` bytes. Returns the outcome, and the
/// number of bytes that the relay passed on.
async fn relayed(transfer: &Transfer, limit: u64) -> (Result<(), SendError>, u64) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let target = transfer.url.trim_start_matches("http://").to_owned();
    let passed = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&passed);
    let relay = tokio::spawn(async move {
        loop {
            let (near, _) = listener.accept().await.expect("a connection");
            let far = TcpStream::connect(&target).await.expect("the receiver");
            tokio::spawn(pass_on(near, far, limit, Arc::clone(&count)));
        }
    });
    let outcome = snapshot::send(&client(), Transfer { url, ..transfer.clone() }).await;
    relay.abort();
    (outcome, passed.load(Ordering::Relaxed))
}

async fn pass_on(mut near: TcpStream, mut far: TcpStream, limit: u64, count: Arc<AtomicU64>) {
    let (requests, mut to_sender) = near.split();
    let (mut answers, mut to_receiver) = far.split();
    let forth = async {
        let mut requests = requests.take(limit);
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = requests.read(&mut buffer).await {
            count.fetch_add(length as u64, Ordering::Relaxed);
            if to_receiver.write_all(&buffer[..length]).await.is_err() {
                break;
            }
        }
        let _closed = to_receiver.shutdown().await;
    };
    let _ended = tokio::join!(forth, tokio::io::copy(&mut answers, &mut to_sender));
}

/// Breaks a transfer off after `bytes`. Returns the directory that the receiver has kept.
async fn break_off(transfer: &Transfer, to: &Node, bytes: u64) -> PathBuf {
    relayed(transfer, bytes).await.0.expect_err("broken off");
    until_idle(to).await;
    to.snapshot_dir.path().join("recv-42-3-1")
}

/// Completes a transfer, and checks what has arrived. Returns the whole MiB that were sent.
async fn complete(transfer: &Transfer, to: &mut Node) -> u64 {
    let (outcome, bytes) = relayed(transfer, u64::MAX).await;
    outcome.expect("confirmed");
    let (_, received) = to.snapshots.recv().await.expect("taken over");
    let files = |dir: &Path| {
        let entries = fs::read_dir(dir).expect("readable").flatten();
        let entries = entries.filter(|file| file.file_name() != sums::SUMS);
        let read = |file: fs::DirEntry| (file.file_name(), fs::read(file.path()).expect("there"));
        entries.map(read).collect::<std::collections::BTreeMap<_, _>>()
    };
    assert!(files(&received) == files(&transfer.dir), "another image has arrived");
    sums::verify_sums(&received).expect("what was received");
    assert_eq!(fs::read_dir(to.snapshot_dir.path()).expect("readable").count(), 1);
    bytes / MIB
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_have_arrived_are_not_sent_again() {
    let (one, mut two) = pair_of_three();
    let image = tables();
    let transfer = transfer_of(&one, &two, image.path());
    break_off(&transfer, &two, 5 * MIB / 2).await;
    break_off(&transfer, &two, 3 * MIB / 2).await;
    assert_eq!(complete(&transfer, &mut two).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_checkpoint_reuses_only_files_with_the_same_content() {
    let (one, mut two) = pair_of_three();
    let image = tables();
    let mut transfer = transfer_of(&one, &two, image.path());
    break_off(&transfer, &two, 7 * MIB / 2).await;
    let newer = tempfile::tempdir().expect("a directory");
    for name in ["000001.sst", "CURRENT"] {
        fs::hard_link(image.path().join(name), newer.path().join(name)).expect("a link");
    }
    fs::write(newer.path().join("000002.sst"), content("other", MIB as usize)).expect("writable");
    transfer.dir = newer.path().to_owned();
    transfer.message.mut_snapshot().mut_metadata().index += 1;
    assert_eq!(complete(&transfer, &mut two).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_file_that_was_damaged_is_sent_again() {
    let (one, mut two) = pair_of_three();
    let image = tables();
    let transfer = transfer_of(&one, &two, image.path());
    let kept = break_off(&transfer, &two, 7 * MIB / 2).await;
    fs::write(kept.join("000002.sst"), content("other", MIB as usize)).expect("writable");
    assert_eq!(complete(&transfer, &mut two).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_file_is_read_again_only_when_it_has_changed() {
    let (one, two) = pair_of_three();
    let image = tables();
    let kept = break_off(&transfer_of(&one, &two, image.path()), &two, 5 * MIB / 2).await;
    let is_offered = async || {
        let answer = two.post("/raft/snapshot/kept", 1).send().await.expect("an answer");
        answer.text().await.expect("a whole list").contains("000001.sst")
    };
    // Other content with the same size and time shows whether the file is read.
    let path = kept.join("000001.sst");
    let modified = fs::metadata(&path).and_then(|file| file.modified()).expect("a time");
    fs::write(&path, content("other", MIB as usize)).expect("writable");
    let file = fs::File::open(&path).expect("there");
    file.set_modified(modified).expect("writable");
    assert!(is_offered().await);
    file.set_modified(modified + Duration::from_secs(1)).expect("writable");
    assert!(!is_offered().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_a_file_that_is_not_sent_again_is_found() {
    let (one, two) = pair_of_three();
    let (dir, table) = checkpoint();
    let mut damaged = fs::read(&table).expect("readable");
    damaged[1 << 20] ^= 1;
    fs::write(&table, &damaged).expect("writable");
    // The first transfer does not look, so that the damaged file arrives.
    let transfer = transfer_of(&one, &two, &dir.path().join("image"));
    snapshot::send(&client(), transfer.clone()).await.expect("confirmed");
    let transfer = Transfer { sound: Arc::default(), ..transfer };
    let (outcome, bytes) = relayed(&transfer, u64::MAX).await;
    assert!(matches!(outcome, Err(SendError::Damaged(_))) && bytes < MIB, "{outcome:?}, {bytes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_files_give_way_to_a_sender_that_does_not_resume_and_expire() {
    let (one, mut two) = pair_of_three();
    let first = tables();
    let kept = break_off(&transfer_of(&one, &two, first.path()), &two, 5 * MIB / 2).await;
    snapshot::expire_partial(two.snapshot_dir.path(), SystemTime::now());
    assert!(kept.exists());
    let later = SystemTime::now() + Duration::from_hours(2);
    snapshot::expire_partial(two.snapshot_dir.path(), later);
    assert!(!kept.exists());
    while !is_empty(two.snapshot_dir.path()) {
        tokio::time::sleep(TIMING.heartbeat).await;
    }

    break_off(&transfer_of(&one, &two, first.path()), &two, 5 * MIB / 2).await;
    let mut other = transfer_of(&one, &two, first.path());
    other.message.mut_snapshot().mut_metadata().index += 1;
    assert_eq!(complete(&other, &mut two).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_somebody_else_with_a_list_of_hashes_is_left_alone() {
    let (one, two) = pair_of_three();
    let foreign = two.snapshot_dir.path().join("recv-2025-12-01");
    fs::create_dir(&foreign).expect("a directory");
    for name in [sums::SUMS, "backup.db"] {
        fs::write(foreign.join(name), "x").expect("writable");
    }
    let image = tables();
    relayed(&transfer_of(&one, &two, image.path()), u64::MAX).await.0.expect("confirmed");
    let later = SystemTime::now() + Duration::from_hours(2);
    snapshot::expire_partial(two.snapshot_dir.path(), later);
    assert!(foreign.join("backup.db").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receiver_of_an_earlier_version_gets_all_files_each_time() {
    let (one, two) = pair_of_three();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let take = |body: axum::body::Body| async {
        axum::body::to_bytes(body, usize::MAX).await.expect("a whole body");
    };
    let router = axum::Router::new().route("/raft/snapshot", axum::routing::post(take));
    tokio::spawn(async move { axum::serve(listener, router).await });
    let image = tables();
    let transfer = Transfer { url, ..transfer_of(&one, &two, image.path()) };
    for _ in 0..2 {
        let (outcome, bytes) = relayed(&transfer, u64::MAX).await;
        outcome.expect("confirmed");
        assert_eq!(bytes / MIB, 4);
    }
}

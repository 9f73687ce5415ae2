//! Back-ups on a schedule: `snapshot save --dir --keep` and `snapshot verify`.

use std::{fs, path::Path};

use metastore_harness::testing::json_lines;
use rustix::fs::{FlockOperation, flock};

use super::{Cluster, client, fill, keys, path, refusal, report, revision};

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry"));
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().display().to_string()).collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn old_snapshots_are_deleted_only_after_a_good_new_one() {
    let mut cluster = Cluster::start(1).await;
    let dir = cluster.dir().join("new/back-ups");
    let endpoint = format!("127.0.0.1:{}", cluster.node(1).client_port());
    let save =
        |keep| ["snapshot", "save", "--dir", path(&dir), "--endpoint", &endpoint, "--keep", keep];
    report(&save("2"));
    report(&save("2"));
    let before = names(&dir);
    assert!(report(&save("2")).contains(&before[0]));
    assert_eq!((names(&dir).len(), &names(&dir)[0]), (2, &before[1]));

    // A file from a wrong clock does not displace the new one, and files of others stay.
    for name in ["99990101T000000.000Z.db", "20200101T000000.000Z.db.part", "mine.db"] {
        fs::write(dir.join(format!("snapshot-{name}")), "").expect("a file");
    }
    report(&save("1"));
    assert_eq!(names(&dir)[1..], ["snapshot-mine.db"]);
    report(&["snapshot", "verify", path(&dir.join(&names(&dir)[0]))]);

    report(&save("2"));
    let before = names(&dir);
    assert!(refusal(&save("0")).contains("--keep is 0"));
    cluster.node_mut(1).kill();
    assert!(refusal(&save("1")).contains("cannot get a snapshot"));
    let lock = fs::File::open(&dir).expect("a directory");
    flock(&lock, FlockOperation::LockExclusive).expect("a lock");
    assert!(refusal(&save("1")).contains("another command"));
    assert_eq!(names(&dir), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_quorum_lets_an_older_revision_displace_a_newer_one() {
    // `behind` stands for a member that has missed the writes to `ahead`, or for a restored cluster.
    let ahead = Cluster::start(1).await;
    let mut behind = Cluster::start_with(2, &[("--request-timeout", "2s")]).await;
    ahead.http(1).put("key", "value").await;
    let dir = ahead.dir().join("back-ups");
    let behind_url = behind.http(1).url().to_owned();
    let both = format!("{behind_url},{}", ahead.http(1).url());
    let save = |urls| ["snapshot", "save", "--keep=1", "--dir", path(&dir), "--endpoints", urls];
    report(&save(ahead.http(1).url()));
    assert!(report(&save(&behind_url)).contains("0 records of keys"));

    // The member still names a leader at first.
    behind.node_mut(2).kill();
    assert!(report(&save(&both)).contains("1 records of keys"));
    fs::write(dir.join("snapshot-99990101T000000.000Z.db"), "damaged").expect("a file");
    let before = names(&dir);
    let why = refusal(&save(&behind_url));
    assert!(why.contains(&before[0]) && why.contains("revision 2"), "{why}");
    assert_eq!(names(&dir), before);

    fs::remove_file(dir.join(&before[0])).expect("a deletion");
    for _ in 0..2 {
        assert!(report(&save(&behind_url)).contains("may lack acknowledged writes"));
    }
    for (urls, is_confirmed) in [(&behind_url, false), (&both, true)] {
        let printed = report(&[&save(urls)[..], &["--output=json"]].concat());
        assert_eq!(json_lines(&printed)[0]["confirmed"], is_confirmed, "{printed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_counts_a_restored_copy_and_refuses_damage() {
    let cluster = Cluster::start(1).await;
    let mut saved = client(cluster.node(1).client_port()).await;
    fill(&mut saved).await;
    let (file, temp) = (cluster.dir().join("backup.db"), cluster.dir().join("temp"));
    let endpoint = format!("127.0.0.1:{}", cluster.node(1).client_port());
    report(&["snapshot", "save", path(&file), "--endpoint", &endpoint]);
    let verify = ["snapshot", "verify", path(&file), "--temp-dir", path(&temp)];
    assert!(refusal(&verify).contains("--temp-dir"));
    fs::create_dir(&temp).expect("a directory");
    let count = keys(&mut saved, 0).await.expect("keys").len();
    let (last, text) = (revision(&mut saved).await, report(&verify));
    assert!(text.contains(&format!("revision {last}, {count} keys, 1 leases")), "{text}");

    let mut bytes = fs::read(&file).expect("the snapshot");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, bytes).expect("a write");
    assert!(refusal(&verify).contains("checksum"));
    assert!(names(&temp).is_empty());
}

//! Data directories: their location, and the permissions of their files.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use crate::process::{Cluster, DEADLINE, Node, eventually, report};

/// Returns a directory and everything below it.
fn tree(root: &Path) -> Vec<PathBuf> {
    let mut found = vec![root.to_owned()];
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        found.extend(tree(&entry.path()));
    }
    found
}

fn mode(path: &Path) -> u32 {
    // A file that was deleted in the meantime counts as inaccessible.
    fs::metadata(path).map_or(0, |metadata| metadata.permissions().mode() & 0o777)
}

/// Asserts mode 700 for all directories and mode 600 for all files.
fn assert_private(root: &Path) {
    let all = tree(root);
    assert!(all.len() > 1, "nothing in {}", root.display());
    for path in all {
        // A running node deletes files, so that this one may be gone.
        let Ok(metadata) = fs::metadata(&path) else { continue };
        let expected = if metadata.is_dir() { 0o700 } else { 0o600 };
        let mode = metadata.permissions().mode() & 0o777;
        assert_eq!(mode, expected, "{} has mode {mode:o}", path.display());
    }
}

/// Sets the umask of most shells, with which child processes create world-readable files.
fn create_for_everybody() {
    // SAFETY: it takes a number and touches no memory.
    unsafe { libc::umask(0o022) };
}

#[tokio::test(flavor = "multi_thread")]
async fn data_and_snapshot_files_are_accessible_only_to_their_owner() {
    create_for_everybody();
    let mut cluster = Cluster::start(2).await;
    cluster.http(1).put("key", "value").await;
    let store = cluster.dir().join("data");
    assert_private(&store);

    // The third member receives a snapshot.
    cluster.join(3, 1).await;
    assert_private(&store);

    let file = cluster.dir().join("backup.db");
    let endpoint = format!("127.0.0.1:{}", cluster.node(1).client_port());
    report(&["snapshot", "save", file.to_str().unwrap(), "--endpoint", &endpoint]);
    assert_eq!(mode(&file), 0o600);
    let restored = cluster.dir().join("restored");
    let data_dir = restored.to_str().unwrap();
    report(&["snapshot", "restore", file.to_str().unwrap(), "--data-dir", data_dir]);
    assert_private(&restored);
}

#[tokio::test]
async fn start_removes_excess_permissions_left_by_earlier_versions() {
    create_for_everybody();
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("key", "value").await;
    cluster.node_mut(1).stop().await;
    let store = cluster.dir().join("data");
    for path in tree(&store) {
        let mode = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(&path, Permissions::from_mode(mode)).expect("open it to others");
    }
    cluster.node_mut(1).start().await;
    // The node may still correct permissions after it is ready.
    let closed = async || tree(&store).iter().all(|path| mode(path) & 0o077 == 0).then_some(());
    eventually("everything is closed", closed).await;
    assert_private(&store);
    assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("value"));
}

async fn failed_start(node: &mut Node) -> String {
    node.spawn();
    assert_eq!(node.wait_exit(DEADLINE).await, Some(1), "exit code; log:\n{}", node.log());
    node.failure()
}

#[tokio::test]
async fn carriage_return_in_the_data_directory_option_does_not_hide_the_data() {
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("key", "value").await;
    cluster.node_mut(1).stop().await;
    let store = cluster.dir().join("data");
    cluster.node_mut(1).set("--data-dir", format!("{}\r\n", store.display()));
    cluster.node_mut(1).start().await;
    assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("value"));
    cluster.node_mut(1).stop().await;

    // Earlier versions took the carriage return as part of the directory's name.
    let mistaken = cluster.dir().join("data\r");
    fs::rename(&store, &mistaken).expect("move the data");
    for name in ["data", "data\r"] {
        let named = cluster.dir().join(name).display().to_string();
        cluster.node_mut(1).set("--data-dir", named);
        let answer = failed_start(cluster.node_mut(1)).await;
        assert!(answer.contains(r"the data of member 1 are in `"), "{answer}");
        assert!(answer.contains(r"data\r`"), "{answer}");
        assert!(!store.exists(), "an empty store was made beside the data");
    }
    fs::rename(&mistaken, &store).expect("do as it says");
    cluster.node_mut(1).start().await;
    assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_another_member_id_is_refused_with_a_remedy() {
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("key", "value").await;
    let file = cluster.dir().join("backup.db").display().to_string();
    let endpoint = format!("127.0.0.1:{}", cluster.node(1).client_port());
    report(&["snapshot", "save", &file, "--endpoint", &endpoint]);
    cluster.node_mut(1).stop().await;

    let home = Cluster::new(0);
    let mut node = Node::new(2, home.dir());
    let store = home.dir().join("data").display().to_string();
    let url = node.peer_url();
    let restore = ["snapshot", "restore", &file, "--id", "2", "--data-dir", &store];
    report(&[&restore[..], &["--cluster", &url]].concat());
    node.set("--id", "1");
    node.set("--cluster", url.as_str());
    let answer = failed_start(&mut node).await;
    let expected = format!("{store} holds data of member 2, not of member 1; start it with --id 2");
    assert!(answer.contains(&expected), "{answer}");
    assert!(!home.dir().join("data/1").exists());

    // The member's own subdirectory is refused as the data directory, too.
    node.set("--data-dir", format!("{store}/2"));
    let answer = failed_start(&mut node).await;
    assert!(answer.contains(&format!("; use --data-dir {store}")), "{answer}");

    node.set("--id", "2");
    node.set("--data-dir", store);
    node.start().await;
    assert_eq!(node.http().get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn an_unfinished_restore_under_another_id_forbids_an_empty_start() {
    let home = Cluster::new(0);
    fs::create_dir_all(home.dir().join("data/2.restoring")).expect("a directory");
    let answer = failed_start(&mut Node::new(1, home.dir())).await;
    assert!(answer.contains("2.restoring exists: an import or restore is under way"), "{answer}");
}

#[tokio::test]
async fn implausibly_small_option_values_are_logged_with_their_unit() {
    let mut cluster = Cluster::new(1);
    cluster.node_mut(1).set("--request-timeout", "5");
    cluster.node_mut(1).set("--quota-backend-bytes", "8");
    cluster.node_mut(1).spawn();
    let node = cluster.node(1);
    node.wait_log("--request-timeout is 5ms, which is hardly enough; a bare number is milli").await;
    node.wait_log("--quota-backend-bytes is 8 bytes").await;
    assert!(!node.log().contains("--election-timeout is"), "{}", node.log());
}

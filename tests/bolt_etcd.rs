//! Compatibility of snapshot files between this project and etcd's own tools, in both directions.
//!
//! The tests need `etcd` and `etcdctl` of version 3.4, and one test needs `bbolt`. Tests whose
//! programs are missing are reported as skipped.

#![allow(clippy::unwrap_used, reason = "clippy exempts tests, but not their helper functions")]

use std::{
    collections::BTreeMap,
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use metastore::storage::bolt::{Reader, Trailer, Writer, trailing_sha256};
use metastore_harness::testing::skipped;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

const BUCKETS: [&str; 10] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
];

type Content = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Returns whether all of `tools` can be started. Reports the test as skipped if not.
fn have(tools: &[&str]) -> bool {
    let missing = tools.iter().find(|tool| {
        let output = Command::new(tool).arg("--help").output();
        output.is_err()
    });
    if let Some(tool) = missing {
        skipped("files of etcd's", &format!("there is no {tool}"));
    }
    missing.is_none()
}

/// Runs a command that must succeed. Returns its output.
fn run(command: &mut Command, input: &[u8]) -> String {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{command:?}: {text}{said}");
    text
}

fn etcdctl() -> Command {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3");
    command
}

fn free_url() -> String {
    format!("http://127.0.0.1:{}", metastore_harness::testing::free_port())
}

/// Single-member etcd. Dropping it kills the process.
struct Etcd {
    child: Child,
    client_url: String,
}

impl Etcd {
    fn start(data_dir: &Path, peer_url: &str) -> Self {
        let client_url = free_url();
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(data_dir);
        command.args(["--listen-client-urls", &client_url]);
        command.args(["--advertise-client-urls", &client_url]);
        command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
        command.args(["--initial-cluster", &format!("default={peer_url}")]);
        let log = fs::File::create(data_dir.with_extension("log")).unwrap();
        command.stdout(Stdio::null()).stderr(log);
        let child = metastore_harness::spawn(command).unwrap();
        let etcd = Self { child, client_url };
        etcd.ctl(&["endpoint", "status"], b"");
        etcd
    }

    /// Runs etcdctl against this etcd. Waits until etcd responds.
    fn ctl(&self, arguments: &[&str], input: &[u8]) -> String {
        let mut command = etcdctl();
        command.args(["--endpoints", &self.client_url]);
        command.args(["--dial-timeout", "30s", "--command-timeout", "30s"]);
        run(command.args(arguments), input)
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let arguments = [arguments, &["-w", "json"]].concat();
        serde_json::from_str(&self.ctl(&arguments, b"")).unwrap()
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _gone_already = self.child.kill();
        let _gone_already = self.child.wait();
    }
}

fn varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Appends integer fields of a protobuf message. Omits fields with the value 0.
fn numbers(bytes: &mut Vec<u8>, fields: &[(u8, u64)]) {
    for (field, number) in fields.iter().filter(|(_, number)| *number != 0) {
        bytes.push(field << 3);
        varint(bytes, *number);
    }
}

fn text(bytes: &mut Vec<u8>, field: u8, text: &[u8]) {
    if !text.is_empty() {
        bytes.push(field << 3 | 2);
        varint(bytes, text.len() as u64);
        bytes.extend_from_slice(text);
    }
}

fn revision(main: u64, sub: u64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}

/// Encodes an `mvccpb.KeyValue`.
fn key_value(key: &[u8], [create, modify, version, lease]: [u64; 4], value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    text(&mut bytes, 1, key);
    numbers(&mut bytes, &[(2, create), (3, modify), (4, version)]);
    text(&mut bytes, 5, value);
    numbers(&mut bytes, &[(6, lease)]);
    bytes
}

/// Encodes a `leasepb.Lease`.
fn lease(id: u64, ttl: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    numbers(&mut bytes, &[(1, id), (2, ttl)]);
    bytes
}

fn read(path: &Path) -> Content {
    let reader = Reader::open(path).unwrap();
    let names = reader.buckets().unwrap();
    let pairs = |name: &[u8]| reader.iter(name).unwrap().unwrap().map(Result::unwrap);
    names
        .iter()
        .map(|name| (name.to_vec(), pairs(name).map(|(k, v)| (k.to_vec(), v.to_vec())).collect()))
        .collect()
}

/// Writes a file with these buckets, and appends its SHA-256 like etcd. Returns the length without
/// the hash.
fn write(path: &Path, content: &Content) -> u64 {
    let mut writer = Writer::create(path).unwrap();
    for (name, pairs) in content {
        writer.bucket(name).unwrap();
        for (key, value) in pairs {
            writer.put(key, value).unwrap();
        }
    }
    let (_, len) = writer.finish().unwrap();
    let digest = Sha256::digest(fs::read(path).unwrap());
    fs::OpenOptions::new().append(true).open(path).unwrap().write_all(&digest).unwrap();
    len
}

/// Returns the ten buckets of etcd, with `keys` in the `key` bucket.
fn content(keys: BTreeMap<Vec<u8>, Vec<u8>>) -> Content {
    let mut content: Content =
        BUCKETS.iter().map(|name| (name.as_bytes().to_vec(), BTreeMap::new())).collect();
    content.insert(b"key".to_vec(), keys);
    content
}

fn put(content: &mut Content, bucket: &str, key: &[u8], value: &[u8]) {
    content.get_mut(bucket.as_bytes()).unwrap().insert(key.to_vec(), value.to_vec());
}

fn random(len: usize, seed: usize) -> Vec<u8> {
    (0..len).map(|at| (at * at / 7 + seed * 31 + at) as u8).collect()
}

/// Returns `count` keys from revision 2 on, with values of many sizes.
fn keys(count: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let size = |n: u64| match n % 1000 {
        0 => 3 << 20,
        1..5 => 9_000 * n as usize % 40_000,
        _ => n as usize % 200,
    };
    let key = |n: u64| format!("key {n:08}").into_bytes();
    let pair = |n: u64| {
        let value = random(size(n), n as usize);
        (revision(n, 0), key_value(&key(n), [n, n, 1, 0], &value))
    };
    (2..2 + count).map(pair).collect()
}

/// Returns the CRC-32C of the content, as `etcdctl snapshot status` calculates it.
fn hash(content: &Content) -> u32 {
    let mut table = [0_u32; 256];
    for (byte, entry) in (0_u32..).zip(&mut table) {
        *entry = (0..8).fold(byte, |c, _| if c & 1 == 1 { c >> 1 ^ 0x82F6_3B78 } else { c >> 1 });
    }
    let add = |hash: u32, bytes: &[u8]| {
        bytes.iter().fold(hash, |hash, byte| hash >> 8 ^ table[(hash as u8 ^ byte) as usize])
    };
    !content.iter().fold(!0, |hash, (name, pairs)| {
        let pairs = pairs.iter();
        pairs.fold(add(hash, name), |hash, (key, value)| add(add(hash, key), value))
    })
}

#[test]
fn etcdctl_reads_a_written_snapshot_file() {
    if !have(&["etcdctl"]) {
        return;
    }
    for count in [1, 50, 3_000, 100_000] {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("snap.db");
        let content = content(keys(count));
        let len = write(&path, &content);
        assert_eq!(trailing_sha256(&path).unwrap(), Trailer::Right);
        let mut command = etcdctl();
        command.args(["snapshot", "status", "-w", "json"]).arg(&path);
        let status: Value = serde_json::from_str(&run(&mut command, b"")).unwrap();
        assert_eq!(status["revision"], count + 1);
        assert_eq!(status["totalKey"], count);
        assert_eq!(status["totalSize"], len);
        assert_eq!(status["hash"], hash(&content));
    }
}

#[test]
fn bbolt_check_accepts_written_snapshot_files() {
    if !have(&["bbolt"]) {
        return;
    }
    let long = |n: u16| [&n.to_be_bytes()[..], &[b'k'; 32_766]].concat();
    let long_keys: BTreeMap<_, _> = (0..60).map(|n| (long(n), b"1".to_vec())).collect();
    for pairs in [BTreeMap::new(), keys(1), keys(10_000), long_keys] {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("snap.db");
        write(&path, &content(pairs));
        let said = run(Command::new("bbolt").arg("check").arg(&path), b"");
        assert_eq!(said.trim(), "OK");
    }
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("snap.db");
    write(&path, &Content::new());
    assert_eq!(run(Command::new("bbolt").arg("check").arg(&path), b"").trim(), "OK");
}

/// Writes to etcd with several kinds of requests. Returns the expected content of its `key` bucket,
/// and the id of the lease.
fn fill(etcd: &Etcd) -> (BTreeMap<Vec<u8>, Vec<u8>>, u64) {
    let mut keys = BTreeMap::new();
    let large = "v".repeat(1 << 20);
    for (main, value) in [(2, "1"), (3, "2"), (4, &large)] {
        etcd.ctl(&["put", "a"], value.as_bytes());
        keys.insert(revision(main, 0), key_value(b"a", [2, main, main - 1, 0], value.as_bytes()));
    }
    let mut commands = String::from("\n");
    for sub in 0..120 {
        commands += &format!("put k{sub:03} {}\n", "x".repeat(sub as usize));
        let (key, value) = (format!("k{sub:03}"), "x".repeat(sub as usize));
        let pair = key_value(key.as_bytes(), [5, 5, 1, 0], value.as_bytes());
        keys.insert(revision(5, sub), pair);
    }
    commands += "\n\n";
    etcd.ctl(&["txn"], commands.replace(" \n", " \"\"\n").as_bytes());
    etcd.ctl(&["del", "k007"], b"");
    let tombstone = [&revision(6, 0)[..], b"t"].concat();
    keys.insert(tombstone, key_value(b"k007", [0; 4], b""));
    let granted = etcd.ctl(&["lease", "grant", "600"], b"");
    let id = granted.split_whitespace().nth(1).unwrap();
    etcd.ctl(&["put", "leased", "yes", "--lease", id], b"");
    let id = u64::from_str_radix(id, 16).unwrap();
    keys.insert(revision(7, 0), key_value(b"leased", [7, 7, 1, id], b"yes"));
    (keys, id)
}

#[test]
fn snapshot_file_of_etcd_is_read_completely() {
    if !have(&["etcd", "etcdctl"]) {
        return;
    }
    let dir = TempDir::new().unwrap();
    let etcd = Etcd::start(&dir.path().join("etcd"), &free_url());
    let (keys, lease_id) = fill(&etcd);
    let path = dir.path().join("snap.db");
    etcd.ctl(&["snapshot", "save", path.to_str().unwrap()], b"");
    drop(etcd);

    assert_eq!(trailing_sha256(&path).unwrap(), Trailer::Right);
    let content = read(&path);
    assert!(content.keys().eq(BUCKETS.map(str::as_bytes)), "{:?}", content.keys());
    assert!(content[&b"key"[..]] == keys, "other keys were read than put");
    let leases = BTreeMap::from([(lease_id.to_be_bytes().to_vec(), lease(lease_id, 600))]);
    assert_eq!(content[&b"lease"[..]], leases);
    assert_eq!(content[&b"cluster"[..]][&b"clusterVersion"[..]], b"3.4.0");
    assert_eq!(content[&b"meta"[..]][&b"consistent_index"[..]].len(), 8);
    assert_eq!(content[&b"members"[..]].len(), 1);

    // The content can be written to a new file, for which etcdctl reports the same hash and
    // revision.
    let again = dir.path().join("again.db");
    write(&again, &content);
    let status = |path: &PathBuf| -> Value {
        let mut command = etcdctl();
        command.args(["snapshot", "status", "-w", "json"]).arg(path);
        serde_json::from_str(&run(&mut command, b"")).unwrap()
    };
    assert_eq!(status(&again)["hash"], status(&path)["hash"]);
    assert_eq!(status(&again)["revision"], 7);
}

#[test]
fn etcd_starts_from_a_written_snapshot_file() {
    if !have(&["etcd", "etcdctl"]) {
        return;
    }
    let mut content = content(keys(2_000));
    let leased = key_value(b"leased", [2_100, 2_100, 1, 77], b"yes");
    put(&mut content, "key", &revision(2_100, 0), &leased);
    let gone = [&revision(2_101, 0)[..], b"t"].concat();
    put(&mut content, "key", &gone, &key_value(b"key 00000002", [0; 4], b""));
    put(&mut content, "lease", &77_u64.to_be_bytes(), &lease(77, 600));
    put(&mut content, "meta", b"finishedCompactRev", &revision(1_500, 0));
    put(&mut content, "meta", b"scheduledCompactRev", &revision(1_500, 0));
    put(&mut content, "cluster", b"clusterVersion", b"3.4.0");
    let dir = TempDir::new().unwrap();
    let (path, data_dir) = (dir.path().join("snap.db"), dir.path().join("etcd"));
    write(&path, &content);

    let peer_url = free_url();
    let mut restore = etcdctl();
    restore.args(["snapshot", "restore"]).arg(&path).arg("--data-dir").arg(&data_dir);
    restore.args(["--initial-advertise-peer-urls", &peer_url]);
    run(restore.args(["--initial-cluster", &format!("default={peer_url}")]), b"");
    let etcd = Etcd::start(&data_dir, &peer_url);

    let all = etcd.json(&["get", "", "--prefix", "--keys-only"]);
    assert_eq!(all["header"]["revision"], 2_101);
    assert_eq!(all["count"], 2_000);
    let large = etcd.ctl(&["get", "key 00001000", "--print-value-only", "--hex"], b"");
    let expected = random(3 << 20, 1000)
        .iter()
        .fold(String::new(), |hex, byte| hex + &format!("\\x{byte:02x}"));
    assert!(large.trim() == expected, "etcd gives another value than was written");
    let one = &etcd.json(&["get", "key 00000777"])["kvs"][0];
    assert_eq!((&one["create_revision"], &one["version"]), (&777.into(), &1.into()));
    let lives = etcd.json(&["lease", "timetolive", "4d", "--keys"]);
    assert_eq!((&lives["granted-ttl"], &lives["keys"][0]), (&600.into(), &"bGVhc2Vk".into()));
    let compacted = etcd.json(&["endpoint", "hashkv"]);
    assert_eq!(compacted[0]["HashKV"]["compact_revision"], 1_500);
    etcd.ctl(&["put", "new", "1"], b"");
    assert_eq!(etcd.json(&["get", "new"])["kvs"][0]["mod_revision"], 2_102);
}

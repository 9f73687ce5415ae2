//! Restores and imports that have not finished reading their source, which takes minutes at 30 GB.
//! A named pipe without a writer stands for such a source, and for a slow step of a start.

use std::{fs, io::Write as _, os::unix::fs::OpenOptionsExt as _};

use metastore_harness::clean_command;
use nix::libc::O_NONBLOCK;
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::json;

use super::{Authority, Running, files::save_two, process::eventually, site::Site};

fn make_pipe(site: &Site, name: &str) {
    mkfifoat(CWD, site.place.path(name), Mode::RWXU).expect("make a pipe");
}

/// Starts a command for the directory of member 0, and waits until it has made `partial` there.
async fn begin(site: &Site, line: &str, partial: &str) -> Running {
    let mut command = clean_command(env!("CARGO_BIN_EXE_metastore"));
    command.args(line.split(' ')).arg("--data-dir=m0.etcd").current_dir(site.place.path(""));
    let running = site.place.start("log-command", command);
    let marker = site.place.path(&format!("m0.etcd/{partial}/unfinished"));
    eventually(partial, async || marker.exists().then_some(())).await;
    running
}

/// Checks that member 0 founds no empty cluster, while a command runs and after it was killed.
async fn assert_start_is_refused(site: &Site, line: &str, partial: &str) {
    let command = begin(site, line, partial).await;
    site.refuses(0, &[], &format!("{partial} exists")).await;
    drop(command);
    site.refuses(0, &[], &format!("{partial} exists")).await;
}

#[tokio::test]
async fn a_restore_forbids_an_empty_start_while_it_checks_its_file() {
    let site = Site::new();
    let original = site.serve(1, &[]).await;
    site.call(1, "kv/put", json!({"key": "a2V5", "value": "c2F2ZWQ="})).await;
    site.save(1, "backup.db");
    drop(original);

    make_pipe(&site, "slow.db");
    assert_start_is_refused(&site, "snapshot restore slow.db", "1.restoring").await;

    site.snapshot("restore backup.db --data-dir=m0.etcd").expect("repeat the restore");
    let _restored = site.serve(0, &[]).await;
    let found = site.call(0, "kv/range", json!({"key": "a2V5"})).await;
    assert_eq!(found["kvs"][0]["value"], "c2F2ZWQ=");
}

/// Lets a restore overtake the first start of member 0, runs `after_restore`, and awaits the refusal.
async fn overtake_first_start(site: &Site, after_restore: impl FnOnce()) {
    save_two(site).await;

    // The start has looked at its directory, and waits for its certificate.
    make_pipe(site, "slow.crt");
    let files = Authority::new(&site.place.path(""), "ca").issue("peer", |_| {});
    let key_flag = format!("--peer-key-file={}", files.key());
    let overtaken = site.start(0, &["--peer-cert-file=slow.crt", &key_flag]);
    let pipe_path = site.place.path("slow.crt");
    // Without a reader, this fails at once.
    let open = || fs::File::options().write(true).custom_flags(O_NONBLOCK).open(&pipe_path);
    let mut pipe = eventually("a reader", async || open().ok()).await;
    site.snapshot("restore new --data-dir=m0.etcd").expect("restore");
    after_restore();

    // The start reads that path several times.
    fs::rename(files.cert(), &pipe_path).expect("replace the pipe");
    pipe.write_all(&fs::read(&pipe_path).expect("a certificate")).expect("fill the pipe");
    drop(pipe);
    site.ends(0, overtaken, 1, "has begun to write to m0.etcd during this start").await;
}

#[tokio::test]
async fn a_first_start_looks_for_a_restore_again_once_its_log_exists() {
    let site = Site::new();
    // With the log's directory, the start skips its look before the log.
    let log_dir = site.place.path("m0.etcd/member/metastore/raft");
    overtake_first_start(&site, || fs::create_dir_all(log_dir).expect("a directory")).await;
}

#[tokio::test]
async fn a_restore_that_overtakes_a_first_start_forbids_its_empty_store() {
    let site = Site::new();
    overtake_first_start(&site, || ()).await;
    let own_dir = site.place.path("m0.etcd/member/metastore");
    assert!(!own_dir.exists(), "a kill could have left an empty member beside the restore");

    let _restored = site.serve(0, &[]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("new"));
}

#[tokio::test]
async fn a_restore_of_a_moment_forbids_an_empty_start_while_it_opens_its_archive() {
    let site = Site::new();
    make_pipe(&site, "slow.key");
    let archive = site.place.path("archive");
    let line = format!(
        "backup restore --to latest --identity slow.key --backup-url file://{}",
        archive.display()
    );
    assert_start_is_refused(&site, &line, "1.restoring").await;
}

#[tokio::test]
async fn an_import_forbids_an_empty_start_while_it_reads_the_log() {
    let site = Site::new();
    for dir in ["source/member/snap", "source/member/wal"] {
        fs::create_dir_all(site.place.path(dir)).expect("create a directory");
    }
    fs::write(site.place.path("source/member/snap/db"), "").expect("write a file");
    make_pipe(&site, "source/member/wal/0000000000000000-0000000000000000.wal");
    assert_start_is_refused(&site, "snapshot import source", "member/metastore.restoring").await;
}

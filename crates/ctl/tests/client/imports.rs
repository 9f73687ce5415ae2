//! `import`: folders, leases, limits, and the files of etcdctl.

use std::fs;

use metastore_harness::testing::Cluster;
use tempfile::TempDir;

use crate::{Shell, is_installed};

pub fn placed_pruned_and_leased(sh: &Shell) {
    sh.ok("$M put app/old 1; $M put app/db/port 1; $M put apple 1");
    let lease = sh.json("$M put app/lock held --ttl 1h")["lease"].clone();
    let yaml = r"printf 'db:\n  port: 2\nname: x\n' | $M import -";
    let (preview, notes) = sh.start(&format!("{yaml} --prefix app/ --prune --dry-run")).ends(0);
    let changes =
        "update app/db/port \"1\" -> \"2\"\ncreate app/name \"x\"\ndelete app/old \"1\"\n";
    assert_eq!(preview, changes);
    assert!(notes.contains("left alone 1 key with a lease"), "{notes}");
    sh.fails(&format!("{yaml} --prune"), 2, "needs a folder");
    sh.fails(&format!("{yaml} --prefix app --prune"), 2, "ends with a slash");
    sh.fails(&format!("{yaml} --prune=app/"), 1, "would empty it");
    sh.fails("$M export app/ | $M import - --prefix app/ --prune", 2, "--prune=app/");
    sh.ok(&format!("{yaml} --prefix app/ --prune"));
    assert_eq!(sh.ok("$M ls -r | xargs"), "app/db/port app/lock app/name apple\n");

    // A key with a lease in the cluster.
    assert_eq!(sh.json("echo app/lock=mine | $M import -")["updated"], 0);
    assert_eq!(sh.json("echo app/lock=mine | $M import - --with-leased")["updated"], 1);
    assert_eq!(sh.json("$M get app/lock")["lease"], lease);
    let revision = sh.json("$M get app/lock")["mod_revision"].clone();
    assert_eq!(sh.json(&format!("{yaml} --prefix app/ --prune --with-leased"))["deleted"], 1);

    // A key with a lease in the file.
    let restore = format!("$M export app/ --rev {revision} | $M import - --prune=app/");
    assert_eq!(sh.json(&restore)["created"], 0);
    assert_eq!(sh.json(&format!("{restore} --with-leased"))["created"], 1);
    sh.fails(&format!("$M lease revoke {lease} && $M get app/lock"), 3, "no key");
    let (result, notes) = sh.start(&format!("{restore} --with-leased")).ends(0);
    assert!(result == "nothing to change\n" && notes.contains("1 key whose lease has ended"));
    sh.ok(&format!("{restore} --expired"));
    assert_eq!(sh.json("$M get app/lock")["lease"], 0);
}

pub fn files_of_etcdctl_and_oversized_entries(sh: &Shell) {
    let large =
        |bytes: u32| format!(r"(printf 'a=1\nb='; head -c {bytes} /dev/zero) | $M import -");
    // The first passes the limit of gRPC messages, and the second does not.
    for line in [large(1_600_000), format!("{} --dry-run", large(2_200_000))] {
        sh.fails(&line, 1, "`b` at line 2");
    }
    assert_eq!(sh.ok(&format!("{} --dry-run >/dev/null && $M log", large(5000))), "");

    if !is_installed("etcdctl", "the import of etcdctl's JSON") {
        return;
    }
    sh.ok(r"$M put e/a true; $M put e/empty ''; printf '\377' | $M put e/z; $M put e/l x --ttl 1h");
    let get = "ETCDCTL_API=3 etcdctl --endpoints $METASTORE_ENDPOINTS --command-timeout 60s \
               --dial-timeout 60s get e/ --prefix -w json";
    assert_eq!(sh.json(&format!("{get} | $M import - --prefix copy/"))["created"], 3);
    assert_eq!(sh.json(&format!("{get} | $M import -"))["unchanged"], 3);
    sh.fails(&format!("{get} --keys-only | $M import -"), 1, "--keys-only");
    sh.fails(&format!("{get} --limit 1 | $M import - --prune=e/"), 1, "only a part");
}

#[tokio::test]
async fn an_entry_is_written_or_refused_beforehand_at_every_size_around_the_limit() {
    let cluster = Cluster::start_with(1, &[("--max-request-bytes", "2048")]).await;
    let sh = Shell::of(&cluster, &[1]);
    let import = r"(printf 'a=%s\nb=' $n; head -c $n /dev/zero) | $M import - >/dev/null; echo $?";
    let codes = sh.ok(&format!("for n in $(seq 2020 2035); do {import}; done | uniq"));
    assert_eq!(codes, "0\n1\n");
    assert_eq!(sh.ok("$M get a"), sh.ok("$M get b").len().to_string());
}

#[tokio::test]
async fn a_key_that_gets_a_lease_meanwhile_is_not_pruned() {
    if !is_installed("script", "an import on a terminal") {
        return;
    }
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    std::fs::write(cluster.dir().join(".env"), "a=1").expect("write a file");
    sh.ok("$M put app/lock free");
    let mut import = sh.start(&format!(
        "cd '{}' && exec script -qec '$M import .env --prefix app/ --prune' /dev/null",
        cluster.dir().display()
    ));
    import.read_until("[y/N]");
    sh.ok("$M put app/lock free --ttl 1h");
    import.answer("y");
    import.ends(4);
    assert_eq!(sh.ok("$M ls -r"), "app/lock\n");
}

#[tokio::test]
async fn an_export_that_has_broken_off_prunes_nothing() {
    let mut cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    // These are more bytes than the window of a stream and a pipe hold together.
    for number in 0..50 {
        cluster.http(1).put(&format!("app/{number}"), &"v".repeat(500_000)).await;
    }
    let mut export = sh.start("exec $M export app/ --timeout 1s");
    export.read_until("{");
    cluster.node_mut(1).kill();
    let export = export.output();
    assert!(!export.status.success(), "the export is complete");

    cluster.start_all().await;
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("app.jsonl");
    fs::write(&file, [b"{", &export.stdout[..]].concat()).expect("a file");
    sh.fails(&format!("$M import {} --prune=app/ -y", file.display()), 1, "the JSON ends");
    assert_eq!(sh.json("$M du app/")["keys"], 50);
}

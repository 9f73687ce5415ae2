//! Tests that all commands name their cluster and their format in one way.

use metastore_harness::testing::{Cluster, free_port};

use crate::{Shell, is_installed};

#[tokio::test]
async fn every_spelling_names_the_cluster_to_save() {
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    let url = &sh.0;
    let dir = cluster.dir().display();
    let dead = format!("http://127.0.0.1:{}", free_port());
    let id = cluster.http(1).status("cluster_id").await.to_string();

    let text = sh.ok(&format!("$M snapshot save {dir}/a.db"));
    assert!(text.contains(&format!("of cluster {id} at {url} to ")), "{text}");
    for line in [
        format!("$M --endpoints '{dead}, {url}' snapshot save --dir {dir}/b"),
        format!("METASTORE_ENDPOINTS={dead} $M snapshot --endpoint {url} save {dir}/c.db"),
        format!("METASTORE_ENDPOINTS={dead} METASTORE_ENDPOINT={url} $M snapshot save {dir}/d.db"),
    ] {
        let saved = sh.json(&line);
        assert_eq!(saved["endpoint"], **url, "{line}");
        assert_eq!(saved["cluster_id_text"], id, "{line}");
    }
    sh.ok(&format!("METASTORE_ENDPOINTS= METASTORE_ENDPOINT={url} $M put k v"));
    let line = format!("ETCDCTL_ENDPOINTS={dead} $M -o text --endpoint {url} get k");
    let (value, notes) = sh.start(&line).ends(0);
    assert_eq!((value.trim(), notes.as_str()), ("v", ""));
    assert!(sh.ok("$M -w JSON member list").starts_with('{'));
    sh.fails(&format!("$M --endpoints {dead} snapshot save {dir}/e.db"), 1, &dead);

    for command in ["status", "verify"] {
        assert_eq!(sh.json(&format!("$M snapshot {command} {dir}/a.db"))["leases"], 0);
    }
    let restored = sh.json(&format!("$M --data-dir {dir}/new snapshot restore {dir}/a.db"));
    assert_eq!(restored["cluster_id_text"], restored["cluster_id"].to_string());
    assert_eq!(sh.json("$M bench put --total 2 --clients 1")["endpoints"][0], **url);
}

#[test]
fn the_variable_of_etcdctl_is_not_ignored_in_silence() {
    // The missing directory ends the command before it connects.
    let line = "ETCDCTL_ENDPOINTS=127.0.0.1:1 $M snapshot save /dev/null/a.db";
    let notes = Shell(String::new()).start(line).ends(1).1;
    let first = notes.lines().next().unwrap_or_default();
    assert!(first.contains("asking http://127.0.0.1:12380, because ETCDCTL_ENDPOINTS"), "{notes}");
}

#[tokio::test]
async fn unix_sockets_work_with_and_without_tls() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().display();
    let plain = format!("unix://{dir}/plain.sock");
    let secure = format!("unixs://{dir}/localhost:1");
    let sh = Shell(plain.clone());
    let ca = sh.json(&format!("$M cert ca --dir {dir}"));
    let ca = ca["certificate"].as_str().expect("a path");
    let made = sh.json(&format!("$M cert member localhost --dir {dir}"));
    let [cert, key] = ["certificate", "key"].map(|name| &made["members"][0][name]);
    assert_eq!(sh.json(&format!("$M cert client ann --dir {dir}"))["user"], "ann");
    let peer = format!("http://127.0.0.1:{}", free_port());
    let _member = sh.start(&format!(
        "cd {dir} && exec $M etcd --listen-client-urls {plain},{secure} \
         --advertise-client-urls {plain} --cert-file {cert} --key-file {key} \
         --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
         --initial-cluster default={peer} >log 2>&1"
    ));
    sh.until("$M put k v").await;
    assert_eq!(sh.ok(&format!("$M --cacert {ca} --endpoints {secure} get k")).trim(), "v");
    sh.fails(&format!("$M get k --endpoints unix://{dir}/localhost:1"), 1, &secure);
    sh.ok("$M status");
    assert_eq!(sh.json(&format!("$M snapshot save {dir}/a.db"))["endpoint"], plain);
    for api in ["grpc", "http"] {
        sh.ok(&format!("$M bench put --total 2 --clients 1 --api {api}"));
    }
}

#[tokio::test]
async fn questions_name_the_cluster() {
    if !is_installed("script", "questions on a terminal") {
        return;
    }
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    sh.ok("$M put app/k 1 && $M put app/k 2");
    for command in ["compact 2", "member remove 1", "del app/ --prefix", "revert app/ --to 2"] {
        let mut asking = sh.start(&format!("script -qec \"$M {command}\" /dev/null"));
        asking.answer("n");
        let shown = asking.ends(1).0;
        let question = shown.lines().find(|line| line.contains("[y/N]"));
        assert!(question.is_some_and(|line| line.contains(&sh.0)), "{shown}");
    }
}

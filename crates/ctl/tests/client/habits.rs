//! Spellings that people bring from other tools, ids in JSON, and the help.

use http::Method;
use metastore_harness::testing::Cluster;

use crate::Shell;

#[tokio::test]
async fn commands_of_etcdctl_and_the_shell_work_or_give_a_hint() {
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    sh.ok("$M put app/a 1; $M put app/b 'two\nlines'; $M put apple 3");
    assert_eq!(sh.ok("$M get app/ --prefix"), "app/a\n1\napp/b\ntwo\\nlines\n");
    assert_eq!(sh.json("$M get app/ --prefix --rev 2")["value"], "1");
    sh.fails("$M get app/", 3, "--prefix");
    sh.fails("$M rm app/", 3, "--prefix");
    assert_eq!(sh.json("$M rm apple")["deleted"], 1);
    assert_eq!(sh.ok("$M member ls"), sh.ok("$M member list"));
    let learner = r#"{"id":16,"peer_url":"http://127.0.0.1:1","learner":true}"#;
    cluster.http(1).expect(201, Method::POST, "/-/members", learner).await;
    sh.fails("$M member remove 10", 1, "write 0x10");
    sh.ok("$M member remove 0x10");
    assert_eq!(sh.json("$M endpoint health")["healthy"], true);
    assert_eq!(sh.json("$M endpoint health --cluster")["healthy"], true);
    assert_eq!(sh.json("$M endpoint status --cluster")["role"], "leader");
    assert!(sh.start("$M watch app/ -n 0").ends(0).1.contains("add --prefix"));
    assert_eq!(sh.start("$M watch app/ --prefix -n 0").ends(0).1, "");
}

#[tokio::test]
async fn large_ids_are_also_text_in_the_client_and_over_http() {
    const ID: &str = "7587861023298500123";
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    let http = cluster.http(1);
    http.expect(201, Method::POST, "/-/leases", &format!(r#"{{"ttl":600,"id":{ID}}}"#)).await;
    assert_eq!(sh.json(&format!("$M put k v --lease {ID}"))["lease_text"], ID);
    for command in ["get k", "ls", "export", "log", "watch k --rev 2 -n 1"] {
        assert_eq!(sh.json(&format!("$M {command}"))["lease_text"], ID, "{command}");
    }
    assert_eq!(sh.json("$M export | $M import -")["created"], 0);
    let txn = r#"{"then":[{"get":{"key":"k"}}]}"#;
    let result = sh.json(&format!("echo '{txn}' | $M txn"));
    assert_eq!(result["results"][0]["get"]["kvs"][0]["lease_text"], ID);

    for (method, path, body) in [
        (Method::GET, "/k?list", ""),
        (Method::GET, "/k?list&sizes", ""),
        (Method::POST, "/-/txn", txn),
    ] {
        let answer = http.expect(200, method, path, body).await.text();
        assert!(answer.contains(&format!(r#""lease":{ID},"lease_text":"{ID}""#)), "{answer}");
    }
    let new = format!(r#"{{"id":{ID},"peer_url":"http://127.0.0.1:1","learner":true}}"#);
    http.expect(201, Method::POST, "/-/members", &new).await;
    for path in ["/-/members", "/-/cluster"] {
        let answer = http.expect(200, Method::GET, path, "").await.text();
        assert!(answer.contains(&format!(r#""id_text":"{ID}""#)), "{answer}");
    }
}

#[tokio::test]
async fn a_bare_number_below_a_second_warns_and_days_are_a_unit() {
    let cluster = Cluster::start_with(1, &[("--auto-compaction-retention", "7d")]).await;
    let sh = Shell::of(&cluster, &[1]);
    let warnings = |line: &str| String::from_utf8(sh.start(line).output().stderr).expect("UTF-8");
    let slip = warnings("$M lock l --ttl 300 --wait 30 -- true");
    assert!(slip.contains("--wait 30 is 30 milliseconds; write 30s"), "{slip}");
    assert!(!slip.contains("--ttl"), "{slip}");
    assert!(warnings("METASTORE_TIMEOUT=' 5' $M ls").contains("write 5s"));
    for wait in ["0", "30ms", "1000", "7d"] {
        assert!(
            !warnings(&format!("$M lock l --wait {wait} -- true")).contains("warning"),
            "{wait}"
        );
    }
    assert_eq!(sh.json("$M lease grant 7d")["ttl"], 604_800);
}

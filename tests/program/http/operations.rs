//! Health, status and metrics endpoints for operators and probes.

use std::collections::HashSet;

use serde_json::json;

use crate::http::{
    Server,
    process::{eventually, free_port},
};

#[tokio::test]
async fn ready_node_reports_health() {
    let server = Server::start().await;
    let port = server.port();
    assert_eq!(port.get("/-/health").await.is(200).json(), json!({"health": "true"}));
    for target in ["/-/livez", "/-/readyz"] {
        let answer = port.get(target).await.is(200);
        assert_eq!(answer.body, b"ok\n");
        let head = port.send("HEAD", target, &[], b"").await.is(200);
        assert_eq!(head.number("content-length"), 3);
    }
}

#[tokio::test]
async fn founder_that_waits_for_another_is_live_but_not_ready() {
    let mut server = Server::new();
    let cluster = format!("1={},2=http://127.0.0.1:{}", server.node.peer_url(), free_port());
    server.node.set("--cluster", cluster);
    server.node.spawn();
    let port = server.port();
    let http = server.node.http().clone();
    eventually("an answer", async || http.readyz().await).await;

    port.get("/-/livez").await.is(200);
    let unready = port.get("/-/readyz").await.refused(503, "unavailable");
    assert_eq!(unready.header("retry-after"), Some("1"));
    let health = port.get("/-/health").await.is(503).json();
    assert_eq!(health["health"], "false");
    assert!(health["reason"].as_str().is_some_and(|reason| !reason.is_empty()), "{health}");
    let status = port.get("/-/status").await.is(200).json();
    assert_eq!((&status["leader_id"], &status["id"]), (&json!(0), &json!(1)));
    port.get("/-/members").await.is(200);
    port.get("/-/metrics").await.is(200);

    for answer in [
        port.put("/a", "v").await,
        port.get("/a").await,
        port.get("/a?consistency=stale").await,
        port.delete("/a").await,
        port.post("/2", "http://127.0.0.1:1").await,
    ] {
        let answer = answer.refused(503, "not_applied");
        assert_eq!(answer.header("retry-after"), Some("1"));
    }
}

#[tokio::test]
async fn status_has_every_documented_field_and_follows_the_log() {
    let server = Server::start().await;
    let port = server.port();
    let before = port.get("/-/status").await.is(200).json();
    let mut fields: Vec<_> = before.as_object().expect("an object").keys().cloned().collect();
    fields.sort_unstable();
    assert_eq!(
        fields,
        [
            "alarms",
            "applied_index",
            "build",
            "cluster_id",
            "commit_index",
            "db_size_bytes",
            "first_index",
            "id",
            "last_index",
            "last_term",
            "leader_id",
            "learner",
            "peers",
            "revision",
            "role",
            "snapshot_index",
            "term",
            "uptime_s",
            "version",
        ]
    );
    assert_eq!(before["id"], 1);
    assert_eq!(before["leader_id"], 1);
    assert_eq!(before["role"], "leader");
    assert_eq!(before["learner"], false);
    assert_eq!(before["version"], env!("CARGO_PKG_VERSION"));
    let members = port.get("/-/members").await.is(200).json();
    assert_eq!(before["cluster_id"], members["cluster_id"]);

    port.put("/a", "v").await.is(204);
    // The status lags behind the raft task by a moment.
    eventually("the status after a write", async || {
        let after = port.get("/-/status").await.is(200).json();
        let number = |field: &str| after[field].as_u64().expect("a number");
        assert!(number("applied_index") <= number("commit_index"));
        assert!(number("commit_index") <= number("last_index"));
        assert_eq!(number("last_term"), number("term"));
        (number("revision") == 2 && number("applied_index") > before["applied_index"].as_u64()?)
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn state_hash_changes_with_the_state() {
    let server = Server::start().await;
    let port = server.port();
    let hash = async || port.get("/-/hash").await.is(200).json();
    let before = hash().await;
    let text = before["hash"].as_str().expect("text");
    assert_eq!(text.len(), 64);
    assert!(text.bytes().all(|byte| byte.is_ascii_hexdigit() && !byte.is_ascii_uppercase()));
    assert_eq!(before["revision"], 1);
    assert!(before["applied_index"].as_u64().is_some_and(|index| index > 0));
    port.put("/a", "v").await.is(204);
    let after = hash().await;
    assert_ne!(after["hash"], before["hash"]);
    assert_eq!(after["revision"], 2);
    assert_eq!(hash().await["hash"], after["hash"], "a read changes nothing");
}

#[tokio::test]
async fn metrics_are_valid_for_prometheus() {
    let server = Server::start().await;
    let port = server.port();
    port.put("/secret-key-1", "v").await.is(204);
    port.get("/secret-key-2").await.is(404);
    port.get("/-/nothing").await.is(404);
    // A member answers a write before it updates its status.
    let answer = eventually("no pending proposal", async || {
        let answer = port.get("/-/metrics").await.is(200);
        let text = String::from_utf8_lossy(&answer.body);
        text.contains("\nmetastore_proposals_pending 0\n").then_some(answer)
    })
    .await;
    let content_type = answer.header("content-type").expect("a content type").to_owned();
    assert!(content_type.starts_with("application/openmetrics-text"), "{content_type}");
    let text = String::from_utf8(answer.body).expect("text");
    assert!(text.ends_with("# EOF\n"));
    assert!(!text.contains("secret-key"), "a key became a label");

    let mut seen = HashSet::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (sample, value) = line.rsplit_once(' ').expect("a sample and its value");
        assert!(sample.starts_with("metastore_"), "{line}");
        assert!(value.parse::<f64>().is_ok(), "{line}");
        assert!(seen.insert(sample.to_owned()), "twice: {line}");
    }
    let value = |sample: &str| -> f64 {
        let line = text.lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {sample} in\n{text}")).parse().expect("a number")
    };
    for sample in [
        "metastore_raft_term",
        "metastore_raft_commit_index",
        "metastore_raft_applied_index",
        "metastore_raft_is_leader",
        "metastore_raft_has_leader",
        "metastore_raft_fsync_seconds_count",
        "metastore_apply_seconds_count",
        "metastore_process_uptime_seconds",
        "metastore_http_requests_in_flight",
    ] {
        assert!(value(sample) > 0.0, "{sample}");
    }
    assert!(value("metastore_proposals_failed_total") < 1.0);
    assert!(value("metastore_rocksdb_memtable_bytes{database=\"raft\"}") > 0.0);
    assert!(value("metastore_rocksdb_write_stopped{database=\"state\"}") < 1.0);
    let requests =
        |labels: &str| value(&format!("metastore_http_request_duration_seconds_count{{{labels}}}"));
    assert!(requests("method=\"PUT\",route=\"/{key}\",status=\"204\"") >= 1.0);
    assert!(requests("method=\"GET\",route=\"/{key}\",status=\"404\"") >= 1.0);
    assert!(requests("method=\"GET\",route=\"none\",status=\"404\"") >= 1.0);
}

#[tokio::test]
async fn etcd_health_and_version_endpoints_answer_where_no_key_exists() {
    let server = Server::start().await;
    let port = server.port();
    let version = port.get("/version").await.is(200).json();
    let status = port.post("/v3/maintenance/status", "{}").await.is(200).json();
    assert_eq!(
        version,
        json!({"etcdserver": status["version"], "etcdcluster": status["storageVersion"],
               "storage": status["storageVersion"]})
    );
    let healthy = json!({"health": "true", "reason": ""});
    for target in ["/health", "/health?serializable=true", "/health?exclude=NOSPACE&x=%zz"] {
        assert_eq!(port.get(target).await.is(200).json(), healthy, "{target}");
    }
    let all = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n\
               [+]non_learner ok\nok\n";
    for (target, body) in [
        ("/livez", "ok\n"),
        ("/livez?verbose", "[+]serializable_read ok\nok\n"),
        ("/livez/serializable_read", "ok\n"),
        ("/readyz", "ok\n"),
        ("/readyz?verbose", all),
        (
            "/readyz?verbose&exclude=non_learner&exclude=linearizable_read&exclude=x",
            "[+]data_corruption ok\n[+]serializable_read ok\nok\n",
        ),
        ("/readyz/non_learner?verbose", "[+]non_learner ok\nok\n"),
    ] {
        let answer = port.get(target).await.is(200);
        assert_eq!(String::from_utf8_lossy(&answer.body), body, "{target}");
        assert_eq!(answer.header("content-type"), Some("text/plain; charset=utf-8"));
    }
    for target in ["/readyz/nothing", "/livez/non_learner", "/debug/vars", "/health?list"] {
        let is_list = target.ends_with("list");
        port.get(target).await.is(if is_list { 200 } else { 404 });
    }
    let head = port.send("HEAD", "/version", &[], b"").await.is(200);
    assert!(head.number("content-length") > 0);

    // A key at the same path hides the endpoint until the key is deleted.
    for path in ["/version", "/health", "/livez", "/readyz/non_learner", "/metrics"] {
        port.put(path, "a key").await.is(204);
        assert_eq!(port.get(path).await.is(200).body, b"a key", "{path}");
        port.delete(path).await.is(204);
        assert_ne!(port.get(path).await.is(200).body, b"a key", "{path}");
        port.delete(path).await.refused(404, "key_not_found");
    }
}

#[tokio::test]
async fn etcd_health_endpoints_report_alarms() {
    let server = Server::start().await;
    let port = server.port();
    let raise = |alarm: &str, member| {
        format!(r#"{{"action":"ACTIVATE","memberID":{member},"alarm":"{alarm}"}}"#)
    };
    port.post("/v3/maintenance/alarm", &raise("NOSPACE", 1)).await.is(200);
    let full = port.get("/health").await.is(503).json();
    assert_eq!(full, json!({"health": "false", "reason": "ALARM NOSPACE"}));
    port.get("/health?exclude=NOSPACE&serializable=true").await.is(200);
    port.get("/readyz").await.is(200);
    port.get("/livez").await.is(200);

    // A CORRUPT alarm of another member does not affect this one.
    port.post("/v3/maintenance/alarm", &raise("CORRUPT", 2)).await.is(200);
    port.get("/readyz").await.is(200);
    port.post("/v3/maintenance/alarm", &raise("CORRUPT", 1)).await.is(200);
    let corrupt = port.get("/health?exclude=NOSPACE").await.is(503).json();
    assert_eq!(corrupt["reason"], "ALARM CORRUPT");
    let unready = port.get("/readyz").await.is(503);
    let text = String::from_utf8(unready.body).expect("text");
    assert!(text.starts_with("[-]data_corruption failed: "), "{text}");
    assert!(text.contains("\n[+]non_learner ok\n") && !text.ends_with("ok\nok\n"), "{text}");
    port.get("/livez").await.is(200);
}

#[tokio::test]
async fn etcd_health_endpoints_answer_without_a_quorum() {
    let mut server = Server::new();
    let cluster = format!("1={},2=http://127.0.0.1:{}", server.node.peer_url(), free_port());
    server.node.set("--cluster", cluster);
    server.node.spawn();
    let port = server.port();
    let http = server.node.http().clone();
    eventually("an answer", async || http.readyz().await).await;
    assert_eq!(port.get("/version").await.is(200).json()["etcdcluster"], "not_decided");
    // Until its first survey ends, a founder cannot tell itself from a member that has to join.
    let leaderless = json!({"health": "false", "reason": "RAFT NO LEADER"});
    eventually("etcd's reason", async || {
        (port.get("/health").await.is(503).json() == leaderless).then_some(())
    })
    .await;
    // The node waits for other members. A restart would not help, so that liveness succeeds.
    port.get("/health?serializable=true").await.is(200);
    port.get("/livez").await.is(200);
    let unready = String::from_utf8(port.get("/readyz").await.is(503).body).expect("text");
    assert!(unready.contains("[-]linearizable_read failed: "), "{unready}");
    port.get("/metrics").await.is(200);
}

#[tokio::test]
async fn metrics_format_follows_the_accept_header() {
    const OPEN: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    const PLAIN: &str = "text/plain; version=0.0.4; charset=utf-8";
    let server = Server::start().await;
    let port = server.port();
    for (target, accept, content_type) in [
        ("/metrics", "*/*", PLAIN),
        ("/metrics", "application/openmetrics-text;version=1.0.0,text/plain;q=0.5", OPEN),
        ("/-/metrics", "*/*", OPEN),
        ("/-/metrics", "text/plain;version=0.0.4", PLAIN),
    ] {
        let answer = port.send("GET", target, &[("Accept", accept)], b"").await.is(200);
        assert_eq!(answer.header("content-type"), Some(content_type), "{target} {accept}");
        let text = String::from_utf8(answer.body).expect("text");
        let is_open = content_type == OPEN;
        assert_eq!(text.ends_with("# EOF\n"), is_open);
        assert_eq!(text.contains("# TYPE metastore_proposals_failed counter\n"), is_open);
        assert_eq!(text.contains("# TYPE metastore_proposals_failed_total counter\n"), !is_open);
        assert!(text.contains("\nmetastore_proposals_failed_total 0\n"), "{text}");
    }
    assert_eq!(port.get("/metrics").await.is(200).header("content-type"), Some(PLAIN));
}

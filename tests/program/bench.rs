//! Tests `metastore bench` against real members.

use crate::process::{Cluster, free_port, refusal, report};
use serde_json::Value;

/// Runs a workload with these options against all members. Returns its report.
async fn bench(cluster: &Cluster, arguments: &[&str]) -> Value {
    let urls: Vec<String> =
        cluster.endpoints().iter().map(|member| member.url().to_owned()).collect();
    let mut all = vec!["bench".to_owned(), "--json".to_owned()];
    // Passes two URLs per option, so that both a list and a repeated option are tested.
    for urls in urls.chunks(2) {
        all.extend(["--endpoints".to_owned(), urls.join(",")]);
    }
    all.extend(arguments.iter().map(|&text| text.to_owned()));
    let text = tokio::task::spawn_blocking(move || {
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        report(&all)
    });
    let text = text.await.expect("it ends");
    let value: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(value["errors"], serde_json::json!({}), "{value:#}");
    assert!(value["client_cpu_seconds"].as_f64() > Some(0.0), "{value:#}");
    value
}

fn number(value: &Value, name: &str) -> u64 {
    value[name].as_u64().unwrap_or_else(|| panic!("{name} in {value:#}"))
}

#[tokio::test]
async fn every_workload_runs_with_every_api() {
    let cluster = Cluster::start(3).await;
    for api in ["grpc", "http", "http2"] {
        for workload in ["put", "range", "list", "txn", "mixed"] {
            let arguments = [workload, "--api", api, "--total", "300"];
            let keys = ["--key-space", "200", "--list-keys", "100", "--clients", "7"];
            let ran = bench(&cluster, &[&arguments[..], &keys[..]].concat()).await;
            assert_eq!((&ran["workload"], &ran["api"]), (&workload.into(), &api.into()));
            assert_eq!(number(&ran, "operations"), 300, "{ran:#}");
            let (median, longest) = (&ran["latency_us"]["p50"], &ran["latency_us"]["max"]);
            assert!(0.0 < median.as_f64().unwrap() && median.as_f64() <= longest.as_f64());
        }
    }
    let member = cluster.http(1);
    assert!(member.get("bench/000000000199").await.is_some_and(|value| !value.is_empty()));
    assert_eq!(member.get("bench/000000000200").await, None);
}

#[tokio::test]
async fn existing_keys_are_not_filled_again() {
    let cluster = Cluster::start(1).await;
    let before = cluster.http(1).status("revision").await;
    let filled = bench(&cluster, &["fill", "--key-space", "100"]).await;
    assert_eq!(number(&filled, "operations"), 100);
    let serializable = ["range", "--key-space", "100", "--consistency", "serializable"];
    bench(&cluster, &[&serializable[..], &["--total", "50"]].concat()).await;
    assert_eq!(cluster.http(1).status("revision").await, before + 100);
}

#[tokio::test]
async fn fill_respects_its_total_and_accepts_size_units() {
    let cluster = Cluster::start(1).await;
    let filled = ["FILL", "--total", "10", "--value-size", "1KiB"];
    let filled = bench(&cluster, &filled).await;
    assert_eq!(number(&filled, "operations"), 10);
    let member = cluster.http(1);
    // The value is read as text, in which one byte may become three.
    let value = member.get("bench/000000000009").await.expect("the last key");
    assert!(value.len() >= 1024, "{} bytes", value.len());
    assert_eq!(member.get("bench/000000000010").await, None);
    let more = refusal(&["bench", "fill", "--total", "101", "--key-space", "100"]);
    assert!(more.contains("--total is 101, but --key-space has 100 keys"), "{more}");
}

#[tokio::test]
async fn watch_workload_receives_every_write() {
    let cluster = Cluster::start(3).await;
    let watch = ["watch", "--watchers", "30", "--total", "40", "--connections", "4"];
    let ran = bench(&cluster, &watch).await;
    assert_eq!(number(&ran["puts"], "operations"), 40);
    assert_eq!(number(&ran, "operations"), 30 * 40, "{ran:#}");
}

#[tokio::test]
async fn kubernetes_workload_verifies_every_event_and_reports_its_periods() {
    let cluster = Cluster::start(1).await;
    let url = cluster.http(1).url().to_owned();
    let options = "bench kubernetes --json --nodes 40 --pods 5 --page-keys 7 --clients 4 \
                   --total 200 --event-percent 30 --compact-interval 50ms --report-interval 1ms \
                   --endpoints";
    let arguments = move || report(&options.split(' ').chain([&*url]).collect::<Vec<_>>());
    let text = tokio::task::spawn_blocking(arguments).await.expect("it ends");
    let lines = text.lines().map(|line| serde_json::from_str(line).expect("JSON"));
    let mut periods: Vec<Value> = lines.collect();
    let ran = periods.pop().expect("a report");
    let all = &ran["kubernetes"];
    assert_eq!(number(&ran, "operations"), 200, "{ran:#}");
    assert_eq!(number(all, "watch_events"), 6 * (200 - number(all, "conflicts")), "{ran:#}");
    assert_eq!(periods.iter().map(|it| number(&it["writes"], "operations")).sum::<u64>(), 200);
    let wrong = refusal(&["bench", "kubernetes", "--pod-percent", "95"]);
    assert!(wrong.contains("add up to more than 100"), "{wrong}");
}

#[tokio::test]
async fn lease_keepalive_workload_respects_its_rate() {
    let cluster = Cluster::start(1).await;
    let keep = ["lease-keepalive", "--clients", "3", "--rate", "200", "--duration", "500ms"];
    let ran = bench(&cluster, &[&keep[..], &["--warm-up", "0"]].concat()).await;
    // The rate allows at most 100 renewals in this time. Those at the end may complete too late to
    // count.
    let done = number(&ran, "operations");
    assert!((1..=100).contains(&done), "{ran:#}");
}

#[tokio::test]
async fn unreachable_endpoints_and_unsupported_apis_are_reported() {
    let nobody = format!("http://127.0.0.1:{}", free_port());
    let gone = refusal(&["bench", "put", "--endpoints", &nobody, "--total", "1"]);
    assert!(gone.contains("no request succeeded"), "{gone}");
    let gone = refusal(&["bench", "watch", "--endpoints", &nobody]);
    assert!(gone.contains("a watch failed"), "{gone}");
    let wrong = refusal(&["bench", "put", "--endpoints", "here"]);
    assert!(wrong.contains("`here` is not a member's address"), "{wrong}");
    for api in ["http", "http2"] {
        let wrong = refusal(&["bench", "watch", "--api", api]);
        assert!(wrong.contains("over gRPC only"), "{wrong}");
    }
}

#[tokio::test]
async fn default_report_is_a_table() {
    let cluster = Cluster::start(1).await;
    let url = cluster.http(1).url().to_owned();
    let text = tokio::task::spawn_blocking(move || {
        report(&["bench", "put", "--endpoints", &url, "--total", "100"])
    });
    let text = text.await.expect("it ends");
    for part in ["put over grpc", "a second (100 in", "p99.9", "of processor time"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

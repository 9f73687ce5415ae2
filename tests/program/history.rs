//! Times and users of revisions, over HTTP and with the client commands.

use std::time::{Duration, SystemTime};

use metastore_client::time::{self, Time};
use reqwest::Method;

use crate::process::{Cluster, eventually, json_lines, metastore, report};

/// Returns the time of a key's last change at a member, and waits until the clock has passed it.
async fn changed_at(cluster: &Cluster, id: u64, key: &str) -> String {
    let reply = cluster.http(id).expect(200, Method::GET, &format!("/{key}"), "").await;
    let text = reply.headers["x-metastore-time"].to_str().expect("text").to_owned();
    let time_ms = Time::parse_remote(&text).expect("a time").resolve(0);
    eventually("a later time", async || (time::now_ms() > time_ms + 1).then_some(())).await;
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_stands_wherever_a_revision_does() {
    let cluster = Cluster::start(3).await;
    let member = cluster.http(1);
    let begun = SystemTime::now() - Duration::from_millis(1);
    member.put("app/color", "blue").await;
    let blue = changed_at(&cluster, 1, "app/color").await;
    let blue_ms = Time::parse_remote(&blue).expect("a time").resolve(0);
    assert!(SystemTime::UNIX_EPOCH + Duration::from_millis(blue_ms) >= begun, "{blue}");
    assert_eq!(changed_at(&cluster, 2, "app/color").await, blue, "the members disagree");
    member.put("app/color", "red").await;
    let red = changed_at(&cluster, 3, "app/color").await;

    let get = async |path: String| member.ask(Method::GET, &path, "").await;
    assert_eq!(get(format!("/app/color?at={blue}")).await.text(), "blue");
    assert_eq!(get("/app/color?at=now".into()).await.text(), "red");
    assert_eq!(get("/app/color?at=1h".into()).await.status, 404);
    let listed = get(format!("/app/?list&at={blue}")).await.json();
    assert_eq!((&listed["value"], &listed["time"]), (&"blue".into(), &blue.as_str().into()));
    let txn = format!(r#"{{"then":[{{"get":{{"key":"app/color","at":"{blue}"}}}}]}}"#);
    let read = member.expect(200, Method::POST, "/-/txn", &txn).await.json();
    assert_eq!(read["results"][0]["get"]["kvs"][0]["value"], "blue");
    for (query, code) in [
        ("at=2026-01-31T14:05", "invalid_time"),
        ("at=31/01/2026", "invalid_time"),
        ("at=17", "invalid_time"),
        ("at=2099-01-01T00:00Z", "future_time"),
        ("at=1h&revision=2", "invalid_option"),
    ] {
        let refused = get(format!("/app/color?{query}")).await;
        assert_eq!(
            (refused.status, &refused.json()["error"]["code"]),
            (400, &code.into()),
            "{query}"
        );
    }

    let run = |arguments: &[&str]| report(&[arguments, &["--endpoints", member.url()]].concat());
    assert_eq!(run(&["get", "app/color", "--at", &blue]), "blue");
    assert!(run(&["diff", "app/", "--from", &blue, "--to", &red]).ends_with("-blue\n+red\n"));
    assert!(run(&["log", "-p", "-n", "1"]).ends_with("-blue\n+red\n"));
    assert_eq!(json_lines(&run(&["log", "--since", &red, "-o", "json"])).len(), 1);
    let watched =
        json_lines(&run(&["watch", "app/color", "--since", &red, "-n", "1", "-o", "json"]));
    assert_eq!((&watched[0]["value"], &watched[0]["time"]), (&"red".into(), &red.as_str().into()));
    let refused = |arguments: &[&str]| {
        let output = metastore(&[arguments, &["--endpoints", member.url()]].concat());
        String::from_utf8(output.stderr).expect("UTF-8")
    };
    assert!(refused(&["log", "--since", &red, "--until", &blue]).contains("swap"));
    assert!(refused(&["get", "app/color", "--rev", "1"]).contains("there was no key"));
    run(&["revert", "app/", "--to", &blue, "--yes"]);
    assert_eq!(member.get("app/color").await.as_deref(), Some("blue"));

    member.expect(204, Method::POST, "/-/compact", &format!(r#"{{"at":"{red}"}}"#)).await;
    assert_eq!(get(format!("/app/color?at={blue}")).await.status, 410);
    assert_eq!(get(format!("/app/color?at={red}")).await.text(), "red");
    cluster.assert_same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_names_its_user_or_the_expiry_to_those_who_may_read_it() {
    let cluster = Cluster::start_with(1, &[("--bcrypt-cost", "4")]).await;
    let url = cluster.http(1).url();
    cluster.http(1).expect(204, Method::PUT, "/app/lock?ttl=1", "x").await;
    let mut etcd = etcd_client::Client::connect([url], None).await.expect("a connection");
    etcd.role_add("app").await.expect("a role");
    let permission = etcd_client::Permission::read_write("app/").with_prefix();
    etcd.role_grant_permission("app", permission).await.expect("a permission");
    for (user, role) in [("root", "root"), ("Ada L\u{1b}", "app")] {
        etcd.user_add(user, "word", None).await.expect("a user");
        etcd.user_grant_role(user, role).await.expect("a grant");
    }
    eventually("the expiry", async || {
        cluster.http(1).get("app/lock").await.is_none().then_some(())
    })
    .await;
    etcd.auth_enable().await.expect("users are on");
    let login = |user| ["--endpoints", url, "--user", user, "--password", "word"];
    let as_ada = |arguments: &[&str]| report(&[arguments, &login("Ada L\u{1b}")].concat());
    as_ada(&["put", "app/color", "blue"]);
    for key in ["app/size", "secret"] {
        report(&[&["put", key, "x"], &login("root")[..]].concat());
    }

    let logged = json_lines(&as_ada(&["log", "app/", "-o", "json"]));
    let authors = logged.iter().map(|it| it["user"].as_str().or(it["cause"].as_str()));
    let expected = [Some("root"), Some("Ada L\u{1b}"), Some("expiry"), None];
    assert_eq!(authors.collect::<Vec<_>>(), expected);
    assert!(logged.is_sorted_by(|new, old| new["time"].as_str() >= old["time"].as_str()));
    assert_eq!(
        json_lines(&as_ada(&["log", "app/", "--by", "root", "-o", "json"]))[..],
        logged[..1]
    );
    assert!(as_ada(&["ls", "app/", "-l"]).contains(r" Ada\x20L\u001b app/color"));
    assert!(!metastore(&[&["log", "secret"], &login("Ada L\u{1b}")[..]].concat()).status.success());

    let client = reqwest::Client::new();
    let read = client.get(format!("{url}/app/color")).basic_auth("root", Some("word")).send().await;
    assert_eq!(read.expect("an answer").headers()["x-metastore-user"], "Ada%20L%1B");
}

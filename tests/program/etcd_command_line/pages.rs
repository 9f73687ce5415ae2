//! etcd's pages, on the client port and on the listener for metrics.

use reqwest::Method;

use crate::etcd_command_line::{
    answers::Served,
    member,
    process::{Endpoint, free_port},
    url,
};

/// Path of each page, a part of its text, and whether the listener for metrics has it.
const PAGES: [(&str, &str, bool); 7] = [
    ("/health", r#"{"health":"true","reason":""}"#, true),
    ("/livez", "ok\n", true),
    ("/readyz", "ok\n", true),
    ("/readyz/linearizable_read", "ok\n", true),
    ("/metrics", "\netcd_server_has_leader 1\n", true),
    ("/version", r#"{"etcdserver":"3."#, false),
    ("/debug/vars", r#""raftState":"StateLeader""#, false),
];

async fn check_pages(clients: &Endpoint, monitoring: &Endpoint) {
    for (path, text, is_for_monitoring) in PAGES {
        if !is_for_monitoring {
            monitoring.expect(404, Method::GET, path, "").await;
        }
        for port in [clients].into_iter().chain(is_for_monitoring.then_some(monitoring)) {
            for query in ["", "?list"] {
                let page = port.expect(200, Method::GET, &format!("{path}{query}"), "").await;
                assert!(page.text().contains(text), "{path}{query}: {page:?}");
            }
            for method in [Method::PUT, Method::POST, Method::DELETE] {
                assert_eq!(port.expect(405, method, path, "").await.headers["allow"], "GET, HEAD");
            }
        }
    }
    clients.expect(404, Method::GET, "/readyz/nothing", "").await;
    monitoring.expect(404, Method::GET, "/key", "").await;
}

#[tokio::test]
async fn pages_are_served_whatever_keys_and_users_exist() {
    let port = free_port();
    let flags = format!("--bcrypt-cost=4 --listen-metrics-urls={}", url("http", port));
    let (mut served, monitoring) = (Served::alone(&flags).await, Endpoint::new(1, port));
    for name in PAGES.map(|page| &page.0[1..]).into_iter().chain(["key", "readyz/nothing"]) {
        served.client.put(name, "secret", None).await.expect("a put");
    }
    check_pages(&served.http, &monitoring).await;
    assert_eq!(served.http.get("%68ealth").await.as_deref(), Some("secret"));

    served.client.user_add("root", "password", None).await.expect("a user");
    served.client.user_grant_role("root", "root").await.expect("a role");
    served.client.auth_enable().await.expect("users are on");
    check_pages(&served.http, &monitoring).await;
    served.http.expect(401, Method::GET, "/%68ealth", "").await;
    // Monitors such as Zabbix send a user even if none was configured.
    let client = member::client().build().expect("a client");
    let probe = client.get(format!("{}/health", served.http.url())).basic_auth("nobody", Some(""));
    assert_eq!(probe.send().await.expect("an answer").status(), 200);
}

//! A new password for root, set by a member's start.

use std::{fs, process::Command};

use reqwest::Method;
use serde_json::json;

use crate::etcd_command_line::{Running, process::eventually, site::Site};

const RESET: &str = "--reset-root-password-file=password";
const PASSWORD: &str = "a new secret";

/// Starts one of three members with etcd's command line.
fn as_etcd(site: &Site, member: usize, more: &[&str]) -> Running {
    site.start(member, &[&[site.cluster(3).as_str(), "--bcrypt-cost=4"], more].concat())
}

/// Starts one of three members with metastore's own command line.
fn as_metastore(site: &Site, member: usize, more: &[&str]) -> Running {
    let cluster: Vec<_> = (0..3).map(|member| site.peer_url(member)).collect();
    let client_url = site.client_url(member);
    let port = client_url.rsplit(':').next().expect("a port");
    let mut command = Command::new(env!("CARGO_BIN_EXE_metastore"));
    command.current_dir(site.place.path("")).args(more).arg("--bcrypt-cost=4");
    command.args(["--id", &(member + 1).to_string(), "--port", port]);
    command.args(["--cluster", &cluster.join(",")]);
    site.place.start(&format!("log-{member}"), command)
}

async fn until_ready(site: &Site, member: usize) {
    crate::etcd_command_line::wait_for(&site.endpoint(member), "/-/readyz").await;
}

async fn change(site: &Site, method: &str, request: serde_json::Value) {
    let answer = site.call(0, method, request).await;
    assert!(answer.get("header").is_some(), "{method}: {answer}");
}

async fn logs_in(site: &Site, member: usize, password: &str) -> bool {
    let request = json!({"name": "root", "password": password});
    site.call(member, "auth/authenticate", request).await.get("token").is_some()
}

async fn reset_in_a_running_cluster(start: fn(&Site, usize, &[&str]) -> Running) {
    let site = Site::new();
    let mut members: Vec<_> = (0..3).map(|member| start(&site, member, &[])).collect();
    for member in 0..3 {
        until_ready(&site, member).await;
    }
    change(&site, "auth/user/add", json!({"name": "root", "password": "forgotten"})).await;
    change(&site, "auth/user/grant", json!({"user": "root", "role": "root"})).await;
    change(&site, "auth/enable", json!({})).await;

    members.pop().expect("a member").terminate().await;
    fs::write(site.place.path("password"), format!("{PASSWORD}\n")).expect("write the file");
    site.ends(2, start(&site, 2, &[RESET]), 0, "root has a new password").await;
    let log = site.log(2);
    assert!(!log.contains(PASSWORD) && !log.contains("$2"), "{log}");

    members.push(start(&site, 2, &[]));
    for member in 0..3 {
        until_ready(&site, member).await;
        eventually("a login", async || logs_in(&site, member, PASSWORD).await.then_some(())).await;
        assert!(!logs_in(&site, member, "forgotten").await);
        site.endpoint(member).expect(401, Method::GET, "/key", "").await;
    }

    // Without a quorum nothing is set, and a stop must not look like success.
    drop(members);
    let waiting = start(&site, 2, &[RESET]);
    crate::etcd_command_line::wait_for(&site.endpoint(2), "/-/livez").await;
    waiting.ask_to_stop();
    site.ends(2, waiting, 1, "before it could confirm a new password").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_started_as_etcd_sets_the_password_for_all() {
    reset_in_a_running_cluster(as_etcd).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_its_own_command_line_sets_the_password_for_all() {
    reset_in_a_running_cluster(as_metastore).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_that_would_not_be_set_is_refused() {
    let site = Site::new();
    let write = |text: &str| fs::write(site.place.path("password"), text).expect("write the file");
    let reset = [RESET, "--bcrypt-cost=4"];
    write(PASSWORD);
    site.refuses(0, &reset, "holds no member").await;
    site.serve(0, &[]).await.terminate().await;
    site.refuses(0, &reset, "there is no user root").await;

    let member = site.serve(0, &[]).await;
    change(&site, "auth/user/add", json!({"name": "root", "options": {"no_password": true}})).await;
    member.terminate().await;
    site.refuses(0, &reset, "root was added with --no-password").await;

    for (text, reason) in [("\n", "is empty"), ("a\nb", "several lines"), (&"x".repeat(73), "long")]
    {
        write(text);
        site.refuses(0, &reset, reason).await;
    }
    site.refuses(0, &["--reset-root-password-file=typed-by-mistake"], "cannot use the file").await;
    assert!(!site.log(0).contains("typed-by-mistake"));
}

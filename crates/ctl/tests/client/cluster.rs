//! The commands for members, alarms and users.

use std::{io, path::Path};

use metastore_harness::{
    Member, Place, built_binary,
    testing::{Cluster, eventually, free_port},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use crate::{Shell, is_installed};

pub fn administration(sh: &Shell) {
    assert_eq!(sh.ok("$M status | awk '{print NF, $3, $8}'"), "9 ROLE ALARMS\n9 leader -\n");
    assert_eq!(sh.json("$M status")["id"], sh.json("$M leader")["id"]);
    let [first, second] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
    let added = sh.json(&format!("$M member add {first}/ --learner"));
    assert!(added["start"].to_string().contains(&first), "{added}");
    let id = &added["id"];
    sh.fails(&format!("$M member promote {id}"), 1, "in sync");
    assert!(sh.ok("$M status").contains("unstarted"));
    sh.fails("$M endpoint health --cluster", 1, "has not joined yet");
    assert!(sh.ok(&format!("$M member update {id} {second} && $M member list")).contains(&second));
    sh.fails(&format!("$M member remove {id} && $M member remove {id}"), 1, "no member");

    sh.fails("$M auth enable", 1, "user add root");
    sh.ok(r"set -e; printf 'se cret\r\n' | $M user add root; $M user grant root root
        echo old | $M user add ada; echo new | $M user passwd ada; $M role add app
        $M role grant app ReadWrite app/ --prefix; $M user grant ada app");
    assert_eq!(sh.ok("$M user get ada; $M role get app"), "app\nreadwrite app/ --prefix\n");
    sh.ok("$M auth enable");
    sh.fails("$M get app/k", 1, "requires a login");
    sh.fails("$M get app/k --user ada:old", 1, "check --user and the password");
    sh.fails("$M put other v --user ada:new", 1, "permission denied");
    sh.ok("METASTORE_USER=ada METASTORE_PASSWORD=new METASTORE_OUTPUT= $M put app/k v");
    assert_eq!(sh.ok("$M ls app/ --user ada:new"), "app/k\n");
    sh.ok("$M health --user ada:new && $M auth disable --user 'root:se cret'");
    sh.ok("$M role revoke app app/ --prefix && $M user revoke ada app");
    assert_eq!(sh.ok("$M user get ada; $M role get app"), "");
    sh.ok("$M user del ada && $M role del app");
    assert_eq!(sh.ok("$M user list; $M role list"), "root\n");
}

/// Starts three members with etcd's command line.
async fn start_as_etcd(dir: &Path) -> [Member; 3] {
    let binary = built_binary().expect("the program is built");
    let place = || Place::on_loopback().expect("free ports");
    let mut members = [1, 2, 3].map(|id| Member::new(id, &binary, place(), dir).expect("a member"));
    let entries = members.each_ref().map(Member::etcd_entry).join(",");
    for member in &mut members {
        member.use_etcd_flags(&entries);
        member.start().expect("a start");
    }
    for member in &mut members {
        member.wait_ready().await.expect("a ready member");
    }
    members
}

#[tokio::test]
async fn the_printed_command_replaces_a_member() {
    let mut cluster = Cluster::start(3).await;
    let sh = Shell::of(&cluster, &[1]);
    sh.until("$M leader 2").await;
    assert_eq!(cluster.leader().await, 2);
    sh.fails("$M member replace 3", 1, "is running");
    cluster.node_mut(3).kill();
    assert!(sh.ok("$M status").contains("unreachable"));
    sh.fails("$M member remove 1", 1, "start or remove those that `metastore status`");
    for (mistyped, code) in
        [("http://127.0.0.256:2380", 1), ("http://:2380", 1), ("http://host", 2)]
    {
        for command in ["replace 3", "update 3", "add"] {
            sh.start(&format!("$M member {command} {mistyped}")).ends(code);
        }
    }
    let taken = cluster.node(2).peer_url().replace(".1:", ".1:0");
    sh.fails(&format!("$M member replace 3 {taken}"), 1, "another member has");
    let (start, notes) = sh.start("$M member replace 3").ends(0);
    let addition = format!("member add {}", cluster.node(3).peer_url());
    assert!(notes.contains(&format!("removing member 3, then running `metastore {addition}`")));
    // An operator who has interrupted the command repeats its last step.
    let (_, notes) = sh.start(&format!("$M {addition}")).ends(1);
    assert!(notes.contains("\nmetastore --id 4 --join --cluster "), "{notes}");
    let start = start.replacen("metastore", "$M", 1);
    let dir = cluster.dir().display();
    let _new = sh.start(&format!("cd '{dir}' && exec {} 2>new.log", start.trim()));
    sh.until("$M status | grep '^4 .* follower'").await;
}

#[tokio::test]
async fn a_member_that_returns_during_the_question_is_not_replaced() {
    if !is_installed("script", "a replacement on a terminal") {
        return;
    }
    let mut cluster = Cluster::start(3).await;
    cluster.node_mut(3).kill();
    let sh = Shell::of(&cluster, &[1, 3]);
    let mut replace = sh.start("exec script -qec '$M member replace 3' /dev/null");
    replace.read_until("[y/N]");
    cluster.node_mut(3).start().await;
    replace.answer("y");
    assert!(replace.ends(1).0.contains("member 3 is running"));
}

#[tokio::test]
async fn a_replacement_outlasts_its_token() {
    let mut cluster = Cluster::start_with(3, &[("--auth-token-ttl", "2")]).await;
    cluster.lead(1).await;
    let sh = Shell::of(&cluster, &[1]);
    sh.ok("echo secret | $M user add root && $M user grant root root && $M auth enable");
    // The command waits for a frozen member for longer than the token lasts.
    cluster.node_mut(3).pause();
    sh.until("$M member replace 3 --user root:secret").await;
}

#[tokio::test]
async fn a_replacement_waits_for_a_voter_that_has_just_started() {
    let dir = tempfile::tempdir().expect("a directory");
    let [mut asked, _other, mut lost] = start_as_etcd(dir.path()).await;
    let sh = Shell(asked.endpoint().url().to_owned());
    sh.until("$M endpoint health --cluster").await;
    lost.kill();
    asked.kill();
    asked.start().expect("a start");
    asked.wait_ready().await.expect("a ready member");
    let added = sh.json(&format!("$M member replace {}", lost.peer_url()));
    assert_eq!(added["peer_urls"][0], lost.peer_url());
}

#[tokio::test]
async fn a_waiting_replacement_names_the_step_that_is_left() {
    let dir = tempfile::tempdir().expect("a directory");
    let [asked, _other, mut lost] = start_as_etcd(dir.path()).await;
    let sh = Shell(asked.endpoint().url().to_owned());
    let url = format!("http://127.0.0.1:{}", free_port());
    let urls = format!("{url},{}", url.replace("127.0.0.1", "localhost"));
    sh.until(&format!("$M member add {urls} --learner")).await;
    lost.kill();
    let mut replace = sh.start(&format!("exec $M member replace {url} 2>&1"));
    replace.read_until(&format!("the voters allow `metastore member add {urls} --learner`"));
    lost.start().expect("a start");
    replace.ends(0);

    lost.kill();
    let remedy = format!("voters that are down, then run `metastore member add {urls} --learner`");
    sh.until("$M health").await;
    sh.fails(&format!("$M member replace {url} --timeout 10s"), 5, &remedy);
}

#[tokio::test]
async fn a_standby_copies_under_a_leader_that_the_printed_command_has_started() {
    let source = Cluster::start(1).await;
    let standby = Cluster::start_with(1, &[("--follow", source.http(1).url())]).await;
    let sh = Shell::of(&standby, &[1]);
    sh.until("$M follow status").await;
    let add = format!("$M member add http://127.0.0.1:{}", free_port());
    let start = sh.ok(&add).trim().replacen("metastore", "$M", 1);
    let dir = standby.dir().display();
    let _new = sh.start(&format!("cd '{dir}' && exec {start} --port {} 2>new.log", free_port()));
    sh.until("$M leader 2").await;
    source.http(1).put("key", "new").await;
    sh.until("$M get key --stale").await;

    let follow = format!(" --follow {}", source.http(1).url());
    let url = format!("http://127.0.0.1:{}", free_port());
    let body = format!(r#"{{"id":3,"peer_url":"{url}"}}"#);
    let added = sh.ok(&format!("curl -s --retry 9 $METASTORE_ENDPOINTS/-/members -d '{body}'"));
    assert!(added.contains(&follow), "{added}");
    standby.node(1).wait_log(&format!("3={url}{follow}")).await;
}

#[tokio::test]
async fn health_counts_a_member_that_its_endpoint_has_not_heard_of() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    let sh = Shell::of(&cluster, &[3]);
    sh.until("$M endpoint health --cluster").await;
    cluster.node_mut(3).stop().await;
    cluster.http(1).add_member(4, &format!("http://127.0.0.1:{}", free_port()), true).await;
    for id in [1, 2] {
        cluster.node_mut(id).pause();
    }
    cluster.node_mut(3).spawn();
    let metrics = "curl -sf $METASTORE_ENDPOINTS/metrics";
    sh.until(metrics).await;
    let health = sh.start("exec $M endpoint health --cluster");
    sh.until(&format!("{metrics} | grep 'handled_total.*MemberList.* [1-9]'")).await;
    for id in [1, 2] {
        cluster.node_mut(id).resume();
    }
    let (checks, _) = health.ends(1);
    assert!(checks.contains("member 4 has not joined yet"), "{checks}");
}

#[tokio::test]
async fn advertised_urls_hide_neither_a_dead_member_nor_a_running_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut members = start_as_etcd(dir.path()).await;
    let first_url = members[0].endpoint().url().to_owned();
    let alias = first_url.replace("127.0.0.1", "localhost");
    let sh = Shell(first_url);
    let third = &mut members[2];
    let own_url = third.endpoint().url().to_owned();
    let peer_url = third.peer_url();
    let mut advertise = async |urls: &str| {
        third.kill();
        third.set("--advertise-client-urls", urls);
        third.start().expect("a start");
        sh.until(&format!("$M member list | grep -E ' {urls}( |$)'")).await;
    };

    advertise(&format!("{own_url},{alias}")).await;
    assert_eq!(sh.ok("$M endpoint health --cluster").lines().count(), 4);
    advertise(&own_url.replace("http", "https")).await;
    sh.fails("$M endpoint health --cluster", 1, "advertises no http URL");
    sh.fails(&format!("$M member replace {peer_url}"), 1, "is running");
    advertise(&alias).await;
    third.kill();
    sh.fails("$M endpoint health --cluster", 1, &format!("answers at {alias} in place of"));
}

#[tokio::test]
async fn a_wiped_member_that_has_founded_another_cluster_counts_as_lost() {
    let mut cluster = Cluster::start(3).await;
    let sh = Shell::of(&cluster, &[1]);
    sh.until("$M endpoint health --cluster").await;
    let empty_dir = cluster.dir().join("empty").display().to_string();
    let wiped = cluster.node_mut(3);
    wiped.kill();
    wiped.set("--data-dir", empty_dir);
    wiped.set("--cluster", format!("3={}", wiped.peer_url()));
    wiped.start().await;
    sh.fails("$M endpoint health --cluster", 1, "another cluster answers");
    let mixed = Shell::of(&cluster, &[3, 1]);
    mixed.fails("$M endpoint health --cluster", 1, "different clusters");
    // An endpoint that a busy machine delays is not compared, so these name no member and are repeated.
    for command in ["member remove 9", "member replace 9", "leader 9"] {
        let refusal = || mixed.fails(&format!("$M {command}"), 1, "");
        eventually(command, async || refusal().contains("different clusters").then_some(())).await;
    }
    assert_eq!(sh.json("$M member replace 3")["id"], "4");
}

#[tokio::test]
async fn a_stranger_at_the_peer_port_does_not_pass_for_the_lost_member() {
    let mut cluster = Cluster::start(3).await;
    let sh = Shell::of(&cluster, &[1]);
    sh.until("$M endpoint health --cluster").await;
    cluster.node_mut(3).kill();
    let peer_url = cluster.node(3).peer_url();
    let (_, port) = peer_url.rsplit_once(':').expect("a port");
    let mut stranger = Cluster::new(1);
    stranger.node_mut(1).set("--port", port);
    stranger.spawn_all();
    Shell(peer_url).until("$M health").await;
    assert_eq!(sh.json("$M member replace 3")["id"], "4");
}

#[tokio::test]
async fn a_short_timeout_replaces_no_running_member() {
    let closed_url = format!("http://127.0.0.1:{}", free_port());
    let mut cluster = Cluster::start_with(5, &[("--advertise-client-url", &closed_url)]).await;
    cluster.lead(1).await;
    // The overview of the cluster waits a second for a frozen member.
    cluster.node_mut(5).pause();
    Shell::of(&cluster, &[1]).start("$M member replace 3 --timeout 900ms").ends(1);
    assert!(cluster.http(1).members().await.iter().any(|(id, ..)| *id == 3));
}

/// Relays a connection of a peer, up to its request for a report. That one gets this answer.
async fn hide_report(mut peer: TcpStream, port: u16, answer: &str) -> io::Result<()> {
    let mut member = TcpStream::connect(("127.0.0.1", port)).await?;
    let (mut requests, mut back) = peer.split();
    let (mut answers, mut forth) = member.split();
    let forwarding = async {
        let mut buffer = vec![0; 4096];
        loop {
            match requests.read(&mut buffer).await? {
                0 => return io::Result::Ok(""),
                _ if buffer.starts_with(b"GET /raft/report") => return Ok(answer),
                count => forth.write_all(&buffer[..count]).await?,
            }
        }
    };
    tokio::select! {
        last = forwarding => back.write_all(last?.as_bytes()).await,
        end = tokio::io::copy(&mut answers, &mut back) => end.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_member_without_a_report_is_not_replaced() {
    let not_found = "HTTP/1.1 404 Not Found\r\nconnection: close\r\n\r\n";
    for (answer, state, is_counted) in [("", "unreachable", false), (not_found, "older", true)] {
        let mut cluster = Cluster::new(3);
        let hidden = cluster.node_mut(3);
        let port = free_port();
        hidden.set("--peer-host", format!("127.0.0.1:{port}"));
        hidden.set("--advertise-client-url", format!("http://127.0.0.1:{}", free_port()));
        let relay = TcpListener::bind(hidden.peer_url().replace("http://", "")).await.unwrap();
        tokio::spawn(async move {
            while let Ok((peer, _)) = relay.accept().await {
                tokio::spawn(hide_report(peer, port, answer));
            }
        });
        cluster.start_all().await;
        cluster.lead(1).await;
        let sh = Shell::of(&cluster, &[1]);
        sh.until(&format!("$M status | grep '^3 .* {state}'")).await;
        sh.fails("$M member replace 3", 1, "is running");
        cluster.node_mut(2).kill();
        let majority = format!(r#""majority":{is_counted}"#);
        sh.until(&format!("curl -s $METASTORE_ENDPOINTS/-/cluster | grep '{majority}'")).await;
    }
}

#[tokio::test]
async fn an_alarm_fails_the_status_until_it_is_disarmed() {
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    let alarm = r#"{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}"#;
    cluster.http(1).expect(200, http::Method::POST, "/v3/maintenance/alarm", alarm).await;
    assert!(sh.start("$M status").ends(1).0.contains("nospace"));
    sh.fails("$M put k v", 1, "alarm disarm");
    assert_eq!(sh.ok("$M alarm disarm && $M alarm list"), "1 nospace\n");
    let of_removed = alarm.replace('1', "9");
    cluster.http(1).expect(200, http::Method::POST, "/v3/maintenance/alarm", &of_removed).await;
    sh.fails("$M status", 1, "an alarm is raised");
    sh.ok("$M alarm disarm");
    assert_eq!(sh.ok("$M auth status"), "disabled\n");
    assert_eq!(sh.json("$M status")["name"], "metastore-1");
    assert!(sh.json("$M status")["uptime_s"].is_u64());
}

#[tokio::test]
async fn a_learner_that_has_caught_up_is_promoted() {
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    let add =
        format!("$M member add http://127.0.0.1:{0},http://localhost:{0} --learner", free_port());
    let start = sh.ok(&add).trim().replacen("metastore", "$M", 1);
    let (dir, port) = (cluster.dir().display(), free_port());
    let _new = sh.start(&format!("cd '{dir}' && exec {start} --port {port} 2>new.log"));
    sh.until("$M status | grep '^2 .* learner'").await;
    sh.until("$M endpoint health --cluster --timeout 1s 2>&1 | grep 'member promote 2'").await;
    sh.until("$M member promote 2").await;
    sh.until("$M status | grep '^2 .* follower'").await;
}

//! Members that are down, frozen or without a leader, and answers that get lost.

use std::{io, time::Duration};

use metastore_client::{Access, Client, Mode};
use metastore_harness::testing::{Cluster, free_port};
use metastore_proto::etcdserverpb::PutRequest;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use crate::Shell;

/// Relays a connection over HTTP/2, up to the answer that follows `passed` others.
async fn lose_answer(client: &mut TcpStream, port: u16, mut passed: usize) -> io::Result<()> {
    const DATA_FRAME: u8 = 0;
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let ((mut requests, mut back), (mut answers, mut forth)) = (client.split(), server.split());
    let answering = async {
        loop {
            let mut frame = vec![0; 9];
            answers.read_exact(&mut frame).await?;
            if frame[3] == DATA_FRAME {
                let Some(left) = passed.checked_sub(1) else { return Ok(()) };
                passed = left;
            }
            frame.resize(9 + usize::from(u16::from_be_bytes([frame[1], frame[2]])), 0);
            answers.read_exact(&mut frame[9..]).await?;
            back.write_all(&frame).await?;
        }
    };
    tokio::select! {
        end = answering => end,
        end = tokio::io::copy(&mut requests, &mut forth) => end.map(drop),
    }
}

/// Returns a shell whose first endpoint loses an answer of member 1, and whose second is that member.
/// The first one hangs up after the `silence`.
async fn losing_shell(cluster: &Cluster, passed: usize, silence: Duration) -> Shell {
    let proxy = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = cluster.node(1).client_port();
    let sh = Shell(format!("{}, 127.0.0.1:{port}/", proxy.local_addr().expect("an address")));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = proxy.accept().await {
            tokio::spawn(async move {
                let _closed = lose_answer(&mut client, port, passed).await;
                sleep(silence).await;
            });
        }
    });
    sh
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_taken_once_whichever_answer_is_lost() {
    let cluster = Cluster::start(1).await;
    for passed in 0..5 {
        let sh = losing_shell(&cluster, passed, Duration::ZERO).await;
        let token = sh.ok("$M lock l --ttl 300 --wait 0 -- printenv LOCK_REVISION");
        // Each round has one revision for the key, and one for its deletion.
        assert_eq!(token, format!("{}\n", 2 + 2 * passed));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_running_member_is_replaced_whichever_answer_is_lost() {
    let closed_url = format!("http://127.0.0.1:{}", free_port());
    let cluster = Cluster::start_with(3, &[("--advertise-client-url", &closed_url)]).await;
    cluster.lead(1).await;
    // A busy machine may make the client pass over the first endpoint, so there are several rounds.
    for passed in (0..8).cycle().take(40) {
        let sh = losing_shell(&cluster, passed, Duration::ZERO).await;
        let (_, errors) = sh.start("$M member replace 3").ends(1);
        assert!(cluster.http(1).members().await.iter().any(|(id, ..)| *id == 3));
        if errors.contains("cannot tell") {
            return;
        }
    }
    panic!("the overview, which is the last answer, was never lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_taken_although_its_grant_takes_longer_than_its_lease() {
    let cluster = Cluster::start(1).await;
    // The grant is the second request.
    let sh = losing_shell(&cluster, 1, Duration::from_secs(9)).await;
    assert_eq!(sh.ok("$M lock l --ttl 8 -- sh -c 'sleep 1; echo done'"), "done\n");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn only_a_killed_lock_takes_the_children_of_its_command_along() {
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    let daemon = "(while kill -0 $PPID; do sleep 0.1; done; echo survived) &";
    assert_eq!(sh.ok(&format!("$M lock l -- sh -c '{daemon}'; true")), "survived\n");

    let mut lock = sh.start("exec $M lock l -- sh -c '(echo held; sleep 30; echo survived); true'");
    lock.read_until("held\n");
    sh.until("curl -s $METASTORE_ENDPOINTS/metrics | grep -x 'metastore_watches 1'").await;
    lock.child().kill().unwrap();
    assert_eq!(lock.output().stdout, b"");
}

#[tokio::test]
async fn a_write_moves_on_if_its_member_has_stopped_since_the_last_one() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(3).await;
    let urls = [1, 2].map(|id| cluster.http(id).url().to_owned());
    let mut client = Client::new(&urls, Access::default(), Duration::from_secs(60)).unwrap();
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    client.call::<_, ()>(Mode::Write, "KV/Put", put.clone()).await.unwrap();
    cluster.node_mut(1).stop().await;
    client.call::<_, ()>(Mode::Write, "KV/Put", put).await.unwrap();
    assert_eq!(Shell::of(&cluster, &[3]).json("$M get k")["version"], 2);
}

#[tokio::test]
async fn status_passes_over_a_member_that_is_cut_off() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(3).await;
    cluster.node_mut(1).kill();
    // All members that the first one knows leave, so nobody can tell it of its removal.
    cluster.http(3).remove_member(1).await;
    cluster.join(4, 3).await;
    cluster.lead(4).await;
    for id in [2, 3] {
        cluster.http(4).remove_member(id).await;
        cluster.node_mut(id).kill();
    }
    cluster.node_mut(1).spawn();
    Shell::of(&cluster, &[1]).until("$M member list").await;
    let sh = Shell::of(&cluster, &[1, 4]);
    sh.until("$M status | grep -w leader").await;
    sh.fails("$M health --timeout 5s", 1, "other endpoints have one");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_answer_repeats_a_read_but_never_a_write() {
    let cluster = Cluster::start(1).await;
    let sh = losing_shell(&cluster, 0, Duration::ZERO).await;
    sh.fails("$M put k v", 5, "outcome unknown");
    assert_eq!(sh.json("$M get k")["version"], 1);
}

#[tokio::test]
async fn commands_move_on_until_the_majority_is_lost() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(3).await;
    let sh = Shell::of(&cluster, &[1, 2, 3]);
    let mut watch = sh.start("exec $M watch k --rev 2 -n 3");
    let mut lock = sh.start("$M put k a; exec $M lock l --ttl 8 -- sh -c 'echo held; sleep 60'");
    watch.read_until("2 put k a\n");
    lock.read_until("held\n");
    cluster.node_mut(1).pause();
    sh.ok("$M put k b");
    let frozen = Shell::of(&cluster, &[1]);
    frozen.fails("$M put k never --timeout 200ms", 1, "did not answer within 200ms");
    cluster.node_mut(1).kill();
    frozen.fails("$M put k never", 1, "Connection refused");
    sh.ok("$M put k c");
    assert_eq!(watch.ends(0).0, "4 put k b\n5 put k c\n");
    assert_eq!(sh.start("$M health").ends(1).0.matches(" healthy").count(), 2);
    assert_eq!(lock.child().try_wait().unwrap(), None);

    cluster.node_mut(2).kill();
    assert!(lock.ends(5).1.contains("the lock was lost"));
    sh.until("$M get k --timeout 1s 2>&1 | grep 'has no leader'").await;
    sh.fails("$M put k never --timeout 2s", 1, "has no leader");
    sh.fails("$M get k --timeout 1s", 1, "`metastore get --stale` needs none");
    sh.fails("$M status", 1, "no working majority (1 of 3");
    assert_eq!(sh.ok("$M get k --stale"), "c");
}

#[tokio::test]
async fn status_names_an_endpoint_of_another_cluster() {
    let cluster = Cluster::start(2).await;
    let other = Cluster::start(1).await;
    let own = Shell::of(&cluster, &[1, 2]);
    assert!(!own.start("$M status").ends(0).1.contains("different clusters"));
    let stray = other.http(1).url();
    let mixed = Shell(format!("{},{stray}", own.0));
    mixed.until(&format!("$M status 2>&1 | grep '{stray} belong to different clusters'")).await;
}

#[tokio::test]
async fn tls_works_and_a_wrong_certificate_is_explained() {
    let (dir, port, peer) = (tempfile::tempdir().unwrap(), free_port(), free_port());
    let sh = Shell(format!("https://127.0.0.1:{port}"));
    let inside = |line: &str| format!("cd '{}' && {line}", dir.path().display());
    sh.ok(&inside("$M cert ca --dir a && $M cert member localhost --dir a && $M cert ca --dir b"));
    let _member = sh.start(&inside(&format!(
        "exec $M --port {port} --cluster http://127.0.0.1:{peer} \
         --cert-file a/member-localhost.crt --key-file a/member-localhost.key 2>log"
    )));
    sh.until(&inside("$M put k v --cacert a/ca.crt")).await;
    assert_eq!(sh.ok(&inside("$M ls --cacert a/ca.crt")), "k\n");
    sh.fails(&inside("$M put k v --cacert b/ca.crt"), 1, "is not signed by a CA");
}

//! Restores that leave founders with different data: one is restored a second time, or not at all.

use crate::etcd_command_line::{
    files::{installed, save_two},
    forks::{put_durably, serves},
    process::eventually,
    site::Site,
};

fn restore(site: &Site, tool: &str, member: usize) {
    site.restore(tool, "old", member, 3, &format!("m{member}.etcd"));
}

#[tokio::test]
async fn a_member_that_is_restored_again_hides_no_writes_with_a_late_founder() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    save_two(&site).await;
    (0..3).for_each(|member| restore(&site, tool, member));
    let [witness, second] = site.found([0, 1]).await;
    put_durably(&site, 0, "newer").await;

    drop(second);
    site.wipe(1);
    restore(&site, tool, 1);
    let _restored_again = site.start(1, &[]);
    site.logged(1, "has run before on the same restored or imported data").await;

    // Without the witness, the two would be a majority of founders with the same data.
    drop(witness);
    let _late = site.start(2, &[]);
    let has_founded =
        async || site.endpoint(2).try_status().await.filter(|status| status["role"] != "forming");
    eventually("the late founder's start", has_founded).await;
    let _witness = site.start(0, &[]);
    serves(&site, 2, "newer").await;
    assert!(!site.log(1).contains("ready to serve"), "{}", site.log(1));
}

#[tokio::test]
async fn an_empty_founder_waits_for_a_restored_member_that_only_calls() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    save_two(&site).await;
    restore(&site, tool, 1);
    let _restored = site.start(1, &[]);
    site.logged(1, "the cluster is forming").await;

    // The flags are those of the time before the cluster grew.
    let list = format!("--initial-cluster=m0={},m3={}", site.peer_url(0), site.peer_url(3));
    let _empty = site.start(0, &[&list]);
    let warning = format!("waiting for {} (it has restored or imported data", site.peer_url(1));
    site.logged(0, &warning).await;
}

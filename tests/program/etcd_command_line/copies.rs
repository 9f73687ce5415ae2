//! Copies of the directory `member`, as scripts make them and put them back.

use std::fs;

use serde_json::json;

use crate::etcd_command_line::{
    Running,
    directory::{flatten, names},
    process::eventually,
    site::Site,
};

fn shell(site: &Site, script: &str) -> String {
    fs::write(site.place.path("script"), script).expect("write the script");
    site.tool("sh", "-e script").expect(script)
}

/// Returns the names and hashes of the files below a directory.
fn hashes(site: &Site, dir: &str) -> String {
    shell(site, &format!("cd {dir}; find . -type f -exec sha256sum {{}} + | sort"))
}

async fn start_and_put(site: &Site, value: &str) -> Running {
    let member = site.serve(0, &[]).await;
    site.endpoint(0).put("key", value).await;
    member
}

async fn assert_serves(site: &Site, dir: &str, value: &str) {
    let _member = site.serve(0, &[&format!("--data-dir={dir}")]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some(value), "in {dir}");
}

/// Returns a stopped member with the value `old`, which this command has copied to `copy`.
async fn copied_by(command: &str) -> Site {
    let site = Site::new();
    start_and_put(&site, "old").await.terminate().await;
    shell(&site, &format!("{command} m0.etcd copy"));
    site
}

#[tokio::test]
async fn a_swap_before_the_stop_leaves_both_directories_whole() {
    for swap in [
        "mkdir moved; mv m0.etcd/member moved; mv copy/member m0.etcd",
        "mv m0.etcd moved; ln -s copy m0.etcd",
    ] {
        let site = copied_by("cp -a").await;
        let before = hashes(&site, "copy");
        let member = start_and_put(&site, "new").await;
        shell(&site, swap);
        site.call(0, "maintenance/defragment", json!({})).await;
        site.endpoint(0).put("key", "last").await;
        member.terminate().await;
        assert_eq!(hashes(&site, "m0.etcd"), before, "{swap}");
        assert_serves(&site, "m0.etcd", "old").await;
        assert_serves(&site, "moved", "last").await;
    }
}

#[tokio::test]
async fn a_member_whose_directory_is_deleted_leaves_its_successor_alone() {
    let site = copied_by("cp -a").await;
    let before = hashes(&site, "copy");
    let member = site.serve(0, &["--auto-replace"]).await;
    site.endpoint(0).put("key", "new").await;
    shell(&site, "mv m0.etcd/member deleted; mv copy/member m0.etcd");
    // The member may be creating a file meanwhile.
    eventually("the deletion", async || site.tool("rm", "-rf deleted").ok()).await;
    let endpoint = site.endpoint(0);
    let _may_end_first =
        endpoint.request(reqwest::Method::POST, "/v3/maintenance/defragment", "{}").await;
    site.ends(0, member, 1, "m0.etcd/member/metastore was moved or deleted").await;
    assert!(!site.log(0).contains("/proc/"), "{}", site.log(0));
    assert_eq!(hashes(&site, "m0.etcd"), before);
}

#[tokio::test]
async fn an_older_copy_over_newer_files_is_refused() {
    let site = copied_by("cp -a").await;
    start_and_put(&site, "new").await.terminate().await;
    shell(&site, "cp -a copy updated; cp -a m0.etcd/member updated; cp -a copy/member m0.etcd");
    let before = hashes(&site, "m0.etcd");
    site.refuses(0, &[], "a copy was written over other data").await;
    assert_eq!(hashes(&site, "m0.etcd"), before);
    // A back-up that is brought up to date has older files among the newer ones.
    assert_serves(&site, "updated", "new").await;
}

#[tokio::test]
async fn a_copy_by_hard_links_is_independent() {
    let site = copied_by("cp -al").await;
    start_and_put(&site, "new").await.terminate().await;
    assert_serves(&site, "copy", "old").await;
    assert_serves(&site, "m0.etcd", "new").await;
}

#[tokio::test]
async fn a_copy_without_empty_directories_has_the_stand_in_for_the_log() {
    let site = copied_by("cp -a").await;
    shell(&site, "find copy -type d -empty -delete");
    assert_eq!(names(&site.place.path("copy/member/wal")).len(), 1);
    assert_serves(&site, "copy", "old").await;
}

#[tokio::test]
async fn a_refused_start_leaves_a_damaged_log_as_it_is() {
    let site = Site::new();
    let member = start_and_put(&site, "in the damaged record").await;
    site.endpoint(0).put("key", "last").await;
    member.terminate().await;
    let path = site.place.path(shell(&site, "ls m0.etcd/member/metastore/raft/*.log").trim());
    let intact = fs::read(&path).expect("read the log");
    let value = intact.windows(7).position(|bytes| bytes == b"damaged").expect("the value");
    // The first range is the header of the first record.
    for zeroed in [0..7, value..value + 1] {
        let mut damaged = intact.clone();
        damaged[zeroed].fill(0);
        fs::write(&path, &damaged).expect("damage the log");
        site.refuses(0, &[], "behind its own watermark").await;
        assert!(fs::read(&path).is_ok_and(|left| left == damaged), "the log has changed");
    }
    // The move from the earlier layout reads the log too.
    flatten(&site);
    site.refuses(0, &[], "behind its own watermark").await;
    fs::write(&path, intact).expect("repair the log");
    assert_serves(&site, "m0.etcd", "last").await;
}

#[tokio::test]
async fn the_move_from_the_earlier_layout_keeps_the_records_behind_a_hole() {
    let site = Site::new();
    start_and_put(&site, "value").await.terminate().await;
    let path = site.place.path(shell(&site, "ls m0.etcd/member/metastore/raft/*.log").trim());
    let records = fs::read(&path).expect("read the log");
    // RocksDB would skip a whole block of zeros.
    fs::write(&path, [vec![0; 32 << 10], records.clone()].concat()).expect("damage the log");
    flatten(&site);
    site.refuses(0, &[], "behind its own watermark").await;
    assert!(fs::read(&path).is_ok_and(|left| left.ends_with(&records)), "the records are gone");
}

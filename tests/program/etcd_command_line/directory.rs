//! The directory `member`: other people's files, scripts for etcd, a real etcd, earlier layouts.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    process::Command,
};

use crate::etcd_command_line::{
    Running,
    files::{installed, real_etcd, save_two},
    process::eventually,
    site::Site,
    wait_for,
};

const FORCE: &str = "--force-new-cluster";

/// Files of other people, below the data directory.
const FOREIGN: [&str; 6] = [
    "snap/backup.db",
    "state-2024/notes",
    "state-of-affairs",
    "photos.restoring/one",
    "member/snap/backup.db",
    "output.log",
];

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("the file is still there").permissions().mode() & 0o777
}

pub fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("list a directory").flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().display().to_string()).collect();
    names.sort_unstable();
    names
}

/// Copies a directory of the fixtures to the data directory of `m0`.
fn copy_fixture(site: &Site, name: &str) {
    let fixture = Path::new("tests/fixtures/raft-1.state-5.protocol-7").join(name);
    let mut copy = Command::new("cp");
    copy.arg("-R").arg(fixture).arg(site.place.path("m0.etcd"));
    assert!(copy.status().expect("run cp").success());
}

/// Writes a key with `m0`, and leaves its data directly in the data directory, as earlier versions
/// did.
async fn write_earlier_layout(site: &Site) {
    let member = site.serve(0, &[]).await;
    site.endpoint(0).put("key", "value").await;
    member.terminate().await;
    flatten(site);
}

/// Does what the manual advises for going back to the earlier layout.
pub fn flatten(site: &Site) {
    let root = site.place.path("m0.etcd");
    let data = root.join("member/metastore");
    for name in names(&data) {
        fs::rename(data.join(&name), root.join(&name)).expect("move a file");
    }
    fs::remove_dir_all(root.join("member")).expect("delete the stand-ins");
}

/// Starts `m0` with metastore's own command line.
pub fn start_as_metastore(site: &Site, more: &[&str]) -> Running {
    site.place.start("log-0", own_command(site, 0, more))
}

pub fn own_command(site: &Site, member: usize, more: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_metastore"));
    let url = site.client_url(member);
    command.args(["--port", url.rsplit(':').next().expect("a port")]).args(more);
    command.current_dir(site.place.path(""));
    command
}

/// Starts `m0` so that the permissions of files bind it, also if the tests run as root.
pub fn start_unprivileged(site: &Site, command: Command) -> Running {
    if !rustix::process::geteuid().is_root() {
        return site.place.start("log-0", command);
    }
    let mut limited = Command::new("setpriv");
    limited.args(["--inh-caps=-all", "--bounding-set=-dac_override,-dac_read_search"]);
    limited.arg(command.get_program()).args(command.get_args()).current_dir(site.place.path(""));
    site.place.start("log-0", limited)
}

/// Restores the snapshot `old` to `m0.etcd/1`.
pub async fn restore_numbered(site: &Site) {
    save_two(site).await;
    let line = format!("restore old --data-dir m0.etcd --cluster {}", site.peer_url(0));
    site.snapshot(&line).expect("restore");
}

#[tokio::test]
async fn starts_leave_the_files_of_other_people_alone() {
    let site = Site::new();
    write_earlier_layout(&site).await;
    let root = site.place.path("m0.etcd");
    for name in FOREIGN {
        let path = root.join(name);
        let parent = path.parent().expect("a parent");
        fs::create_dir_all(parent).expect("create a directory");
        fs::write(&path, name).expect("create a file");
        fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("open it");
        fs::set_permissions(parent, Permissions::from_mode(0o755)).expect("open it");
    }
    // The first start moves the data, the second finds them, and the third follows a wipe.
    for expected in [Some("value"), Some("value"), None] {
        if expected.is_none() {
            fs::remove_dir_all(root.join("member/metastore")).expect("wipe the member");
        }
        let member = site.serve(0, &["--log-outputs=stderr,m0.etcd/output.log"]).await;
        assert_eq!(site.endpoint(0).get("key").await.as_deref(), expected);
        member.terminate().await;
        for name in FOREIGN {
            let path = root.join(name);
            assert!(fs::read_to_string(&path).expect(name).starts_with(name));
            assert_eq!((mode(&path), mode(path.parent().expect("a parent"))), (0o644, 0o755));
        }
        assert_eq!(names(&root).len(), FOREIGN.len(), "{:?}", names(&root));
    }
}

#[tokio::test]
async fn a_new_log_file_gets_the_usual_permissions_and_the_data_do_not() {
    let site = Site::new();
    let mut command = Command::new("sh");
    command.args(["-c", "umask 022 && exec ./etcd \"$@\"", "sh", "--log-outputs=stderr,new.log"]);
    command.args(site.flags(0)).current_dir(site.place.path(""));
    let _member = site.place.start("log-0", command);
    site.ready(0).await;
    assert_eq!(mode(&site.place.path("new.log")), 0o644);
    assert_eq!(mode(&site.place.path("m0.etcd/member/metastore/raft/CURRENT")), 0o600);
}

#[tokio::test]
async fn swapping_member_restores_and_deleting_it_wipes() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    save_two(&site).await;
    let member = site.place.path("m0.etcd/member");
    let mut last_term = None;
    for file in [Some("new"), Some("old"), None] {
        if let Some(file) = file {
            site.restore(tool, file, 0, 1, "m0.etcd");
        }
        let running = site.serve(0, &[]).await;
        assert_eq!(site.endpoint(0).get("key").await.as_deref(), file);
        let term = site.endpoint(0).try_status().await.expect("a status")["term"].as_u64();
        assert!(file.is_none() || term > last_term, "{last_term:?}, then {term:?}");
        last_term = term;
        assert!(member.join("wal").is_dir() && fs::read(member.join("snap/db")).is_err());
        drop(running);
        fs::remove_dir_all(&member).expect("wipe the member");
        // Debian's etcdctl refuses even an empty directory.
        fs::remove_dir(site.place.path("m0.etcd")).expect("nothing lies beside `member`");
    }
}

#[tokio::test]
async fn copies_in_the_directory_are_not_taken_for_the_member() {
    let site = Site::new();
    save_two(&site).await;
    drop(site.serve(0, &[]).await);
    site.tool("cp", "-a m0.etcd/member/metastore m0.etcd/20260131").expect("copy the data");
    drop(site.serve(0, &[]).await);

    let refusal = site.snapshot("restore old --data-dir m0.etcd").expect_err("a second member");
    assert!(refusal.contains("holds a member that was started as etcd"), "{refusal}");
    site.tool("cp", "old m0.etcd/member/snap/db").expect("copy a back-up");
    site.refuses(0, &[FORCE], "was copied in place of etcd's database").await;
    fs::remove_dir_all(site.place.path("m0.etcd/member/snap/db")).expect("delete the stand-in");
    site.tool("cp", "old m0.etcd/member/snap/db").expect("copy a back-up");
    site.refuses(0, &[FORCE], "or restore it with `etcdutl snapshot restore`").await;
}

#[tokio::test]
async fn a_real_etcd_refuses_the_directory() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    fs::create_dir_all(site.place.path("disk")).expect("another disk");
    fs::create_dir_all(site.place.path("m0.etcd")).expect("the data directory");
    symlink("../disk", site.place.path("m0.etcd/member")).expect("a link");
    let member = site.serve(0, &[]).await;
    site.endpoint(0).put("key", "value").await;
    drop(member);
    for more in ["--name=m0", "--wal-dir=elsewhere", FORCE] {
        let mut command = Command::new("etcd");
        command.args(site.flags(0)).args([&site.cluster(1), more]).current_dir(site.place.path(""));
        let mut etcd = site.place.start("log-etcd", command);
        let status = eventually("etcd ends", async || etcd.0.try_wait().expect("a process")).await;
        let log = fs::read_to_string(site.place.path("log-etcd")).expect("read the log");
        assert!(!status.success() && log.contains("is a directory"), "{more}: {log}");
    }
    let refusal = site.snapshot("import m0.etcd --data-dir new").expect_err("nothing to import");
    assert!(refusal.contains("needs no import"), "{refusal}");
    let _member = site.serve(0, &[]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn nothing_advises_importing_the_store_that_etcd_founded_beside_earlier_data() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    write_earlier_layout(&site).await;
    drop(real_etcd(&site).await);
    let advice = "move m0.etcd/member away";
    site.refuses(0, &[], advice).await;
    assert!(!site.log(0).contains("import"), "{}", site.log(0));
    site.ends(0, start_as_metastore(&site, &["--data-dir=m0.etcd"]), 1, advice).await;
    assert!(site.snapshot("import m0.etcd --data-dir new").is_err_and(|it| it.contains(advice)));
    fs::rename(site.place.path("m0.etcd/member"), site.place.path("away")).expect("follow it");
    let _member = site.serve(0, &[]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn the_files_of_an_etcd_are_never_taken_for_worthless() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let etcd = real_etcd(&site).await;
    site.save(0, "old");
    // The running etcd has locked its database.
    let own = start_as_metastore(&site, &["--data-dir=m0.etcd"]);
    site.ends(0, own, 1, "holds the data of an etcd").await;
    assert_eq!(names(&site.place.path("m0.etcd")), ["member"]);
    drop(etcd);

    let import = site.snapshot("import m0.etcd --data-dir m0.etcd/member/wal/new");
    assert!(import.as_ref().is_err_and(|it| it.contains("lies among etcd's files")), "{import:?}");
    site.snapshot("restore old --data-dir m0.etcd").expect("restore beside etcd's files");
    site.refuses(0, &[], "keep both").await;
}

#[tokio::test]
async fn deleted_stand_ins_come_back_with_either_command_line() {
    let site = Site::new();
    save_two(&site).await;
    drop(site.serve(0, &[]).await);
    let database = site.place.path("m0.etcd/member/snap/db");
    let wipe = || site.tool("rm", "-r m0.etcd/member/snap m0.etcd/member/wal").expect("delete");
    let warning = "deleting `member` wipes a member";
    assert!(!site.log(0).contains(warning));

    wipe();
    let member = site.serve(0, &[]).await;
    assert!(database.is_dir() && site.log(0).contains(warning), "{}", site.log(0));
    member.terminate().await;

    wipe();
    let member = start_as_metastore(&site, &["--data-dir=m0.etcd"]);
    wait_for(&site.endpoint(0), "/health").await;
    member.terminate().await;
    assert!(database.is_dir());
    site.tool("cp", "old m0.etcd/member/snap/db").expect("copy a back-up");
    let own = start_as_metastore(&site, &["--data-dir=m0.etcd"]);
    site.ends(0, own, 1, "was copied in place of etcd's database").await;
}

#[tokio::test]
async fn the_own_command_line_opens_both_layouts_and_founds_nothing_beside_them() {
    let site = Site::new();
    write_earlier_layout(&site).await;
    for _layout in ["earlier", "present"] {
        let member = start_as_metastore(&site, &["--data-dir=m0.etcd"]);
        wait_for(&site.endpoint(0), "/key").await;
        member.terminate().await;
        assert_eq!(names(&site.place.path("m0.etcd")), ["member"]);
    }
    let other = start_as_metastore(&site, &["--data-dir=m0.etcd", "--id=2"]);
    site.ends(0, other, 1, "start it without --id").await;
    for inside in ["--data-dir=m0.etcd/member", "--data-dir=m0.etcd/member/metastore"] {
        let advice = "name the directory that contains `member`";
        site.ends(0, start_as_metastore(&site, &[inside]), 1, advice).await;
        site.refuses(0, &[inside], advice).await;
    }
    let _member = site.serve(0, &[]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn no_files_move_away_from_a_running_member() {
    let site = Site::new();
    let cluster = format!("--cluster={}", site.peer_url(0));
    let _running = start_as_metastore(&site, &["--data-dir=m1.etcd", &cluster]);
    wait_for(&site.endpoint(0), "/health").await;
    site.refuses(1, &[], "is in use by another process").await;
    assert_eq!(names(&site.place.path("m1.etcd")), ["1"]);
}

#[tokio::test]
async fn self_made_certificates_lie_where_charts_expect_those_of_etcd() {
    let site = Site::new();
    let url = site.client_url(0).replace("http:", "https:");
    let urls = ["listen", "advertise"].map(|kind| format!("--{kind}-client-urls={url}"));
    let _member = site.serve(0, &["--auto-tls", &urls[0], &urls[1]]).await;
    assert!(site.place.path("m0.etcd/fixtures/client/cert.pem").is_file());
}

/// Both fixtures are the first of two founders. `etcd-markers` has the markers that end a start.
#[tokio::test]
async fn stored_directories_of_both_layouts_open_and_keep_their_markers() {
    for (fixture, data) in [("etcd-member", ""), ("etcd-member-dir", "member/metastore")] {
        let site = Site::new();
        copy_fixture(&site, fixture);
        let root = site.place.path("m0.etcd");
        let markers = Path::new("tests/fixtures/raft-1.state-5.protocol-7/etcd-markers");
        for name in names(markers) {
            fs::copy(markers.join(&name), root.join(data).join(&name)).expect("copy a marker");
        }
        let stored = names(&root.join(data));
        site.refuses(0, &[], "was interrupted").await;
        assert_eq!(names(&root), ["member"]);
        let data = root.join("member/metastore");
        assert!(stored.iter().all(|name| data.join(name).exists()), "{:?}", names(&data));

        // The interrupted force hides the removal, which it may have undone.
        let delete = |marker: &str| fs::remove_file(data.join(marker)).expect("delete a marker");
        delete("forcing");
        site.ends(0, site.start(0, &[]), 0, "permanently removed").await;
        delete("removed");
        delete("founded-twice");
        let _member = site.serve(0, &[FORCE]).await;
        assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"), "{fixture}");
        assert_eq!(site.members(0).await[0]["ID"], 0xbdae_9bbc_11dd_390d_u64.to_string());
    }
}

#[tokio::test]
async fn no_cluster_is_founded_beside_data_that_cannot_be_read() {
    let site = Site::new();
    let as_etcd = || site.place.etcd(&site.flags(0));
    let as_metastore = || own_command(&site, 0, &["--data-dir=m0.etcd"]);
    let refuses = async |name: &str, command: &dyn Fn() -> Command| {
        let root = site.place.path("m0.etcd");
        let before = names(&root);
        let set_mode = |mode| fs::set_permissions(root.join(name), Permissions::from_mode(mode));
        for mode in [0, 0o644] {
            set_mode(mode).expect("close it");
            site.ends(0, start_unprivileged(&site, command()), 1, "Permission denied").await;
            assert!(site.log(0).contains(&format!("m0.etcd/{name}")), "{}", site.log(0));
        }
        set_mode(0o700).expect("open it");
        assert_eq!(names(&root), before);
    };
    restore_numbered(&site).await;
    refuses("1", &as_etcd).await;
    site.serve(0, &[]).await.terminate().await;
    refuses("member", &as_metastore).await;
    refuses("member/metastore", &as_metastore).await;
    flatten(&site);
    site.tool("chmod", "0 m0.etcd/state-1").expect("close it");
    refuses("raft", &as_etcd).await;
    refuses("raft", &as_metastore).await;
    site.tool("chmod", "700 m0.etcd/state-1").expect("open it");
    let _member = site.serve(0, &[]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("old"));
}

#[tokio::test]
async fn no_cluster_is_founded_beside_a_link_to_a_disk_that_is_not_mounted() {
    let site = Site::new();
    fs::create_dir(site.place.path("m0.etcd")).expect("the data directory");
    symlink("../disk/member", site.place.path("m0.etcd/member")).expect("a link");
    site.refuses(0, &[], "mount its disk").await;
    site.ends(0, start_as_metastore(&site, &["--data-dir=m0.etcd"]), 1, "mount its disk").await;
}

#[tokio::test]
async fn a_damaged_manifest_ends_the_start_that_would_move_it() {
    /// Offset of a record's type, after its checksum and its length.
    const TYPE: usize = 6;
    let site = Site::new();
    restore_numbered(&site).await;
    let raft = site.place.path("m0.etcd/1/raft");
    let manifest = raft.join(fs::read_to_string(raft.join("CURRENT")).expect("its name").trim());
    let mut bytes = fs::read(&manifest).expect("read the manifest");
    let second_record = TYPE + 1 + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
    bytes[second_record + TYPE] ^= 4;
    fs::write(manifest, bytes).expect("damage it");
    site.refuses(0, &[], "has an invalid type").await;
    flatten(&site);
    site.refuses(0, &[], "has an invalid type").await;
}

#[tokio::test]
async fn a_numbered_directory_moves_only_if_it_is_the_members_own_and_its_parent_is_named() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.tool("cp", "-a m0.etcd/1 m0.etcd/20260131").expect("copy the data");
    let copy = || site.tool("ls", "-lR --full-time m0.etcd/20260131").expect("list the copy");
    let before = copy();
    symlink("m0.etcd/1", site.place.path("link")).expect("a link");
    for inside in ["--data-dir=m0.etcd/1", "--data-dir=link"] {
        site.refuses(0, &[inside], "name the directory that contains `1`").await;
    }
    let member = site.serve(0, &[]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("old"));
    member.terminate().await;

    fs::remove_dir_all(site.place.path("m0.etcd/member")).expect("wipe the member");
    site.refuses(0, &[], "if it is a copy, rename it to m0.etcd/20260131.copy").await;
    assert_eq!(copy(), before);
    site.tool("mv", "m0.etcd/20260131 m0.etcd/20260131.copy").expect("follow the advice");
    let _member = site.serve(0, &[]).await;
    assert_eq!(site.endpoint(0).get("key").await, None);
}

#[tokio::test]
async fn a_restore_that_is_unpacked_over_a_member_is_called_a_restore() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    save_two(&site).await;
    drop(site.serve(0, &[]).await);
    site.tool(tool, "snapshot restore old --data-dir restored").expect("restore");
    site.tool("tar", "-C restored -cf member.tar member").expect("pack it");
    site.tool("tar", "-C m0.etcd -xf member.tar").expect("unpack it");
    site.refuses(0, &[], "holds data of metastore, and restored data").await;
}

/// These markers are newer than the earlier layout.
#[tokio::test]
async fn the_stored_markers_of_the_present_layout_are_read() {
    let site = Site::new();
    copy_fixture(&site, "etcd-member-dir");
    let data = site.place.path("m0.etcd/member/metastore");
    let markers = Path::new("tests/fixtures/raft-1.state-8.protocol-10/etcd-markers");
    for name in names(markers) {
        fs::copy(markers.join(&name), data.join(&name)).expect("copy a marker");
    }
    let superseded = site.start(0, &[]);
    site.logged(0, "that another member has made with --force-new-cluster").await;
    drop(superseded);
    let _member = site.serve(0, &[FORCE]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
    let read = |name| fs::read_to_string(data.join(name)).expect("read a marker");
    assert!(read("contacts").starts_with("9=unix://contact\n"), "{}", read("contacts"));
    assert!(!data.join("superseded").exists());
}

#[tokio::test]
async fn a_path_through_a_missing_directory_finds_the_data_at_its_end() {
    let site = Site::new();
    save_two(&site).await;

    fs::create_dir(site.place.path("data")).expect("create a directory");
    site.snapshot("restore no-such.db --data-dir=missing/../data").expect_err("no such file");
    assert!(site.place.path("data").exists(), "the failure has deleted a foreign directory");

    site.snapshot("restore new --data-dir=data").expect("restore");
    let _restored = site.serve(0, &["--data-dir=missing/../data"]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("new"));
}

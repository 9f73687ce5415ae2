//! Tests of the ways into `member`, with a crash after each step.

use std::{collections::BTreeMap, os::unix::fs::symlink};

use tempfile::TempDir;

use super::*;
use crate::{
    node::{NewMember, data_dir::DataDir},
    proto::{Identity, LogPosition},
    raftlog::{self, Recovered},
};

/// Files of other people, with names that resemble ours.
const FOREIGN: [&str; 6] = [
    "snap/backup.db",
    "state-2024/notes",
    "state-20240101/CURRENT",
    "state-1.bak/CURRENT",
    "watermark.png",
    ".tmpAbCdEf",
];

const MARKERS: [&str; 8] = [
    "forcing",
    "founded-twice",
    "lineage",
    "listed-url",
    "removed",
    "watermark",
    "watermark-log",
    "watermark.next",
];

/// Creates files that hold their own names.
fn create(dir: &Path, names: &[&str]) {
    for name in names {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name).unwrap();
    }
}

fn create_member(dir: &Path) {
    let raft = DataDir::open(dir.to_owned()).unwrap().open_raft().unwrap();
    let identity = Identity { cluster_id: 1, member_id: 7, incarnation: 1 };
    raftlog::found(&raft, &identity, "state-9").unwrap();
    create(dir, &["state-9/CURRENT"]);
    create(dir, &MARKERS);
    // A numbered directory with the id of another member would be a copy.
    fs::write(dir.join("member-id"), if dir.ends_with("8") { "8\n" } else { "7\n" }).unwrap();
}

/// Replaces a member's watermark by one from before its first election.
fn reset_watermark(dir: &Path) -> Watermark {
    let path = dir.join(own_files::WATERMARK);
    fs::remove_file(&path).unwrap();
    fs::remove_file(dir.join(own_files::LOG_END_MARK)).unwrap();
    Watermark::open(path, &Recovered::default()).unwrap()
}

/// Returns all paths below a directory with the content of the files. Follows links. Of the raft
/// database, whose files differ from run to run, only `IDENTITY` counts, by its name.
fn tree(root: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(root).into_iter().flatten() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if root.ends_with(RAFT) {
            found.extend((name == "IDENTITY").then(|| (name.to_owned(), Vec::new())));
        } else {
            found
                .extend(tree(&path).into_iter().map(|(at, bytes)| (format!("{name}/{at}"), bytes)));
            found.insert(name.to_owned(), fs::read(&path).unwrap_or_default());
        }
    }
    found
}

/// Checks that a start after any number of steps ends like one without a crash. Returns that end.
fn crash_at_each_step(prepare: impl Fn(&MemberDir)) -> BTreeMap<String, Vec<u8>> {
    let prepared = || {
        let home = TempDir::new().unwrap();
        let dir = MemberDir::new(&home.path().join("data")).unwrap();
        create(&dir.root, &FOREIGN);
        prepare(&dir);
        (home, dir)
    };
    let (_home, whole) = prepared();
    let count = whole.steps(&whole.numbered()).unwrap().len();
    assert!(whole.settle().unwrap());
    let expected = tree(&whole.root);
    for done in 1..=count {
        let (_home, dir) = prepared();
        let steps = dir.steps(&dir.numbered()).unwrap();
        steps[..done].iter().try_for_each(Step::run).unwrap();
        let last = &steps[done - 1];
        assert!(dir.member().join(ETCD_DATABASE).is_dir(), "etcd starts after {last:?}");
        assert!(dir.has_own_data() && !dir.has_etcd_data(), "after {last:?}");
        let ids: Vec<_> = dir.numbered().iter().map(|numbered| numbered.id).collect();
        assert!(dir.has_etcd_member() || ids == [7], "after {last:?}");
        assert_eq!(dir.settle(), Ok(done < count), "after {last:?}");
        assert_eq!(tree(&dir.root), expected, "after {last:?}");
    }
    assert_eq!(stored_member_id(&whole.data()), Ok(Some(7)));
    for name in FOREIGN {
        assert_eq!(expected[name], name.as_bytes());
    }
    for name in MARKERS.iter().chain(&["state-9/CURRENT"]) {
        assert_eq!(expected[&format!("member/metastore/{name}")], name.as_bytes());
    }
    assert!(expected.contains_key("member/metastore/raft/IDENTITY"));
    let is_foreign = |path: &str| FOREIGN.iter().any(|name| Path::new(name).starts_with(path));
    let left = expected.keys().find(|path| !path.starts_with(MEMBER) && !is_foreign(path));
    assert_eq!(left, None);
    expected
}

#[test]
fn the_earlier_layout_moves_with_a_crash_at_any_step() {
    let end = crash_at_each_step(|dir| {
        create_member(&dir.root);
        create(&dir.root, &["snap/made-0/CURRENT", "snap/recv-9-2-1/000007.sst"]);
    });
    assert!(!end.contains_key("member/metastore/url-from-flags"));
}

#[test]
fn a_relative_link_to_another_disk_still_leads_there() {
    crash_at_each_step(|dir| {
        create_member(&dir.root);
        fs::rename(dir.root.join(RAFT), dir.root.join("../fast")).unwrap();
        symlink("../fast", dir.root.join(RAFT)).unwrap();
    });
}

#[test]
fn relative_links_in_a_numbered_directory_still_lead_to_their_databases() {
    crash_at_each_step(|dir| {
        let own = dir.root.join("7");
        create_member(&own);
        for (name, target) in [(RAFT, "./../../fast"), ("state-9", "inside")] {
            fs::rename(own.join(name), own.join(target)).unwrap();
            symlink(target, own.join(name)).unwrap();
        }
    });
}

#[test]
fn a_move_deletes_nothing_to_make_room_for_a_link() {
    let home = TempDir::new().unwrap();
    let own = home.path().join("7");
    create_member(&own);
    fs::rename(own.join(RAFT), own.join("../fast")).unwrap();
    symlink("../fast", own.join(RAFT)).unwrap();
    create(&own, &["link.next/notes"]);
    let refusal = MemberDir::new(home.path()).unwrap().settle().unwrap_err();
    assert!(refusal.what.contains("link.next: File exists"), "{refusal}");
    assert!(own.join("link.next/notes").is_file());
}

#[test]
fn a_numbered_directory_moves_with_a_crash_at_any_step() {
    let end = crash_at_each_step(|dir| {
        create_member(&dir.root.join("7"));
        fs::remove_file(dir.root.join("7/member-id")).unwrap();
    });
    assert!(end.contains_key("member/metastore/url-from-flags"));
}

#[test]
fn a_committed_conversion_is_finished_with_a_crash_at_any_step() {
    let end = crash_at_each_step(|dir| {
        create(&dir.member(), &[ETCD_DATABASE, "wal/0-0.wal"]);
        create_member(&dir.converting());
        dir.commit_conversion().unwrap();
    });
    assert_eq!(end["member/metastore/imported.db"], ETCD_DATABASE.as_bytes());
}

#[test]
fn an_uncommitted_conversion_of_either_layout_begins_again() {
    let home = TempDir::new().unwrap();
    let dir = MemberDir::new(home.path()).unwrap();
    create(&dir.member(), &[ETCD_DATABASE]);
    create(&dir.converting(), &["raft/half", "notes"]);
    create_member(&dir.root);
    let make = |target: &Path| {
        create(target, &["whole"]);
        Ok(())
    };
    let refusal = dir.convert(make).unwrap_err();
    assert!(refusal.what.contains("holds data of metastore, and restored data"), "{refusal}");

    reset_watermark(&dir.root);
    let refusal = dir.convert(make).unwrap_err();
    assert!(refusal.what.contains("notes lies among the files"), "{refusal}");

    fs::remove_file(dir.converting().join("notes")).unwrap();
    let fill_disk = |target: &Path| {
        create(target, &["raft/half"]);
        Err(Fatal::storage("write", "No space left on device"))
    };
    assert!(dir.convert(fill_disk).is_err() && !dir.converting().exists());

    fs::write(dir.converting(), "notes").unwrap();
    let refusal = dir.convert(make).unwrap_err();
    assert!(refusal.to_string().contains("move the file away"), "{refusal}");
    fs::remove_file(dir.converting()).expect("the file is still there");

    dir.convert(make).unwrap();
    assert_eq!(Vec::from_iter(tree(&dir.data()).into_keys()), [IMPORTED, "whole"]);
    assert!(tree(&dir.root).keys().all(|path| path.starts_with(MEMBER)));
}

#[test]
fn a_member_whose_log_has_lost_its_end_is_no_unused_conversion() {
    for keeps_log in [true, false] {
        let home = TempDir::new().unwrap();
        let dir = MemberDir::new(home.path()).unwrap();
        create(&dir.member(), &[ETCD_DATABASE]);
        create_member(&dir.root);
        // Only the mark of the log's end still shows that the member has run.
        reset_watermark(&dir.root).synced(LogPosition { index: 5, term: 2 }).unwrap();
        if !keeps_log {
            fs::remove_dir_all(dir.root.join(RAFT)).unwrap();
        }

        let before = tree(home.path());
        let refusal = dir.convert(|_| panic!("the member was discarded")).unwrap_err();
        assert!(refusal.what.contains("holds data of metastore, and restored data"), "{refusal}");
        assert_eq!(tree(home.path()), before);
    }
}

#[test]
fn data_of_two_members_stay_where_they_are() {
    for places in [["", "member/metastore"], ["7", "member/metastore"], ["", "7"], ["7", "8"]] {
        let home = TempDir::new().unwrap();
        places.iter().for_each(|place| create_member(&home.path().join(place)));
        let before = tree(home.path());
        let refusal = MemberDir::new(home.path()).unwrap().settle().unwrap_err();
        assert!(refusal.what.contains("more than one member"), "{places:?}: {refusal}");
        assert_eq!(tree(home.path()), before);
    }
}

#[test]
fn etcd_is_kept_out_from_the_beginning_of_an_import() {
    let home = TempDir::new().unwrap();
    let dir = MemberDir::new(home.path()).unwrap();
    let keeps_etcd_out = dir.create(|_| {
        let rival = dir.create(|_| Ok(())).unwrap_err();
        assert!(rival.what.contains("is writing to"), "{rival}");
        Ok([ETCD_DATABASE, WAL_STAND_IN].map(|name| dir.member().join(name).is_dir()))
    });
    assert_eq!(keeps_etcd_out, Ok([true, true]));
}

#[test]
fn an_import_or_a_restore_fails_if_a_start_has_made_a_member_meanwhile() {
    let home = TempDir::new().unwrap();
    let dir = MemberDir::new(home.path()).unwrap();
    let start = |own: &Path| DataDir::open(own.to_owned())?.open_raft().map(drop);
    let numbered = home.path().join("1");
    let refusal = dir.create(|_| start(&numbered)).unwrap_err();
    assert!(refusal.what.contains("1 holds no keys: its member has neither"), "{refusal}");
    assert!(!dir.member().exists());

    fs::remove_dir_all(&numbered).unwrap();
    let member = NewMember::new(home.path().to_owned(), 1, "http://a:1").unwrap();
    let refusal = member.create(|_| start(&dir.data())).unwrap_err();
    assert!(refusal.what.contains("was started as etcd"), "{refusal}");
    assert!(!numbered.exists());
}

#[test]
fn a_start_that_deletes_its_new_log_fails_no_import_or_restore() {
    let home = TempDir::new().unwrap();
    let dir = MemberDir::new(home.path()).unwrap();
    for own in [dir.data(), home.path().join("1")] {
        let data_dir = DataDir::open(own).unwrap();
        let raft = data_dir.open_raft().unwrap();
        assert!(dir.has_own_data());
        data_dir.delete_new_log(raft).unwrap();
        assert!(!dir.has_own_data());
    }
}

#[test]
fn a_founder_in_a_numbered_directory_notices_an_import_during_and_after_its_work() {
    let home = TempDir::new().unwrap();
    let dir = MemberDir::new(home.path()).unwrap();
    let own = home.path().join("1");
    assert!(!dir.has_restore_beside(&own));
    let during = dir.create(|target| {
        create_member(target);
        Ok(dir.has_restore_beside(&own))
    });
    assert_eq!(during, Ok(true));
    assert!(dir.has_restore_beside(&own));
}

#[test]
fn a_failed_import_deletes_only_the_directories_that_it_has_made() {
    for existing in ["", "data", "data/member/wal", "data/member/snap/db"] {
        let home = TempDir::new().unwrap();
        fs::create_dir_all(home.path().join(existing)).unwrap();
        let before = tree(home.path());
        let dir = MemberDir::new(&home.path().join("data")).unwrap();
        let failure = dir.create(|_| Err::<(), _>(Fatal::corrupt("half-way"))).unwrap_err();
        assert_eq!(failure.what, "half-way");
        assert_eq!(tree(home.path()), before, "with {existing:?}");
    }
}

#[test]
fn a_failed_repeat_of_a_killed_import_still_forbids_an_empty_start() {
    let home = TempDir::new().unwrap();
    let dir = MemberDir::new(home.path()).unwrap();
    let partial = dir.data().with_extension("restoring");
    create(&partial, &["unfinished", "raft/CURRENT"]);
    let failure = dir.create(|target| {
        create(target, &["raft/CURRENT"]);
        Err::<(), _>(Fatal::corrupt("half-way"))
    });
    assert_eq!(failure.unwrap_err().what, "half-way");
    assert!(crate::node::check_no_restore(home.path()).is_err());
    assert_eq!(Vec::from_iter(tree(&partial).into_keys()), ["unfinished"]);
    assert_eq!(dir.create(|_| Ok(())), Ok(()));
}

#[test]
fn a_restored_database_behind_a_relative_link_is_converted() {
    let home = TempDir::new().unwrap();
    let dir = MemberDir::new(home.path()).unwrap();
    create(&dir.member(), &["snap/db.1"]);
    symlink("db.1", dir.member().join(ETCD_DATABASE)).unwrap();
    let kept = dir.convert(|target| {
        create_member(target);
        Ok(())
    });
    assert!(holds_member(&dir.data()));
    assert_eq!(fs::read(kept.unwrap()).unwrap(), b"snap/db.1");
}

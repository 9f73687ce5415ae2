//! Finds the member in a `--data-dir` that the other command line, an etcd or its restore has made.

use std::path::{Path, PathBuf};

use crate::{
    config::{Config, MEMBER},
    error::Fatal,
    node::{MemberDir, Membership, check_not_restoring, replacement, stored_member_id},
    snapshot::EtcdDir,
    storage::own_files::{RAFT, is_part_of_database},
};

/// Makes metastore's own command line open the data of a member that was started as etcd, if the
/// data directory holds no others of this member. Nobody chose that member's id, so the default of
/// `--id` stands for it.
pub(super) fn find_member(config: &mut Config) -> Result<(), Fatal> {
    let numbered = config.data_dir.join(config.id.to_string());
    let dir = MemberDir::new(&config.data_dir)?;
    let nested = MemberDir::new(&numbered)?;
    let has_own_data =
        is_part_of_database(&numbered.join(RAFT)) && Membership::of(&numbered) == Membership::Bound;
    // With data in both places, `settle` refuses the start.
    if has_own_data && !dir.has_arrived() && !nested.has_arrived() {
        return Ok(());
    }
    // Beside `member`, the earlier layout in `{data-dir}/{id}` may be a copy, which must not move.
    if nested.has_arrived() || (nested.has_etcd_member() && !dir.has_arrived()) {
        nested.settle()?;
        nested.keep_etcd_out()?;
        // A member that has healed itself keeps its directory. The start deals with a damaged id.
        let keeps_first_id = replacement::finish_setting_aside(&nested.data()) == Ok(None);
        return match stored_member_id(&nested.data()) {
            Ok(Some(id)) if id != config.id && keeps_first_id => Err(nested_data_dir(&numbered)),
            _ => Ok(()),
        };
    }
    // A member that joins, or shares the directory with others, is not that etcd's successor.
    if dir.has_etcd_data() && (dir.has_etcd_member() || !(config.join || dir.has_own_cluster())) {
        let restored = open_restored(&config.data_dir, None)?;
        check_names_no_cluster(config)?;
        restored.convert()?;
    }
    if !dir.has_etcd_member() {
        if !config.join {
            nested.check_visible()?;
            if nested.has_etcd_data() {
                return Err(nested_data_dir(&numbered));
            }
        }
        return [numbered, dir.data()].iter().try_for_each(|target| check_not_restoring(target));
    }
    dir.check_no_namesake(config.id)?;
    dir.settle()?;
    dir.keep_etcd_out()?;
    let root = config.data_dir.display();
    let assigned =
        replacement::unless_damaged(config, replacement::finish_setting_aside(&dir.data()))?;
    match stored_member_id(&dir.data())?.or(assigned) {
        // Its flags still have the id from before its replacement.
        Some(id) if assigned == Some(id) => {}
        Some(id) if config.id == id || config.id == 1 => config.id = id,
        Some(id) => {
            return Err(Fatal::new(
                format!("{root} holds data of member {id}, not of member {}", config.id),
                "start it without --id, or give this member another --data-dir",
            ));
        }
        None => {
            return Err(Fatal::new(
                format!("the member in {root} has not finished its first start as etcd"),
                "start it as etcd again, with the same flags",
            ));
        }
    }
    // The stored id may have replaced the default of `--id`.
    dir.check_no_namesake(config.id)
}

/// Returns the refusal of a `{data-dir}/{id}` that was the `--data-dir` of a member with another id.
fn nested_data_dir(numbered: &Path) -> Fatal {
    let member = numbered.join(MEMBER);
    Fatal::new(
        format!("{} holds data with ids of their own", member.display()),
        format!(
            "to serve them, use --data-dir {} without --id and --cluster; otherwise move them away",
            numbered.display()
        ),
    )
}

/// Refuses to start a restore with the flags of a member of some cluster. The restore may be a leftover
/// beside a wiped member, whose clients would then read old data.
fn check_names_no_cluster(config: &Config) -> Result<(), Fatal> {
    if config.id == 1 && config.cluster.len() <= 1 && config.healing.is_none() {
        return Ok(());
    }
    let member = config.data_dir.join(MEMBER);
    Err(Fatal::new(
        format!("{} holds restored data, with ids and members of their own", member.display()),
        "to serve them, drop --id and --cluster, and start once without --auto-replace; otherwise \
         move them away",
    ))
}

/// Opens etcd's files if they come straight from a restore. Refuses those of a member that has run:
/// its peers may still be etcd, and the way back must stay open.
pub(super) fn open_restored(dir: &Path, wal_dir: Option<&str>) -> Result<EtcdDir, Fatal> {
    let cause = match EtcdDir::open(dir, wal_dir.map(Path::new)) {
        Ok(files) if files.is_unused() => return Ok(files),
        Ok(_) => String::new(),
        Err(fatal) => format!(" ({})", fatal.what),
    };
    let member = MemberDir::new(dir)?;
    member.check_unmixed(false)?;
    member.check_visible()?;
    let dir = dir.display();
    let wal_flag = wal_dir.map(|dir| format!(" --wal-dir {dir}")).unwrap_or_default();
    let if_restored = match cause.is_empty() {
        true => "",
        false => {
            "after a restore, give its files to this user and name the same --wal-dir as it did, or \
             repeat it into an empty directory if it failed; otherwise "
        }
    };
    Err(Fatal::new(
        format!("{dir} holds the data of an etcd, which has another format{cause}"),
        format!(
            "{if_restored}stop all members, and import each: metastore snapshot import {dir}{wal_flag} \
             --data-dir NEW"
        ),
    ))
}

/// Returns a warning if data of an etcd, perhaps a restore, lie beside or in `{data-dir}/{id}`. Released
/// versions have served such directories, so the start goes on.
pub(super) fn unserved_etcd_warning(config: &Config) -> Option<String> {
    let places = [config.data_dir.clone(), config.data_dir.join(config.id.to_string())];
    let has_etcd_data = |place: &&PathBuf| MemberDir::new(place).is_ok_and(|it| it.has_etcd_data());
    places.iter().find(has_etcd_data).map(|place| {
        format!(
            "{} holds the data of an etcd, which this member does not serve; if they are a restore, \
             move `member` into an empty directory and name that as --data-dir",
            place.join(MEMBER).display(),
        )
    })
}

//! Imports a data directory of etcd, with its data, its members and their ids.

mod membership;

use std::{
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use prost::Message as _;
use rustix::fs::{FlockOperation, flock};
use serde_json::json;

use super::{Report, contents, failed, import};
use crate::{
    config::{check_path, resolve_data_dir},
    error::Fatal,
    machine::{self, Imported, ObsoleteRecords, Revisions},
    node::{self, ImportSource, MemberDir},
    proto::{
        Members,
        etcdserverpb::{AlarmMember, AlarmType},
    },
    storage::{
        bolt::{Pair, Reader},
        etcd_wal::{self, Wal},
    },
};

/// Path of etcd's database in its data directory.
const DATABASE: &str = "member/snap/db";

/// Remedy for files that etcd did not close. etcd 3.4 stores its log position only with a key.
const STOP_CLEANLY: &str = "start the etcd cluster, put any key, stop it with SIGTERM, and import \
    all members again, because earlier imports then lack writes";

/// Addition to that remedy. etcd refuses the put under an alarm or above its quota, and may still log it.
const DISARM_FIRST: &str =
    "; for that put, disarm its alarms, and after NOSPACE raise --quota-backend-bytes";

/// Remedy for a member that cannot be decoded. etcd stores URLs without a host or with an invalid port.
const CORRECT_URL: &str = "start the etcd cluster, correct that member with `etcdctl member update` \
    or remove it, put any key, stop all, and import all again, because earlier imports then lack writes";

/// Start of the remedy for a log that may not be the one of the database.
const CHECK_WAL_DIR: &str = "if etcd had a --wal-dir, give the same one; otherwise";

/// Remedy where the right steps depend on the other members, which an import does not see.
const SEE_MANUAL: &str = "see \"A member cannot be imported\" in docs/etcd-data.md";

/// Options of `snapshot import`.
#[derive(Debug, Clone)]
pub struct Import {
    /// Data directory of a stopped etcd. It is only read.
    pub source: PathBuf,
    /// Directory of etcd's log, if that is not in `source`.
    pub wal_dir: Option<PathBuf>,
    /// Data directory for the converted data. It may exist, but must hold no member.
    pub data_dir: PathBuf,
}

impl Import {
    /// Creates a data directory for etcd's command line. Leaves no files behind if it fails.
    ///
    /// # Errors
    /// Fails if etcd runs, if its files are damaged, if its log has writes that its database lacks,
    /// if the new directory holds a member, or if the disk refuses a write.
    pub fn run(mut self) -> Result<Report, Fatal> {
        check_path("the directory", &self.source)?;
        self.data_dir = resolve_data_dir(&self.data_dir)?;
        let own = MemberDir::new(&self.source)?;
        if own.has_own_data() && !own.has_etcd_data() {
            let what = format!("{} holds data of metastore, not of etcd", self.source.display());
            return Err(Fatal::new(what, "start the member on it; it needs no import"));
        }
        own.check_unmixed(false)?;
        if own.encloses(&self.data_dir) {
            let what = format!("--data-dir {} lies among etcd's files", self.data_dir.display());
            return Err(Fatal::new(what, "name a directory outside of `member`"));
        }
        let lock = lock_against_etcd(&self.source)?;
        let (own_id, members, imported, alarms) =
            MemberDir::new(&self.data_dir)?.create(|dir| {
                let source = EtcdDir::read(&self.source, self.wal_dir.as_deref(), lock)?;
                let Converted { members, imported, applied_index, alarms } =
                    source.import_to(dir)?;
                ImportSource { applied_index, wal_dir: source.wal_dir }.store(dir)?;
                Ok((source.wal.owner.member_id, members, imported, alarms))
            })?;
        let Imported { revision, keys, leases, .. } = imported;
        let names: Vec<_> = members.members.iter().map(|member| member.name.as_str()).collect();
        let dir = self.data_dir.display();
        let own_name = machine::member(&members, own_id).map_or("", |own| &own.name);
        let json = json!({
            "source": self.source.to_string_lossy(), "data_dir": dir.to_string(),
            "revision": revision, "keys": keys, "leases": leases, "members": names,
            "alarms_left_out": alarms.len(),
        });
        let mut text = format!(
            "imported {} to {dir}: revision {revision}, {keys} keys, {leases} leases, cluster {:x} \
             with the members {names:?}\n\
             this is member {own_id:x}, named {own_name:?}\n\
             import each member's directory, then start each with its flags and --data-dir {dir}",
            self.source.display(),
            members.cluster_id,
        );
        text += &note_on_alarms(&alarms);
        if !has_started_majority(&members) {
            text += "\nthe cluster needs a member that was added and had not started; if that has no data, ";
            text += SEE_MANUAL;
        }
        Ok(Report { text, json }.with_cluster_id(members.cluster_id))
    }
}

/// Returns whether a majority of the voters has a name, which an added member gets at its first start.
/// Only members with data count at the founding.
fn has_started_majority(members: &Members) -> bool {
    members.has_majority(|voter| !voter.name.is_empty())
}

/// Returns the line of the report on etcd's alarms, if there are any. It names each, because asking etcd
/// would need another start of it.
fn note_on_alarms(alarms: &[AlarmMember]) -> String {
    if alarms.is_empty() {
        return String::new();
    }
    let describe = |alarm: &AlarmMember| {
        format!("{} of member {:x}", alarm.alarm().as_str_name(), alarm.member_id)
    };
    let list = alarms.iter().map(describe).collect::<Vec<_>>().join(", ");
    let is_corrupt = alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt);
    let advice = if is_corrupt { "; do not use the data of a CORRUPT member" } else { "" };
    format!("\nleft out: etcd's alarms: {list}{advice}")
}

/// Returns the remedy for a database without a log that fits it. The database may be the newest copy, and
/// a restore of it would serve beside the other members, so each way has its condition.
fn remedy_without_log(database: &Path) -> String {
    format!(
        "{CHECK_WAL_DIR} keep this directory. If a majority of its present cluster imports with \
         at least the revision that `snapshot status` shows for this database, start those, and then \
         this member with an empty directory and --initial-cluster-state=existing. If not, or after \
         a --force-new-cluster, {SEE_MANUAL}. The last resort, in place of all members, is a new \
         cluster that may lack the last writes: \
         metastore snapshot restore {} --skip-hash-check --data-dir NEW",
        database.display()
    )
}

/// Opens the database in a data directory of etcd, and locks it against a start of etcd.
fn lock_against_etcd(root: &Path) -> Result<File, Fatal> {
    let database = root.join(DATABASE);
    let lock = File::open(&database).map_err(|cause| {
        let what = format!("cannot open {}: {cause}", database.display());
        Fatal::new(what, "name etcd's --data-dir, as a user who may read it")
    })?;
    flock(&lock, FlockOperation::NonBlockingLockShared).map_err(|cause| {
        Fatal::new(format!("cannot lock {}: {cause}", database.display()), "stop etcd first")
    })?;
    Ok(lock)
}

/// Summary of a directory of etcd whose data have been written in metastore's format.
struct Converted {
    members: Members,
    imported: Imported,
    /// Index of the last entry that etcd's database had applied.
    applied_index: u64,
    /// Alarms of etcd, which are left out.
    alarms: Vec<AlarmMember>,
}

/// Data directory of etcd, locked against a start of etcd.
#[derive(Debug)]
pub struct EtcdDir {
    root: PathBuf,
    database: PathBuf,
    wal_dir: PathBuf,
    wal: Wal,
    _lock: File,
}

impl EtcdDir {
    /// Opens the directory that contains `member`, and reads the log.
    ///
    /// # Errors
    /// Fails if the files are missing, damaged, or in use.
    pub fn open(root: &Path, wal_dir: Option<&Path>) -> Result<Self, Fatal> {
        Self::read(root, wal_dir, lock_against_etcd(root)?)
    }

    fn read(root: &Path, wal_dir: Option<&Path>, lock: File) -> Result<Self, Fatal> {
        let database = root.join(DATABASE);
        let wal_dir = wal_dir.map_or_else(|| root.join("member/wal"), Path::to_owned);
        let wal = Wal::read(&wal_dir).map_err(|cause| {
            let what = format!("cannot read etcd's log in {}: {cause}", wal_dir.display());
            let remedy = match cause.kind() {
                ErrorKind::NotFound => remedy_without_log(&database),
                ErrorKind::PermissionDenied => "import as a user who may read it".to_owned(),
                _ => format!("{CHECK_WAL_DIR} {STOP_CLEANLY}; if that fails, {SEE_MANUAL}"),
            };
            Fatal::new(what, remedy)
        })?;
        Ok(Self { root: root.to_owned(), database, wal_dir, wal, _lock: lock })
    }

    /// Returns whether a `--wal-dir` holds files of etcd's log, or is closed to this user as etcd leaves it.
    pub(crate) fn may_have_log(wal_dir: &Path) -> bool {
        match etcd_wal::files(wal_dir) {
            Ok(files) => !files.is_empty(),
            Err(cause) => cause.kind() == ErrorKind::PermissionDenied,
        }
    }

    /// Returns whether the directory is as `etcdutl snapshot restore` made it.
    pub fn is_unused(&self) -> bool {
        self.wal.is_unused()
    }

    /// Imports the directory into itself. Returns the path to which etcd's database was moved. The
    /// next start repeats or finishes an interrupted conversion.
    ///
    /// # Errors
    /// Fails if the files are damaged, or if metastore has used the directory already.
    pub fn convert(self) -> Result<PathBuf, Fatal> {
        MemberDir::new(&self.root)?.convert(|dir| self.import_to(dir).map(drop))
    }

    /// Writes the data of a member to `dir`.
    fn import_to(&self, dir: &Path) -> Result<Converted, Fatal> {
        let (reader, contents) = contents(&self.database).map_err(|fatal| {
            Fatal::new(fatal.what, format!("check the disk, keep this directory, and {SEE_MANUAL}"))
        })?;
        // Such a log would hide unapplied writes.
        if self.wal.last < contents.applied_index {
            let what = format!(
                "etcd's log (WAL) ends at index {}, but {} has applied {}",
                self.wal.last,
                self.database.display(),
                contents.applied_index
            );
            return Err(Fatal::new(what, remedy_without_log(&self.database)));
        }
        let alarms = self.alarms(&reader)?;
        let unapplied = self.wal.writes_after(contents.applied_index);
        if unapplied > 0 {
            // The remedy has etcd apply this log.
            self.check_log_is_own(&reader)?;
            let root = self.root.display();
            let what = format!("{unapplied} writes in {root} may be only in etcd's log (WAL)");
            let disarm = if alarms.is_empty() { "" } else { DISARM_FIRST };
            let remedy =
                format!("{CHECK_WAL_DIR} {STOP_CLEANLY}{disarm}; if that fails, {SEE_MANUAL}");
            return Err(Fatal::new(what, remedy));
        }
        let members = self.members(&reader)?;
        let id = self.wal.owner.member_id;
        let obsolete =
            if self.is_unused() { ObsoleteRecords::Count } else { ObsoleteRecords::Ignore };
        let fill = |engine: &_| {
            import(&self.database, engine, &reader, &contents, Revisions::default(), obsolete)
        };
        let imported = if self.is_unused() {
            node::found_imported(dir, id, &members, fill)?
        } else {
            node::found_continued(dir, id, &members, self.wal.term, fill)?
        };
        Ok(Converted { members, imported, applied_index: contents.applied_index, alarms })
    }

    /// Refuses the log of another cluster. The database of a member that was killed early may lack that
    /// member: it lists nobody yet, or only the first members that the log adds.
    fn check_log_is_own(&self, reader: &Reader) -> Result<(), Fatal> {
        let listed = self.bucket(reader, b"members")?;
        let mut members = listed.iter().filter_map(|(_, json)| membership::decode(json).ok());
        if listed.is_empty() || members.any(|member| self.wal.added(member.id).is_some()) {
            return Ok(());
        }
        self.members(reader).map(drop)
    }

    fn members(&self, reader: &Reader) -> Result<Members, Fatal> {
        let unfit = |why: String| {
            let what = format!("the members in {} cannot be imported: {why}", self.root.display());
            Fatal::new(what, remedy_without_log(&self.database))
        };
        let mut members = Members { cluster_id: self.wal.owner.cluster_id, ..Members::default() };
        // The restore of etcd 3.4 writes the new members only to the log.
        let records = match self.is_unused() {
            true => self.wal.founders.clone(),
            false => {
                self.bucket(reader, b"members")?.iter().map(|(_, json)| json.to_vec()).collect()
            }
        };
        for record in records {
            let member = membership::decode(&record).map_err(|why| {
                Fatal::new(unfit(why).what, format!("{CORRECT_URL}; if that fails, {SEE_MANUAL}"))
            });
            members.members.push(member?);
        }
        if !self.is_unused() {
            let snap_dir = self.root.join("member/snap");
            let accepted = membership::accepted_ids(&self.bucket(reader, b"meta")?);
            members.members = membership::present(members.members, &accepted, &self.wal, &snap_dir)
                .map_err(unfit)?;
        }
        members.members.sort_by_key(|member| member.id);
        let id = self.wal.owner.member_id;
        if machine::member(&members, id).is_none() {
            return Err(unfit(format!(
                "the log (WAL) is of member {id:x}, which was removed, has not finished joining, \
                 or belongs to another cluster"
            )));
        }
        if !members.members.is_sorted_by(|one, next| 0 < one.id && one.id < next.id) {
            return Err(unfit("an id is 0 or occurs twice".to_owned()));
        }
        Ok(members)
    }

    /// Returns the raised alarms. etcd stores each as a key without a value (`schema/alarm.go`).
    fn alarms(&self, reader: &Reader) -> Result<Vec<AlarmMember>, Fatal> {
        let pairs = self.bucket(reader, b"alarm")?;
        // The alarms are left out anyway, so one that cannot be decoded must not stop the import.
        Ok(pairs.iter().map(|(key, _)| AlarmMember::decode(&key[..]).unwrap_or_default()).collect())
    }

    fn bucket(&self, reader: &Reader, name: &[u8]) -> Result<Vec<Pair>, Fatal> {
        let pairs = reader.iter(name).and_then(|pairs| pairs.into_iter().flatten().collect());
        pairs.map_err(|error| failed("read", &self.database, error.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Member;

    #[test]
    fn only_voters_with_a_name_count_towards_the_started_majority() {
        let has_majority = |members: &[(&str, bool)]| {
            let members = members.iter().map(|&(name, learner)| Member {
                name: name.into(),
                learner,
                ..Member::default()
            });
            has_started_majority(&Members { members: members.collect(), ..Members::default() })
        };
        assert!(has_majority(&[("a", false), ("", true)]));
        assert!(has_majority(&[("a", false), ("b", false), ("", false)]));
        assert!(!has_majority(&[("a", false), ("b", true), ("", false)]));
    }
}

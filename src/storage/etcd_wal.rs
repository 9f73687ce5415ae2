//! Reads etcd's write-ahead log (WAL), as far as an import needs it.
//!
//! A file is a sequence of frames: a length of eight bytes, a record, and padding. Each record has
//! the CRC-32C of the data of all records so far. A length of 0 marks the preallocated rest.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read as _},
    path::{Path, PathBuf},
};

use prost::{
    Message,
    encoding::{DecodeContext, decode_key, skip_field},
};
use serde_json::Value;

/// Kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// Kinds of configuration changes. A promotion is an addition of a voter.
const ADD_VOTER: i32 = 0;
const REMOVE: i32 = 1;
const ADD_LEARNER: i32 = 3;

/// Field that only requests to etcd's v2 store have.
const V2_REQUEST: u32 = 2;

/// Fields of a logged request that change no key, lease, user or role: the id and the header, reads,
/// compactions, alarms, lease checkpoints, logins, and announcements of versions and URLs.
const HARMLESS: [u32; 15] =
    [1, 3, 7, 10, 11, 100, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302];

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// Owner of the log.
#[derive(Message)]
pub struct Metadata {
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    #[prost(uint64, tag = "2")]
    pub cluster_id: u64,
}

#[derive(Message)]
struct Entry {
    /// 0 for a request, otherwise a configuration change.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

#[derive(Message)]
struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    id: u64,
    #[prost(bytes = "vec", tag = "4")]
    member: Vec<u8>,
}

impl ConfChange {
    /// Returns whether an addition of a voter is a promotion. etcd refuses any other addition of an id
    /// that it has (`ValidateConfigurationChange` in `membership/cluster.go`).
    fn is_promotion(&self) -> bool {
        serde_json::from_slice::<Value>(&self.member).is_ok_and(|json| json["isPromote"] == true)
    }
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
}

/// Position of a snapshot.
#[derive(Message)]
pub struct Snapshot {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Present since etcd 3.5.
    #[prost(message, optional, tag = "3")]
    pub conf_state: Option<ConfState>,
}

/// Raft's configuration. etcd uses no joint ones.
#[derive(Clone, Message)]
pub struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    pub voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    pub learners: Vec<u64>,
}

/// Summary of a log.
#[derive(Debug, Default)]
pub struct Wal {
    pub owner: Metadata,
    /// Members that the entries before the first election add, as JSON.
    pub founders: Vec<Vec<u8>>,
    /// Highest term that the member has stored.
    pub term: u64,
    /// Snapshots, oldest first.
    snapshots: Vec<Snapshot>,
    /// Configuration changes with their indexes, ascending.
    conf_changes: Vec<(u64, ConfChange)>,
    /// Whether a leader has written an entry.
    has_had_leader: bool,
    /// Indexes of the entries that may change data, ascending.
    writes: Vec<u64>,
    /// Index of the newest entry that the log lacks, because a snapshot replaced it.
    missing: u64,
    /// Index of the last entry, or of a snapshot behind it.
    pub last: u64,
    crc: u32,
}

impl Wal {
    /// Reads all files of a log.
    pub fn read(dir: &Path) -> io::Result<Self> {
        let mut wal = Self::default();
        wal.read_files(dir)?;
        if wal.owner.member_id == 0 || wal.owner.cluster_id == 0 {
            return Err(io::Error::new(io::ErrorKind::NotFound, "it names no member"));
        }
        Ok(wal)
    }

    /// Reads a log up to its first record or file that cannot be read. The result may be empty.
    pub fn read_until_error(dir: &Path) -> Self {
        let mut wal = Self::default();
        let _keeps_earlier_records = wal.read_files(dir);
        wal
    }

    /// Returns whether the log holds only the founders, as after a restore.
    pub fn is_unused(&self) -> bool {
        !self.has_had_leader && self.missing == 0 && !self.founders.is_empty()
    }

    /// Returns the number of entries after an index that may change data. Entries that are not known
    /// to be committed count too, because another member may have acknowledged them.
    pub fn writes_after(&self, applied: u64) -> u64 {
        let logged = self.writes.iter().filter(|index| **index > applied.max(self.missing));
        self.missing.saturating_sub(applied).saturating_add(logged.count() as u64)
    }

    /// Returns the snapshots after which the log has every entry, newest first.
    pub fn snapshots_without_gap(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.iter().rev().filter(|snapshot| snapshot.index >= self.missing)
    }

    /// Returns the ids of the members at the end of the log, and whether each is a learner.
    /// `conf_state` is the configuration at `index`. Includes additions that etcd has refused.
    pub fn configuration(&self, index: u64, conf_state: &ConfState) -> BTreeMap<u64, bool> {
        let voters = conf_state.voters.iter().map(|id| (*id, false));
        let mut members: BTreeMap<_, _> =
            conf_state.learners.iter().map(|id| (*id, true)).chain(voters).collect();
        for (_, change) in self.conf_changes.iter().filter(|(at, _)| *at > index) {
            match change.kind {
                ADD_VOTER if change.is_promotion() => {
                    members.insert(change.id, false);
                }
                ADD_VOTER | ADD_LEARNER => {
                    members.entry(change.id).or_insert(change.kind == ADD_LEARNER);
                }
                REMOVE => {
                    members.remove(&change.id);
                }
                _ => {}
            }
        }
        members
    }

    /// Returns the member with this id as it was added, as JSON.
    pub fn added(&self, id: u64) -> Option<&[u8]> {
        let mut changes = self.conf_changes.iter().map(|(_, change)| change);
        let addition =
            changes.find(|it| it.id == id && [ADD_VOTER, ADD_LEARNER].contains(&it.kind));
        addition.map(|change| &change.member[..])
    }

    fn read_files(&mut self, dir: &Path) -> io::Result<()> {
        for path in files(dir)? {
            let name = path.file_name().unwrap_or_default().display();
            let read = File::open(&path).and_then(|file| self.read_file(BufReader::new(file)));
            read.map_err(|cause| io::Error::new(cause.kind(), format!("{name}: {cause}")))?;
        }
        Ok(())
    }

    fn read_file(&mut self, mut file: impl BufRead) -> io::Result<()> {
        while !file.fill_buf()?.is_empty() {
            let mut head = [0; 8];
            file.read_exact(&mut head)?;
            let padding = usize::from(std::mem::take(&mut head[7]) & 7);
            let length = u64::from_le_bytes(head);
            if length == 0 {
                break;
            }
            // Grows with the bytes that exist, whatever a damaged length says.
            let mut record = Vec::new();
            if file.by_ref().take(length).read_to_end(&mut record)? as u64 != length {
                return Err(io::Error::other("a record is cut off"));
            }
            file.read_exact(&mut head[..padding])?;
            self.record(&Record::decode(&record[..])?)?;
        }
        Ok(())
    }

    fn record(&mut self, record: &Record) -> io::Result<()> {
        let data = &record.data[..];
        // The oldest file continues the checksum of files that etcd has deleted.
        let is_first = record.kind == CHECKSUM && self.crc == 0;
        self.crc = if is_first { record.crc } else { crc32c::crc32c_append(self.crc, data) };
        if self.crc != record.crc {
            return Err(io::Error::other("a record has a wrong checksum"));
        }
        match record.kind {
            METADATA => self.owner = Metadata::decode(data)?,
            ENTRY => self.entry(&Entry::decode(data)?)?,
            HARD_STATE => self.term = self.term.max(HardState::decode(data)?.term),
            SNAPSHOT => {
                let snapshot = Snapshot::decode(data)?;
                self.skip_to(snapshot.index);
                self.snapshots.push(snapshot);
            }
            _ => {}
        }
        Ok(())
    }

    fn entry(&mut self, entry: &Entry) -> io::Result<()> {
        self.skip_to(entry.index.saturating_sub(1));
        self.last = entry.index;
        // An entry replaces all earlier ones from its index on.
        self.writes.truncate(self.writes.partition_point(|index| *index < entry.index));
        self.conf_changes.truncate(self.conf_changes.partition_point(|(at, _)| *at < entry.index));
        if entry.kind != 0 {
            let change = ConfChange::decode(&entry.data[..])?;
            let member = change.member.clone();
            self.conf_changes.push((entry.index, change));
            if entry.term == 1 {
                self.founders.push(member);
                return Ok(());
            }
        }
        self.has_had_leader = true;
        if entry.kind != 0 || may_write(&entry.data)? {
            self.writes.push(entry.index);
        }
        Ok(())
    }

    fn skip_to(&mut self, index: u64) {
        if index > self.last {
            (self.missing, self.last) = (index, index);
        }
    }
}

/// Returns the files of the log in a directory, oldest first.
pub fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    // A restore that was unpacked over a member lies beside its stand-in, which is a directory.
    paths.retain(|path| has_log_name(path) && !path.is_dir());
    paths.sort_unstable();
    Ok(paths)
}

/// Returns whether etcd gives a file of its log this name (`walName` in `wal/util.go`).
fn has_log_name(path: &Path) -> bool {
    let is_number = |text: &str| text.len() == 16 && text.bytes().all(|it| it.is_ascii_hexdigit());
    let stem = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".wal"));
    let numbers = stem.and_then(|stem| stem.split_once('-'));
    numbers.is_some_and(|(sequence, index)| is_number(sequence) && is_number(index))
}

/// Returns whether a logged request may change data. Unknown requests may.
fn may_write(mut request: &[u8]) -> io::Result<bool> {
    while !request.is_empty() {
        let (field, kind) = decode_key(&mut request)?;
        if !HARMLESS.contains(&field) {
            return Ok(field != V2_REQUEST);
        }
        skip_field(kind, field, &mut request, DecodeContext::default())?;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: &[u8] = b"\x08\x01\x22\x00";
    const RANGE: &[u8] = b"\x08\x01\x1a\x00";

    impl Wal {
        /// Returns a log that adds members, each given by its id and whether it is a learner.
        pub fn with_additions(members: &[(u64, bool)]) -> Self {
            let mut wal = Self { snapshots: vec![Snapshot::default()], ..Self::default() };
            for &(id, is_learner) in members {
                let kind = if is_learner { ADD_LEARNER } else { ADD_VOTER };
                let member = format!(r#"{{"id":{id},"peerURLs":["http://m:{id}"]}}"#).into_bytes();
                let data = ConfChange { kind, id, member }.encode_to_vec();
                wal.entry(&Entry { kind: 1, term: 2, index: id, data }).unwrap();
            }
            wal
        }
    }

    fn file(entries: &[(u64, &[u8])]) -> Vec<u8> {
        let (mut bytes, mut crc) = (Vec::new(), 0);
        for &(index, request) in entries {
            let data = Entry { kind: 0, term: 2, index, data: request.to_vec() }.encode_to_vec();
            crc = crc32c::crc32c_append(crc, &data);
            let record = Record { kind: ENTRY, crc, data }.encode_to_vec();
            bytes.extend((record.len() as u64).to_le_bytes());
            bytes.extend(record);
        }
        bytes
    }

    fn read(bytes: &[u8]) -> io::Result<Wal> {
        let mut wal = Wal::default();
        wal.read_file(bytes).map(|()| wal)
    }

    #[test]
    fn writes_and_missing_entries_count_but_reads_and_replaced_entries_do_not() {
        let wal = read(&file(&[(3, PUT), (4, PUT), (5, PUT), (4, RANGE), (5, b"")])).unwrap();
        assert_eq!([0, 2, 3].map(|applied| wal.writes_after(applied)), [3, 1, 0]);
        assert!(!wal.is_unused());
    }

    #[test]
    fn the_configuration_follows_the_changes_that_stay_in_the_log() {
        let mut wal = Wal::default();
        let changes = [
            (4, REMOVE, 1),
            (5, ADD_VOTER, 3),
            (6, ADD_LEARNER, 4),
            (7, REMOVE, 2),
            (8, REMOVE, 3),
            (8, ADD_LEARNER, 1),
            (9, ADD_VOTER, 4),
        ];
        for (index, kind, id) in changes {
            let member = format!(r#"{{"isPromote":{}}}"#, index == 5).into_bytes();
            let data = ConfChange { kind, id, member }.encode_to_vec();
            wal.entry(&Entry { kind: 1, term: 2, index, data }).unwrap();
        }
        let at_snapshot = ConfState { voters: vec![1, 2], learners: vec![3] };
        assert_eq!(wal.configuration(4, &at_snapshot), [(1, false), (3, false), (4, true)].into());
    }

    #[test]
    fn a_damaged_or_cut_record_is_an_error() {
        let mut bytes = file(&[(1, PUT)]);
        assert!((1..bytes.len()).all(|length| read(&bytes[..length]).is_err()));
        *bytes.last_mut().unwrap() ^= 1;
        assert!(read(&bytes).unwrap_err().to_string().contains("checksum"));
    }

    #[test]
    fn the_writes_before_a_cut_record_can_be_counted() {
        let dir = tempfile::tempdir().unwrap();
        let mut bytes = file(&[(1, PUT), (2, PUT)]);
        bytes.pop();
        fs::write(dir.path().join(format!("{0:016x}-{0:016x}.wal", 0)), bytes).unwrap();
        assert_eq!(Wal::read_until_error(dir.path()).writes_after(0), 1);
    }

    proptest::proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn no_content_causes_a_panic(index: u64, bytes: Vec<u8>) {
            drop(read(&bytes));
            drop(read(&file(&[(index, &bytes[..])])).map(|wal| wal.writes_after(0)));
        }
    }
}

//! Summary of a snapshot file, made by reading all of it.

use super::{
    ALARM, AUTH, AUTH_ENABLED, BackupError, CONSISTENT_INDEX, Check, FINISHED_COMPACTION, KEY,
    LEASE, META, Progress, SCHEDULED_COMPACTION, STORAGE_VERSION, record,
};
use crate::storage::bolt::Reader;

/// A summary of a snapshot file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Contents {
    /// CRC-32C of the whole content, computed like etcd's own tools do.
    pub hash: u32,
    /// Revision of the last key change; 0 if there is none.
    pub last_change: u64,
    /// Last compacted revision, or 0. A compaction that was only begun counts.
    pub compacted: u64,
    /// Number of records in all buckets.
    pub records: u64,
    /// Number of records in the bucket `key`: changes and states.
    pub changes: u64,
    /// Number of leases.
    pub leases: u64,
    /// Number of raised alarms.
    pub alarms: u64,
    /// Whether authentication was enabled.
    pub is_auth_enabled: bool,
    /// Size of the database pages in bytes.
    pub size_bytes: u64,
    /// Index of the last log entry that the saved member had applied.
    pub applied_index: u64,
    /// Version of etcd's storage, if the file names one.
    pub version: Option<String>,
}

impl Contents {
    /// Reads the whole file.
    ///
    /// # Errors
    /// When the file is damaged, is no etcd snapshot, or cannot be read.
    pub fn read(reader: &Reader, check: Check<'_>) -> Result<Self, BackupError> {
        let mut contents = Self { size_bytes: reader.size_bytes(), ..Self::default() };
        let mut progress = Progress::new(check);
        let names = reader.buckets()?;
        if !names.iter().any(|name| name == KEY) {
            return Err(BackupError::Unfit(
                "the file is a bbolt database, but not a snapshot of etcd or metastore: it has no \
                 bucket of keys"
                    .to_owned(),
            ));
        }
        for name in names {
            contents.hash = crc32c::crc32c_append(contents.hash, &name);
            for pair in reader.iter(&name)?.into_iter().flatten() {
                let (key, value) = pair?;
                contents.hash = crc32c::crc32c_append(contents.hash, &key);
                contents.hash = crc32c::crc32c_append(contents.hash, &value);
                contents.records += 1;
                contents.take(&name, &key, &value)?;
                progress.step()?;
            }
        }
        Ok(contents)
    }

    /// Returns the revision of the saved store, at least 1.
    pub fn revision(&self) -> u64 {
        self.last_change.max(self.compacted).max(1)
    }

    fn take(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), BackupError> {
        let damaged = |what: &str| {
            let (bucket, key) = (bucket.escape_ascii(), key.escape_ascii());
            BackupError::Unfit(format!("the file is damaged: record \"{key}\" of {bucket} {what}"))
        };
        if bucket == KEY {
            let ((revision, _), _) =
                record::place(key).ok_or_else(|| damaged("does not begin with a revision"))?;
            self.last_change = revision;
            self.changes += 1;
        } else if bucket == META && (key == SCHEDULED_COMPACTION || key == FINISHED_COMPACTION) {
            let revision = record::revision(value).ok_or_else(|| damaged("is not a revision"))?;
            self.compacted = self.compacted.max(revision);
        } else if bucket == META && key == CONSISTENT_INDEX {
            self.applied_index = value.try_into().map_or(0, u64::from_be_bytes);
        } else if bucket == META && key == STORAGE_VERSION {
            self.version = Some(value.escape_ascii().to_string());
        } else if bucket == AUTH && key == AUTH_ENABLED {
            self.is_auth_enabled = value.iter().any(|&byte| byte != 0);
        } else if bucket == LEASE {
            self.leases += 1;
        } else if bucket == ALARM {
            self.alarms += 1;
        }
        Ok(())
    }
}

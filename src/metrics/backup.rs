//! State of the continuous back-up, for the status and as metrics.

use serde::{Serialize, Serializer};

use super::sheet::Sheet;

/// State of the back-up on a member that was started with one.
#[derive(Debug, Clone, Default, Serialize)]
pub struct BackupStatus {
    /// Bytes that this process has uploaded.
    pub uploaded_bytes: u64,
    /// Number of times that this process had to leave a gap.
    pub gaps: u64,
    /// Present on the leader, which alone uploads.
    #[serde(flatten)]
    pub progress: Option<BackupProgress>,
}

/// Progress of the back-up, as the leader knows it.
#[derive(Debug, Clone, Default, Serialize)]
pub struct BackupProgress {
    /// Time since everything could last be restored, or since this member began to lead.
    pub lag_seconds: u64,
    /// Unix time of the newest base in milliseconds.
    #[serde(rename = "base_time", serialize_with = "utc")]
    pub base_time_ms: Option<u64>,
    /// Revision of the newest base.
    pub base_revision: Option<u64>,
    /// Descriptions of what holds the back-up up.
    pub problems: Vec<String>,
}

fn utc<S: Serializer>(time_ms: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
    time_ms.map(metastore_client::time::utc).serialize(serializer)
}

pub(super) fn write(status: Option<&BackupStatus>, sheet: &mut Sheet) {
    let help = "1 if this member was started with --backup-url";
    sheet.gauge("metastore_backup_enabled", help, u64::from(status.is_some()));
    let Some(status) = status else { return };
    sheet.counter(
        "metastore_backup_uploaded_bytes",
        "Uploads to the archive",
        status.uploaded_bytes,
    );
    sheet.counter("metastore_backup_gaps", "Gaps that the archive was left with", status.gaps);
    let Some(progress) = &status.progress else { return };
    let help = "Time since everything could last be restored";
    sheet.gauge("metastore_backup_lag_seconds", help, progress.lag_seconds);
    let help = "Number of problems that hold up the back-up";
    sheet.gauge("metastore_backup_problems", help, progress.problems.len() as u64);
    let base_time = progress.base_time_ms.map(|time_ms| time_ms / 1000);
    sheet.gauge("metastore_backup_base_timestamp_seconds", "Time of the newest base", base_time);
}

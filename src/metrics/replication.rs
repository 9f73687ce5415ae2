//! Role of the cluster and lag of a standby, for the status and as metrics.

use serde::{Serialize, Serializer};

use super::sheet::Sheet;
use crate::proto::StandbyStatus;

/// Role of the cluster, as one member knows it.
#[derive(Debug, Clone)]
pub struct ReplicationStatus(pub StandbyStatus);

impl Serialize for ReplicationStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.json().serialize(serializer)
    }
}

pub(super) fn write(status: Option<&ReplicationStatus>, sheet: &mut Sheet) {
    let status = status.map(|status| status.0.clone()).unwrap_or_default();
    let state = status.replication.clone().unwrap_or_default();
    let help = "1 while the cluster refuses writes";
    sheet.gauge("metastore_read_only", help, u64::from(state.is_read_only()));
    let (Some(following), Some(lag)) = (&state.following, &status.lag) else { return };
    let problems = status.problems().len() as u64;
    let is_promoting = following.promotion.is_some();
    for (name, help, value) in [
        ("lag_revisions", "Revisions of the source that this member lacks", lag.revisions),
        ("lag_seconds", "Time since this member last had all of the source's data", lag.seconds),
        ("equal_revision", "Last revision at which the hashes were equal", following.equal_at),
        ("differs", "1 if the hashes differed last time", u64::from(following.differs_at != 0)),
        ("problems", "Number of problems that keep the standby from its work", problems),
        ("promoting", "1 while a planned promotion is in progress", u64::from(is_promoting)),
    ] {
        sheet.gauge(&format!("metastore_standby_{name}"), help, value);
    }
}

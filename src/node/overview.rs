//! Overview of the cluster: each member's report about itself, collected over the peer port.
//!
//! Reports are for people and decide nothing. They travel as JSON, in which missing fields have
//! defaults and unknown ones are ignored, so they need no protocol version.

use std::{collections::BTreeMap, mem, time::Duration};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    absence::Absence,
    handle::{Handle, Phase, Running, not_running},
};
use crate::{
    error::Rejected,
    machine,
    metrics::{CertificateExpiry, Metrics, ReplicationStatus},
    proto::{Member, etcdserverpb::AlarmType},
    transport::CallError,
};

/// Time after which a silent member counts as unreachable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// State of all members. The names of the fields are part of the HTTP API.
#[derive(Debug, Serialize)]
pub struct Overview {
    cluster_id: u64,
    /// Member that has collected the reports.
    id: u64,
    /// Leader in the highest reported term, or 0.
    leader_id: u64,
    /// Whether a majority of the voters has answered.
    majority: bool,
    /// Role of the cluster, as the collecting member knows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    replication: Option<ReplicationStatus>,
    members: Vec<MemberOverview>,
}

#[derive(Debug, Serialize)]
struct MemberOverview {
    id: u64,
    name: String,
    peer_url: String,
    client_url: String,
    learner: bool,
    alarms: Vec<String>,
    #[serde(flatten)]
    state: MemberState,
}

#[derive(Debug, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
enum MemberState {
    Up {
        /// Committed entries that the member has not applied yet.
        lag: u64,
        #[serde(flatten)]
        report: Box<MemberReport>,
    },
    /// The member answers, but its version makes no reports.
    Older,
    /// The member was added, but has never run.
    Unstarted,
    Unreachable {
        error: String,
        /// Seconds since any member that answers has heard it; `None` if none has since its start.
        silent_s: Option<u64>,
        #[serde(flatten)]
        absence: Absence,
    },
}

/// Report of a member about itself. Counters begin at its start.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct MemberReport {
    role: String,
    version: String,
    build: String,
    uptime_s: u64,
    leader_id: u64,
    term: u64,
    commit_index: u64,
    applied_index: u64,
    revision: u64,
    db_size_bytes: u64,
    watches: u64,
    requests: u64,
    fsyncs: u64,
    fsync_seconds: f64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    certificates: Vec<CertificateExpiry>,
    /// Reason why it takes no part in its cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    doubt: Option<String>,
    /// As in the member's status.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<serde_json::Value>,
    /// Milliseconds since it has heard each peer. Unlike a time, that needs no common clock.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    silent_ms: BTreeMap<u64, u64>,
}

impl MemberOverview {
    fn report(&self) -> Option<&MemberReport> {
        match &self.state {
            MemberState::Up { report, .. } => Some(report),
            _ => None,
        }
    }
}

impl Handle {
    /// Asks all members for their reports at once. Needs no quorum.
    ///
    /// # Errors
    /// When this node does not belong to a cluster yet, or is stopping.
    pub async fn overview(&self, metrics: &Metrics) -> Result<Overview, Rejected> {
        let phase = self.shared.phase.borrow().clone();
        let Phase::Running(running) = &phase else { return Err(not_running(&phase)) };
        let known = running.directory.applied();
        let asked = known.members.iter().map(|member| self.report_of(running, member.id, metrics));
        let mut answers = join_all(asked).await;
        let mut silences = BTreeMap::new();
        for (id, ms) in answers.iter_mut().flatten().flat_map(|it| mem::take(&mut it.silent_ms)) {
            let shortest = silences.entry(id).or_insert(Duration::MAX);
            *shortest = Duration::from_millis(ms).min(*shortest);
        }
        let describe = |(member, answer): (&Member, _)| {
            self.describe(running, member, answer, silences.get(&member.id).copied())
        };
        let mut members: Vec<_> = known.members.iter().zip(answers).map(describe).collect();
        let reports = || members.iter().filter_map(MemberOverview::report);
        let committed = reports().map(|it| it.commit_index).max().unwrap_or_default();
        let (_, leader_id) = reports().map(|it| (it.term, it.leader_id)).max().unwrap_or_default();
        for member in &mut members {
            if let MemberState::Up { lag, report } = &mut member.state {
                *lag = committed.saturating_sub(report.applied_index);
            }
        }
        let voters = || members.iter().filter(|member| !member.learner);
        let answered =
            voters().filter(|it| matches!(it.state, MemberState::Up { .. } | MemberState::Older));
        let majority = 2 * answered.count() > voters().count();
        let cluster_id = running.identity.cluster_id;
        let replication = self.replication_status(running);
        Ok(Overview { cluster_id, id: self.shared.id, leader_id, majority, replication, members })
    }

    fn describe(
        &self,
        running: &Running,
        member: &Member,
        answer: Result<MemberReport, CallError>,
        silent: Option<Duration>,
    ) -> MemberOverview {
        let is_connected = running.directory.connected_for(member.id).is_some();
        let state = match answer {
            Ok(report) => MemberState::Up { lag: 0, report: Box::new(report) },
            Err(_) if member.incarnation == 0 => MemberState::Unstarted,
            // Any program may answer 404, but only the member accepts the stream of messages.
            Err(CallError::Refused { status: 404, .. }) if is_connected => MemberState::Older,
            Err(error) => {
                let heard = *running.directory.traffic(member.id).last_heard.lock();
                MemberState::Unreachable {
                    error: error.to_string(),
                    silent_s: silent.map(|silent| silent.as_secs()),
                    absence: Absence::explain(&error, heard.map(|heard| heard.elapsed())),
                }
            }
        };
        let raised = self.alarms();
        let known = running.directory.applied();
        // The NOSPACE alarm of a member that has left still stops the writes of all others.
        let alarms =
            raised.alarms.iter().filter(|alarm| match machine::member(&known, alarm.member_id) {
                Some(named) => named.id == member.id,
                None => alarm.alarm() == AlarmType::Nospace,
            });
        MemberOverview {
            id: member.id,
            name: member.name.clone(),
            peer_url: member.peer_url.clone(),
            client_url: member.client_url.clone(),
            learner: member.learner,
            alarms: alarms.map(|it| it.alarm().as_str_name().to_ascii_lowercase()).collect(),
            state,
        }
    }

    async fn report_of(
        &self,
        running: &Running,
        id: u64,
        metrics: &Metrics,
    ) -> Result<MemberReport, CallError> {
        if id == self.shared.id {
            return Ok(self.own_report(metrics));
        }
        let Some(url) = running.directory.peer_url(id) else {
            return Err(CallError::NotConnected("the member has no peer URL".to_owned()));
        };
        let call = self.shared.client.report(&url, &running.identity, id);
        let silent = |_| CallError::Failed(format!("no answer within {REPORT_TIMEOUT:?}"));
        let json = tokio::time::timeout(REPORT_TIMEOUT, call).await.map_err(silent)??;
        serde_json::from_str(&json)
            .map_err(|error| CallError::Failed(format!("invalid report: {error}")))
    }

    /// Returns the report of this member.
    pub(super) fn own_report(&self, metrics: &Metrics) -> MemberReport {
        let status = self.status();
        // Histograms reveal their sums and counts only as text.
        let text = metrics.encode(&status, &[]);
        let requests = total(&text, "metastore_http_request_duration_seconds_count")
            + total(&text, "metastore_grpc_request_duration_seconds_count");
        let silent_ms = self.peer_traffic().into_iter().filter_map(|(id, traffic)| {
            let heard = (*traffic.last_heard.lock())?;
            Some((id, heard.elapsed().as_millis().try_into().ok()?))
        });
        MemberReport {
            silent_ms: silent_ms.collect(),
            backup: status.backup.as_ref().and_then(|it| serde_json::to_value(it).ok()),
            doubt: status.doubt.clone(),
            role: status.role.to_owned(),
            version: status.version.to_owned(),
            build: status.build.to_owned(),
            uptime_s: status.uptime.as_secs(),
            leader_id: status.leader_id,
            term: status.term,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            revision: status.revision,
            db_size_bytes: status.db_size_bytes,
            watches: metrics.watches.get(),
            requests: requests as u64,
            fsyncs: total(&text, "metastore_raft_fsync_seconds_count") as u64,
            fsync_seconds: total(&text, "metastore_raft_fsync_seconds_sum"),
            certificates: metrics.certificates.all(),
        }
    }
}

/// Returns the sum of all series of a metric.
fn total(text: &str, name: &str) -> f64 {
    let value = |line: &str| line.strip_prefix(name)?.rsplit(' ').next()?.parse::<f64>().ok();
    text.lines().filter_map(value).sum()
}

//! The Downgrade call, and the version of etcd that the cluster reports.
//!
//! A downgrade lowers the version in snapshot files, so that the previous release of etcd starts
//! from them. It does not change metastore's own formats.

use tonic::Status;

use crate::{
    api::etcd::Etcd,
    proto::{
        Members, SetDowngrade,
        command::Op,
        etcdserverpb::{
            DowngradeInfo, DowngradeRequest, DowngradeResponse, downgrade_request::DowngradeAction,
        },
    },
};

/// Cluster and storage version without a downgrade.
const PRESENT: &str = "3.7.0";

/// The only target of a downgrade: etcd goes back by one minor version at a time.
const PREVIOUS: &str = "3.6.0";

/// Returns the version of etcd that the cluster and its storage have for clients.
pub fn cluster_version(members: &Members) -> &str {
    if members.downgrade_to.is_empty() { PRESENT } else { &members.downgrade_to }
}

/// Returns the state of the downgrade, for `Status`.
pub(super) fn info(members: &Members) -> DowngradeInfo {
    let target_version = members.downgrade_to.clone();
    DowngradeInfo { enabled: !target_version.is_empty(), target_version }
}

impl Etcd {
    /// Validates, enables or cancels a downgrade. The answer has the version before the call.
    pub(super) async fn change_version(
        &self,
        request: DowngradeRequest,
    ) -> Result<DowngradeResponse, Status> {
        self.confirm_admin().await?;
        let action = DowngradeAction::try_from(request.action)
            .map_err(|_| Status::unknown("etcdserver: unknown method"))?;
        self.catch_up().await?;
        let members = self.handle().members();
        let target = match action {
            DowngradeAction::Cancel => String::new(),
            _ => valid_target(&members, &request.version)?,
        };
        if action != DowngradeAction::Validate && target != members.downgrade_to {
            let set = self.handle().submit(Op::SetDowngrade(SetDowngrade { target })).await;
            set.map_err(|rejected| self.rejected(rejected))?;
            self.catch_up().await?;
        }
        Ok(DowngradeResponse {
            header: Some(self.header(self.handle().status().revision)),
            version: cluster_version(&members).trim_end_matches(".0").to_owned(),
        })
    }
}

fn valid_target(members: &Members, text: &str) -> Result<String, Status> {
    let release = text.trim().split(['-', '+']).next().unwrap_or_default();
    let numbers: Option<Vec<u64>> = release.split('.').map(|part| part.parse().ok()).collect();
    let Some([major, minor] | [major, minor, _]) = numbers.as_deref() else {
        return Err(Status::invalid_argument("etcdserver: wrong downgrade target version format"));
    };
    let target = format!("{major}.{minor}.0");
    if target != PREVIOUS {
        return Err(Status::invalid_argument("etcdserver: invalid downgrade target version"));
    }
    if !members.downgrade_to.is_empty() {
        let text = "etcdserver: cluster has a downgrade job in progress";
        return Err(Status::failed_precondition(text));
    }
    Ok(target)
}

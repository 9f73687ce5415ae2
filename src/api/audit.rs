//! Logs who has changed users, roles, members, alarms or the role of the cluster, and from where.

use slog::{Logger, info};

use super::auth::Requester;
use crate::{
    error::Rejected,
    net::identity::Origin,
    proto::{
        Outcome, SetAlarm, change_auth::Change, command::Op, outcome::Result as Is,
        set_role::Request,
    },
};

/// Maximum length of a name or a key in the log, in bytes.
const MAX_TEXT_BYTES: usize = 128;

/// Log line of a change that is under way. It is written when this is dropped, so that a client
/// cannot hide a change by disconnecting.
pub(super) struct AuditLine<'a> {
    logger: &'a Logger,
    requester: &'a Requester,
    change: String,
    /// `None` if nothing was changed.
    outcome: Option<&'static str>,
}

impl<'a> AuditLine<'a> {
    /// Begins the line for a command, if it gets one.
    pub(super) fn begin(logger: &'a Logger, requester: &'a Requester, op: &Op) -> Option<Self> {
        Some(Self { logger, requester, change: describe(op)?, outcome: Some("unknown") })
    }

    /// Writes the line, unless the command has surely changed nothing.
    pub(super) fn finish(mut self, submitted: &Result<Outcome, Rejected>) {
        match submitted.as_ref().map(|outcome| &outcome.result) {
            Ok(Some(Is::Refused(_) | Is::Conflict(_) | Is::MemberNotFound(_))) => {
                self.outcome = None;
            }
            Ok(_) => self.outcome = Some("applied"),
            Err(Rejected::Unknown(_)) => {}
            Err(_) => self.outcome = None,
        }
    }
}

impl Drop for AuditLine<'_> {
    fn drop(&mut self) {
        let Some(outcome) = self.outcome else { return };
        let user = escaped(self.requester.name().unwrap_or_default());
        let from = self.requester.client().origin().map(|Origin(address)| address.to_string());
        info!(self.logger, "administrative change";
            "change" => &self.change, "user" => user, "from" => from.unwrap_or_default(),
            "outcome" => outcome);
    }
}

/// Returns a command in the words of `etcdctl`, without passwords.
fn describe(op: &Op) -> Option<String> {
    let urls = |first: &str, more: &[String]| {
        more.iter().fold(quoted(first), |urls, url| format!("{urls} {}", quoted(url)))
    };
    Some(match op {
        Op::ChangeAuth(change) => describe_auth(change.change.as_ref()?),
        Op::AddMember(add) => format!("member add {}", urls(&add.peer_url, &add.more_peer_urls)),
        Op::RemoveMember(remove) => format!("member remove {:x}", remove.id),
        Op::PromoteMember(promote) => format!("member promote {:x}", promote.id),
        Op::SetPeerUrl(set) => {
            format!("member update {:x} {}", set.id, urls(&set.peer_url, &set.more_peer_urls))
        }
        Op::SetAlarm(set @ SetAlarm { member, active, .. }) => {
            let action = if *active { "raise" } else { "disarm" };
            format!("alarm {action} {} {member:x}", set.alarm().as_str_name())
        }
        Op::SetRole(change) => describe_role(change.request.as_ref()?),
        _ => return None,
    })
}

fn describe_role(request: &Request) -> String {
    match request {
        Request::Freeze(true) => "freeze".to_owned(),
        Request::Freeze(false) => "unfreeze".to_owned(),
        Request::ForceUnfreeze(_) => "unfreeze --force".to_owned(),
        Request::RaiseFence(fence) => format!("fence raise {:x}", fence.id),
        Request::LiftFence(fence) => format!("fence lift {fence:x}"),
        Request::HandOver(successor) => format!("hand over to {}", quoted(&successor.urls)),
        Request::Promote(true) => "promote".to_owned(),
        Request::Promote(false) => "promote --abort".to_owned(),
        Request::SourceStopped(_) => "promote --source-stopped".to_owned(),
        Request::ForcePromote(skipped) => format!("promote --force --bump-revision {skipped}"),
    }
}

fn describe_auth(change: &Change) -> String {
    match change {
        Change::Enable(_) => "auth enable".to_owned(),
        Change::Disable(_) => "auth disable".to_owned(),
        Change::AddUser(add) => format!("user add {}", quoted(&add.name)),
        Change::DeleteUser(name) => format!("user delete {}", quoted(name)),
        Change::ChangePassword(change) => format!("user passwd {}", quoted(&change.name)),
        Change::GrantRole(grant) => {
            format!("user grant-role {} {}", quoted(&grant.user), quoted(&grant.role))
        }
        Change::RevokeRole(revoke) => {
            format!("user revoke-role {} {}", quoted(&revoke.name), quoted(&revoke.role))
        }
        Change::AddRole(name) => format!("role add {}", quoted(name)),
        Change::DeleteRole(name) => format!("role delete {}", quoted(name)),
        Change::GrantPermission(grant) => {
            let permission = grant.perm.clone().unwrap_or_default();
            let right = permission.perm_type().as_str_name().to_ascii_lowercase();
            let range = format!("{} {}", quoted(&permission.key), quoted(&permission.range_end));
            format!("role grant-permission {} {right} {range}", quoted(&grant.name))
        }
        Change::RevokePermission(revoke) => {
            let range = format!("{} {}", quoted(&revoke.key), quoted(&revoke.range_end));
            format!("role revoke-permission {} {range}", quoted(&revoke.role))
        }
    }
}

fn quoted(text: impl AsRef<[u8]>) -> String {
    format!("'{}'", escaped(text))
}

/// Returns a client's text so that it can neither end a line nor its quotes.
fn escaped(text: impl AsRef<[u8]>) -> String {
    let text = text.as_ref();
    let shown = text.get(..MAX_TEXT_BYTES).unwrap_or(text);
    let chunks = shown.utf8_chunks();
    let escaped =
        chunks.map(|it| format!("{}{}", it.valid().escape_debug(), it.invalid().escape_ascii()));
    escaped.chain((shown.len() < text.len()).then(|| "…".to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{ChangeAuth, Put, etcdserverpb::AuthUserAddRequest};

    #[test]
    fn a_line_has_no_secret_and_a_name_cannot_forge_another() {
        let name = "é'\nINFO auth disable".to_owned();
        let hashed_password = "secret".to_owned();
        let add = AuthUserAddRequest { name, hashed_password, ..Default::default() };
        let op = Op::ChangeAuth(ChangeAuth { change: Some(Change::AddUser(add)) });
        assert_eq!(describe(&op).as_deref(), Some(r"user add 'é\'\nINFO auth disable'"));
        assert_eq!(describe(&Op::Put(Put::default())), None);
        assert_eq!(escaped([0xff; 999]), r"\xff".repeat(MAX_TEXT_BYTES) + "…");
    }
}

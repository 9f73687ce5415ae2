//! Errors of etcd's API. Clients compare their codes and texts exactly.

use tonic::{Code, Status};

use super::diversion::Obstacle;
use crate::{
    api::auth::Unidentified, error::Rejected, machine::MAX_RESPONSE_BYTES, node::Leadership,
    proto::Refused,
};

/// Reason why a request to etcd's API failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Error {
    /// A key is empty.
    EmptyKey,
    /// A put with `ignore_value` or `ignore_lease` names a key that does not exist, or an operation
    /// of a transaction is empty.
    KeyNotFound,
    /// A put has both a value and `ignore_value`.
    ValueProvided,
    /// A put has both a lease and `ignore_lease`.
    LeaseProvided,
    /// A transaction has more operations than allowed; the default limit is [`super::MAX_TXN_OPS`].
    TooManyOps,
    /// A transaction writes a key twice.
    DuplicateKey,
    /// The sort order or the sort target does not exist.
    InvalidSortOption,
    /// A request is larger than the limit.
    RequestTooLarge,
    /// The revision was compacted away.
    Compacted,
    /// The revision does not exist yet.
    FutureRevision,
    /// The requested TTL of a lease is over [`super::MAX_LEASE_TTL_S`].
    LeaseTtlTooLarge,
    /// The NOSPACE alarm is raised.
    NoSpace,
    /// A bounded queue is full.
    TooManyRequests,
    /// The lease does not exist.
    LeaseNotFound,
    /// The id of a new lease is taken.
    LeaseExists,
    /// The member does not exist.
    MemberNotFound,
    /// The URLs of a member are invalid.
    BadMemberUrls,
    /// A member with this id already exists.
    MemberExists,
    /// A member with one of these peer URLs already exists.
    PeerUrlExists,
    /// The member to promote is not a learner.
    MemberNotLearner,
    /// The learner lags too far behind to be promoted.
    LearnerNotReady,
    /// The cluster already has the maximum number of learners.
    TooManyLearners,
    /// Too few members are running for the change to be safe.
    NotEnoughStarted,
    /// The change would leave too few running voters for a quorum.
    Unhealthy,
    /// Learners do not serve this request.
    NotForLearner,
    /// This member is not the leader.
    NotLeader,
    /// The target of the leadership transfer can't become the leader.
    BadLeaderTransferee,
    /// No leader is known.
    NoLeader,
    /// The leader changed before the request was applied, so it was not applied.
    LeaderChanged,
    /// The server is stopping.
    Stopped,
    /// It is unknown whether the request was applied.
    Timeout,
    /// As [`Error::Timeout`], and the leader was lost meanwhile.
    TimeoutLeaderFailed,
    /// The target of the leadership transfer did not take over in time.
    TimeoutLeaderTransfer,
    /// Authentication is not enabled.
    AuthNotEnabled,
    /// The user does not exist.
    UserNotFound,
    /// The role does not exist.
    RoleNotFound,
    /// The client has no credentials, or the name of a new user is empty.
    UserEmpty,
    /// The user lacks a permission.
    PermissionDenied,
    /// The token is not valid, or not any more.
    InvalidAuthToken,
    /// Users, roles or permissions have changed since the user was identified. A retry is safe.
    AuthOldRevision,
    /// The user does not exist, or the password is wrong.
    AuthFailed,
    /// A user with this name already exists.
    UserExists,
    /// The name of a new role is empty.
    RoleEmpty,
    /// A role with this name already exists.
    RoleExists,
    /// The user does not have the role.
    RoleNotGranted,
    /// The role does not have the permission.
    PermissionNotGranted,
    /// The request contains no permission.
    PermissionNotGiven,
    /// A permission's range is empty, or the change would leave no administrator.
    InvalidAuthChange,
    /// Authentication cannot be enabled without a user `root`.
    RootNotFound,
    /// Authentication cannot be enabled while the user `root` lacks the role `root`.
    RootWithoutRole,
    /// The data of this member differs from the other members' data.
    Corrupt,
}

impl Error {
    /// Returns the code of the gRPC status.
    pub const fn code(self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOps
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::RequestTooLarge
            | Self::BadMemberUrls
            | Self::UserEmpty
            | Self::AuthOldRevision
            | Self::AuthFailed
            | Self::RoleEmpty
            | Self::PermissionNotGiven
            | Self::InvalidAuthChange => Code::InvalidArgument,
            Self::Compacted | Self::FutureRevision | Self::LeaseTtlTooLarge => Code::OutOfRange,
            Self::NoSpace | Self::TooManyRequests => Code::ResourceExhausted,
            Self::LeaseNotFound | Self::MemberNotFound => Code::NotFound,
            Self::LeaseExists
            | Self::MemberExists
            | Self::PeerUrlExists
            | Self::MemberNotLearner
            | Self::LearnerNotReady
            | Self::TooManyLearners
            | Self::NotEnoughStarted
            | Self::NotForLearner
            | Self::NotLeader
            | Self::BadLeaderTransferee
            | Self::AuthNotEnabled
            | Self::UserNotFound
            | Self::RoleNotFound
            | Self::UserExists
            | Self::RoleExists
            | Self::RoleNotGranted
            | Self::PermissionNotGranted
            | Self::RootNotFound
            | Self::RootWithoutRole => Code::FailedPrecondition,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::InvalidAuthToken => Code::Unauthenticated,
            Self::Unhealthy
            | Self::NoLeader
            | Self::LeaderChanged
            | Self::Stopped
            | Self::Timeout
            | Self::TimeoutLeaderFailed
            | Self::TimeoutLeaderTransfer => Code::Unavailable,
            Self::Corrupt => Code::DataLoss,
        }
    }

    /// Returns the message of the gRPC status.
    pub const fn text(self) -> &'static str {
        match self {
            Self::EmptyKey => "etcdserver: key is not provided",
            Self::KeyNotFound => "etcdserver: key not found",
            Self::ValueProvided => "etcdserver: value is provided",
            Self::LeaseProvided => "etcdserver: lease is provided",
            Self::TooManyOps => "etcdserver: too many operations in txn request",
            Self::DuplicateKey => "etcdserver: duplicate key given in txn request",
            Self::InvalidSortOption => "etcdserver: invalid sort option",
            Self::RequestTooLarge => "etcdserver: request is too large",
            Self::BadMemberUrls => "etcdserver: given member URLs are invalid",
            Self::Compacted => "etcdserver: mvcc: required revision has been compacted",
            Self::FutureRevision => "etcdserver: mvcc: required revision is a future revision",
            Self::LeaseTtlTooLarge => "etcdserver: too large lease TTL",
            Self::NoSpace => "etcdserver: mvcc: database space exceeded",
            Self::TooManyRequests => "etcdserver: too many requests",
            Self::LeaseNotFound => "etcdserver: requested lease not found",
            Self::MemberNotFound => "etcdserver: member not found",
            Self::LeaseExists => "etcdserver: lease already exists",
            Self::MemberExists => "etcdserver: member ID already exist",
            Self::PeerUrlExists => "etcdserver: Peer URLs already exists",
            Self::MemberNotLearner => "etcdserver: can only promote a learner member",
            Self::LearnerNotReady => {
                "etcdserver: can only promote a learner member which is in sync with leader"
            }
            Self::TooManyLearners => "etcdserver: too many learner members in cluster",
            Self::NotEnoughStarted => {
                "etcdserver: re-configuration failed due to not enough started members"
            }
            Self::NotForLearner => "etcdserver: rpc not supported for learner",
            Self::NotLeader => "etcdserver: not leader",
            Self::BadLeaderTransferee => "etcdserver: bad leader transferee",
            Self::AuthNotEnabled => "etcdserver: authentication is not enabled",
            Self::UserNotFound => "etcdserver: user name not found",
            Self::RoleNotFound => "etcdserver: role name not found",
            Self::UserEmpty => "etcdserver: user name is empty",
            Self::PermissionDenied => "etcdserver: permission denied",
            Self::InvalidAuthToken => "etcdserver: invalid auth token",
            Self::AuthOldRevision => "etcdserver: revision of auth store is old",
            Self::AuthFailed => "etcdserver: authentication failed, invalid user ID or password",
            Self::UserExists => "etcdserver: user name already exists",
            Self::RoleEmpty => "etcdserver: role name is empty",
            Self::RoleExists => "etcdserver: role name already exists",
            Self::RoleNotGranted => "etcdserver: role is not granted to the user",
            Self::PermissionNotGranted => "etcdserver: permission is not granted to the role",
            Self::PermissionNotGiven => "etcdserver: permission not given",
            Self::InvalidAuthChange => "etcdserver: invalid auth management",
            Self::RootNotFound => "etcdserver: root user does not exist",
            Self::RootWithoutRole => "etcdserver: root user does not have root role",
            Self::Unhealthy => "etcdserver: unhealthy cluster",
            Self::NoLeader => "etcdserver: no leader",
            Self::LeaderChanged => "etcdserver: leader changed",
            Self::Stopped => "etcdserver: server stopped",
            Self::Timeout => "etcdserver: request timed out",
            Self::TimeoutLeaderFailed => {
                "etcdserver: request timed out, possibly due to previous leader failure"
            }
            Self::TimeoutLeaderTransfer => {
                "etcdserver: request timed out, leader transfer took too long"
            }
            Self::Corrupt => "etcdserver: corrupt cluster",
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Status::new(error.code(), error.text())
    }
}

/// Returns the status for a call that had no effect, and that another member may serve.
pub(super) fn not_ready(why: &str) -> Status {
    Status::unavailable(format!("etcdserver: this member is not ready: {why}"))
}

/// Returns the status for a call that had no effect for lack of a leader. Clients treat "no leader" as
/// final, so a member that will never have one again gives an error that sends them to another.
pub(super) fn no_leader(leadership: Leadership) -> Status {
    if leadership.removed {
        // Clients cannot tell from "server stopped" that a write has had no effect.
        Obstacle::Removed.status()
    } else if leadership.stopping {
        Error::Stopped.into()
    } else {
        Error::NoLeader.into()
    }
}

/// Returns the status for a rejected request, given the role of this node.
pub fn rejected(rejected: Rejected, leadership: Leadership) -> Status {
    match rejected {
        Rejected::NotApplied(_) if leadership.stopping || leadership.leader_id == 0 => {
            no_leader(leadership)
        }
        Rejected::NotApplied(_) => Error::LeaderChanged.into(),
        Rejected::Unknown(_) if leadership.leader_id == 0 => Error::TimeoutLeaderFailed.into(),
        Rejected::Unknown(_) => Error::Timeout.into(),
        Rejected::Overloaded(_) => Error::TooManyRequests.into(),
        Rejected::Conflict(why) => Status::failed_precondition(format!("etcdserver: {why}")),
        Rejected::Unhealthy(_) => Error::Unhealthy.into(),
        Rejected::MemberNotFound(_) => Error::MemberNotFound.into(),
        Rejected::Corrupt(_) => Error::Corrupt.into(),
        Rejected::ReadOnly(_) => Status::failed_precondition(format!("etcdserver: {rejected}")),
    }
}

/// Returns the status for a client that was not identified or could not log in, given the role of
/// this node. The texts without a prefix are etcd's own.
pub(in crate::api) fn unidentified(why: Unidentified, leadership: Leadership) -> Status {
    match why {
        Unidentified::InvalidToken => Error::InvalidAuthToken.into(),
        Unidentified::WrongPassword => Error::AuthFailed.into(),
        Unidentified::NoPassword => {
            Status::unknown("auth: authentication failed, password was given for no password user")
        }
        Unidentified::AuthNotEnabled => Error::AuthNotEnabled.into(),
        Unidentified::VerifyOnly => {
            Status::unknown("auth: token signing attempted with verify-only key")
        }
        Unidentified::NoTokens => Error::AuthFailed.into(),
        Unidentified::Rejected(why) => rejected(why, leadership),
    }
}

/// Returns the status for a write that the state machine refused.
pub fn write_refused(refused: Refused) -> Status {
    match refused {
        Refused::ResponseTooLarge => Status::resource_exhausted(format!(
            "etcdserver: nothing was changed: the answer to a request that writes is limited to {} \
             MiB, and those to concurrent ones to twice that; ask for fewer previous values, read \
             them first, or send fewer at once",
            MAX_RESPONSE_BYTES >> 20
        )),
        refused => self::refused(refused, MAX_RESPONSE_BYTES),
    }
}

/// Returns the status for a request that the state machine refused. `max_response_bytes` is the
/// limit to name if the response was too large.
pub fn refused(refused: Refused, max_response_bytes: u64) -> Status {
    match refused {
        Refused::Compacted => Error::Compacted.into(),
        Refused::FutureRevision => Error::FutureRevision.into(),
        Refused::LeaseNotFound => Error::LeaseNotFound.into(),
        Refused::LeaseExists => Error::LeaseExists.into(),
        Refused::KeyNotFound | Refused::InvalidOperation => Error::KeyNotFound.into(),
        Refused::NoSpace => Error::NoSpace.into(),
        Refused::ResponseTooLarge => Status::resource_exhausted(format!(
            "etcdserver: the answer is over the limit of {max_response_bytes} bytes \
             (--max-response-bytes); ask for less with `limit`, or use RangeStream"
        )),
        Refused::DeletionTooLarge => Status::resource_exhausted(
            "etcdserver: nothing was changed: until all members are upgraded, one request deletes \
             at most 256 MiB of keys and values; delete the range in parts",
        ),
        Refused::UserEmpty => Error::UserEmpty.into(),
        Refused::PermissionDenied => Error::PermissionDenied.into(),
        Refused::AuthOldRevision => Error::AuthOldRevision.into(),
        Refused::UserNotFound => Error::UserNotFound.into(),
        Refused::UserExists => Error::UserExists.into(),
        Refused::RoleEmpty => Error::RoleEmpty.into(),
        Refused::RoleNotFound => Error::RoleNotFound.into(),
        Refused::RoleExists => Error::RoleExists.into(),
        Refused::RoleNotGranted => Error::RoleNotGranted.into(),
        Refused::PermissionNotGranted => Error::PermissionNotGranted.into(),
        Refused::PermissionNotGiven => Error::PermissionNotGiven.into(),
        Refused::InvalidAuthChange => Error::InvalidAuthChange.into(),
        Refused::RootNotFound => Error::RootNotFound.into(),
        Refused::RootWithoutRole => Error::RootWithoutRole.into(),
        Refused::AuthNotEnabled => Error::AuthNotEnabled.into(),
        Refused::ReadOnly => Status::failed_precondition("etcdserver: the cluster is read-only"),
        Refused::Unspecified => unexpected(&"a refusal without a reason"),
    }
}

/// Returns the status for a result of the state machine that does not fit the request.
pub fn unexpected(answer: &dyn std::fmt::Debug) -> Status {
    Status::internal(format!("unexpected outcome {answer:?}; this is a defect, please report it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LED: Leadership = Leadership {
        cluster_id: 1,
        member_id: 1,
        term: 1,
        leader_id: 2,
        learner: false,
        stopping: false,
        removed: false,
    };
    const LEADERLESS: Leadership = Leadership { leader_id: 0, ..LED };
    const STOPPING: Leadership = Leadership { stopping: true, ..LEADERLESS };
    const REMOVED: Leadership = Leadership { removed: true, ..STOPPING };

    fn told(status: &Status) -> (Code, &str) {
        (status.code(), status.message())
    }

    #[test]
    fn an_error_becomes_its_code_and_text() {
        let status = Status::from(Error::LeaseTtlTooLarge);
        assert_eq!(told(&status), (Code::OutOfRange, "etcdserver: too large lease TTL"));
        assert_eq!(Error::NoSpace.code(), Code::ResourceExhausted);
        assert_eq!(Error::NoSpace.text(), "etcdserver: mvcc: database space exceeded");
    }

    #[test]
    fn rejections_map_to_etcds_errors_by_leader_state() {
        let not_applied = || Rejected::NotApplied("why".to_owned());
        let unknown = || Rejected::Unknown("why".to_owned());
        for (rejection, leadership, text) in [
            (not_applied(), LEADERLESS, "etcdserver: no leader"),
            (not_applied(), LED, "etcdserver: leader changed"),
            (not_applied(), STOPPING, "etcdserver: server stopped"),
            (
                not_applied(),
                REMOVED,
                "etcdserver: this member is not ready: it was removed from its cluster",
            ),
            (unknown(), LED, "etcdserver: request timed out"),
            (
                unknown(),
                LEADERLESS,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
        ] {
            assert_eq!(told(&rejected(rejection, leadership)), (Code::Unavailable, text));
        }
        let full = rejected(Rejected::Overloaded("why".to_owned()), LED);
        assert_eq!(told(&full), (Code::ResourceExhausted, "etcdserver: too many requests"));
        let unhealthy = rejected(Rejected::Unhealthy("why".to_owned()), LED);
        assert_eq!(told(&unhealthy), (Code::Unavailable, "etcdserver: unhealthy cluster"));
        let corrupt = rejected(Rejected::Corrupt(1), LED);
        assert_eq!(told(&corrupt), (Code::DataLoss, "etcdserver: corrupt cluster"));
        let unknown_member = rejected(Rejected::MemberNotFound(7), LED);
        assert_eq!(told(&unknown_member), (Code::NotFound, "etcdserver: member not found"));
    }

    #[test]
    fn a_refusal_of_the_machine_keeps_its_reason() {
        for (refusal, error) in [
            (Refused::Compacted, Error::Compacted),
            (Refused::FutureRevision, Error::FutureRevision),
            (Refused::LeaseNotFound, Error::LeaseNotFound),
            (Refused::LeaseExists, Error::LeaseExists),
            (Refused::KeyNotFound, Error::KeyNotFound),
            (Refused::InvalidOperation, Error::KeyNotFound),
            (Refused::NoSpace, Error::NoSpace),
        ] {
            assert_eq!(told(&refused(refusal, 1)), (error.code(), error.text()));
        }
        let large = write_refused(Refused::ResponseTooLarge);
        assert_eq!(large.code(), Code::ResourceExhausted);
        assert!(large.message().contains("limited to 32 MiB"), "{large}");
        let large = refused(Refused::ResponseTooLarge, 4096);
        assert_eq!(large.code(), Code::ResourceExhausted);
        for part in ["4096 bytes", "`limit`", "RangeStream"] {
            assert!(large.message().contains(part), "{large}");
        }
    }
}

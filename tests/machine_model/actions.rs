//! Generators of random histories. Operations use few keys, so that they affect each other.

use bytes::Bytes;
use metastore::{
    proto::{
        ChangeAuth, CheckpointLeases, Compact, Condition, Delete, ExpireLeases, GrantLease,
        LeaseRenewal, Put, RenewLeases, RevokeLease, SetAlarm, Unit,
        authpb::{Permission, UserAddOptions},
        change_auth::Change,
        command::Op,
        etcdserverpb::{
            AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
            AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, Compare, DeleteRangeRequest,
            PutRequest, RangeRequest, RequestOp, TxnRequest, compare::TargetUnion,
            request_op::Request,
        },
    },
    version::PROTOCOL,
};
use proptest::{collection::vec, prelude::*, sample::select};

/// User who sends a command, if any, and the number of auth revisions since the user was identified.
/// Counts only while authentication is enabled.
pub type Sender = Option<(&'static str, u64)>;

/// Next action of a history.
#[derive(Debug, Clone)]
pub enum Action {
    /// Applies a batch of log entries, each of several commands. Their revisions are relative until
    /// [`place`] resolves them.
    Apply(Vec<Vec<(Sender, Op)>>),
    /// Creates the users `root` and `u`, and enables authentication.
    EnableAuth,
    /// Puts one key many times, so that its history is long.
    Burst(Bytes, u8),
    /// Starts a new term, in which the leader assumes that all members speak this protocol.
    NewTerm(u32),
    /// Makes the applied state durable.
    Flush,
    /// Relocates about this many bytes of records out of compacted changes.
    Relocate(usize),
    /// Indexes about this many bytes of records, if the state is being converted to format 6.
    Convert(usize),
    /// Drops obsolete history from the disk.
    Forget,
    /// Stops the process cleanly and starts it again.
    Restart,
    /// Simulates a power loss. The lost entries are applied again from the log.
    Crash,
    /// Compares all reads.
    Check,
}

/// Revisions from this value on are relative to the store's revision, so that most of them are
/// close to it: `RELATIVE + 20 + n` means `n` after it.
const RELATIVE: i64 = 1 << 40;

fn any_relative() -> impl Strategy<Value = i64> {
    prop_oneof![3 => 0..23_i64, 1 => 10..21_i64].prop_map(|n| RELATIVE + n)
}

/// Resolves a relative revision.
fn placed(revision: i64, newest: u64) -> i64 {
    if revision < RELATIVE { revision } else { (newest as i64 + revision - RELATIVE - 20).max(0) }
}

/// Resolves the relative revisions of a command.
pub fn place(op: &mut Op, newest: u64) {
    match op {
        Op::Put(Put { condition: Some(given), .. })
        | Op::Delete(Delete { condition: Some(given), .. }) => {
            for revision in given.mod_revisions.iter_mut().chain(&mut given.not_mod_revisions) {
                *revision = placed(*revision as i64, newest) as u64;
            }
        }
        Op::Compact(compact) => {
            compact.revision = placed(compact.revision as i64, newest) as u64;
        }
        Op::Txn(txn) => place_txn(txn, newest),
        _ => {}
    }
}

pub fn place_txn(txn: &mut TxnRequest, newest: u64) {
    for compare in &mut txn.compare {
        if let Some(
            TargetUnion::ModRevision(revision)
            | TargetUnion::CreateRevision(revision)
            | TargetUnion::Version(revision),
        ) = &mut compare.target_union
        {
            *revision = placed(*revision, newest);
        }
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => place_range(range, newest),
            Some(Request::RequestTxn(txn)) => place_txn(txn, newest),
            _ => {}
        }
    }
}

pub fn place_range(range: &mut RangeRequest, newest: u64) {
    for revision in [
        &mut range.revision,
        &mut range.min_mod_revision,
        &mut range.max_mod_revision,
        &mut range.min_create_revision,
        &mut range.max_create_revision,
    ] {
        *revision = placed(*revision, newest);
    }
}

pub const LEASES: [i64; 4] = [1, 2, -3, i64::MAX];

fn any_key() -> impl Strategy<Value = Bytes> {
    select(vec![&b"a"[..], b"b", b"c", b"a\0", b"\0", b"\xff\xff", b""]).prop_map(Bytes::from)
}

fn any_end() -> impl Strategy<Value = Bytes> {
    select(vec![&b""[..], b"", b"\0", b"b", b"c\0", b"a", b"\xff"]).prop_map(Bytes::from)
}

fn any_value() -> impl Strategy<Value = Bytes> {
    select(vec![&b""[..], b"x", b"y", b"zz", b"\0"]).prop_map(Bytes::from)
}

fn any_lease() -> impl Strategy<Value = i64> {
    prop_oneof![3 => Just(0), 3 => select(&LEASES[..])]
}

fn seldom() -> impl Strategy<Value = bool> {
    prop::bool::weighted(0.2)
}

fn any_condition() -> impl Strategy<Value = Option<Condition>> {
    let revisions = || vec(any_relative().prop_map(|revision| revision as u64), 0..3);
    let given = (revisions(), any::<bool>(), any::<bool>(), revisions()).prop_map(
        |(mod_revisions, exists, absent, not_mod_revisions)| {
            let absent = absent && !exists;
            Condition { mod_revisions, exists, absent, not_mod_revisions }
        },
    );
    prop_oneof![3 => Just(None), 1 => given.prop_map(Some)]
}

pub fn any_range() -> impl Strategy<Value = RangeRequest> {
    let bound = || prop_oneof![4 => Just(0), 1 => any_relative()];
    let revision = prop_oneof![1 => Just(0), 2 => any_relative()];
    let options = (-1..5_i64, 0..3_i32, 0..5_i32, seldom(), seldom());
    (any_key(), any_end(), revision, options, [bound(), bound(), bound(), bound()]).prop_map(
        |(key, range_end, revision, (limit, sort_order, sort_target, keys_only, count_only), b)| {
            RangeRequest {
                key,
                range_end,
                limit,
                revision,
                sort_order,
                sort_target,
                serializable: false,
                keys_only,
                count_only,
                min_mod_revision: b[0],
                max_mod_revision: b[1],
                min_create_revision: b[2],
                max_create_revision: b[3],
            }
        },
    )
}

fn any_put() -> impl Strategy<Value = PutRequest> {
    (any_key(), any_value(), any_lease(), any::<bool>(), seldom(), seldom()).prop_map(
        |(key, value, lease, prev_kv, ignore_value, ignore_lease)| PutRequest {
            key,
            value,
            lease,
            prev_kv,
            ignore_value,
            ignore_lease,
        },
    )
}

fn any_delete_range() -> impl Strategy<Value = DeleteRangeRequest> {
    (any_key(), any_end(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| DeleteRangeRequest {
        key,
        range_end,
        prev_kv,
    })
}

fn any_compare() -> impl Strategy<Value = Compare> {
    let number = || prop_oneof![0..3_i64, any_relative()];
    let union = prop_oneof![
        number().prop_map(TargetUnion::Version),
        number().prop_map(TargetUnion::CreateRevision),
        number().prop_map(TargetUnion::ModRevision),
        any_value().prop_map(TargetUnion::Value),
        any_lease().prop_map(TargetUnion::Lease),
    ];
    let end = prop_oneof![2 => Just(Bytes::new()), 1 => any_end()];
    (0..4_i32, prop::option::weighted(0.9, union), seldom(), 0..5_i32, any_key(), end).prop_map(
        |(result, target_union, mixed, other, key, range_end)| {
            let target = match &target_union {
                _ if mixed => other,
                Some(TargetUnion::Version(_)) | None => 0,
                Some(TargetUnion::CreateRevision(_)) => 1,
                Some(TargetUnion::ModRevision(_)) => 2,
                Some(TargetUnion::Value(_)) => 3,
                Some(TargetUnion::Lease(_)) => 4,
            };
            Compare { result, target, key, range_end, target_union }
        },
    )
}

/// Generates a transaction. Unless `writes` is set, the transaction only reads.
pub fn any_txn(writes: bool) -> impl Strategy<Value = TxnRequest> {
    let weight = u32::from(writes);
    let simple = prop_oneof![
        3 => any_range().prop_map(Request::RequestRange),
        8 * weight => any_put().prop_map(Request::RequestPut),
        3 * weight => any_delete_range().prop_map(Request::RequestDeleteRange),
    ];
    let op = |request| RequestOp { request: Some(request) };
    let leaf = vec(simple.clone().prop_map(op), 0..4);
    let compares = || vec(any_compare(), 0..3);
    let inner = (compares(), leaf.clone(), leaf)
        .prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure });
    let request = prop_oneof![5 => simple, 2 => inner.prop_map(Request::RequestTxn)];
    let op = prop_oneof![
        60 => request.prop_map(op),
        1 => Just(RequestOp { request: None }),
    ];
    let branch = vec(op, 0..5);
    (compares(), branch.clone(), branch).prop_map(|(compare, success, failure)| TxnRequest {
        compare,
        success,
        failure,
    })
}

fn any_lease_op() -> impl Strategy<Value = Op> {
    let id = || select(&LEASES[..]);
    let seen = (id(), 0..2_u64, -1..9_i64).prop_map(|(id, renewal, remaining_s)| LeaseRenewal {
        id,
        renewal,
        remaining_s,
    });
    let seen = vec(seen, 1..4);
    prop_oneof![
        6 => (id(), 0..9_i64).prop_map(|(id, ttl_s)| Op::GrantLease(GrantLease { id, ttl_s })),
        1 => id().prop_map(|id| Op::RevokeLease(RevokeLease { id })),
        1 => vec(id(), 1..3).prop_map(|ids| Op::RenewLeases(RenewLeases { ids })),
        1 => (1..3_u64, seen.clone())
            .prop_map(|(term, leases)| Op::ExpireLeases(ExpireLeases { term, leases })),
        2 => (1..3_u64, seen)
            .prop_map(|(term, leases)| Op::CheckpointLeases(CheckpointLeases { term, leases })),
    ]
}

fn any_op() -> impl Strategy<Value = Op> {
    let put = (any_key(), any_value(), any_condition(), any_lease(), seldom()).prop_map(
        |(key, value, condition, lease, grant)| {
            let grant_ttl_s = if grant { 5 } else { 0 };
            Op::Put(Put { key, value, condition, lease, grant_ttl_s })
        },
    );
    let alarm = (1..3_u64, 0..4_i32, prop::bool::weighted(0.3))
        .prop_map(|(member, alarm, active)| Op::SetAlarm(SetAlarm { member, alarm, active }));
    prop_oneof![
        6 => put,
        3 => (any_key(), any_condition())
            .prop_map(|(key, condition)| Op::Delete(Delete { key, condition })),
        8 => any_put().prop_map(Op::PutRequest),
        3 => any_delete_range().prop_map(Op::DeleteRange),
        6 => any_txn(true).prop_map(Op::Txn),
        1 => any_relative().prop_map(|at| Op::Compact(Compact { revision: at as u64 })),
        1 => Just(Op::Compact(Compact { revision: 0 })),
        6 => any_lease_op(),
        1 => alarm,
    ]
}

const ROLES: [&str; 3] = ["root", "r", "s"];

fn any_sender() -> impl Strategy<Value = Sender> {
    prop_oneof![
        12 => Just(Some(("root", 0))),
        5 => Just(Some(("u", 0))),
        1 => (select(vec!["root", "u", "v"]), 0..3_u64).prop_map(Some),
        1 => Just(None),
    ]
}

fn add_user(name: &str) -> Change {
    let options = Some(UserAddOptions { no_password: true });
    Change::AddUser(AuthUserAddRequest { name: name.to_owned(), options, ..Default::default() })
}

fn grant_role(user: &str, role: &str) -> Change {
    let (user, role) = (user.to_owned(), role.to_owned());
    Change::GrantRole(AuthUserGrantRoleRequest { user, role })
}

fn grant(role: &str, perm_type: i32, key: Bytes, range_end: Bytes) -> Change {
    let perm = Some(Permission { perm_type, key, range_end });
    Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role.to_owned(), perm })
}

/// Returns the changes of [`Action::EnableAuth`].
pub fn enabling() -> Vec<Vec<(Sender, Op)>> {
    let zero = Bytes::from_static(b"\0");
    let changes = vec![
        add_user("root"),
        grant_role("root", "root"),
        add_user("u"),
        Change::AddRole("r".to_owned()),
        grant_role("u", "r"),
        grant("r", 2, Bytes::from_static(b"b"), zero.clone()),
        grant("r", 0, zero.clone(), zero),
        Change::Enable(Unit {}),
    ];
    let op = |change| Op::ChangeAuth(ChangeAuth { change: Some(change) });
    vec![changes.into_iter().map(|change| (Some(("root", 0)), op(change))).collect()]
}

fn any_change() -> impl Strategy<Value = Op> {
    let user = || select(vec!["root", "u", "v"]);
    let role = || select(&ROLES[..]);
    let name = |name: &str| name.to_owned();
    let grant_any = (role(), 0..3_i32, any_key(), any_end())
        .prop_map(|(role, kind, key, end)| grant(role, kind, key, end));
    let revoke = (role(), any_key(), any_end()).prop_map(move |(role, key, range_end)| {
        let revoke = AuthRoleRevokePermissionRequest { role: name(role), key, range_end };
        Change::RevokePermission(revoke)
    });
    let revoke_role = (user(), role()).prop_map(move |(user, role)| {
        Change::RevokeRole(AuthUserRevokeRoleRequest { name: name(user), role: name(role) })
    });
    let change = prop_oneof![
        12 => grant_any,
        4 => revoke,
        4 => (user(), role()).prop_map(|(user, role)| grant_role(user, role)),
        2 => revoke_role,
        2 => user().prop_map(add_user),
        1 => user().prop_map(move |user| Change::DeleteUser(name(user))),
        2 => role().prop_map(move |role| Change::AddRole(name(role))),
        1 => role().prop_map(move |role| Change::DeleteRole(name(role))),
        1 => Just(Change::Enable(Unit {})),
        1 => Just(Change::Disable(Unit {})),
    ];
    change.prop_map(|change| Op::ChangeAuth(ChangeAuth { change: Some(change) }))
}

pub fn any_action() -> impl Strategy<Value = Action> {
    let op = prop_oneof![12 => any_op(), 1 => any_change()];
    let apply = vec(vec((any_sender(), op), 0..5), 1..5);
    prop_oneof![
        20 => apply.prop_map(Action::Apply),
        2 => (any_key(), 5..60_u8).prop_map(|(key, times)| Action::Burst(key, times)),
        1 => Just(Action::EnableAuth),
        1 => (1..=PROTOCOL.newest()).prop_map(Action::NewTerm),
        2 => Just(Action::NewTerm(PROTOCOL.newest())),
        1 => Just(Action::Flush),
        2 => (0..5_000_usize).prop_map(Action::Relocate),
        4 => prop_oneof![0..1_500_usize, Just(usize::MAX)].prop_map(Action::Convert),
        3 => Just(Action::Forget),
        1 => Just(Action::Restart),
        1 => Just(Action::Crash),
        1 => Just(Action::Check),
    ]
}

//! Tests of users, roles and permissions in the replicated state.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::EntryType;
use tempfile::TempDir;

use super::{
    apply_one,
    backup::{export, imported},
    entry, founded, put, request, result,
};
use crate::{
    machine::{
        Auth, Right, StateMachine, TokenChange, auth::replace, command, hash_without_passwords,
    },
    proto::{
        Caller, ChangeAuth, Command, GrantLease, GrantToken, Refused, Renewer, RevokeLease, Unit,
        authpb::{Permission, Role, UserAddOptions, permission::Type},
        change_auth::Change,
        command::Op,
        etcdserverpb::{
            AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
            AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
            Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
            request_op::Request,
        },
        outcome::Result as Is,
    },
    storage::{Batch, Engine as _, Family, keys, memory::MemoryEngine},
};

type Machine = StateMachine<MemoryEngine>;

/// Applies a command of a user. Returns its result, and what it means for tokens.
fn ask(machine: &mut Machine, caller: Option<Caller>, op: Op) -> (Is, Vec<TokenChange>) {
    let command = Command { id: Some(request(1)), op: Some(op), caller };
    let next = machine.position().index + 1;
    let data = command::encode_payload(vec![command]);
    let batch = machine.apply(&[entry(next, EntryType::EntryNormal, data, vec![])]).unwrap();
    (result(&batch.entries[0].outcomes[0].1), batch.tokens)
}

/// Returns a user who has just been authenticated.
fn fresh(machine: &Machine, user: &str) -> Option<Caller> {
    let auth_revision = machine.auth().revision();
    Some(Caller { user: user.to_owned(), auth_revision })
}

fn ask_as(machine: &mut Machine, user: &str, op: Op) -> Is {
    let caller = fresh(machine, user);
    ask(machine, caller, op).0
}

fn denied(refused: Refused) -> Is {
    Is::Refused(refused.into())
}

fn change(change: Change) -> Op {
    Op::ChangeAuth(ChangeAuth { change: Some(change) })
}

fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn add_user(name: &str, no_password: bool) -> Op {
    change(Change::AddUser(AuthUserAddRequest {
        name: name.to_owned(),
        options: Some(UserAddOptions { no_password }),
        hashed_password: STANDARD.encode("hash"),
        ..AuthUserAddRequest::default()
    }))
}

fn change_password(name: &str) -> Op {
    change(Change::ChangePassword(AuthUserChangePasswordRequest {
        name: name.to_owned(),
        hashed_password: STANDARD.encode("other hash"),
        ..AuthUserChangePasswordRequest::default()
    }))
}

fn grant_role(user: &str, role: &str) -> Op {
    let (user, role) = (user.to_owned(), role.to_owned());
    change(Change::GrantRole(AuthUserGrantRoleRequest { user, role }))
}

fn revoke_role(name: &str, role: &str) -> Op {
    let (name, role) = (name.to_owned(), role.to_owned());
    change(Change::RevokeRole(AuthUserRevokeRoleRequest { name, role }))
}

fn add_role(name: &str) -> Op {
    change(Change::AddRole(name.to_owned()))
}

fn delete_role(name: &str) -> Op {
    change(Change::DeleteRole(name.to_owned()))
}

fn delete_user(name: &str) -> Op {
    change(Change::DeleteUser(name.to_owned()))
}

fn grant(role: &str, kind: Type, key: &str, range_end: &str) -> Op {
    let (key, range_end) = (text(key), text(range_end));
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    change(Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role.to_owned(), perm }))
}

fn revoke(role: &str, key: &str, range_end: &str) -> Op {
    let (role, key, range_end) = (role.to_owned(), text(key), text(range_end));
    change(Change::RevokePermission(AuthRoleRevokePermissionRequest { role, key, range_end }))
}

/// Returns a store with an administrator `root`, and a user `ann` with a role `r`.
fn with_users() -> Machine {
    let mut machine = founded();
    for op in [
        add_user("root", false),
        grant_role("root", "root"),
        add_user("ann", false),
        add_role("r"),
        grant_role("ann", "r"),
    ] {
        assert_eq!(apply_one(&mut machine, op), Is::Done(Unit {}));
    }
    machine
}

fn enabled() -> Machine {
    let mut machine = with_users();
    assert_eq!(apply_one(&mut machine, change(Change::Enable(Unit {}))), Is::Done(Unit {}));
    machine
}

#[test]
fn a_crash_forgets_no_restriction() {
    let after_crash = |machine: &Machine| Machine::open(machine.engine().crash(|_| 0)).unwrap();
    let mut machine = enabled();
    assert!(after_crash(&machine).auth().is_enabled());
    for op in [revoke_role("ann", "r"), change_password("ann"), delete_user("ann")] {
        assert_eq!(ask_as(&mut machine, "root", op), Is::Done(Unit {}));
        assert_eq!(after_crash(&machine).auth().revision(), machine.auth().revision());
    }
}

#[test]
fn management_calls_are_checked_and_counted_as_in_etcd() {
    let mut machine = founded();
    let done = || Is::Done(Unit {});
    let enable = || change(Change::Enable(Unit {}));
    let disable = || change(Change::Disable(Unit {}));
    // Each change with its answer, and whether it increments the auth revision.
    let steps = [
        (disable(), done(), 0),
        (enable(), denied(Refused::RootNotFound), 0),
        (add_user("", false), denied(Refused::UserEmpty), 0),
        (add_user("root", false), done(), 1),
        (add_user("root", false), denied(Refused::UserExists), 0),
        (enable(), denied(Refused::RootWithoutRole), 0),
        (grant_role("root", "root"), done(), 1),
        (grant_role("root", "root"), done(), 0),
        (grant_role("root", "r"), denied(Refused::RoleNotFound), 0),
        (grant_role("ann", "root"), denied(Refused::UserNotFound), 0),
        (add_role(""), denied(Refused::RoleEmpty), 0),
        (add_role("r"), done(), 1),
        (add_role("r"), denied(Refused::RoleExists), 0),
        (grant("s", Type::Read, "a", ""), denied(Refused::RoleNotFound), 0),
        (grant("r", Type::Read, "", "\0"), denied(Refused::InvalidAuthChange), 0),
        (grant("r", Type::Read, "b", "a"), denied(Refused::InvalidAuthChange), 0),
        (grant("r", Type::Read, "a", "b"), done(), 1),
        (grant("r", Type::Read, "a", "b"), done(), 1),
        (revoke("r", "a", ""), denied(Refused::PermissionNotGranted), 0),
        (revoke("r", "a", "b"), done(), 1),
        (revoke_role("root", "r"), denied(Refused::RoleNotGranted), 0),
        (change_password("ann"), denied(Refused::UserNotFound), 0),
        (change_password("root"), done(), 1),
        (enable(), done(), 0),
        (enable(), done(), 0),
        (revoke_role("root", "root"), denied(Refused::InvalidAuthChange), 0),
        (delete_user("root"), denied(Refused::InvalidAuthChange), 0),
        (delete_user("ann"), denied(Refused::UserNotFound), 0),
        (delete_role("root"), denied(Refused::InvalidAuthChange), 0),
        (delete_role("r"), done(), 1),
        (delete_role("r"), denied(Refused::RoleNotFound), 0),
        (disable(), done(), 1),
        (delete_user("root"), done(), 1),
    ];
    let mut revision = 1;
    for (number, (op, answer, increment)) in steps.into_iter().enumerate() {
        assert_eq!(ask_as(&mut machine, "root", op.clone()), answer, "{number}: {op:?}");
        revision += increment;
        assert_eq!(machine.auth().revision(), revision, "{number}: {op:?}");
    }
    assert_eq!(machine.revision(), 1, "the revision of the keys stays");
}

#[test]
fn only_administrators_change_users_once_they_are_enforced() {
    let mut machine = enabled();
    let (answer, _) = ask(&mut machine, None, add_role("s"));
    assert_eq!(answer, denied(Refused::UserEmpty));
    assert_eq!(ask_as(&mut machine, "ann", add_role("s")), denied(Refused::PermissionDenied));
    assert_eq!(ask_as(&mut machine, "bob", add_role("s")), denied(Refused::UserNotFound));
    assert_eq!(ask_as(&mut machine, "root", add_role("s")), Is::Done(Unit {}));
    // An administrator keeps this right although the auth revision has changed.
    let old = Some(Caller { user: "root".to_owned(), auth_revision: 1 });
    assert_eq!(ask(&mut machine, old, add_role("t")).0, Is::Done(Unit {}));
}

#[test]
fn a_write_needs_a_permission_of_the_present_auth_revision() {
    let mut machine = enabled();
    let write = || put(b"a", b"1");
    assert_eq!(ask(&mut machine, None, write()).0, denied(Refused::UserEmpty));
    assert_eq!(ask_as(&mut machine, "ann", write()), denied(Refused::PermissionDenied));
    ask_as(&mut machine, "root", grant("r", Type::Write, "a", ""));
    let earlier = fresh(&machine, "ann");
    assert_eq!(ask_as(&mut machine, "ann", write()), Is::Revision(2));
    ask_as(&mut machine, "root", revoke("r", "a", ""));
    assert_eq!(ask(&mut machine, earlier, write()).0, denied(Refused::AuthOldRevision));
    assert_eq!(ask_as(&mut machine, "ann", write()), denied(Refused::PermissionDenied));
    assert_eq!(machine.revision(), 2, "nothing was written");
}

#[test]
fn reads_and_writes_are_different_rights() {
    let mut machine = enabled();
    ask_as(&mut machine, "root", grant("r", Type::Read, "r", ""));
    ask_as(&mut machine, "root", grant("r", Type::Write, "w", ""));
    ask_as(&mut machine, "root", grant("r", Type::Readwrite, "x", "z"));
    let (auth, ann) = (machine.auth(), fresh(&machine, "ann"));
    for (key, range_end, reads, writes) in [
        ("r", "", true, false),
        ("w", "", false, true),
        ("x", "", true, true),
        ("y", "z", true, true),
        ("r", "s", false, false),
        ("x", "zz", false, false),
        ("x", "\0", false, false),
        ("y", "x", false, false),
    ] {
        for (right, is_allowed) in [(Right::Read, reads), (Right::Write, writes)] {
            let checked = auth.check(ann.as_ref(), right, key.as_bytes(), range_end.as_bytes());
            assert_eq!(checked.is_ok(), is_allowed, "{right:?} {key:?} {range_end:?}");
        }
    }
    let root = fresh(&machine, "root");
    assert_eq!(auth.check(root.as_ref(), Right::Write, b"", b"\0"), Ok(()));
}

#[test]
fn a_transaction_needs_the_permissions_of_both_branches() {
    let mut machine = enabled();
    ask_as(&mut machine, "root", grant("r", Type::Readwrite, "a", "c"));
    let op = |request| RequestOp { request: Some(request) };
    let write = |key| op(Request::RequestPut(PutRequest { key: text(key), ..Default::default() }));
    let read =
        |key| op(Request::RequestRange(RangeRequest { key: text(key), ..Default::default() }));
    let delete = |key, prev_kv| {
        let range_end = Bytes::new();
        op(Request::RequestDeleteRange(DeleteRangeRequest { key: text(key), range_end, prev_kv }))
    };
    let txn =
        |success: Vec<_>, failure: Vec<_>| TxnRequest { compare: Vec::new(), success, failure };
    let nested = |inner| op(Request::RequestTxn(inner));
    for allowed in [
        txn(vec![], vec![]),
        txn(vec![write("a"), read("b")], vec![delete("b", true)]),
        txn(vec![], vec![nested(txn(vec![write("a")], vec![read("a")]))]),
    ] {
        let answer = ask_as(&mut machine, "ann", Op::Txn(allowed.clone()));
        assert!(matches!(answer, Is::Txn(_)), "{allowed:?}: {answer:?}");
    }
    let revision = machine.revision();
    for forbidden in [
        txn(vec![write("a"), write("c")], vec![]),
        txn(vec![write("a")], vec![read("c")]),
        txn(vec![write("a")], vec![delete("c", false)]),
        txn(vec![write("a"), nested(txn(vec![], vec![write("c")]))], vec![]),
        TxnRequest {
            compare: vec![Compare { key: text("c"), ..Compare::default() }],
            ..txn(vec![write("a")], vec![])
        },
    ] {
        let answer = ask_as(&mut machine, "ann", Op::Txn(forbidden.clone()));
        assert_eq!(answer, denied(Refused::PermissionDenied), "{forbidden:?}");
    }
    assert_eq!(machine.revision(), revision, "nothing was written");
}

#[test]
fn a_lease_needs_the_permission_for_all_of_its_keys() {
    let mut machine = enabled();
    ask_as(&mut machine, "root", grant("r", Type::Readwrite, "a", "c"));
    let lease = |id| Op::GrantLease(GrantLease { id, ttl_s: 60 });
    let attach =
        |key, lease| Op::PutRequest(PutRequest { key: text(key), lease, ..PutRequest::default() });
    let end = |id| Op::RevokeLease(RevokeLease { id });
    for id in [1, 2, 3] {
        assert!(matches!(ask_as(&mut machine, "ann", lease(id)), Is::Lease(_)));
    }
    for (key, lease) in [("a", 1), ("b", 1), ("a1", 2), ("x", 2)] {
        assert!(matches!(ask_as(&mut machine, "root", attach(key, lease)), Is::Put(_)));
    }
    assert!(matches!(ask_as(&mut machine, "ann", attach("b1", 1)), Is::Put(_)));
    assert_eq!(ask_as(&mut machine, "ann", attach("b1", 2)), denied(Refused::PermissionDenied));
    assert_eq!(ask_as(&mut machine, "ann", end(2)), denied(Refused::PermissionDenied));
    assert_eq!(ask(&mut machine, None, end(3)).0, denied(Refused::UserEmpty));
    for id in [1, 3] {
        let answer = ask_as(&mut machine, "ann", end(id));
        assert!(!matches!(answer, Is::Refused(_)), "{id}: {answer:?}");
    }
    assert_eq!(machine.view().get(b"a").unwrap(), None, "it was deleted with the lease");
}

/// Returns the commands that can change whether `ann` may renew the lease 1, and one that cannot.
fn changes_around_a_renewal() -> [Op; 9] {
    let attach =
        |key| Op::PutRequest(PutRequest { key: text(key), lease: 1, ..PutRequest::default() });
    [
        change(Change::Enable(Unit {})),
        change(Change::Disable(Unit {})),
        grant("r", Type::Readwrite, "a", ""),
        revoke("r", "a", ""),
        attach("a"),
        attach("x"),
        change_password("ann"),
        delete_user("ann"),
        add_role("unrelated"),
    ]
}

#[test]
fn the_leader_judges_a_renewal_by_its_own_state_however_far_the_sender_lags() {
    let ops = changes_around_a_renewal();
    let orders = (0..ops.len().pow(4))
        .map(|number| [0, 1, 2, 3].map(|digit| &ops[number / ops.len().pow(digit) % ops.len()]));
    let mut verdicts = [0; 2];
    for order in orders {
        let mut leader = with_users();
        apply_one(&mut leader, Op::GrantLease(GrantLease { id: 1, ttl_s: 60 }));
        // A sender may have identified `ann` after any entry, if it has seen no end of her login.
        let mut logins = vec![(None, false)];
        for op in order {
            let caller = fresh(&leader, "root");
            let (_, tokens) = ask(&mut leader, caller, op.clone());
            logins.iter_mut().for_each(|(_, is_valid)| *is_valid &= tokens.is_empty());
            if leader.auth().is_enabled() && leader.auth().user("ann").is_some() {
                logins.push((fresh(&leader, "ann"), true));
            }
        }
        let view = leader.view();
        let has_keys = !view.lease_keys(1).unwrap().is_empty();
        let may_write =
            view.check_lease(fresh(&leader, "ann").as_ref(), Right::Write, 1).unwrap().is_ok();
        for (caller, is_valid) in logins {
            let is_user = is_valid || (caller.is_some() && !has_keys);
            let expected = !leader.auth().is_enabled() || (is_user && may_write);
            let renewer = Renewer { caller };
            let checked = view.check_renewal(&renewer, 1).unwrap();
            assert_eq!(checked.is_ok(), expected, "{renewer:?} after {order:?}");
            verdicts[usize::from(expected)] += 1;
        }
    }
    assert!(verdicts.iter().all(|count| *count > 1_000), "{verdicts:?}");
}

#[test]
fn a_token_ends_with_its_password_and_its_user() {
    let mut machine = enabled();
    let log_in = |auth_revision| {
        let (user, hash) = ("ann".to_owned(), Bytes::from_static(&[7; 32]));
        Op::GrantToken(GrantToken { user, auth_revision, hash })
    };
    let now = machine.auth().revision();
    let (answer, tokens) = ask(&mut machine, None, log_in(now - 1));
    assert_eq!((answer, tokens), (denied(Refused::AuthOldRevision), vec![]), "an old password");
    let (_, tokens) = ask(&mut machine, None, log_in(now));
    assert!(matches!(&tokens[..], [TokenChange::Granted { user, .. }] if user == "ann"));
    let root = fresh(&machine, "root");
    let revoked = vec![TokenChange::Revoked("ann".to_owned())];
    assert_eq!(ask(&mut machine, root.clone(), change_password("ann")).1, revoked);
    assert_eq!(ask(&mut machine, root.clone(), delete_user("ann")).1, revoked);
    let disable = change(Change::Disable(Unit {}));
    assert_eq!(ask(&mut machine, root, disable).1, vec![TokenChange::AllRevoked]);
}

/// Returns the names of all users and of all roles.
fn names(auth: &Auth) -> (Vec<String>, Vec<String>) {
    let users = auth.users().map(|(name, _)| name.to_owned()).collect();
    (users, auth.roles().map(|(name, _)| name.to_owned()).collect())
}

#[test]
fn users_survive_a_restart_and_a_restore() {
    let mut machine = enabled();
    ask_as(&mut machine, "root", add_user("cat", true));
    ask_as(&mut machine, "root", grant("r", Type::Readwrite, "a", ""));
    ask_as(&mut machine, "root", add_role("gone"));
    ask_as(&mut machine, "root", delete_role("gone"));
    let before = machine.auth();
    let directory = TempDir::new().unwrap();
    let restored = imported(&export(&machine, directory.path()));
    let restarted = StateMachine::open(machine.engine().clone()).unwrap();
    for machine in [restarted, restored] {
        check_same(machine, &before);
    }
}

fn check_same(mut machine: Machine, before: &Auth) {
    let after = machine.auth();
    assert_eq!((after.is_enabled(), after.revision()), (true, before.revision()));
    assert_eq!(names(&after), names(before));
    assert_eq!(after.user("ann").unwrap().password_hash(), Some(&Bytes::from_static(b"hash")));
    assert_eq!(after.user("cat").unwrap().password_hash(), None);
    assert!(matches!(ask_as(&mut machine, "ann", put(b"a", b"1")), Is::Revision(_)));
    assert_eq!(ask_as(&mut machine, "ann", put(b"b", b"1")), denied(Refused::PermissionDenied));
}

#[test]
fn only_the_passwords_are_left_out_of_the_hash_without_passwords() {
    let machine = |hash: &str, more: Option<Op>| {
        let mut machine = founded();
        let add = AuthUserAddRequest {
            name: "ann".to_owned(),
            hashed_password: STANDARD.encode(hash),
            ..AuthUserAddRequest::default()
        };
        for op in [change(Change::AddUser(add))].into_iter().chain(more) {
            ask(&mut machine, None, op);
        }
        machine
    };
    let hash = |machine: &Machine| hash_without_passwords(machine.engine()).unwrap().hash;
    let one = machine("$2a$one", None);
    let other = machine("$2a$other", None);
    assert_eq!(hash(&one), hash(&other));
    assert_ne!(one.view().hash().unwrap().hash, other.view().hash().unwrap().hash);
    assert_eq!(hash(&one), hash(&machine("", None)));
    for more in [change_password("ann"), add_user("bob", true), put(b"key", b"value")] {
        assert_ne!(hash(&one), hash(&machine("$2a$one", Some(more))));
    }
}

#[test]
fn an_import_leaves_out_the_permissions_that_etcd_ignores() {
    let permission =
        |perm_type, key, end| Permission { perm_type, key: text(key), range_end: text(end) };
    let sound = permission(Type::Read.into(), "a", "");
    let keyless = |end| permission(Type::Readwrite.into(), "", end);
    for malformed in [keyless("\0"), keyless("z"), permission(7, "m", "")] {
        let role = Role { name: text("r"), key_permission: vec![malformed.clone(), sound.clone()] };
        let mut batch = Batch::default();
        batch.put(Family::Meta, [keys::AUTH_ROLES, b"r"].concat(), role.encode_to_vec());
        let engine = enabled().engine().clone();
        engine.write(batch, false).unwrap();
        let source = StateMachine::open(engine).unwrap();
        assert_eq!(Vec::from_iter(source.auth().malformed_permissions()), [("r", &malformed)]);

        let directory = TempDir::new().unwrap();
        let machine = imported(&export(&source, directory.path()));
        let auth = machine.auth();
        let read = auth.check(fresh(&machine, "ann").as_ref(), Right::Read, b"m", b"");
        assert_eq!(read, Err(Refused::PermissionDenied), "{role:?}");
        assert_eq!(auth.permissions("r"), Some(vec![sound.clone()]));
        assert_eq!(auth.malformed_permissions().count(), 0);
    }
}

#[test]
fn a_login_is_kept_exactly_as_long_as_its_token() {
    let changes = [
        add_user("ann", false),
        delete_user("ann"),
        change_password("ann"),
        change_password("root"),
        revoke_role("ann", "r"),
        grant("r", Type::Read, "a", ""),
        delete_role("r"),
        change(Change::Disable(Unit {})),
        change(Change::Enable(Unit {})),
    ];
    let endings = [TokenChange::Revoked("ann".to_owned()), TokenChange::AllRevoked];
    let count = changes.len();
    for number in 0..count.pow(3) {
        let order = [0, 1, 2].map(|place| &changes[number / count.pow(place) % count]);
        let mut machine = enabled();
        let logged_in_at = machine.auth().revision();
        let mut has_token = true;
        let mut standby = Auth::clone(&machine.auth());
        for op in order {
            let root = fresh(&machine, "root");
            let (_, tokens) = ask(&mut machine, root, op.clone());
            has_token &= !tokens.iter().any(|it| endings.contains(it));
            assert_eq!(machine.auth().keeps_login("ann", logged_in_at), has_token, "{order:?}");
            standby = replace(&standby, machine.auth().export()).unwrap().auth;
            assert_eq!(standby.keeps_login("ann", logged_in_at), has_token, "{order:?}");
        }
        let restarted = StateMachine::open(machine.engine().clone()).unwrap();
        assert!(has_token || !restarted.auth().keeps_login("ann", logged_in_at), "{order:?}");
    }
}

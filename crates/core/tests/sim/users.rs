//! Users of the clients, and the administrator who changes them while all faults go on.

use std::collections::VecDeque;

use bytes::Bytes;
use metastore_core::{
    machine::{Right, StateMachine, View},
    proto::{
        Caller, ChangeAuth, Refused, Unit,
        authpb::{Permission, UserAddOptions, permission::Type},
        change_auth::Change,
        command::Op,
        etcdserverpb::{
            AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
            AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
        },
    },
    replica::Event,
    storage::memory::MemoryEngine,
    version::PROTOCOL,
};

use super::{
    client::read_key,
    dice::Dice,
    history::Got,
    plan::{MS, SECOND, Time},
    requests::{Asker, Ticket, Work},
    sim::{Action, Sim},
    world::World,
};

const ROOT: &str = "root";

/// Users, each with its role at first. The last one does not exist at first.
const USERS: [(&str, &str); 6] = [
    (ROOT, ROOT),
    ("everything", "everything"),
    ("single-keys", "single-keys"),
    ("low-keys", "low-keys"),
    ("reader", "reader"),
    ("guest", "reader"),
];

/// Permissions that the roles have at first.
const PERMISSIONS: [(&str, Type, &str, &str); 7] = [
    ("everything", Type::Readwrite, "\0", "\0"),
    ("single-keys", Type::Readwrite, "key/", "key0"),
    ("low-keys", Type::Readwrite, "key/1", "key/3"),
    ("low-keys", Type::Read, "e/", "e0"),
    ("low-keys", Type::Write, "e/1", "e/3"),
    ("low-keys", Type::Write, "e/3", ""),
    ("reader", Type::Read, "\0", "\0"),
];

/// Ranges of permissions that are granted and revoked later, and for which the decisions of members
/// are compared. Some are empty.
const RANGES: [(&str, &str); 12] = [
    ("\0", "\0"),
    ("key/", "key0"),
    ("key/1", ""),
    ("key/2", "key/4"),
    ("key/4", "\0"),
    ("e/", "e0"),
    ("e/1", ""),
    ("e/1", "e/4"),
    ("e/4", "e/9"),
    ("e/2", "\0"),
    ("e/5", "e/5"),
    ("", "\0"),
];

/// Maximum pause between two changes that prepare the users.
const HURRY: Time = 20 * MS;

/// Administrator, with one change in flight.
#[derive(Default)]
pub struct Administrator {
    /// Changes that are repeated until they have an outcome.
    planned: VecDeque<Change>,
    pub waits: bool,
}

/// Returns the changes that create all users and enable authentication. Those that are made already
/// are refused.
fn preparations() -> VecDeque<Change> {
    let mut changes: VecDeque<Change> = VecDeque::new();
    for (user, role) in &USERS[..USERS.len() - 1] {
        changes.push_back(add_user(user));
        changes.push_back(Change::AddRole((*role).to_owned()));
        changes.push_back(grant_role(user, role));
    }
    let permissions = PERMISSIONS.iter();
    changes.extend(permissions.map(|(role, kind, key, end)| grant(role, *kind, key, end)));
    changes.push_back(Change::Enable(Unit {}));
    changes
}

fn add_user(name: &str) -> Change {
    let options = Some(UserAddOptions { no_password: true });
    Change::AddUser(AuthUserAddRequest { name: name.to_owned(), options, ..Default::default() })
}

fn grant_role(user: &str, role: &str) -> Change {
    let (user, role) = (user.to_owned(), role.to_owned());
    Change::GrantRole(AuthUserGrantRoleRequest { user, role })
}

fn grant(role: &str, kind: Type, key: &str, end: &str) -> Change {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role.to_owned(), perm })
}

fn any_change(dice: &mut Dice) -> Change {
    let (name, _) = dice.pick(&USERS);
    let (_, role) = dice.pick(&USERS);
    let (user, role) = (name.to_owned(), role.to_owned());
    let (key, end) = dice.pick(&RANGES);
    match dice.between(0, 99) {
        0..=34 => {
            let kind = dice.pick(&[Type::Read, Type::Write, Type::Readwrite]);
            grant(&role, kind, key, end)
        }
        35..=54 => {
            let (key, range_end) = (Bytes::from(key), Bytes::from(end));
            let revoke = AuthRoleRevokePermissionRequest { role, key, range_end };
            Change::RevokePermission(revoke)
        }
        55..=69 => grant_role(&user, &role),
        70..=79 => Change::RevokeRole(AuthUserRevokeRoleRequest { name: user, role }),
        80..=84 => add_user(&user),
        85..=87 => Change::DeleteUser(user),
        88..=89 => Change::AddRole(role),
        90..=91 => Change::DeleteRole(role),
        92..=94 => Change::ChangePassword(AuthUserChangePasswordRequest {
            name: user,
            ..Default::default()
        }),
        95..=96 => Change::Enable(Unit {}),
        _ => Change::Disable(Unit {}),
    }
}

impl World {
    pub fn plan_users(&mut self) {
        if self.sim.plan.users {
            self.administrator.planned = preparations();
            self.sim.schedule(SECOND, Action::Users);
        }
    }

    /// Returns the user for a client's next request to member `id`: like the API, with the auth
    /// revision that the member has now. Sometimes takes an older one, as signed tokens have.
    pub fn asker(&mut self, id: u64) -> Asker {
        let mut asker = self.root(id);
        let dice = &mut self.sim.users_dice;
        if let Some(caller) = &mut asker.caller {
            let (user, _) = dice.pick(&USERS);
            // Most requests are permitted, so that the store has something to do.
            caller.user = if dice.permille(400) { "everything" } else { user }.to_owned();
            if dice.permille(50) {
                caller.auth_revision -= dice.between(1, 2).min(caller.auth_revision);
            } else if dice.permille(20) {
                asker.caller = None;
            }
        }
        asker
    }

    /// Returns the user `root` for a request to member `id`.
    pub fn root(&self, id: u64) -> Asker {
        let process = self.nodes[&id].process.as_ref();
        let auth_revision = process.map_or(0, |process| process.machine.view().auth().stamp());
        let caller = Caller { user: ROOT.to_owned(), auth_revision };
        Asker { caller: (auth_revision != 0).then_some(caller), told: self.sim.users_told }
    }

    /// Sends the next change of users, roles or permissions.
    pub fn change_users(&mut self) {
        if self.chaos_is_over || self.administrator.waits {
            return;
        }
        let running = self.running();
        let Some(id) = self.sim.users_dice.pick_any(&running) else {
            return self.sim.schedule(HURRY, Action::Users);
        };
        let present = self.sim.oracle.permissions_at(u64::MAX);
        let (is_new, is_enabled) = (present.revision == 1, present.enabled);
        if is_new {
            self.introduce_members();
        }
        let dice = &mut self.sim.users_dice;
        let planned = &mut self.administrator.planned;
        // Without this, revocations would leave no rights in the end.
        if planned.is_empty() && dice.permille(if is_enabled { 30 } else { 300 }) {
            *planned = preparations();
        }
        let change = planned.front().cloned().unwrap_or_else(|| any_change(dice));
        let is_root = !planned.is_empty() || dice.permille(850);
        let asker = if is_root { self.root(id) } else { self.asker(id) };
        self.administrator.waits = true;
        let (sim, node) = self.with(id);
        sim.note("users", id, &[], || format!("{asker:?}: {change:?}"));
        let work = Work::Command(Op::ChangeAuth(ChangeAuth { change: Some(change) }), asker);
        node.submit(sim, Ticket::Users, work, 2 * SECOND);
    }

    /// Tells all members that the others support users.
    fn introduce_members(&mut self) {
        for id in self.running() {
            let (sim, node) = self.with(id);
            let members = node.members().expect("it runs");
            for member in members.members.iter().filter(|member| member.id != id) {
                let newest = PROTOCOL.newest();
                node.inject(sim, Event::Speaks { member: member.id, newest });
            }
        }
    }

    /// Takes the result of a change, and plans the next one.
    pub fn users_ended(&mut self) {
        self.administrator.waits = false;
        if let Some(outcome) = self.sim.users_end.take() {
            self.administrator.planned.pop_front();
            self.sim.users_told = self.sim.users_told.max(outcome.index);
        }
        let hurries = !self.administrator.planned.is_empty();
        let longest = if hurries { HURRY } else { self.sim.plan.users_pause };
        let pause = self.sim.users_dice.between(MS, longest);
        self.sim.schedule(pause, Action::Users);
    }
}

/// Reads a key for a user as the API does: looks at the permissions before and after the read.
pub fn read_as(
    view: &View<MemoryEngine>,
    key: &[u8],
    caller: Option<&Caller>,
) -> Result<Got, Refused> {
    let auth = view.auth();
    let stamp = auth.stamp();
    if stamp != 0 {
        auth.get().check(caller, Right::Read, key, b"")?;
    }
    let got = read_key(view, key);
    if auth.stamp() == stamp { Ok(got) } else { Err(Refused::AuthOldRevision) }
}

/// Checks that a read of the state at `index` was denied if and only if the user may not see the
/// key, and that the state has all changes of permissions that were known when the user asked.
pub fn check_read(sim: &mut Sim, key: &[u8], asker: &Asker, index: u64, denied: Option<Refused>) {
    let Asker { caller, told } = asker;
    assert!(index >= *told, "a read at index {index} after a change at {told} was acknowledged");
    let permissions = sim.oracle.permissions_at(index);
    let expected = permissions.may_read(caller.as_ref(), key, b"").err();
    assert_eq!(denied, expected, "a read of {key:?} by {caller:?} at {index}: {permissions:?}");
    sim.tally.add("reads denied", u64::from(denied.is_some()));
}

/// Checks that a member has the users and permissions of the log, also after a restart or a
/// snapshot.
pub fn check_permissions(sim: &Sim, id: u64, machine: &StateMachine<MemoryEngine>) {
    let index = machine.position().index;
    let (auth, permissions) = (machine.auth(), sim.oracle.permissions_at(index));
    let found = (auth.is_enabled(), auth.revision());
    assert_eq!(found, (permissions.enabled, permissions.revision), "member {id} at {index}");
    for (user, _) in USERS.iter().filter(|_| auth.is_enabled()) {
        let caller = Caller { user: (*user).to_owned(), auth_revision: auth.revision() };
        for (key, end) in RANGES.map(|(key, end)| (key.as_bytes(), end.as_bytes())) {
            let found = [Right::Read, Right::Write].map(|r| auth.check(Some(&caller), r, key, end));
            let read = permissions.may_read(Some(&caller), key, end);
            let write = permissions.may_write(Some(&caller), key, end);
            assert_eq!(found, [read, write], "member {id} at {index}: {user} {key:?} {end:?}");
        }
    }
}

//! A malformed permission that an earlier version has stored on both sides.

use metastore_core::proto::{
    Replicate, SyncUsers, authpb::Permission, change_auth::Change, command::Op,
    etcdserverpb::AuthRoleGrantPermissionRequest, replicate,
};

use super::{SETTLING_TICKS, clients::change_auth, lead, tick, world::World};

#[test]
fn a_standby_drops_a_malformed_permission_although_its_source_does_not_change() {
    let world = World::new(0);
    world.borrow_mut().has_faults = false;
    let mut tasks = Vec::new();
    lead(&world, 1, &mut tasks);
    let mut reaches = |goal: fn(&World) -> bool| {
        (0..SETTLING_TICKS).any(|_| {
            tick(&world, &mut tasks);
            goal(&world.borrow())
        })
    };
    assert!(reaches(|world| world.unsettled().is_none()));
    store_on_both_sides(&mut world.borrow_mut());
    assert!(reaches(|world| world.sites[1].machine.auth().permissions("app") == Some(Vec::new())));
}

fn store_on_both_sides(world: &mut World) {
    let perm = Some(Permission { perm_type: 7, key: "a".into(), ..Permission::default() });
    let grant = AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm };
    world.commit(0, change_auth(Change::AddRole("app".to_owned())));
    world.commit(0, change_auth(Change::GrantPermission(grant)));

    let source = &world.sites[0];
    let users = source.machine.auth().export();
    let sync = SyncUsers { version: users.revision.to_string().into(), users: Some(users) };
    let copy = Replicate {
        term: world.sites[1].term,
        source_id: source.id,
        change: Some(replicate::Change::Users(sync)),
    };
    world.commit(1, Op::Replicate(copy));
    assert_eq!(world.sites[1].machine.auth().malformed_permissions().count(), 1);
}

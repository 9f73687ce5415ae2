//! Samples of the commands and records of read-only clusters and standbys, since protocol 9.

use metastore::{
    machine::command,
    proto::{
        Advance, Command, Comparison, CopiedChange, CopiedChanges, Fence, Follow, Following,
        GrantedLease, Install, Installation, Predecessor, Problem, Promotion, Replicate,
        Replication, SetRole, Stage, Staging, Successor, SyncLeases, SyncUsers, Users, authpb,
        command::Op, problem::Task, promotion::Step, replicate::Change, set_role::Request,
    },
    storage::keys,
};

use super::samples::{Sample, key, message};

const INSTALL: Install = Install { after: 7, parts: 2, revision: 300, compacted: 200 };

fn urls() -> String {
    "http://a:1,http://b:1".to_owned()
}

fn changes() -> CopiedChanges {
    let (key, value) = ("k".into(), "v".into());
    let put =
        CopiedChange { key, revision: 8, sub: 1, version: 3, create_revision: 2, lease: -1, value };
    CopiedChanges { after: 7, changes: vec![put] }
}

fn promotion() -> Option<Promotion> {
    let step = Step::Stopping.into();
    let peer_urls = vec!["http://a:2".to_owned()];
    Some(Promotion { step, revision: 300, hands_over: true, peer_urls, is_source_stopped: true })
}

fn problem() -> Problem {
    Problem { task: Task::Upkeep.into(), text: "no answer".to_owned() }
}

fn successor() -> Successor {
    Successor { cluster_id: 5, urls: urls(), revision: 300, fence: 99 }
}

pub fn commands() -> Vec<(&'static str, Op)> {
    let follow = Follow { source_id: 5, urls: urls(), promotions: 2, common_revision: 7 };
    let leases = SyncLeases { granted: vec![GrantedLease { id: -1, ttl_s: 60 }], ended: vec![42] };
    let users = vec![authpb::User { name: "root".into(), ..Default::default() }];
    let roles = vec![authpb::Role { name: "app".into(), ..Default::default() }];
    let users = Some(Users { enabled: true, revision: 4, users, roles });
    let advance = Advance { attempt: 3, promotion: promotion(), reason: "why".to_owned() };
    let of_leaders = [
        ("follow", Change::Follow(follow)),
        ("append", Change::Append(changes())),
        ("stage", Change::Stage(Stage { part: 1, changes: Some(changes()) })),
        ("install", Change::Install(INSTALL)),
        ("compact like the source", Change::Compact(200)),
        ("sync leases", Change::Leases(leases)),
        ("sync users", Change::Users(SyncUsers { users, version: "4 true".into() })),
        ("comparison", Change::Comparison(Comparison { revision: 300, is_equal: true })),
        ("problem", Change::Problem(problem())),
        ("advance", Change::Advance(advance)),
        ("diverged", Change::Diverged(true)),
    ];
    let of_others = [
        ("freeze", Request::Freeze(true)),
        ("force_unfreeze", Request::ForceUnfreeze(true)),
        ("raise_fence", Request::RaiseFence(Fence { id: 99, promotions: 2 })),
        ("lift_fence", Request::LiftFence(99)),
        ("hand_over", Request::HandOver(successor())),
        ("abort", Request::Promote(false)),
        ("source_stopped", Request::SourceStopped(true)),
        ("force_promote", Request::ForcePromote(1_000)),
    ];
    let replicate =
        |(name, it)| (name, Op::Replicate(Replicate { term: 9, source_id: 5, change: Some(it) }));
    let set_role = |(name, it)| (name, Op::SetRole(SetRole { request: Some(it) }));
    of_leaders.map(replicate).into_iter().chain(of_others.map(set_role)).collect()
}

pub fn records() -> Vec<Sample> {
    let following = Following {
        source_id: 5,
        urls: urls(),
        has_copy: true,
        staging: Some(Staging { parts: 2, revision: 300 }),
        users_version: "4 true".into(),
        equal_at: 6,
        differs_at: 7,
        promotion: promotion(),
        abort_reason: "why".to_owned(),
        problems: vec![problem()],
        has_diverged: true,
    };
    let replication = Replication {
        promotions: 2,
        predecessor: Some(Predecessor {
            cluster_id: 4,
            urls: urls(),
            revision: 3,
            was_forced: true,
        }),
        is_frozen: true,
        fences: vec![99],
        successor: Some(successor()),
        following: Some(following),
        attempts: 3,
    };
    vec![
        message("Replication", replication),
        message("Installation", Installation { install: Some(INSTALL), part: 1, offset: 20 }),
        key("of the replication record", keys::REPLICATION),
        key("of the installation", keys::INSTALLATION),
        key("of a staged part", keys::staged(300)),
    ]
}

#[test]
fn members_of_protocol_8_never_get_these_commands() {
    for (name, op) in commands() {
        let command = Command { op: Some(op), ..Command::default() };
        assert_eq!(command::version_of(&command), 9, "{name}");
    }
}

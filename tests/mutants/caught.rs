//! Mutation test: the tests must detect every seeded bug. Run with `make mutants`.
//!
//! A bug is active in a whole process. Each bug is therefore tested in its own process, which runs
//! this program again with the bug selected by an environment variable. Most bugs are tested with
//! the simulator. Those that it cannot show are tested with the model or the scripts of their
//! layer. Without a bug, all of these tests must pass.

#![cfg_attr(not(test), allow(dead_code, unused_imports))]
// The tests below are separate programs otherwise, and each loads the modules that it needs.
#![allow(clippy::duplicate_mod)]

#[path = "../../crates/core/tests/archive/main.rs"]
mod archive;
#[path = "../../crates/core/tests/comparison.rs"]
mod comparison;
#[path = "../corruption_alarm.rs"]
mod corruption_alarm;
#[path = "../lifecycle/main.rs"]
mod lifecycle;
#[path = "../machine_model/main.rs"]
mod machine_model;
#[path = "../../crates/core/tests/machine_scripts.rs"]
mod machine_scripts;
#[path = "../own_writes.rs"]
mod own_writes;
#[path = "../peer_certificate.rs"]
mod peer_certificate;
#[path = "../../crates/core/tests/replica_scripts.rs"]
mod replica_scripts;
#[path = "../../crates/core/tests/sim/main.rs"]
mod simulator;
#[path = "../../crates/core/tests/standby/main.rs"]
mod standby;
#[path = "../users.rs"]
mod users;

use std::{
    process::{Command, Output, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use metastore::{
    mutants::{Mutant, VARIABLE},
    proto::{Identity, LogPosition, Member, Members},
    raftlog::{DurableState, PeerStates},
    transport::{Directory, Verdict},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Number of simulated clusters, one of which must show a bug: as many as `make test` runs.
const SEEDS: u64 = 500;

/// Number of simulated clusters that must pass without a bug. The simulator's own test runs more
/// of them that way, on all processors.
const CONTROL_SEEDS: u64 = 50;

/// Time after which a process is killed. Much longer than any process needs.
const PATIENCE: Duration = Duration::from_secs(900);

/// Minimum number of mutants. Fewer prove too little.
const LEAST_MUTANTS: usize = 40;

/// Environment variable with the names of the mutants to test instead of all, separated by commas.
const ONLY: &str = "MUTANTS";

/// Mutants that show only with a message at one exact moment, for which the simulator needs thousands
/// of seeds.
const NEED_EXACT_MOMENT: &[Mutant] = &[
    Mutant::LeaveBeforeOthersKnow,
    Mutant::TellOfOwnRemoval,
    Mutant::PromoteTooEarly,
    Mutant::ChangeWithoutQuorum,
    Mutant::CountJoiningVoter,
    Mutant::TwoChangesAtOnce,
    Mutant::CampaignWhileRestoring,
    Mutant::BelieveMalformed,
    Mutant::TrustReplacedWrite,
    Mutant::AgreeWithoutEvidence,
    Mutant::KeepRefusalForEver,
    Mutant::GrantToEveryRival,
    Mutant::HandOverInCircles,
    Mutant::PreferWithoutBackoff,
    Mutant::LeadDespiteStall,
    Mutant::LeadDespiteApplyStall,
    Mutant::AskOneSuccessor,
    Mutant::LeadDespiteCorruption,
    Mutant::ForgetWhatWasHeard,
    Mutant::ProposeUnknown,
    Mutant::RenewPastRevocation,
    Mutant::NoFlowControl,
];

/// Test that a process runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    Simulator,
    Lifecycle,
    OlderCopies,
    BesideEtcd,
    ChangedFlags,
    OneWay,
    OverlappingForces,
    Certificates,
    RestoredAgain,
    Listings,
    ReusedMachines,
    Healing,
    MixedFlags,
    Losses,
    MachineModel,
    MachineScripts,
    ReplicaScripts,
    Branches,
    Directory,
    Comparison,
    MarkedCorrupt,
    OwnWrites,
    Users,
    PeerCertificate,
    Standby,
    Archive,
}

impl Check {
    const ALL: [Self; 26] = [
        Self::Simulator,
        Self::Lifecycle,
        Self::OlderCopies,
        Self::BesideEtcd,
        Self::ChangedFlags,
        Self::OneWay,
        Self::OverlappingForces,
        Self::Certificates,
        Self::RestoredAgain,
        Self::Listings,
        Self::ReusedMachines,
        Self::Healing,
        Self::MixedFlags,
        Self::Losses,
        Self::MachineModel,
        Self::MachineScripts,
        Self::ReplicaScripts,
        Self::Branches,
        Self::Directory,
        Self::Comparison,
        Self::MarkedCorrupt,
        Self::OwnWrites,
        Self::Users,
        Self::PeerCertificate,
        Self::Standby,
        Self::Archive,
    ];

    /// Returns the name or prefix of the tests to run from this binary.
    fn filter(self) -> &'static str {
        match self {
            Self::Simulator => "simulator_runs_until_a_seed_fails",
            Self::Lifecycle => "lifecycle::the_rules_hold_in_every_order_of_actions_for_three",
            Self::OlderCopies => "lifecycle::older_copies::",
            Self::BesideEtcd => "lifecycle::beside_etcd::the_rules_hold_for_every_mix_with",
            Self::ChangedFlags => "lifecycle::changed_flags::",
            Self::OneWay => "lifecycle::one_way::a_force",
            Self::OverlappingForces => "lifecycle::overlapping_forces::one_force_keeps",
            Self::Certificates => "lifecycle::certificates::a_force_",
            Self::RestoredAgain => "lifecycle::restored_again::",
            Self::Listings => "lifecycle::listings::",
            Self::ReusedMachines => "lifecycle::reused_machines::",
            Self::Healing => "lifecycle::healing::",
            Self::MixedFlags => "lifecycle::mixed_flags::the_rules_hold_beside_a_member",
            Self::Losses => "lifecycle::losses::",
            Self::MachineModel => "machine_model::the_state_machine_in_memory_matches_the_model",
            Self::MachineScripts => "machine_scripts::",
            Self::ReplicaScripts => "replica_scripts::",
            Self::Branches => "replica_scripts::older_copies::",
            Self::Directory => "a_peer_that_lost_data_is_rejected",
            Self::Comparison => "comparison::",
            Self::MarkedCorrupt => "corruption_alarm::",
            Self::OwnWrites => "own_writes::",
            Self::Users => "users::",
            Self::PeerCertificate => "peer_certificate::",
            Self::Standby => "standby::",
            Self::Archive => "archive::",
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Simulator => "simulator",
            Self::Lifecycle => "lifecycle",
            Self::OlderCopies => "older_copies",
            Self::BesideEtcd => "beside_etcd",
            Self::ChangedFlags => "changed_flags",
            Self::OneWay => "one_way",
            Self::OverlappingForces => "overlapping_forces",
            Self::Certificates => "certificates",
            Self::RestoredAgain => "restored_again",
            Self::Listings => "listings",
            Self::ReusedMachines => "reused_machines",
            Self::Healing => "healing",
            Self::MixedFlags => "mixed_flags",
            Self::Losses => "losses",
            Self::MachineModel => "machine_model",
            Self::MachineScripts => "machine_scripts",
            Self::ReplicaScripts => "replica_scripts",
            Self::Branches => "branches",
            Self::Directory => "directory",
            Self::Comparison => "comparison",
            Self::MarkedCorrupt => "corruption_alarm",
            Self::OwnWrites => "own_writes",
            Self::Users => "users",
            Self::PeerCertificate => "peer_certificate",
            Self::Standby => "standby",
            Self::Archive => "archive",
        }
    }

    /// Returns the check that must detect a mutant.
    fn of(mutant: Mutant) -> Self {
        match mutant {
            // Only the model checks the responses of transactions.
            Mutant::MissingValueIsEmpty | Mutant::RefusedTxnKeepsWrites | Mutant::CountIsPage => {
                Self::MachineModel
            }
            // The model switches to format 6 at any moment, and converts in the smallest steps.
            Mutant::IndexSkipsKey | Mutant::TrustPartialIndex | Mutant::CountIgnoresRevision => {
                Self::MachineModel
            }
            // Leaders never propose such commands, but the state machine must still refuse them.
            Mutant::ExpireRenewed
            | Mutant::ExpireOfFormerLeader
            | Mutant::CheckpointTakesBackRenewal
            | Mutant::IgnoreNoSpace => Self::MachineScripts,
            // The simulator puts back no quorum of older copies, because that loses writes.
            Mutant::IgnoreLeaderNonce
            | Mutant::FollowIncompleteLeader
            | Mutant::VoteWithoutState
            | Mutant::ForgetTermHistory => Self::Branches,
            _ if NEED_EXACT_MOMENT.contains(&mutant) => Self::ReplicaScripts,
            Mutant::CorruptWithoutMajority => Self::Comparison,
            Mutant::ServeDespiteCorruption => Self::MarkedCorrupt,
            Mutant::AnswerBeforeApplied => Self::OwnWrites,
            Mutant::CheckOneBranch
            | Mutant::WatchUnchecked
            | Mutant::OpenWithoutState
            | Mutant::StreamOutlivesRights
            | Mutant::WildcardCoversCredentials
            | Mutant::EmptyPasswordLogsIn
            | Mutant::IgnoreNotBefore
            | Mutant::TokenSurvivesPassword => Self::Users,
            Mutant::AdmitAnonymousPeer
            | Mutant::TrustEveryIssuer
            | Mutant::KeepRevokedConnections => Self::PeerCertificate,
            Mutant::ApplyRevisionTwice
            | Mutant::StandbyEndsLease
            | Mutant::PromoteBeforeFence
            | Mutant::ForceReusesRevisions
            | Mutant::ResumeAtNext
            | Mutant::KeepVanishedKeys
            | Mutant::TrustUnseenFence
            | Mutant::RaiseFenceAgain
            | Mutant::CopyBeforeUsers => Self::Standby,
            Mutant::SkipEntry
            | Mutant::ContinueForeignSpan
            | Mutant::ContinueInPlainText
            | Mutant::BeginInPlainText
            | Mutant::DeleteNeededBase
            | Mutant::DeleteSharedChunk => Self::Archive,
            Mutant::AcceptWrongIncarnation => Self::Directory,
            _ => Self::of_lifecycle(mutant).unwrap_or(Self::Simulator),
        }
    }

    /// Returns the part of the lifecycle model that must detect a mutant, if any.
    fn of_lifecycle(mutant: Mutant) -> Option<Self> {
        Some(match mutant {
            Mutant::ServeBesideRival
            | Mutant::YieldWithoutQuorum
            | Mutant::ObeyRivalsRemoval
            | Mutant::RefuseForceBesideRival
            | Mutant::AbandonForce
            | Mutant::DisownBinding => Self::Lifecycle,
            Mutant::IgnoreOtherHistory | Mutant::DeleteOnlyCopy => Self::OlderCopies,
            Mutant::IgnoreEtcd => Self::BesideEtcd,
            Mutant::FoundBesideOtherId => Self::ChangedFlags,
            Mutant::NotifyWithoutQuorum
            | Mutant::NameNoRival
            | Mutant::IgnoreReportedRival
            | Mutant::ForceBesideCaller => Self::OneWay,
            Mutant::OvertakeLowerClaim => Self::OverlappingForces,
            Mutant::ForceBesideHiddenMember | Mutant::ForceBesideUnprovenCaller => {
                Self::Certificates
            }
            Mutant::CountLateFounder | Mutant::FoundBeforeCallers => Self::RestoredAgain,
            Mutant::TakeIdFromLeftover
            | Mutant::TakeIdFromOlderList
            | Mutant::TakeIdFromStranger => Self::Listings,
            Mutant::HealInUnrelatedCluster => Self::ReusedMachines,
            Mutant::KeepLostIdentity
            | Mutant::DisplaceRunningMember
            | Mutant::ReplaceWithoutQuorum
            | Mutant::ReplaceTwoAtOnce
            | Mutant::ApplyWithoutContacts
            | Mutant::FoundWithoutAll => Self::Healing,
            Mutant::FollowWithoutAll | Mutant::IgnoreDamagedLineage => Self::MixedFlags,
            Mutant::ForgetRestoredFounder | Mutant::ForgetStreamLineage => Self::Losses,
            _ => return None,
        })
    }
}

/// Result of a process.
enum Ending {
    /// The process passed.
    Passed,
    /// The process failed. Has the seed, if it ran the simulator, and the reason.
    Failed(Option<u64>, String),
    /// The process did not end.
    Hung,
}

#[cfg(not(test))]
fn main() {
    println!("run this with: make mutants");
}

#[test]
fn the_tests_find_every_mutant() {
    let only = std::env::var(ONLY).unwrap_or_default();
    let named = |mutant: &Mutant| only.split(',').any(|name| name == format!("{mutant:?}"));
    let chosen: Vec<Mutant> =
        Mutant::ALL.iter().copied().filter(|mutant| only.is_empty() || named(mutant)).collect();
    assert!(!chosen.is_empty(), "{ONLY}={only} names no mutant");
    assert!(!only.is_empty() || chosen.len() >= LEAST_MUTANTS, "only {} mutants", chosen.len());
    let controls = Check::ALL.map(|check| (None, check));
    let mutated = chosen.iter().map(|mutant| (Some(*mutant), Check::of(*mutant)));
    let runs: Vec<(Option<Mutant>, Check)> = controls.into_iter().chain(mutated).collect();
    println!("{:<28} {:<16} {:>5} {:>8}  why", "mutant", "check", "seed", "seconds");
    let wrong = in_parallel(&runs);
    assert!(wrong.is_empty(), "{} of {} runs went wrong: {wrong:?}", wrong.len(), runs.len());
    println!("caught {} of {} mutants; no check fails without one", chosen.len(), chosen.len());
}

/// Runs the simulator, seed after seed, until one fails.
#[test]
#[ignore = "part of the_tests_find_every_mutant"]
fn simulator_runs_until_a_seed_fails() {
    let seeds = if std::env::var_os(VARIABLE).is_some() { SEEDS } else { CONTROL_SEEDS };
    for seed in 0..seeds {
        println!("seed {seed}");
        if let Err(why) = simulator::run(seed, None) {
            panic!("{why}");
        }
    }
}

#[test]
fn a_peer_that_lost_data_is_rejected() {
    let member = |id| Member { id, incarnation: 10 * id, ..Member::default() };
    let members = Members {
        cluster_id: 7,
        members: vec![member(1), member(2)],
        removed_ids: vec![],
        ..Members::default()
    };
    let identity = Identity { cluster_id: 7, member_id: 1, incarnation: 10 };
    let directory = Directory::new(identity, Arc::new(members));
    assert_eq!(directory.check(2, 20), Verdict::Known);
    assert_eq!(directory.check(2, 21), Verdict::WrongIncarnation);
    assert_eq!(directory.check(3, 30), Verdict::Unknown);

    // A peer that comes back with an older durable state is rejected, too.
    let had = |term, index| DurableState { term, vote: 2, last: LogPosition { index, term } };
    let heard = members_promise(2, &had(3, 9));
    directory.set_durable_states(DurableState::default(), Arc::new(heard));
    assert_eq!(directory.outdated(2, &had(3, 9)), None);
    for older in [had(2, 9), had(3, 8)] {
        assert_eq!(directory.outdated(2, &older), Some(had(3, 9)));
    }
}

fn members_promise(member: u64, durable_state: &DurableState) -> PeerStates {
    let mut peer_states = PeerStates::default();
    peer_states.learn(member, durable_state);
    peer_states
}

/// Runs all checks, as many at a time as there are cores, and prints each result. Returns the runs
/// that did not end as expected.
fn in_parallel(runs: &[(Option<Mutant>, Check)]) -> Vec<String> {
    let next = AtomicUsize::new(0);
    let wrong = Mutex::new(Vec::new());
    let work = || {
        while let Some((mutant, check)) = runs.get(next.fetch_add(1, Ordering::Relaxed)) {
            let begun = Instant::now();
            let ending = run(*mutant, *check);
            let seconds = begun.elapsed().as_secs_f64();
            let name = mutant.map_or("none".to_owned(), |mutant| format!("{mutant:?}"));
            let (seed, why, is_right) = match ending {
                Ending::Passed => (None, "passed".to_owned(), mutant.is_none()),
                Ending::Failed(seed, why) => (seed, why, mutant.is_some()),
                Ending::Hung => (None, "did not end".to_owned(), false),
            };
            let seed = seed.map_or("-".to_owned(), |seed| seed.to_string());
            let mark = if is_right { "" } else { "WRONG: " };
            println!("{name:<28} {:<16} {seed:>5} {seconds:>8.1}  {mark}{why}", check.name());
            if !is_right {
                wrong.lock().expect("pushing does not panic").push(name);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(2, |cores| cores.get()) {
            scope.spawn(work);
        }
    });
    wrong.into_inner().expect("pushing does not panic")
}

/// Runs a check in a process of its own, with one mutant or none.
fn run(mutant: Option<Mutant>, check: Check) -> Ending {
    let mut command = Command::new(std::env::current_exe().expect("a test knows its path"));
    command.args([check.filter(), "--include-ignored", "--nocapture", "--test-threads=1"]);
    if check == Check::ReplicaScripts {
        // These random runs would double the time of each mutant of the scripts.
        command.args(["--skip", Check::Branches.filter()]);
    }
    // The golden scripts are found relative to their crate.
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/crates/core"));
    command.env_remove("UPDATE_GOLDENFILES").env_remove("RUST_BACKTRACE").env_remove(VARIABLE);
    command.envs(mutant.map(|mutant| (VARIABLE, format!("{mutant:?}"))));
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child = child.expect("start this program again");
    let pid = Pid::from_raw(child.id().cast_signed());
    let (sender, ended) = mpsc::channel();
    let waiting = thread::spawn(move || {
        let output = child.wait_with_output();
        // The output of a process that was killed is not read.
        let _late = sender.send(output);
    });
    let output = ended.recv_timeout(PATIENCE);
    if output.is_err() {
        kill(pid, Signal::SIGKILL).expect("end a process of our own");
    }
    waiting.join().expect("waiting does not panic");
    match output {
        Ok(output) => ending(&output.expect("the output of a process")),
        Err(_) => Ending::Hung,
    }
}

fn ending(output: &Output) -> Ending {
    let told = String::from_utf8_lossy(&output.stdout);
    let complaints = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        assert!(!told.contains("running 0 tests"), "there is no such check: {told}");
        return Ending::Passed;
    }
    let mut seeds =
        told.lines().filter_map(|line| line.rsplit_once("seed ")?.1.trim().parse().ok());
    // The reason is on the line after the panic's location.
    let why = complaints.lines().skip_while(|line| !line.contains("panicked at")).nth(1);
    let why = why.map_or_else(|| output.status.to_string(), |why| why.chars().take(150).collect());
    Ending::Failed(seeds.next_back(), why)
}

//! Property test of the state machine against a simple model.
//!
//! Random histories of commands, crashes, upgrades and dropped history run on both storage engines. Every
//! response and every read of a past revision must equal the model's. Every hash must equal that of
//! a member whose disk never drops anything.

#![allow(clippy::unwrap_used, reason = "clippy exempts tests, but not their helper functions")]

mod actions;
mod history;
mod model;
#[allow(dead_code)] // The simulator also uses the rest.
#[path = "../../crates/core/tests/sim/permissions.rs"]
mod permissions;
mod store;

use metastore::{
    proto::etcdserverpb::{RangeRequest, TxnRequest},
    version::{AUTH, PROTOCOL},
};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use actions::{Action, any_action, any_range, any_txn};
use history::History;
use store::{Memory, Rocks, Store};

/// Read requests whose results are compared.
#[derive(Debug)]
struct Reads {
    ranges: Vec<RangeRequest>,
    txns: Vec<TxnRequest>,
    /// Maximum bytes of a page of changes.
    page_bytes: usize,
}

fn any_reads() -> impl Strategy<Value = Reads> {
    let page_bytes = prop_oneof![Just(0), 1..300_usize, Just(usize::MAX)];
    (vec(any_range(), 10..40), vec(any_txn(false), 1..6), page_bytes)
        .prop_map(|(ranges, txns, page_bytes)| Reads { ranges, txns, page_bytes })
}

fn run<S: Store>(protocol: u32, actions: &[Action], reads: &Reads) -> Result<(), TestCaseError> {
    let mut history = History::<S>::new(protocol);
    for action in actions {
        history.act(action, reads)?;
    }
    history.finish_conversion();
    history.check(reads)
}

/// Returns settings that repeat the same cases in every run, or a seeded bug would be found only in most.
/// `proptest!` lets `PROPTEST_CASES` and `PROPTEST_RNG_SEED` override them.
fn seeded(cases: u32) -> ProptestConfig {
    let rng_seed = RngSeed::Fixed(1);
    ProptestConfig { cases, rng_seed, failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(seeded(200))]

    #[test]
    fn the_state_machine_in_memory_matches_the_model(
        protocol in AUTH..=PROTOCOL.newest(),
        actions in vec(any_action(), 1..40),
        reads in any_reads(),
    ) {
        run::<Memory>(protocol, &actions, &reads)?;
    }
}

proptest! {
    #![proptest_config(seeded(12))]

    #[test]
    fn the_state_machine_on_rocksdb_matches_the_model(
        protocol in AUTH..=PROTOCOL.newest(),
        actions in vec(any_action(), 1..40),
        reads in any_reads(),
    ) {
        run::<Rocks>(protocol, &actions, &reads)?;
    }
}

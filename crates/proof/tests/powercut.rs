//! Short run of `make powercut`.

mod rounds;

use metastore_proof::{
    Failure, Figures,
    powercut::{self, Options},
    process::find_binary,
};

#[test]
fn power_cuts_lose_no_acknowledged_write() {
    let options = Options { cuts: 10, seed: None, lying_disks: false };
    rounds::short("powercut", || powercut::run(&find_binary(None)?, &options));
}

/// Checks that the job notices missing syncs. Otherwise it would pass without testing anything.
#[test]
fn power_cuts_reveal_disks_that_ignore_syncs() {
    let options = Options { cuts: 1, seed: Some(1), lying_disks: true };
    rounds::short("powercut with lying disks", || {
        let verdict = powercut::run(&find_binary(None)?, &options);
        match verdict.and_then(|figures| figures.finish()) {
            Ok(()) => Err(Failure::failed("nobody noticed")),
            Err(Failure::Failed(why)) if why.contains(" violations, first") => {
                Ok(Figures::new("powercut --lying-disks, as it should"))
            }
            Err(other) => Err(other),
        }
    });
}

//! Short run of `make abuse`.

mod rounds;

use metastore_proof::{
    abuse::{self, Options},
    process::find_binary,
};

#[test]
fn a_well_behaved_client_is_served_during_every_kind_of_abuse() {
    let options = Options {
        minutes: 0.3,
        timing: false,
        watchers: 600,
        slow: 84,
        drops: 600,
        proposals: 1_000,
        unread: 6,
        big_mib: 32,
        memory_mib: 512,
        only: None,
        brief: true,
        keep: false,
    };
    rounds::short("abuse", || abuse::run(&find_binary(None)?, &options));
}

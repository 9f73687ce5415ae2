//! Short run of `make diskfaults`: every kind of fault once.

mod rounds;

use metastore_proof::{
    diskfaults::{self, Options},
    process::find_binary,
};

#[test]
fn a_cluster_survives_every_kind_of_disk_fault() {
    let options = Options { sites: 5, ..Options::default() };
    rounds::short("diskfaults", || diskfaults::run(&find_binary(None)?, &options));
}

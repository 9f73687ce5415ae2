//! Short run of `make backup`.

mod rounds;

use std::{env, path::PathBuf};

use metastore_proof::{
    backup::{self, Options},
    process::find_binary,
};

#[test]
fn restored_moments_equal_the_states_of_the_cluster() {
    let clients = env::var_os("METASTORE_TEST_CLIENTS").map(PathBuf::from);
    let weed = clients.map_or_else(|| "weed".into(), |dir| dir.join("seaweedfs/bin/weed"));
    let options = Options { restores: 6, weed, seed: None };
    rounds::short("backup", || backup::run(&find_binary(None)?, &options));
}

//! Short run of `make upgrade`: from the previous version if it was built, otherwise from this
//! version to itself.

mod rounds;

use std::{env, path::PathBuf};

use metastore_proof::{
    process::find_binary,
    upgrade::{self, Options},
};

/// Environment variable with the path of the previous version's program.
const PREVIOUS: &str = "METASTORE_PREVIOUS";

#[test]
fn a_cluster_serves_clients_during_an_upgrade() {
    rounds::short("upgrade", || {
        let binary = find_binary(None)?;
        let previous = env::var_os(PREVIOUS).filter(|path| !path.is_empty());
        let previous = previous.map_or_else(|| binary.clone(), PathBuf::from);
        upgrade::run(&binary, &Options::from(previous))
    });
}

//! Locates the program under test.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{Failure, Result};

/// Returns the path of the program under test: the given one, or the one that was built along with
/// this executable, which may be a program or a test. The path is absolute, because members have
/// working directories of their own.
///
/// # Errors
/// When there is no such program.
pub fn find_binary(given: Option<&Path>) -> Result<PathBuf> {
    let found = match given {
        Some(path) => fs::canonicalize(path).ok().filter(|path| path.is_file()),
        None => metastore_harness::built_binary(),
    };
    found.ok_or_else(|| {
        let place = given.map_or("beside this executable".to_owned(), |p| p.display().to_string());
        Failure::failed(format!("no metastore program {place}; build it, or name it: --metastore"))
    })
}

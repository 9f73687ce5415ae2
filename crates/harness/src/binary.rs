//! Locates the program under test.

use std::{env, ffi::OsStr, path::PathBuf, process::Command};

/// Returns the absolute path of the `metastore` that was built along with this executable, which
/// may be a program or a test.
pub fn built_binary() -> Option<PathBuf> {
    // Cargo sets this variable only for the integration tests of the program's own package.
    if let Some(path) = env::var_os("CARGO_BIN_EXE_metastore") {
        return Some(path.into());
    }
    // Examples are in `examples` below the programs, and tests in `build/PACKAGE/HASH/out`.
    let own = env::current_exe().ok()?;
    let dirs = [1, 2, 5].into_iter().filter_map(|levels| own.ancestors().nth(levels));
    dirs.map(|dir| dir.join("metastore")).find(|path| path.is_file())
}

/// Returns a command that inherits no `METASTORE_` variable, so that the developer's environment
/// sets no option.
pub fn clean_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("METASTORE_") {
            command.env_remove(name);
        }
    }
    command
}

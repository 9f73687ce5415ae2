//! Locates the program under test.

use std::{env, ffi::OsStr, path::PathBuf, process::Command};

/// Returns the absolute path of the `metastore` that was built along with this executable, which
/// may be a program or a test.
pub fn built_binary() -> Option<PathBuf> {
    // Only recent versions of cargo set this variable while a test runs.
    if let Some(path) = env::var_os("CARGO_BIN_EXE_metastore") {
        return Some(path.into());
    }
    // Tests and examples are one directory below the programs.
    let own = env::current_exe().ok()?;
    own.ancestors().skip(1).take(2).map(|dir| dir.join("metastore")).find(|path| path.is_file())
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

//! Records the version and the revision of the sources, for `--version` and monitoring, and whether
//! RocksDB is compiled with CRC instructions.
//!
//! Reads git's files instead of running git, which a container may lack, or may refuse to
//! read a checkout of another user. The result holds no time and no path, so that equal sources
//! give equal programs.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The revision that `git archive` writes in here (see `.gitattributes`), GitHub's archives
/// included. Elsewhere it stays as it is.
const ARCHIVED: &str = "$Format:%H$";

/// Digits of a revision that people see, as many as git shows in large repositories.
const SHORT: usize = 12;

fn main() {
    let told = |name: &str| std::env::var(name).unwrap_or_default();
    let version = told("CARGO_PKG_VERSION");
    // Watches the code and not the branch, so that a commit rebuilds nothing. The program names the
    // commit that was checked out when its code last changed.
    for path in ["build.rs", "src", "Cargo.lock"] {
        println!("cargo:rerun-if-changed={path}");
    }
    // In development, an edit of another crate's tests should not rebuild the server.
    if told("PROFILE") == "release" {
        println!("cargo:rerun-if-changed=crates");
    }
    let revision = checked_out(Path::new(&told("CARGO_MANIFEST_DIR"))).or_else(archived);
    match revision {
        Some(revision) => {
            println!("cargo:rustc-env=BUILD_VERSION={version} ({})", &revision[..SHORT]);
            println!("cargo:rustc-env=BUILD_REVISION={revision}");
        }
        None => {
            println!("cargo:rustc-env=BUILD_VERSION={version}");
            println!("cargo:rustc-env=BUILD_REVISION=unknown");
        }
    }
    // The flags themselves stay out of the program, because they may name the builder's directories.
    let flags = ["CXXFLAGS_x86_64_unknown_linux_gnu", "CXXFLAGS"].map(|name| {
        println!("cargo:rerun-if-env-changed={name}");
        told(name)
    });
    let has = |flag: &str| flags.iter().any(|flags| flags.contains(flag));
    println!("cargo:rustc-check-cfg=cfg(crc_flags)");
    if has("-march=native") || (has("-msse4.2") && has("-mpclmul")) {
        println!("cargo:rustc-cfg=crc_flags");
    }
}

fn archived() -> Option<String> {
    is_revision(ARCHIVED).then(|| ARCHIVED.to_owned())
}

/// Returns the revision that is checked out at `root`. A repository around it, into which an
/// archive was unpacked, is another one's.
pub fn checked_out(root: &Path) -> Option<String> {
    let git = git_dir(root)?;
    let head = first_line(&git.join("HEAD"))?;
    let revision = match head.strip_prefix("ref: ") {
        Some(branch) => {
            // Worktrees share the branches (gitrepository-layout(5), commondir).
            let common =
                first_line(&git.join("commondir")).map_or(git.clone(), |dir| git.join(dir));
            first_line(&common.join(branch)).or_else(|| packed(&common, branch))?
        }
        None => head,
    };
    is_revision(&revision).then_some(revision)
}

/// Returns git's directory, which the `.git` of a worktree or a submodule names.
fn git_dir(root: &Path) -> Option<PathBuf> {
    let git = root.join(".git");
    if git.is_dir() {
        return Some(git);
    }
    Some(root.join(first_line(&git)?.strip_prefix("gitdir: ")?))
}

/// Looks a branch up among those that git has packed into one file.
fn packed(common: &Path, name: &str) -> Option<String> {
    let packed = fs::read_to_string(common.join("packed-refs")).ok()?;
    let found = packed.lines().find_map(|line| line.strip_suffix(name)?.strip_suffix(' '));
    found.map(str::to_owned)
}

fn first_line(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.lines().next()?.to_owned())
}

/// Whether the text is a hash, of SHA-1 or SHA-256.
fn is_revision(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

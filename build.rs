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
    let checkout = Checkout::read(Path::new(&told("CARGO_MANIFEST_DIR")));
    println!("cargo:rerun-if-changed=build.rs");
    // An optimised build may be shipped, so it names exactly the commit that is checked out. A
    // development build names the commit at the last change of `src`, so a commit rebuilds nothing.
    if told("PROFILE") == "release" {
        for file in checkout.iter().flat_map(|checkout| &checkout.moving) {
            println!("cargo:rerun-if-changed={}", file.display());
        }
    } else {
        println!("cargo:rerun-if-changed=src");
    }
    let revision = checkout.and_then(|checkout| checkout.revision).or_else(archived);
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

/// State of a git checkout.
#[derive(Debug, PartialEq)]
pub struct Checkout {
    /// The revision that is checked out.
    pub revision: Option<String>,
    /// Files that change when another one is. All exist: Cargo takes a missing one for changed.
    pub moving: Vec<PathBuf>,
}

impl Checkout {
    /// Reads the checkout at `root`. A repository around it, into which an archive was
    /// unpacked, is another one's.
    pub fn read(root: &Path) -> Option<Self> {
        let git = git_dir(root)?;
        let head_file = git.join("HEAD");
        let head = first_line(&head_file)?;
        let Some(name) = head.strip_prefix("ref: ") else {
            return Some(Self {
                revision: Some(head).filter(|head| is_revision(head)),
                moving: vec![head_file],
            });
        };
        // Worktrees share the branches (gitrepository-layout(5), commondir).
        let common = first_line(&git.join("commondir")).map_or(git.clone(), |dir| git.join(dir));
        let branch = common.join(name);
        let (revision, moved) = match first_line(&branch) {
            Some(revision) => (Some(revision), branch),
            // The next commit makes a file of its own for the branch, and a line in the log.
            None => (packed(&common, name), git.join("logs/HEAD")),
        };
        let revision = revision.filter(|revision| is_revision(revision));
        let moving = [head_file, moved].into_iter().filter(|file| file.exists()).collect();
        Some(Self { revision, moving })
    }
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

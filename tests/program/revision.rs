//! Build revision: how `build.rs` finds the git commit of a checkout, and where the program reports
//! it.

#[path = "../../build.rs"]
#[allow(dead_code)]
mod build;

use std::{fs, path::Path, process::Command};

use crate::process::{self, Cluster};
use build::checked_out;

const ONE: &str = "1111111111111111111111111111111111111111";
const TWO: &str = "2222222222222222222222222222222222222222";

fn write(root: &Path, files: &[(&str, &str)]) {
    for (name, content) in files {
        let file = root.join(name);
        fs::create_dir_all(file.parent().expect("a directory")).expect("create a directory");
        fs::write(file, content).expect("write a file");
    }
}

#[test]
fn revision_is_found_in_loose_refs_packed_refs_and_worktrees() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let root = dir.path();
    let read = |checkout: &str| checked_out(&root.join(checkout));
    write(root, &[("archive/Cargo.toml", "")]);
    assert_eq!(read("archive"), None);

    let head = ("main/.git/HEAD", "ref: refs/heads/main\n");
    write(root, &[head, ("main/.git/refs/heads/main", &format!("{ONE}\n"))]);
    assert_eq!(read("main").as_deref(), Some(ONE));
    // A directory below a repository does not count as its checkout.
    write(root, &[("main/vendor/metastore/Cargo.toml", "")]);
    assert_eq!(read("main/vendor/metastore"), None);

    // `git gc` moves the refs into `packed-refs`. A branch whose name only ends in the same path
    // must not match.
    fs::remove_file(root.join("main/.git/refs/heads/main")).expect("remove a file");
    let packed = format!(
        "# pack-refs with: peeled\n{ONE} refs/heads/a/refs/heads/main\n{TWO} refs/heads/main\n"
    );
    write(root, &[("main/.git/packed-refs", &packed)]);
    assert_eq!(read("main").as_deref(), Some(TWO));

    let own = root.join("main/.git/worktrees/other").display().to_string();
    write(
        root,
        &[
            ("other/.git", &format!("gitdir: {own}\n")),
            ("main/.git/worktrees/other/HEAD", "ref: refs/heads/other\n"),
            ("main/.git/worktrees/other/commondir", "../..\n"),
            ("main/.git/refs/heads/other", &format!("{ONE}\n")),
        ],
    );
    assert_eq!(read("other").as_deref(), Some(ONE));

    write(root, &[("main/.git/HEAD", &format!("{ONE}\n"))]);
    assert_eq!(read("main").as_deref(), Some(ONE), "a detached head");
}

#[tokio::test]
async fn program_reports_its_build_revision() {
    let revision = env!("BUILD_REVISION");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let git = Command::new("git").current_dir(root).args(["rev-parse", "HEAD"]).output();
    match git {
        Ok(git) if git.status.success() && root.join(".git").exists() => {
            // A build keeps its revision until the sources change.
            let mut kind = Command::new("git");
            let kind = kind.current_dir(root).args(["cat-file", "-t", revision]).output();
            assert_eq!(kind.expect("run git").stdout, b"commit\n", "{revision}");
        }
        _ => process::skipped(
            "the revision that git names",
            "this is no checkout, or git is missing",
        ),
    }
    let version = process::report(&["--version"]);
    let number = env!("CARGO_PKG_VERSION");
    let short = revision.get(..12).map_or(String::new(), |short| format!(" ({short})"));
    assert_eq!(version, format!("metastore {number}{short}\n"));

    let cluster = Cluster::start(1).await;
    let port = cluster.http(1);
    let status = port.ask(reqwest::Method::GET, "/-/status", "").await.text();
    assert!(status.contains(&format!("\"build\":\"{revision}\"")), "{status}");
    let metrics = port.ask(reqwest::Method::GET, "/-/metrics", "").await.text();
    let info = format!("metastore_build_info{{version=\"{number}\",revision=\"{revision}\"}} 1");
    assert!(metrics.contains(&info), "{metrics}");
}

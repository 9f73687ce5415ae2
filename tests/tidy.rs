//! Checks the layers of the program and of the crates, the length of source files, and that property tests
//! have a fixed seed.
//!
//! The checks read lines and rely on rustfmt's layout. Clippy limits the length of functions and
//! refuses `unwrap()`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Modules by layer. A module may use those in the lines above its own. Modules in the first line
/// may also use each other, those in any other line may not.
const LAYERS: &[&[&str]] = &[
    &[
        "error",
        "config",
        "proto",
        "metrics",
        "logging",
        "mutants",
        "version",
        "pinned_dir",
        "processor",
        "progress",
        "scratch",
        "signals",
    ],
    &["storage", "net"],
    &["machine", "raftlog"],
    &["replica", "lifecycle", "watch", "lease", "check", "standby", "archive"],
    &["transport", "bucket"],
    &["node"],
    &["api"],
    &["run", "snapshot", "backup", "cert", "playground"],
    &["cli"],
];

/// Crates by layer, without the prefix `metastore-`. A crate may use those in the lines above its own.
/// Its tests may use any.
const CRATE_LAYERS: &[&[&str]] = &[
    &["proto", "x509", "harness"],
    &["core", "client", "proof"],
    &["ctl", "bench"],
    &["metastore"],
    &["fuzz"],
];

/// Crates that are commands of the program. Only the module `cli` may use them.
const COMMAND_CRATES: [&str; 2] = ["metastore_bench", "metastore_ctl"];

const MAX_FILE_LINES: usize = 600;
const MAX_MAIN_LINES: usize = 80;

/// Source file without its tests.
struct Source {
    /// Path below the source directory.
    path: String,
    lines: Vec<String>,
}

/// Returns the lines outside of `#[cfg(test)]` items, and the names of the test modules that have
/// files of their own.
fn cut_tests(text: &str) -> (Vec<String>, Vec<&str>) {
    let (mut kept, mut modules) = (Vec::new(), Vec::new());
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some(indent) = line.strip_suffix("#[cfg(test)]").filter(|rest| rest.trim().is_empty())
        else {
            kept.push(line.to_owned());
            continue;
        };
        // An item ends with a line of its own indentation.
        let mut outer = lines.by_ref().filter_map(|line| line.strip_prefix(indent));
        let last =
            outer.find(|line| !line.starts_with([' ', '/']) && line.ends_with(['}', ';', ',']));
        modules.extend(last.and_then(|line| line.split_once("mod ")?.1.strip_suffix(';')));
    }
    (kept, modules)
}

fn rust_files(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("list a source directory") {
        let path = entry.expect("an entry of a source directory").path();
        if path.is_dir() {
            rust_files(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// Returns the directory for submodules of the file at `path`.
fn submodule_directory(path: &Path) -> PathBuf {
    match path.file_stem().and_then(|stem| stem.to_str()) {
        Some("mod" | "lib" | "main") => path.with_file_name(""),
        _ => path.with_extension(""),
    }
}

/// Source directory of the program.
const PROGRAM: &str = "src";

/// Returns the names of the directories in `crates`.
fn crates() -> Vec<String> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("crates"));
    let entries = entries.expect("list the crates").map(|entry| entry.expect("a crate"));
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Returns all source files below a directory, except those of test modules.
fn sources(directory: &str) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let mut paths = Vec::new();
    rust_files(&root, &mut paths);
    paths.sort();
    let (mut sources, mut tests) = (Vec::new(), Vec::new());
    for path in paths {
        let text = fs::read_to_string(&path).expect("read a source file");
        let (lines, modules) = cut_tests(&text);
        let directory = submodule_directory(&path);
        for module in modules {
            tests.push(directory.join(format!("{module}.rs")));
            tests.push(directory.join(module));
        }
        sources.push((path, lines));
    }
    sources.retain(|(path, ..)| !tests.iter().any(|test| path.starts_with(test)));
    assert!(!sources.is_empty(), "the sources were not found below {}", root.display());
    let relative =
        |path: &Path| path.strip_prefix(&root).expect("below src").to_string_lossy().into_owned();
    let source = |(path, lines): (PathBuf, _)| Source { path: relative(&path), lines };
    sources.into_iter().map(source).collect()
}

/// Returns the lines that are not comments, joined.
fn code(lines: &[String]) -> String {
    let lines = lines.iter().map(|line| line.trim()).filter(|line| !line.starts_with("//"));
    lines.collect::<Vec<_>>().join(" ")
}

/// Returns the first name of each path that begins with `crate::`.
fn uses_of_crate(code: &str) -> Vec<&str> {
    let mut paths = Vec::new();
    for rest in code.split("crate::").skip(1) {
        let Some((list, _)) = rest.strip_prefix('{').and_then(|list| list.split_once(';')) else {
            paths.push(rest);
            continue;
        };
        let mut depth = 0;
        paths.extend(list.split(|c| {
            depth += i32::from(c == '{') - i32::from(c == '}');
            c == ',' && depth == 0
        }));
    }
    let ends_name = |c: char| !c.is_alphanumeric() && c != '_';
    let names = paths.into_iter().filter_map(|path| path.trim().split(ends_name).next());
    names.filter(|name| !name.is_empty()).collect()
}

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&module))
}

/// Returns why `user` must not use `used`, or `None` if it may.
fn layer_violation(user: &str, used: &str) -> Option<String> {
    if user == used {
        return None;
    }
    let (Some(above), Some(below)) = (layer(user), layer(used)) else {
        return Some(format!("{user} uses {used}, and one of them has no layer"));
    };
    let allowed = below < above || (above == 0 && below == 0);
    (!allowed).then(|| format!("{user} must not use {used}"))
}

/// Returns the top-level module that the file belongs to.
fn root_module(path: &str) -> &str {
    path.split('/').next().unwrap_or(path).trim_end_matches(".rs")
}

/// Returns the number of `super::` that lead from the file to the root of the crate.
fn depth(path: &str) -> usize {
    path.trim_end_matches("/mod.rs").split('/').count()
}

#[test]
fn modules_use_only_the_layers_above_them() {
    let mut violations = Vec::new();
    for source in sources(PROGRAM) {
        let user = root_module(&source.path);
        if matches!(user, "lib" | "main") {
            continue;
        }
        if layer(user).is_none() {
            violations.push(format!("src/{}: {user} has no layer", source.path));
        }
        let code = code(&source.lines);
        for used in uses_of_crate(&code) {
            if let Some(why) = layer_violation(user, used) {
                violations.push(format!("src/{}: {why}", source.path));
            }
        }
        for name in COMMAND_CRATES.iter().filter(|name| user != "cli" && code.contains(**name)) {
            violations.push(format!("src/{}: only cli may use {name}", source.path));
        }
        let to_the_root = "super::".repeat(depth(&source.path));
        if code.contains(&to_the_root) {
            violations.push(format!("src/{}: write crate:: for {to_the_root}", source.path));
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

/// Returns the packages that a package is built from, directly or not, without those of its tests.
fn dependencies(package: &str) -> Vec<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--frozen", "--edges=normal", "--prefix=none", "--package", package]);
    let output = cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("run cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    let names = tree.lines().skip(1).filter_map(|line| line.split(' ').next());
    names.map(str::to_owned).collect()
}

#[test]
fn crates_use_only_the_layers_above_them() {
    let layer = |package: &str| {
        let name = package.trim_start_matches("metastore-");
        let layer = CRATE_LAYERS.iter().position(|layer| layer.contains(&name));
        layer.unwrap_or_else(|| panic!("{package} has no layer"))
    };
    let packages = crates().into_iter().map(|name| format!("metastore-{name}"));
    for user in packages.chain(["metastore".to_owned()]) {
        let own_layer = layer(&user);
        for used in dependencies(&user).iter().filter(|used| used.starts_with("metastore")) {
            assert!(layer(used) < own_layer, "{user} must not use {used}");
        }
    }
}

#[test]
fn the_core_has_no_database_runtime_or_network() {
    let used = dependencies("metastore-core");
    assert!(used.iter().any(|name| name == "raft"), "{used:?}");
    for name in ["librocksdb-sys", "tokio", "hyper"] {
        assert!(!used.iter().any(|used| used == name), "the core uses {name}");
    }
}

#[test]
fn files_are_short() {
    let mut violations = Vec::new();
    let of_crates = crates().into_iter().map(|name| format!("crates/{name}/src"));
    for directory in of_crates.chain([PROGRAM.to_owned()]) {
        for Source { path, lines } in sources(&directory) {
            let lines = lines.len();
            let limit = if path == "main.rs" { MAX_MAIN_LINES } else { MAX_FILE_LINES };
            if lines > limit {
                violations.push(format!("{directory}/{path}: {lines} lines, at most {limit}"));
            }
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

/// A random seed makes a run fail now and then for a reason that its commit has no part in.
#[test]
fn property_tests_have_a_fixed_seed() {
    let mut paths = Vec::new();
    for directory in [PROGRAM, "crates", "tests"] {
        rust_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), &mut paths);
    }
    let mut blocks = 0;
    for path in paths {
        let text = fs::read_to_string(&path).expect("read a source file");
        let lines = Vec::from_iter(text.lines().map(str::trim));
        for pair in lines.windows(2).filter(|pair| pair[0] == "proptest! {") {
            assert!(pair[1].contains("seeded("), "{}: configure it with seeded()", path.display());
            blocks += 1;
        }
    }
    assert!(blocks > 0, "no property test was found");
}

/// Source with every construct that the checks look for, also in places that they must ignore.
const SAMPLE: &str = "\
use crate::{
    error::{Fatal, cli},
    storage::{self, Engine},
};
/// See [`crate::api`].
impl Sample {
    #[cfg(test)]
    fn start() {
        crate::node::start();
    }
}
#[cfg(test)]
pub(crate) mod conformance;
const AFTER: u8 = crate::machine::ONE;
";

#[test]
fn comments_and_tests_use_no_layer() {
    let (lines, modules) = cut_tests(SAMPLE);
    assert_eq!(lines.len(), 8);
    assert_eq!(modules, ["conformance"]);
    assert_eq!(uses_of_crate(&code(&lines)), ["error", "storage", "machine"]);
}

#[test]
fn layer_check_rejects_forbidden_dependencies() {
    for (user, used) in [
        ("machine", "raftlog"),
        ("raftlog", "machine"),
        ("storage", "raftlog"),
        ("replica", "transport"),
        ("transport", "node"),
        ("node", "api"),
        ("error", "storage"),
        ("replica", "lease"),
        ("node", "helper"),
    ] {
        assert!(layer_violation(user, used).is_some(), "{user} uses {used}");
    }
    for (user, used) in
        [("machine", "storage"), ("api", "node"), ("node", "node"), ("config", "error")]
    {
        assert_eq!(layer_violation(user, used), None);
    }
    assert_eq!((depth("error.rs"), depth("node/mod.rs"), depth("node/handle.rs")), (1, 1, 2));
    assert_eq!((root_module("error.rs"), root_module("api/http/kv.rs")), ("error", "api"));
}

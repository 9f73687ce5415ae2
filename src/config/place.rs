//! Finds a member's data in the data directory, and detects mistyped ones: paths that no shell has
//! expanded, and data that lie next to the given directory.
//!
//! A mistyped path would create a new, empty store elsewhere. So this module refuses paths that
//! only a shell understands. It also refuses a first start if an earlier one has stored its data
//! under a misread name of the same directory.

use std::{
    fs,
    io::ErrorKind,
    path::{Component, Path, PathBuf},
};

use super::Config;
use crate::error::Fatal;

/// Ways to write the home directory that a shell would have expanded.
const HOMES: [&str; 3] = ["~", "$HOME", "${HOME}"];

/// Directory in `--data-dir` that holds everything of a member with etcd's command line.
pub const MEMBER: &str = "member";

/// Returns the directory of the databases and markers of a member with etcd's command line.
pub fn member_data(data_dir: &Path) -> PathBuf {
    data_dir.join(MEMBER).join("metastore")
}

/// Returns the directory of a member with metastore's own command line. A start as etcd may have
/// moved its data into `member`, also if that start named `{data-dir}/{id}` as its data directory.
pub(super) fn node_dir(data_dir: &Path, id: u64) -> PathBuf {
    let numbered = data_dir.join(id.to_string());
    let has_id = |dir: &Path| ["member-id", "assigned-id"].iter().any(|it| dir.join(it).exists());
    let moved = [member_data(&numbered), member_data(data_dir)];
    moved.into_iter().find(|dir| has_member(dir) || has_id(dir)).unwrap_or(numbered)
}

/// Returns the directory that a `--data-dir` names.
///
/// # Errors
/// As [`check_path`].
pub fn resolve_data_dir(typed: &Path) -> Result<PathBuf, Fatal> {
    check_path("--data-dir", typed)?;
    Ok(without_missing_dirs(typed))
}

/// Returns a path without each `name/..` whose `name` does not exist. With those, a directory would seem
/// to be missing until its parents are created, and then turn out to hold data.
pub fn without_missing_dirs(path: &Path) -> PathBuf {
    let is_missing =
        |dir: &Path| dir.symlink_metadata().is_err_and(|it| it.kind() == ErrorKind::NotFound);
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir
            && resolved.file_name().is_some()
            && is_missing(&resolved)
        {
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    // Messages repeat the path as it was typed.
    if resolved == path {
        return path.to_owned();
    }
    if resolved.as_os_str().is_empty() { PathBuf::from(".") } else { resolved }
}

/// Returns a text for an error message, with control characters escaped and quotes unchanged.
pub fn printable(text: &str) -> String {
    let shown = |c: char| if c.is_control() { c.escape_debug().to_string() } else { c.into() };
    text.chars().map(shown).collect()
}

/// Refuses a path that only a shell or another system understands, unless a file with exactly that
/// name exists. `source` names the option or the operand in the error message.
///
/// # Errors
/// Returns the reason why the path is refused.
pub fn check_path(source: &str, path: &Path) -> Result<(), Fatal> {
    match slip(path) {
        Some(slip) if !path.exists() => Err(Fatal::new(
            format!("{source} `{}` {slip}", printable(&path.to_string_lossy())),
            "write the full path, without shell syntax",
        )),
        _ => Ok(()),
    }
}

/// Returns the reason why a path looks mistyped, or `None`.
pub(super) fn slip(path: &Path) -> Option<&'static str> {
    let text = path.to_string_lossy();
    let is_name = |c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '{' | '(');
    let names_variable = text.split('$').skip(1).any(|behind| behind.starts_with(is_name));
    let is_drive = |text: &str| {
        let mut chars = text.chars();
        chars.next().is_some_and(|c| c.is_ascii_alphabetic())
            && chars.next() == Some(':')
            && matches!(chars.next(), Some('/' | '\\'))
    };
    [
        (text.contains(char::is_control), "contains a control character"),
        (text.starts_with('~'), "begins with ~, which only a shell expands"),
        (names_variable, "contains a variable, which only a shell expands"),
        (text.contains('`'), "contains a command, which only a shell expands"),
        (text.starts_with('%'), "begins with %, which only systemd's unit files expand"),
        (text.contains('"'), "contains a quote, which only a shell removes"),
        (text.contains("://"), "is a URL"),
        (is_drive(&text), "is a Windows path"),
    ]
    .into_iter()
    .find_map(|(is_so, slip)| is_so.then_some(slip))
}

impl Config {
    /// Refuses a first start if this member's data are in another directory, or if the data
    /// directory holds a member that `--cluster` does not list.
    ///
    /// # Errors
    /// The error names the directory that holds the data.
    pub fn check_place(&self) -> Result<(), Fatal> {
        let dir = self.data_dir.display();
        if has_member(&self.data_dir) {
            let name = self.data_dir.file_name().and_then(|name| name.to_str());
            let parent = self.data_dir.parent().filter(|parent| !parent.as_os_str().is_empty());
            let parent = parent.unwrap_or(Path::new(".")).display();
            // Only a directory that is named by its id is found from its parent.
            let remedy = match name.and_then(|name| name.parse::<u64>().ok()) {
                Some(id) => format!("use --data-dir {parent} with --id {id}"),
                None => "if it was started as etcd, start it so again; otherwise move it to \
                         DIR/ID, where ID is the member's id, and name DIR"
                    .to_owned(),
            };
            let what =
                format!("--data-dir {dir} is the directory of a single member, not its parent");
            return Err(Fatal::new(what, remedy));
        }
        if let Some(place) = self.mistaken_places().find(|place| self.has_data_in(place)) {
            let place = printable(&place.to_string_lossy());
            return Err(Fatal::new(
                format!("the data of member {} are in `{}`, not in {dir}", self.id, place),
                format!("an earlier start misread the name: move that directory to {dir}"),
            ));
        }
        // Members that found a cluster may share a data directory. A joining member may not know
        // all other members.
        let is_listed = |id: &u64| self.cluster.iter().any(|entry| entry.id == *id);
        let stranger = stored_members(&self.data_dir).into_iter().find(|id| !is_listed(id));
        // A member that has waited before may have seen others come or go, which matters only if it is alone.
        let may_be_mistaken = !self.join && (!has_log(&self.node_dir()) || self.cluster.len() == 1);
        match stranger {
            Some(stranger) if may_be_mistaken => Err(Fatal::new(
                format!("{dir} holds data of member {stranger}, not of member {}", self.id),
                format!(
                    "start it with --id {stranger}, or give this member another --data-dir; if the two \
                     share a cluster, list member {stranger} in --cluster; otherwise move that data away"
                ),
            )),
            _ => Ok(()),
        }
    }

    fn has_data_in(&self, place: &Path) -> bool {
        has_member(&node_dir(place, self.id))
    }

    /// Returns the directories that earlier versions created for a `--data-dir` with quotes, a line
    /// end or an unexpanded home directory.
    fn mistaken_places(&self) -> impl Iterator<Item = PathBuf> {
        let dir = &self.data_dir;
        let quoted = ['"', '\''].map(|quote| format!("{quote}{}{quote}", dir.display()).into());
        let below_home = dir.ancestors().skip(1).filter_map(|home| dir.strip_prefix(home).ok());
        let unexpanded = below_home.flat_map(|rest| HOMES.map(|home| Path::new(home).join(rest)));
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        let beside = fs::read_dir(parent.unwrap_or(Path::new("."))).into_iter().flatten().flatten();
        let spaced = beside.map(|entry| entry.path()).filter(move |path| {
            let other = path.file_name().and_then(|other| other.to_str()).unwrap_or_default();
            other.len() > name.len() && other.trim() == name
        });
        quoted.into_iter().chain(unexpanded).chain(spaced)
    }
}

/// Returns whether the directory belongs to a member with data.
fn has_member(dir: &Path) -> bool {
    dir.join("raft").exists()
}

/// Like [`has_member`], but a mount point that was prepared for the log does not count.
fn has_log(dir: &Path) -> bool {
    let is_unused =
        |entries: fs::ReadDir| entries.flatten().all(|it| it.file_name() == "lost+found");
    has_member(dir) && !fs::read_dir(dir.join("raft")).is_ok_and(is_unused)
}

/// Returns the ids of the members with data in a `--data-dir`, sorted.
pub fn stored_members(dir: &Path) -> Vec<u64> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let members = entries.filter(|entry| has_log(&entry.path()));
    let mut ids: Vec<u64> =
        members.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    ids.sort_unstable();
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_for_a_shell_or_another_system_are_refused() {
        for (path, slip) in [
            ("~/store", "begins with ~"),
            ("~", "begins with ~"),
            ("$HOME/store", "contains a variable"),
            ("${HOME}/store", "contains a variable"),
            ("/data/$(hostname)", "contains a variable"),
            ("/data/`hostname`", "contains a command"),
            ("%h/store", "begins with %"),
            ("/x/\"my store\"/y", "contains a quote"),
            ("file:///x/store", "is a URL"),
            (r"C:\store", "is a Windows path"),
            ("/x/a,\nb", "contains a control character"),
        ] {
            let refusal = check_path("--data-dir", Path::new(path)).expect_err(path).to_string();
            assert!(refusal.starts_with("--data-dir `"), "{refusal}");
            assert!(refusal.contains(slip), "{refusal}");
        }
        for path in
            ["store", "./~/store", "/x/a~", "/x/$5", "/x/my store", "/x/store #3", "/x/it's"]
        {
            assert_eq!(check_path("--data-dir", Path::new(path)), Ok(()), "{path}");
        }
    }

    #[test]
    fn only_missing_directories_are_left_out_of_a_path() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(dir.path().join("there")).expect("a directory");
        std::os::unix::fs::symlink("unmounted", dir.path().join("link")).expect("a link");
        for (typed, meant) in [
            ("missing/../data", "data"),
            ("missing/below/../../there/new/..", "there"),
            ("there/../data/", "there/../data/"),
            ("link/../data", "link/../data"),
        ] {
            let resolved = without_missing_dirs(&dir.path().join(typed));
            assert_eq!(resolved.as_os_str(), dir.path().join(meant));
        }
        assert_eq!(without_missing_dirs(Path::new("missing/..")), Path::new("."));
    }

    #[test]
    fn an_existing_path_is_accepted_as_it_is() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let odd = dir.path().join("$x");
        assert!(check_path("--data-dir", &odd).is_err());
        fs::create_dir(&odd).expect("a directory");
        assert_eq!(check_path("--data-dir", &odd), Ok(()));
    }
}

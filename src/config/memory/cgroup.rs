//! Finds the memory limit of the cgroup of this process, in both versions of cgroups.

use std::{
    fs,
    path::{Component, Path, PathBuf},
};

/// Version of a hierarchy of cgroups. A system may mount both, with the controller for memory in
/// either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

impl Version {
    /// Returns the files of a cgroup that hold limits. Beyond `memory.high` a process is not
    /// killed, but is slowed down until it is of no use.
    fn limit_files(self) -> &'static [&'static str] {
        match self {
            Self::V1 => &["memory.limit_in_bytes"],
            Self::V2 => &["memory.max", "memory.high"],
        }
    }
}

/// Returns the lowest limit of this process's cgroup and of its visible ancestors, in bytes.
/// Version 1 reports a huge number for no limit.
pub(super) fn own_limit() -> Option<u64> {
    limit(|path| Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned()))
}

/// Returns that limit on a system whose files `read` returns.
fn limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let cgroups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let mut files = Vec::new();
    for (version, cgroup) in cgroups.lines().filter_map(parse_cgroup) {
        let mounts = mounts.lines().filter_map(Mount::parse);
        for mount in mounts.filter(|mount| mount.version == version) {
            for dir in mount.directories(cgroup) {
                files.extend(version.limit_files().iter().map(|name| dir.join(name)));
            }
        }
    }
    // The word `max`, for no limit, is no number.
    files.iter().filter_map(|file| read(file)?.trim().parse().ok()).min()
}

/// Parses a line of `/proc/self/cgroup`, `id:controllers:path`, if it can concern memory.
fn parse_cgroup(line: &str) -> Option<(Version, &Path)> {
    let (_id, rest) = line.split_once(':')?;
    let (controllers, path) = rest.split_once(':')?;
    match controllers {
        "" => Some((Version::V2, Path::new(path))),
        _ => has_memory(controllers).then(|| (Version::V1, Path::new(path))),
    }
}

fn has_memory(list: &str) -> bool {
    list.split(',').any(|name| name == "memory")
}

/// Mounted part of a hierarchy.
struct Mount {
    version: Version,
    /// The cgroup that is mounted. In a container it is often the container's own.
    root: PathBuf,
    point: PathBuf,
}

impl Mount {
    /// Parses a line of `/proc/self/mountinfo`, if it can concern memory. See proc_pid_mountinfo(5).
    fn parse(line: &str) -> Option<Self> {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mut filesystem = filesystem.split(' ');
        let version = match filesystem.next()? {
            "cgroup2" => Version::V2,
            "cgroup" if filesystem.nth(1).is_some_and(has_memory) => Version::V1,
            _ => return None,
        };
        let mut paths = mount.split(' ').skip(3).map(unescape);
        let root = paths.next()?;
        let point = paths.next()?;
        Some(Self { version, root, point })
    }

    /// Returns the directories of a cgroup and of its ancestors, as far as this mount shows them.
    fn directories(&self, cgroup: &Path) -> Vec<PathBuf> {
        // The path of a cgroup outside of the process's namespace begins with `..`.
        let is_inside = |path: &&Path| path.components().all(|part| part != Component::ParentDir);
        let below = cgroup.strip_prefix(&self.root).ok().filter(is_inside);
        below.into_iter().flat_map(Path::ancestors).map(|path| self.point.join(path)).collect()
    }
}

/// Undoes the escapes that the kernel writes in the paths of mounts.
fn unescape(path: &str) -> PathBuf {
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\134", r"\").into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const V1_MOUNT: &str = "40 36 0:36 / /c/memory rw - cgroup cgroup rw,memory";
    const V2_MOUNT: &str = "46 36 0:42 / /c rw shared:9 - cgroup2 cgroup2 rw,nsdelegate";

    fn limit_of(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let system = [("/proc/self/cgroup", cgroups), ("/proc/self/mountinfo", mounts)];
        let files: BTreeMap<_, _> =
            system.iter().chain(files).map(|(path, text)| (Path::new(path), *text)).collect();
        limit(|path| files.get(path).map(|text| (*text).to_owned()))
    }

    #[test]
    fn the_limit_is_found_in_containers_and_in_services() {
        assert_eq!(limit_of("0::/\n", V2_MOUNT, &[("/c/memory.max", "512\n")]), Some(512));
        assert_eq!(limit_of("0::/\n", V2_MOUNT, &[("/c/memory.max", "max\n")]), None);
        assert_eq!(limit_of("0::/../other", V2_MOUNT, &[("/c/memory.max", "512")]), None);
        let service = [("/c/a:b/memory.max", "max"), ("/c/a:b/memory.high", "300")];
        assert_eq!(limit_of("0::/a:b", V2_MOUNT, &service), Some(300));

        let docker = r"7 3 0:9 /docker/x\134x2dy /my\040c ro - cgroup cgroup rw,cpu,memory";
        let files = [("/my c/memory.limit_in_bytes", "700")];
        assert_eq!(limit_of(r"4:cpu,memory:/docker/x\x2dy", docker, &files), Some(700));
        assert_eq!(limit_of("4:cpu,memory:/docker/z", docker, &files), None);

        let both = format!("{V2_MOUNT}\n{V1_MOUNT}\n");
        let files = [
            ("/c/memory/own/memory.limit_in_bytes", "9"),
            ("/c/memory/other/memory.limit_in_bytes", "1"),
        ];
        assert_eq!(limit_of("5:pids:/other\n4:memory:/own\n0::/\n", &both, &files), Some(9));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn the_lowest_limit_of_nested_cgroups_counts(
            is_v1: bool,
            levels in prop::collection::vec(("[a-z][a-z.: -]{0,8}", any::<Option<u64>>()), 1..6),
        ) {
            let (line, mount, point, name) = match is_v1 {
                true => ("4:memory:", V1_MOUNT, "/c/memory", "memory.limit_in_bytes"),
                false => ("0::", V2_MOUNT, "/c", "memory.max"),
            };
            let mut cgroup = String::new();
            let mut files = Vec::new();
            for (part, limit) in &levels {
                cgroup = format!("{cgroup}/{part}");
                let text = limit.map_or("max\n".to_owned(), |limit| format!("{limit}\n"));
                files.push((format!("{point}{cgroup}/{name}"), text));
            }
            files.push((format!("{point}{cgroup}/child/{name}"), "0".to_owned()));
            let files: Vec<_> = files.iter().map(|(path, text)| (&path[..], &text[..])).collect();
            let lowest = levels.iter().filter_map(|(_, limit)| *limit).min();
            prop_assert_eq!(limit_of(&format!("{line}{cgroup}\n"), mount, &files), lowest);
        }

        #[test]
        fn malformed_files_give_no_limit(
            cgroups in "(0::|4:memory:|[/.:é\n]){0,12}",
            mounts in r"( - |cgroup2?|memory|[ /\\1é\n]){0,24}",
        ) {
            prop_assert_eq!(limit_of(&cgroups, &mounts, &[("/memory.max", "-1")]), None);
        }
    }
}

//! Memory and open files of a process, with a check for leaks.

use std::{ffi::OsStr, fs, path::Path, time::Duration};

use crate::Figures;

/// Factor by which memory may grow.
const MEMORY_FACTOR: f64 = 1.5;

/// Growth of memory that is ignored, in KiB.
const MEMORY_SLACK_KIB: u64 = 64 << 10;

/// Factor by which the number of open files may grow.
const FILES_FACTOR: f64 = 1.25;

/// Growth of the number of open files that is ignored; see also [`FILES_FACTOR`].
const FILES_SLACK: u64 = 32;

/// Sample of a process's usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Resident memory, in KiB.
    pub memory_kib: u64,
    /// Number of open file descriptors, except those of the database's SST and blob files: they are
    /// a cache, which fills up to its limit. Deleted files that are still open do count.
    pub files: u64,
}

impl Usage {
    /// Returns the current usage of a process; `None` when the process no longer exists.
    pub fn of(pid: u32) -> Option<Self> {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let memory_kib = line.trim().trim_end_matches("kB").trim().parse().ok()?;
        let files = fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
        let files = files.flatten().filter(|file| !is_table(&file.path())).count() as u64;
        Some(Self { memory_kib, files })
    }
}

/// Returns whether a descriptor belongs to an existing SST or blob file. The link target of a
/// deleted file ends in ` (deleted)`, see proc(5).
fn is_table(descriptor: &Path) -> bool {
    let of_table = |kind: &OsStr| kind == "sst" || kind == "blob";
    fs::read_link(descriptor).is_ok_and(|target| target.extension().is_some_and(of_table))
}

/// Samples of the members' usage over a run.
#[derive(Debug, Default)]
pub struct UsageLog(Vec<(Duration, Usage)>);

impl UsageLog {
    /// Adds a sample.
    pub fn note(&mut self, at: Duration, usage: Usage) {
        self.0.push((at, usage));
    }

    /// Checks for leaks: the median usage in the last third of a run must not exceed that in the
    /// second third by more than the allowed growth.
    pub fn check(&self, run: Duration, figures: &Figures) {
        let third = |number: u32| {
            let range = run * number / 3..run * (number + 1) / 3;
            self.0.iter().filter(move |(at, _)| range.contains(at)).map(|(_, usage)| usage)
        };
        let memory = |number| median(third(number).map(|usage| usage.memory_kib).collect());
        let files = |number| median(third(number).map(|usage| usage.files).collect());
        let medians = (memory(1), memory(2), files(1), files(2));
        let (Some(memory_before), Some(memory), Some(files_before), Some(files)) = medians else {
            figures.violation("too few looks at memory and files to compare");
            return;
        };
        if memory as f64 > memory_before as f64 * MEMORY_FACTOR + MEMORY_SLACK_KIB as f64 {
            figures.violation(format!("memory grows: {memory_before} KiB, then {memory} KiB"));
        }
        if files as f64 > files_before as f64 * FILES_FACTOR + FILES_SLACK as f64 {
            figures.violation(format!("open files grow: {files_before}, then {files}"));
        }
        figures.count("MiB of memory in the middle third", memory_before >> 10);
        figures.count("MiB in the last", memory >> 10);
        figures.count("files in the middle third", files_before);
        figures.count("files in the last", files);
    }
}

fn median(mut values: Vec<u64>) -> Option<u64> {
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use std::{os::fd::AsRawFd, path::PathBuf};

    use super::*;

    const RUN: Duration = Duration::from_secs(90);

    fn violations(usage: impl Fn(u64) -> Usage) -> u64 {
        let mut log = UsageLog::default();
        for second in 0..90 {
            log.note(Duration::from_secs(second), usage(second));
        }
        let figures = Figures::new("test");
        log.check(RUN, &figures);
        figures.violations()
    }

    #[test]
    fn leaks_are_violations_and_noise_is_not() {
        let flat = |second: u64| Usage { memory_kib: 300_000 + second % 7 * 9_000, files: 80 };
        assert_eq!(violations(flat), 0);
        assert_eq!(violations(|second| Usage { memory_kib: 20_000 * second, ..flat(0) }), 1);
        assert_eq!(violations(|second| Usage { files: 10 * second, ..flat(0) }), 1);
    }

    #[test]
    fn a_run_without_samples_is_a_violation() {
        let figures = Figures::new("test");
        UsageLog::default().check(RUN, &figures);
        assert_eq!(figures.violations(), 1);
    }

    #[test]
    fn usage_of_a_running_process_is_read() {
        let usage = Usage::of(std::process::id()).expect("this process runs");
        assert!(usage.memory_kib > 100 && usage.files > 2, "{usage:?}");
    }

    #[test]
    fn only_existing_sst_files_are_excluded() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("000001.sst");
        let table = fs::File::create(&path).expect("a file");
        let descriptor = PathBuf::from(format!("/proc/self/fd/{}", table.as_raw_fd()));
        assert!(is_table(&descriptor));
        fs::remove_file(&path).expect("the file is there");
        assert!(!is_table(&descriptor));
    }
}

//! Reads from Linux what processes and disks have used.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use super::{Result, Stop};

/// Size of the sectors in the statistics of a disk.
const SECTOR_BYTES: u64 = 512;

fn read(path: &str) -> Result<String> {
    fs::read_to_string(path).map_err(|cause| Stop::failed(&format!("read {path}"), &cause))
}

/// Returns the number after `name:` in a file of such lines.
fn field(path: &str, name: &str) -> Result<u64> {
    let text = read(path)?;
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.ok_or_else(|| Stop::Failed(format!("{path} has no line {name}")))
}

/// Returns the user and system time of a process and its threads.
pub fn cpu(pid: u32) -> Result<Duration> {
    let path = format!("/proc/{pid}/stat");
    let stat = read(&path)?;
    // The process name, in brackets, may contain any character. The times are fields 14 and 15.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace();
    let ticks: Option<u64> = fields.skip(11).take(2).map(|field| field.parse::<u64>().ok()).sum();
    let ticks = ticks.ok_or_else(|| Stop::Failed(format!("{path} is not as expected: {stat}")))?;
    Ok(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

/// Returns a size from a process's status, such as `VmRSS`, in bytes.
pub fn memory(pid: u32, name: &str) -> Result<u64> {
    field(&format!("/proc/{pid}/status"), name).map(|kib| kib << 10)
}

/// Returns a counter of a process's input and output, such as `write_bytes`. It includes the
/// children that the process has reaped.
pub fn io(pid: u32, name: &str) -> Result<u64> {
    field(&format!("/proc/{pid}/io"), name)
}

/// Use of one thread.
#[derive(Debug, Clone)]
pub struct Thread {
    /// Name of the thread.
    pub name: String,
    /// Processor time, to the nanosecond.
    pub cpu: Duration,
    /// Number of times that it got a processor.
    pub switches: u64,
}

/// Threads of some processes at one moment, by their ids.
#[derive(Debug)]
pub struct Threads(BTreeMap<PathBuf, Thread>);

impl Threads {
    /// Reads the threads. Leaves out those that end meanwhile.
    pub fn of(pids: impl IntoIterator<Item = u32>) -> Result<Self> {
        let lists = pids.into_iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")));
        let threads = lists.flatten().flatten().filter_map(|entry| {
            let path = entry.path();
            let name = fs::read_to_string(path.join("comm")).ok()?.trim().to_owned();
            let stat = fs::read_to_string(path.join("schedstat")).ok()?;
            let mut numbers = stat.split_whitespace().flat_map(str::parse);
            let cpu = Duration::from_nanos(numbers.next()?);
            Some((path, Thread { name, cpu, switches: numbers.nth(1)? }))
        });
        let threads: BTreeMap<_, _> = threads.collect();
        if threads.is_empty() {
            return Err(Stop::NotRun("the kernel has no /proc/PID/task/*/schedstat".into()));
        }
        Ok(Self(threads))
    }

    /// Returns what each thread has used since an earlier moment.
    pub fn since(mut self, earlier: &Self) -> Vec<Thread> {
        for (id, before) in &earlier.0 {
            if let Some(thread) = self.0.get_mut(id) {
                thread.cpu = thread.cpu.saturating_sub(before.cpu);
                thread.switches = thread.switches.saturating_sub(before.switches);
            }
        }
        self.0.into_values().collect()
    }
}

/// Counters of a whole block device, to which other programs add too.
#[derive(Debug, Clone, Copy)]
pub struct Device {
    /// Number of reads.
    pub reads: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

impl Device {
    /// Reads the counters of the device of a directory; `None` if it has no block device.
    pub fn of(directory: &Path) -> Option<Self> {
        let device = fs::metadata(directory).ok()?.dev() as _;
        let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let stat = fs::read_to_string(format!("/sys/dev/block/{number}/stat")).ok()?;
        let fields: Vec<u64> = stat.split_whitespace().flat_map(str::parse).collect();
        Some(Self { reads: *fields.first()?, written_bytes: fields.get(6)? * SECTOR_BYTES })
    }
}

/// Returns the files below a directory with their bytes on the disk. Hard links count once, and
/// files that vanish meanwhile are left out.
fn files(directory: &Path) -> BTreeMap<u64, (PathBuf, u64)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.extend(files(&entry.path())),
            Ok(metadata) => {
                found.insert(metadata.ino(), (entry.path(), metadata.blocks() * SECTOR_BYTES));
            }
            Err(_) => {}
        }
    }
    found
}

/// Returns the bytes that a directory takes on the disk.
pub fn size_on_disk(directory: &Path) -> u64 {
    files(directory).values().map(|(_, bytes)| bytes).sum()
}

/// Writes the files below a directory to the disk, and drops them from the page cache.
pub fn evict(directory: &Path) -> Result<()> {
    for (path, _) in files(directory).values() {
        let failed = |cause| Stop::failed(&format!("evict {}", path.display()), &cause);
        let file = File::open(path).map_err(failed)?;
        file.sync_all().map_err(failed)?;
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)
            .map_err(|cause| failed(cause.into()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_cpu_time_and_memory_of_a_process() {
        let pid = std::process::id();
        assert!(memory(pid, "VmHWM").expect("memory") > 1 << 20);
        let before = cpu(pid).expect("a time");
        // Wait until the clock, which ticks a hundred times a second, has advanced.
        while cpu(pid).expect("a time") == before {
            std::hint::spin_loop();
        }
        assert!(cpu(u32::MAX).is_err() && memory(u32::MAX, "VmHWM").is_err());
    }

    #[test]
    fn hard_links_count_once_on_the_disk() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = |name| directory.path().join(name);
        fs::write(path("table"), [1; 8_192]).expect("a file");
        evict(directory.path()).expect("a sync");
        let alone = size_on_disk(directory.path());
        fs::create_dir(path("snapshot")).expect("a directory");
        fs::hard_link(path("table"), path("snapshot/table")).expect("a link");
        assert!(alone > 0);
        assert_eq!(size_on_disk(directory.path()), alone);
    }
}

//! Resources that the process uses. Only Linux provides most of them.

use std::fs;

use prometheus_client::metrics::counter::ConstCounter;

use super::sheet::Sheet;

/// Unit of the times in `/proc`, in parts of a second (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the number of open files.
pub(super) fn open_files() -> Option<u64> {
    let count = fs::read_dir("/proc/self/fd").ok()?.count();
    u64::try_from(count).ok()
}

/// Returns the limit on open files.
pub fn max_open_files() -> Option<u64> {
    rlimit::Resource::NOFILE.get_soft().ok()
}

/// Returns the resident memory in bytes.
pub(super) fn resident_bytes() -> Option<u64> {
    memory_bytes("VmRSS:")
}

fn memory_bytes(field: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim_end().parse().ok()?;
    Some(kibibytes * 1024)
}

/// Returns the sum of `utime` and `stime`, fields 14 and 15 in proc_pid_stat(5).
fn processor_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the program's name, which may contain spaces.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    let ticks: Option<f64> = times.map(|ticks| ticks.parse::<f64>().ok()).sum();
    Some(ticks? / TICKS_PER_SECOND)
}

/// Adds the metrics that Prometheus' client libraries have for every process.
pub(super) fn write(sheet: &mut Sheet, started_at: u64) {
    if let Some(seconds) = processor_seconds() {
        sheet.add("process_cpu_seconds", "Processor time used", ConstCounter::new(seconds));
    }
    let (open, most) = (open_files(), max_open_files());
    sheet.gauge("process_open_fds", "Open file descriptors", open);
    sheet.gauge("process_max_fds", "Limit on open file descriptors", most);
    sheet.gauge("os_fd_used", "Open file descriptors", open);
    sheet.gauge("os_fd_limit", "Limit on open file descriptors", most);
    sheet.gauge("process_resident_memory_bytes", "Memory that is in RAM", resident_bytes());
    sheet.gauge("process_virtual_memory_bytes", "Address space in use", memory_bytes("VmSize:"));
    sheet.gauge("process_start_time_seconds", "Unix time of the start", started_at);
}

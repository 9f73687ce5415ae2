//! Limits the memory of a member, its page cache included, as a container does.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{self, Command},
};

use super::janitor;

/// Memory cgroup below that of this program, so that the limits of this program still hold.
/// Dropping it removes it; its processes must have ended.
#[derive(Debug)]
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates a cgroup with a limit and without swap. Returns `None` if the system allows none.
    pub fn new(bytes: u64) -> Option<Self> {
        let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
        memberships.lines().find_map(|line| {
            let (controllers, own) = line.split_once(':')?.1.split_once(':')?;
            if controllers.split(',').any(|controller| controller == "memory") {
                let parent = format!("/sys/fs/cgroup/memory{own}");
                Self::below(parent.as_ref(), ["memory.limit_in_bytes", "memory.swappiness"], bytes)
            } else if controllers.is_empty() {
                let parent = format!("/sys/fs/cgroup{own}");
                Self::below(parent.as_ref(), ["memory.max", "memory.swap.max"], bytes)
            } else {
                None
            }
        })
    }

    fn below(parent: &Path, [limit, swap]: [&str; 2], bytes: u64) -> Option<Self> {
        // Beside the controllers of version 1, this path may be an ordinary directory.
        if !parent.join("cgroup.procs").exists() {
            return None;
        }
        let mut owned = janitor::owned();
        let name = format!("metastore-bench-{}-{}", process::id(), owned.cgroups.len());
        fs::create_dir(parent.join(&name)).ok()?;
        let cgroup = Self(parent.join(name));
        owned.cgroups.push(cgroup.0.clone());
        fs::write(cgroup.0.join(limit), bytes.to_string()).ok()?;
        // The file is missing if the kernel does not account for swap.
        let _ = fs::write(cgroup.0.join(swap), "0");
        Some(cgroup)
    }

    /// Makes a command enter the cgroup before its program starts.
    ///
    /// # Errors
    /// When the cgroup no longer exists.
    pub fn admit(&self, command: &mut Command) -> io::Result<()> {
        let mut processes = File::options().write(true).open(self.0.join("cgroup.procs"))?;
        // SAFETY: the closure makes one system call, and allocates nothing. 0 names the writer.
        unsafe { command.pre_exec(move || processes.write_all(b"0")) };
        Ok(())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(cause) = fs::remove_dir(&self.0) {
            eprintln!("cannot remove {}: {cause}", self.0.display());
        }
    }
}

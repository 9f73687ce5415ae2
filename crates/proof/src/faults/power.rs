//! Disks whose power can be cut.
//!
//! Each disk is a filesystem in an image file, mounted through a loop device. A power cut uses the
//! filesystem's own shutdown ioctl, with the flag not to flush its journal. From then on nothing
//! reaches the image, and everything that was written but not synced is lost, including the
//! journal. Mounting the image again replays the journal, as after any power cut.
//!
//! Mounts are private to the thread that enters [`private_mounts`] and to the processes that it
//! starts. So nothing of them remains when the process ends, however that happens.

use std::{
    fmt,
    fs::File,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    unistd::geteuid,
};

use crate::{
    Failure, Result,
    process::{spawn, within},
    report::During,
};

/// Size of an image in bytes. XFS needs at least 300 MiB. The image is sparse, so only written data
/// takes space.
const IMAGE_BYTES: u64 = 1 << 30;

/// Shutdown flag for a power cut: the journal is not flushed. The number is the same for ext4
/// (`EXT4_GOING_FLAGS_NOLOGFLUSH`) and XFS (`XFS_FSOP_GOING_FLAGS_NOLOGFLUSH`).
const NO_LOG_FLUSH: u32 = 2;

/// Maximum time for a filesystem to stay busy after its last user has ended.
const UNMOUNT_LIMIT: Duration = Duration::from_secs(10);

nix::ioctl_read! {
    /// `EXT4_IOC_SHUTDOWN` and `XFS_IOC_GOINGDOWN`, which have the same number.
    shut_down, b'X', 125, u32
}

/// Kind of filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filesystem {
    /// ext4, with an ordered journal.
    Ext4,
    /// XFS.
    Xfs,
}

impl Filesystem {
    /// All kinds of filesystems.
    pub const ALL: [Self; 2] = [Self::Ext4, Self::Xfs];

    /// Returns the name that `mount` uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Returns the mount options. By default ext4 syncs a file that is renamed over another, which
    /// would hide a missing sync of the program.
    fn options(self) -> &'static str {
        match self {
            Self::Ext4 => "loop,noauto_da_alloc",
            Self::Xfs => "loop",
        }
    }

    fn make(self, image: &Path) -> Result<()> {
        let mut command = Command::new(format!("mkfs.{}", self.name()));
        match self {
            Self::Ext4 => command.args(["-q", "-F", "-E", "lazy_itable_init=1"]),
            Self::Xfs => command.args(["-q", "-f"]),
        };
        run(command.arg(image))
    }
}

impl fmt::Display for Filesystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Moves this thread to a mount namespace that the rest of the system does not see. Threads and
/// processes that it starts from now on inherit the namespace. All threads that call this share one
/// namespace.
///
/// # Errors
/// [`Failure::NotRun`] when this user lacks the permission.
pub fn private_mounts() -> Result<()> {
    // A lock because jobs of one process may begin at the same time.
    static NAMESPACE: Mutex<Option<File>> = Mutex::new(None);
    if !geteuid().is_root() {
        return Err(Failure::not_run("only root can mount filesystems"));
    }
    let mut namespace = NAMESPACE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(namespace) = namespace.as_ref() {
        // A thread that shares its root directory with others cannot enter a mount namespace.
        unshare(CloneFlags::CLONE_FS).during("leave the mounts of the others")?;
        return setns(namespace, CloneFlags::CLONE_NEWNS).during("enter private mounts");
    }
    unshare(CloneFlags::CLONE_NEWNS)
        .and_then(|()| {
            let flags = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
            mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)
        })
        .map_err(|cause| Failure::not_run(format!("no mount namespace can be made: {cause}")))?;
    let own = File::open("/proc/thread-self/ns/mnt").during("open a mount namespace")?;
    *namespace = Some(own);
    Ok(())
}

/// Filesystem in an image file. Dropping it unmounts the filesystem; the image is removed with its
/// directory.
#[derive(Debug)]
pub struct Disk {
    filesystem: Filesystem,
    image: PathBuf,
    at: PathBuf,
    mounted: bool,
}

impl Disk {
    /// Creates a filesystem and mounts it. The image and the mount point are in `dir`, which is
    /// created.
    ///
    /// # Errors
    /// [`Failure::NotRun`] when this machine lacks filesystems of this kind, or loop devices.
    pub fn new(filesystem: Filesystem, dir: &Path) -> Result<Self> {
        let (image, at) = (dir.join("image"), dir.join("disk"));
        std::fs::create_dir_all(&at).during("make a mount point")?;
        let sized = File::create(&image).and_then(|file| file.set_len(IMAGE_BYTES));
        sized.during("make an image file")?;
        let mut disk = Self { filesystem, image, at, mounted: false };
        let tried = filesystem.make(&disk.image).and_then(|()| disk.mount());
        tried.map_err(|failure| Failure::not_run(failure.to_string()))?;
        disk.check_seen_by_children()?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Mounts the filesystem, which replays its journal.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn mount(&mut self) -> Result<()> {
        let mut command = Command::new("mount");
        command.args(["-t", self.filesystem.name(), "-o", self.filesystem.options()]);
        run(command.arg(&self.image).arg(&self.at))?;
        self.mounted = true;
        Ok(())
    }

    /// Cuts the disk's power. Processes that use it get I/O errors from now on.
    ///
    /// # Errors
    /// When the filesystem refuses.
    pub fn cut(&self) -> Result<()> {
        let root = File::open(&self.at).during("open a disk")?;
        let mut how = NO_LOG_FLUSH;
        // SAFETY: the call reads one u32, which outlives it, and keeps nothing.
        unsafe { shut_down(root.as_raw_fd(), &raw mut how) }.during("cut the power of a disk")?;
        Ok(())
    }

    /// Unmounts the filesystem. No process may use it any more.
    ///
    /// # Errors
    /// When the filesystem stays busy.
    pub async fn unmount(&mut self) -> Result<()> {
        // Threads of a process that was just reaped may still hold references for a moment.
        within(UNMOUNT_LIMIT, "a disk that nobody uses", async || {
            umount2(&self.at, MntFlags::empty()).ok()
        })
        .await?;
        self.mounted = false;
        Ok(())
    }

    /// Checks that child processes see these mounts. A separate thread starts all processes, and
    /// sees the mounts only if it was started after [`private_mounts`].
    fn check_seen_by_children(&self) -> Result<()> {
        let mut command = Command::new("mountpoint");
        command.arg("-q").arg(&self.at);
        let seen = spawn(command).and_then(|mut child| child.wait());
        if seen.during("look for a disk")?.success() {
            return Ok(());
        }
        Err(Failure::failed("processes were started before the disks were made private"))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.mounted {
            // If this fails, the mount ends with this process at the latest.
            let _ = umount2(&self.at, MntFlags::MNT_DETACH);
        }
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().during(format_args!("run {:?}", command.get_program()))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(Failure::failed(format!("{:?}: {}", command.get_program(), said.trim())))
}

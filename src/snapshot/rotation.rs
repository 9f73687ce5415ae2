//! Saves snapshots to a directory under names with the time, and deletes the oldest.

use std::{
    fs::{self, File},
    io,
    path::PathBuf,
};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use time::OffsetDateTime;

use super::{Report, Save, Source, source::Senders};
use crate::{config::check_path, error::Fatal, storage::rocks::create_directory};

/// Form of the names, with 0 for any digit. Files with other names are never deleted.
const NAME: &str = "snapshot-00000000T000000.000Z.db";

/// Directory of snapshots.
#[derive(Debug, Clone)]
pub struct Rotation {
    /// Directory, which is created if missing.
    pub dir: PathBuf,
    /// Number of snapshots to keep, the new one included; `None` keeps all.
    pub keep: Option<usize>,
}

impl Rotation {
    /// Saves a snapshot from a member. Deletes old ones only once it is checked and durable.
    ///
    /// # Errors
    /// Fails as [`Save::run`] does, if all members that answer are in doubt, if unconfirmed data are
    /// older than the newest file, if another command saves to the directory, or if an old file cannot
    /// be deleted.
    pub fn save(self, source: Source) -> Result<Report, Fatal> {
        check_path("--dir", &self.dir)?;
        if self.keep == Some(0) {
            return Err(Fatal::new("--keep is 0", "keep at least 1, or leave it out to keep all"));
        }
        let _lock = self.lock()?;
        let mut old = self.names().map_err(|cause| self.unusable(&cause))?;
        // Commands that were killed left these, and they may take the space for the new file.
        for part in old.iter().filter(|name| name.strip_suffix(".part").is_some_and(is_own)) {
            self.delete(part)?;
        }
        old.retain(|name| is_own(name));
        old.sort();
        let file = self.dir.join(name_at(OffsetDateTime::now_utc()));
        let earlier: Vec<_> = old.iter().map(|name| self.dir.join(name)).collect();
        let mut report = Save { file, source }.run_from(Senders::Undoubted, &earlier)?;
        // The new file is not in the list, so it stays even if the clock was set back.
        let excess = self.keep.map_or(0, |keep| old.len().saturating_sub(keep - 1));
        let mut deleted = Vec::new();
        for name in &old[..excess] {
            let path = self.delete(name)?;
            report.text.push_str(&format!("\ndeleted {path}"));
            deleted.push(path);
        }
        report.json["deleted"] = deleted.into();
        Ok(report)
    }

    /// Returns the path of the newest snapshot.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or holds no snapshot.
    pub fn newest(&self) -> Result<PathBuf, Fatal> {
        check_path("--dir", &self.dir)?;
        let names = self.names().map_err(|cause| self.unusable(&cause))?;
        let newest = names.into_iter().filter(|name| is_own(name)).max().ok_or_else(|| {
            let what = format!("{} holds no file of `snapshot save --dir`", self.dir.display());
            Fatal::new(what, "name another --dir, or a file")
        })?;
        Ok(self.dir.join(newest))
    }

    /// Locks the directory, so that no command deletes the file that another is writing.
    fn lock(&self) -> Result<File, Fatal> {
        let opened = create_directory(&self.dir).and_then(|()| File::open(&self.dir));
        let dir = opened.map_err(|cause| self.unusable(&cause))?;
        match flock(&dir, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => Err(Fatal::new(
                format!("another command is saving a snapshot to {}", self.dir.display()),
                "wait until it has finished",
            )),
            // Some network file systems have no locks. At worst, one of two saves fails there.
            _ => Ok(dir),
        }
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(&self.dir)?;
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    /// Deletes a file, and returns its path.
    fn delete(&self, name: &str) -> Result<String, Fatal> {
        let path = self.dir.join(name);
        fs::remove_file(&path).map_err(|cause| {
            let what = format!("cannot delete the old snapshot {}: {cause}", path.display());
            Fatal::new(what, "delete it, or move it away")
        })?;
        Ok(path.display().to_string())
    }

    fn unusable(&self, cause: &io::Error) -> Fatal {
        let what = format!("cannot use the directory {}: {cause}", self.dir.display());
        Fatal::new(what, "check its permissions, or name another with --dir")
    }
}

/// Returns the name of a snapshot. Names sort by time.
fn name_at(time: OffsetDateTime) -> String {
    let (year, month, day) = (time.year(), u8::from(time.month()), time.day());
    let (hour, minute, second, milli) = time.to_hms_milli();
    format!("snapshot-{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}.{milli:03}Z.db")
}

fn is_own(name: &str) -> bool {
    name.replace(|c: char| c.is_ascii_digit(), "0") == NAME
}

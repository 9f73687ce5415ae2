//! Deletes large files in the background, without delaying the syncs of others.
//!
//! On filesystems that tell the disk about freed blocks (ext4 and XFS mounted with `discard`), the
//! next sync of any file waits until the disk has processed them. So a single background thread
//! deletes large files, one after the other and in small pieces.

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        LazyLock,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::Duration,
};

/// Bytes of a file freed at once, and the pause after them. A GiB takes about five seconds.
const PIECE_BYTES: u64 = 1 << 20;
const PIECE_PAUSE: Duration = Duration::from_millis(5);

/// Interval between checks whether a file is still used under its other name. The open
/// write-ahead log always is, so an idle member wakes at this interval.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Path to delete, once the path `after` no longer exists.
struct Removal {
    path: PathBuf,
    after: Option<PathBuf>,
}

/// Sender to the deletion thread; `None` if the thread could not be started.
static REMOVER: LazyLock<Option<Sender<Removal>>> = LazyLock::new(|| {
    let (sender, removals) = mpsc::channel();
    let thread = thread::Builder::new().name("remove".to_owned());
    thread.spawn(move || work(&removals)).ok().map(|_| sender)
});

/// Deletes a file, or a directory with its content. The name is free at once; the space is freed in
/// the background. If the process ends before that, the remains have a name with the same
/// beginning.
///
/// # Errors
/// When there is no such file, or the disk refuses.
pub fn delete(path: &Path) -> io::Result<()> {
    let leaving = path.with_extension(format!("{:016x}", rand::random::<u64>()));
    fs::rename(path, &leaving)?;
    delete_later(leaving, None);
    Ok(())
}

/// Deletes a file, or a directory with its content, in the background, once the path `after` no
/// longer exists. Nothing else may use the name `path` again.
pub fn delete_later(path: PathBuf, after: Option<PathBuf>) {
    let refused = match &*REMOVER {
        Some(remover) => remover.send(Removal { path, after }).err().map(|refused| refused.0),
        None => Some(Removal { path, after }),
    };
    if let Some(Removal { path, .. }) = refused {
        delete_at_once(&path);
    }
}

fn work(removals: &Receiver<Removal>) {
    let mut waiting: Vec<Removal> = Vec::new();
    loop {
        let next = match waiting.is_empty() {
            true => removals.recv().map_err(|_| RecvTimeoutError::Disconnected),
            false => removals.recv_timeout(LOOK_AGAIN),
        };
        match next {
            Ok(removal) => waiting.push(removal),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        waiting.retain(|Removal { path, after }| {
            let is_kept = after.as_ref().is_some_and(|after| after.exists());
            if !is_kept {
                delete_slowly(path);
            }
            is_kept
        });
    }
}

fn delete_slowly(path: &Path) {
    // Does not follow symbolic links.
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir()) {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            delete_slowly(&entry.path());
        }
    }
    let _freed_at_once = free(path);
    delete_at_once(path);
}

/// Ignores errors: what cannot be deleted stays.
fn delete_at_once(path: &Path) {
    let _stays = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
}

/// Truncates a file piece by piece down to its last piece. Does nothing if the file has another
/// hard link.
fn free(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if !metadata.is_file() || metadata.nlink() > 1 || metadata.len() <= PIECE_BYTES {
        return Ok(());
    }
    let file = OpenOptions::new().write(true).open(path)?;
    let mut len = metadata.len();
    while len > PIECE_BYTES {
        len -= PIECE_BYTES;
        file.set_len(len)?;
        thread::sleep(PIECE_PAUSE);
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{fs::File, time::Instant};

    use super::*;

    /// Waits until the background thread has deleted `path`.
    pub(crate) fn wait_until_gone(path: &Path) {
        let start = Instant::now();
        while path.exists() {
            assert!(start.elapsed() < Duration::from_secs(20), "{} is still there", path.display());
            thread::yield_now();
        }
    }

    #[test]
    fn a_deleted_file_that_has_another_name_stays_whole_under_it() {
        let root = tempfile::tempdir().unwrap();
        let (dir, kept) = (root.path().join("dir"), root.path().join("kept"));
        let content: Vec<u8> = (0..3 * PIECE_BYTES + 7).map(|at| at as u8).collect();
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("own"), &content).unwrap();
        fs::write(dir.join("shared"), &content).unwrap();
        fs::hard_link(dir.join("shared"), &kept).unwrap();
        std::os::unix::fs::symlink(root.path(), dir.join("link")).unwrap();
        delete(&dir).unwrap();
        assert!(!dir.exists(), "the name is free at once");
        let left = fs::read_dir(root.path()).unwrap().map(|entry| entry.unwrap().path());
        left.filter(|path| *path != kept).for_each(|path| wait_until_gone(&path));
        assert!(fs::read(&kept).unwrap() == content, "it was cut down");
    }

    #[test]
    fn a_file_is_kept_for_as_long_as_it_is_used() {
        let root = tempfile::tempdir().unwrap();
        let [used, kept, next] = ["used", "kept", "next"].map(|name| root.path().join(name));
        for path in [&used, &kept, &next] {
            File::create(path).unwrap();
        }
        delete_later(kept.clone(), Some(used.clone()));
        delete_later(next.clone(), None);
        wait_until_gone(&next);
        assert!(kept.exists());
        fs::remove_file(used).unwrap();
        wait_until_gone(&kept);
    }

    #[test]
    fn a_large_file_is_freed_before_it_is_deleted() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("file");
        let file = File::create(&path).unwrap();
        for (before, after) in [
            (0, 0),
            (PIECE_BYTES, PIECE_BYTES),
            (PIECE_BYTES + 1, 1),
            (3 * PIECE_BYTES, PIECE_BYTES),
        ] {
            file.set_len(before).unwrap();
            free(&path).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().len(), after, "of {before}");
        }
    }
}

//! Reads files again when they have changed.

use std::{
    fmt, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use parking_lot::{Mutex, MutexGuard};

/// Time after a change in which the files are read at every use. A second change within the grain
/// of the file system's clock would otherwise go unnoticed.
const UNSETTLED_SECONDS: i64 = 2;

/// Makes a value from the contents of all files.
type Parse<T> = dyn Fn(&[Vec<u8>]) -> Result<T, String> + Send + Sync;

/// Value that is read from files, and read again after they have changed.
pub(super) struct Watched<T> {
    paths: Vec<PathBuf>,
    parse: Box<Parse<T>>,
    // A lock because every connection has a task. Held while changed files are read, which are
    // small.
    last: Mutex<Last<T>>,
}

struct Last<T> {
    /// Properties of the files when they were read, or `None` if one may still change unnoticed.
    stamps: Option<Vec<Stamp>>,
    /// Contents from which `value` was made; `None` if a file could not be read.
    contents: Option<Vec<Vec<u8>>>,
    value: Result<Arc<T>, String>,
    /// The newest `value` that was no error.
    good: Option<Arc<T>>,
}

/// Properties of a file that change with its content: device, inode, size, and the times of the
/// last change of content and inode, in seconds and nanoseconds. The last two change even if a copy
/// keeps the time of its original.
type Stamp = (u64, u64, u64, (i64, i64), (i64, i64));

impl<T> Watched<T> {
    /// Returns a value that `parse` makes from the contents of these files.
    pub(super) fn new(
        paths: Vec<PathBuf>,
        parse: impl Fn(&[Vec<u8>]) -> Result<T, String> + Send + Sync + 'static,
    ) -> Self {
        let last = Last { stamps: None, contents: None, value: Err(String::new()), good: None };
        Self { paths, parse: Box::new(parse), last: Mutex::new(last) }
    }

    /// Returns the value of the present files. It is the same `Arc` until their contents change.
    ///
    /// # Errors
    /// Returns the reason why the files cannot be used, with the name of the file.
    pub(super) fn current(&self) -> Result<Arc<T>, String> {
        self.refresh().value.clone()
    }

    /// Returns the value of the present files, or else the last one that the files had.
    pub(super) fn last_good(&self) -> Option<Arc<T>> {
        self.refresh().good.clone()
    }

    fn refresh(&self) -> MutexGuard<'_, Last<T>> {
        // Before the files are read: a change in between is noticed next time.
        let stamps = self.paths.iter().map(|path| stamp(path)).collect::<Option<Vec<_>>>();
        let mut last = self.last.lock();
        if stamps.is_some() && last.stamps == stamps {
            return last;
        }
        match self.read() {
            Ok(contents) => {
                if last.contents.as_ref() != Some(&contents) {
                    last.value = (self.parse)(&contents).map(Arc::new);
                    last.good = last.value.clone().ok().or_else(|| last.good.clone());
                    last.contents = Some(contents);
                }
                last.stamps = stamps.filter(|all| is_settled(all));
            }
            // The cause may pass without a change of the file, as a lack of descriptors does.
            Err(why) => {
                let good = last.good.take();
                *last = Last { stamps: None, contents: None, value: Err(why), good };
            }
        }
        last
    }

    fn read(&self) -> Result<Vec<Vec<u8>>, String> {
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        self.paths.iter().map(read).collect()
    }
}

/// Returns whether two values are from the same reading of their files.
pub(super) fn is_same<T>(one: Option<&Arc<T>>, other: Option<&Arc<T>>) -> bool {
    one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
}

/// Returns the properties of a file, or of the file that a symbolic link leads to.
fn stamp(path: &Path) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    let (content, inode) = ((file.mtime(), file.mtime_nsec()), (file.ctime(), file.ctime_nsec()));
    Some((file.dev(), file.ino(), file.size(), content, inode))
}

fn is_settled(stamps: &[Stamp]) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    stamps.iter().all(|(.., changed)| changed.0 < now - UNSETTLED_SECONDS)
}

impl<T> fmt::Debug for Watched<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watched").field("paths", &self.paths).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn changed_files_are_read_again() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let watched = Watched::new(vec![path.clone()], |contents| {
            String::from_utf8(contents[0].clone()).map_err(|error| error.to_string())
        });
        assert!(watched.current().is_err_and(|why| why.contains("file")), "it is missing");
        for text in ["one", "two", "six"] {
            fs::write(&path, text).expect("a file");
            assert_eq!(watched.current().as_deref().map(String::as_str), Ok(text));
        }
        // As Kubernetes replaces the files of a volume.
        fs::write(dir.path().join("next"), "new").expect("a file");
        symlink("next", dir.path().join("link")).expect("a link");
        fs::rename(dir.path().join("link"), &path).expect("a replaced file");
        assert_eq!(watched.current().as_deref().map(String::as_str), Ok("new"));
        fs::write(&path, [0xff]).expect("a file");
        assert!(watched.current().is_err());
        fs::remove_file(&path).expect("a removed file");
        assert_eq!(watched.last_good().as_deref().map(String::as_str), Some("new"));
    }
}

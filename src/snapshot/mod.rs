//! Commands for snapshot files: save one from a running cluster, show its content, and create a new
//! cluster from it.

mod etcd_dir;
mod restore;
mod rotation;
mod save;
mod source;
mod status;
mod verify;

use std::path::Path;

use crate::{
    config::check_path,
    error::Fatal,
    machine::{self, BackupError, Contents, Imported, ObsoleteRecords, Revisions},
    progress::Progress,
    storage::{
        bolt::{self, Reader},
        rocks::RocksEngine,
    },
};

pub use etcd_dir::{EtcdDir, Import};
pub use metastore_client::{Format, Report};
pub use restore::Restore;
pub use rotation::Rotation;
pub use save::Save;
pub use source::Source;
pub use status::Status;
pub use verify::Verify;

/// Refuses standard input, because a snapshot needs random access, and paths that only a shell
/// understands.
fn check_file(path: &Path) -> Result<(), Fatal> {
    if path == Path::new("-") && !path.exists() {
        return Err(Fatal::new(
            "a snapshot is read from a file, not from standard input",
            "write it to a file first, and name that",
        ));
    }
    check_path("the file", path)
}

/// Reads and validates a whole snapshot file.
fn contents(path: &Path) -> Result<(Reader, Contents), Fatal> {
    let failed = |error| failed("read", path, error);
    let reader = Reader::open(path).map_err(|error| failed(error.into()))?;
    let mut progress = Progress::records("checking", None);
    let contents = Contents::read(&reader, &mut |done| {
        progress.set(done);
        Ok(())
    });
    Ok((reader, contents.map_err(failed)?))
}

/// Fills an empty state database from a snapshot file, and shows the progress.
fn import(
    path: &Path,
    engine: &RocksEngine,
    reader: &Reader,
    contents: &Contents,
    revisions: Revisions,
    obsolete: ObsoleteRecords,
) -> Result<Imported, Fatal> {
    let mut progress = Progress::records("restoring", Some(contents.changes));
    let imported =
        machine::import_with_obsolete(engine, reader, contents, revisions, obsolete, &mut |done| {
            progress.set(done);
            Ok(())
        });
    imported.map_err(|error| failed("restore", path, error))
}

/// Returns the error for a snapshot file that cannot be used.
fn failed(action: &str, path: &Path, error: BackupError) -> Fatal {
    let what = format!("cannot {action} the snapshot {}: {error}", path.display());
    match error {
        BackupError::Database(fatal) => fatal,
        BackupError::File(bolt::Error::Io(..)) => {
            Fatal::new(what, "check the file, its permissions and the disk")
        }
        BackupError::File(_) => Fatal::new(what, "take another snapshot file"),
        BackupError::Unfit(_) | BackupError::Stopped(_) => {
            Fatal::new(what, "nothing was restored; take another snapshot file")
        }
    }
}

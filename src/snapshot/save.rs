//! Saves a snapshot of a running cluster to a file.

use std::{
    ffi::OsString,
    fs::File,
    io::{self, IsTerminal as _},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
};

use indicatif::HumanBytes;
use metastore_client::Client;
use serde_json::json;
use tempfile::{Builder, NamedTempFile};
use tokio::{runtime, signal::ctrl_c};

use super::{
    Progress, Report, Source, contents,
    source::{Download, Origin, Senders},
};
use crate::{
    config::check_path,
    error::Fatal,
    proto::etcdserverpb::SnapshotResponse,
    storage::{SnapshotWriter, rocks::sync_directory},
};

/// Options of a save.
#[derive(Debug, Clone)]
pub struct Save {
    /// File to write, which must not exist, or `-` for standard output.
    pub file: PathBuf,
    /// Cluster that sends the snapshot.
    pub source: Source,
}

impl Save {
    /// Saves a snapshot. The file appears only when it is complete, checked and durable. Until
    /// then, the content is in a file with the suffix `.part`.
    ///
    /// Standard output gets the snapshot as it arrives. The checksum follows only if it is correct,
    /// so that a restore refuses an incomplete snapshot.
    ///
    /// # Errors
    /// Fails if the file exists or cannot be written, if the member cannot be reached or does not
    /// create a snapshot, or if the received data are damaged.
    pub fn run(self) -> Result<Report, Fatal> {
        self.run_from(Senders::Any, &[])
    }

    /// Saves a snapshot that supersedes the `earlier` files, which are in order of time.
    pub(super) fn run_from(self, senders: Senders, earlier: &[PathBuf]) -> Result<Report, Fatal> {
        let client = self.source.client()?;
        if self.is_for_output() {
            let (origin, len) = receive_into(&client, senders, &output()?, "standard output")?;
            let size = HumanBytes(len);
            let text = format!("saved {size} {origin} to standard output; the checksum is right");
            return Ok(origin.added_to(Report { text, json: json!({"file": "-", "bytes": len}) }));
        }
        check_path("the file", &self.file)?;
        let part = self.part()?;
        let (origin, _) =
            receive_into(&client, senders, part.as_file(), &part.path().display().to_string())?;
        self.finish(part, &origin, earlier)
    }

    /// Returns whether the snapshot goes to standard output. The report must then go elsewhere.
    pub fn is_for_output(&self) -> bool {
        self.file == Path::new("-")
    }

    fn part(&self) -> Result<NamedTempFile, Fatal> {
        let exists = |path: &Path, remedy: &str| {
            Fatal::new(format!("the file {} exists already", path.display()), remedy)
        };
        let Some(name) = self.file.file_name() else {
            let what = format!("{} does not name a file", self.file.display());
            return Err(Fatal::new(what, "give the path of the snapshot file"));
        };
        if self.file.symlink_metadata().is_ok() {
            return Err(exists(&self.file, "name another file, or move it away"));
        }
        let mut name = OsString::from(name);
        name.push(".part");
        let part = Builder::new().prefix(&name).rand_bytes(0).tempfile_in(self.directory());
        part.map_err(|e| match e.kind() {
            io::ErrorKind::AlreadyExists => exists(
                &self.directory().join(&name),
                "delete it if no other command is saving a snapshot there",
            ),
            _ => self.unwritable(e),
        })
    }

    fn directory(&self) -> &Path {
        match self.file.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        }
    }

    /// Validates the received file, makes it durable and gives it its final name.
    fn finish(
        &self,
        part: NamedTempFile,
        origin: &Origin,
        earlier: &[PathBuf],
    ) -> Result<Report, Fatal> {
        let (_, contents) = contents(part.path())?;
        // With a quorum, a lower revision is the result of a restore.
        if !origin.is_confirmed {
            check_not_older(contents.revision(), origin, earlier)?;
        }
        let len = part.as_file().metadata().map_err(|e| self.unwritable(e))?.len();
        part.as_file().sync_all().map_err(|e| self.unwritable(e))?;
        part.persist_noclobber(&self.file).map_err(|e| self.unwritable(e.error))?;
        sync_directory(self.directory())?;
        let text = format!(
            "saved {} {origin} to {}: revision {}, {} records of keys, {} leases, hash {:08x}",
            HumanBytes(len),
            self.file.display(),
            contents.revision(),
            contents.changes,
            contents.leases,
            contents.hash,
        );
        let json = json!({
            "file": self.file.to_string_lossy(), "bytes": len, "revision": contents.revision(),
            "records": contents.changes, "leases": contents.leases, "hash": contents.hash,
        });
        Ok(origin.added_to(Report { text, json }))
    }

    fn unwritable(&self, cause: io::Error) -> Fatal {
        Fatal::new(
            format!("cannot write the snapshot {}: {cause}", self.file.display()),
            "check the directory, its permissions and the free space",
        )
    }
}

/// Refuses a revision below that of the newest readable file. A restore would take the new file in
/// its place, and `--keep` may delete it.
fn check_not_older(revision: u64, origin: &Origin, earlier: &[PathBuf]) -> Result<(), Fatal> {
    let revision_of = |file| contents(file).ok().map(|(_, contents)| contents.revision());
    match earlier.iter().rev().find_map(|file| Some((file, revision_of(file)?))) {
        Some((file, saved)) if revision < saved => Err(Fatal::new(
            format!(
                "{} has revision {saved}, but the member at {} has only {revision}, which no quorum \
                 confirms",
                file.display(),
                origin.endpoint
            ),
            "check `metastore status`, and that --endpoints names all members; to save these data \
             anyway, name a file instead of --dir",
        )),
        _ => Ok(()),
    }
}

/// Returns standard output as an unbuffered file, because a buffer could hide write errors.
fn output() -> Result<File, Fatal> {
    let output = io::stdout();
    if output.is_terminal() {
        return Err(Fatal::new(
            "a snapshot is binary and cannot be written to a terminal",
            "name a file, or send standard output to a file or a program",
        ));
    }
    let file = output.as_fd().try_clone_to_owned().map(File::from);
    file.map_err(|cause| {
        Fatal::new(format!("cannot write to standard output: {cause}"), "name a file")
    })
}

/// Receives a snapshot into an open file and returns its origin and length. `name` stands for the
/// file in error messages.
fn receive_into(
    client: &Client,
    senders: Senders,
    file: &File,
    name: &str,
) -> Result<(Origin, u64), Fatal> {
    // Needs a second thread: a slow pipe may block this one while the other answers the member's
    // keep-alive pings.
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(|e| {
        Fatal::new(format!("cannot start: {e}"), "raise the limits on threads of this user")
    })?;
    runtime.block_on(async {
        tokio::select! {
            received = receive(client, senders, file, name) => received,
            _ = ctrl_c() => Err(Fatal::new("interrupted", "nothing was saved; save again")),
        }
    })
}

/// Receives a snapshot into a file and verifies its checksum.
async fn receive(
    client: &Client,
    senders: Senders,
    file: &File,
    name: &str,
) -> Result<(Origin, u64), Fatal> {
    let Download { origin, first, mut rest } = Download::start(client, senders).await?;
    let member = &origin.endpoint;
    let mut output = SnapshotWriter::new(file);
    let lost = |cause: &dyn std::fmt::Display| {
        let what = format!("the snapshot from {member} was interrupted: {cause}");
        Fatal::new(what, "nothing was saved; save again, or ask another member with --endpoints")
    };
    let unwritable = |cause: io::Error| {
        let what = format!("cannot write to {name}: {cause}");
        Fatal::new(what, "nothing was saved; check the free space and save again")
    };
    let mut progress = None;
    let mut message = Some(first);
    while let Some(SnapshotResponse { blob, remaining_bytes, .. }) = message {
        output.take(&blob).map_err(unwritable)?;
        let total = output.received().saturating_add(remaining_bytes);
        let progress = progress.get_or_insert_with(|| Progress::bytes("saving", Some(total)));
        progress.set(output.received());
        message = rest.message().await.map_err(|status| lost(&status.message()))?;
    }
    drop(progress);
    let received = output.received();
    if !output.is_right() {
        return Err(lost(&format!("the checksum of the {received} bytes received is wrong")));
    }
    output.finish().map_err(unwritable)?;
    Ok((origin, received))
}

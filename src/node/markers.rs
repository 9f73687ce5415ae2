//! Small files in the data directory with facts that hold for this member alone, and so have no
//! place in the replicated state.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use crate::{
    error::Fatal,
    storage::{directory, own_files, rocks::sync_directory},
};

/// Name of a file that is written atomically and durably.
#[derive(Debug, Clone, Copy)]
pub(super) struct Marker(&'static str);

impl Marker {
    /// The member's id in hexadecimal, because neither the flags nor the path contain it.
    pub const MEMBER_ID: Self = Self(own_files::MEMBER_ID);
    /// The id in hexadecimal that the cluster has assigned, in place of that of the flags.
    pub const ASSIGNED_ID: Self = Self("assigned-id");
    /// Description of damage, from the start that found it to the next one.
    pub const DAMAGED: Self = Self("damaged");
    /// Incarnations of the members; see [`Lineage`](crate::lifecycle::Lineage).
    pub const LINEAGE: Self = Self("lineage");
    /// The same for data that are set aside, whose own file may be missing or damaged.
    pub const COPY_LINEAGE: Self = Self("replaced-lineage");
    /// Exists in such data once their deletion has begun, which destroys the proof that allows it.
    pub const COPY_DELETING: Self = Self("replaced-deleting");
    /// Ids and URLs of members that the state does not list.
    pub const CONTACTS: Self = Self("contacts");
    /// Peer URLs beside the listed ones; see [`KnownUrls`](crate::transport::KnownUrls).
    pub const REACHED_URLS: Self = Self("reached-urls");
    /// This member's peer URL as its flags named it last. Earlier versions expect no line end.
    pub const LISTED_URL: Self = Self(own_files::LISTED_URL);
    /// Place in etcd's log at which this member was imported.
    pub const IMPORTED_FROM: Self = Self(own_files::IMPORTED_FROM);
    /// Exists once the member knows of its removal, which its own log may lack.
    pub const REMOVED: Self = Self("removed");
    /// Exists once the member knows that its side was founded by accident.
    pub const FOUNDED_TWICE: Self = Self("founded-twice");
    /// Exists once the member knows that another one was forced. Holds that fork in hexadecimal.
    pub const SUPERSEDED: Self = Self("superseded");
    /// Exists while `--force-new-cluster` changes the log.
    pub const FORCING: Self = Self("forcing");

    pub fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.0)
    }

    /// Returns the text, or `None` if the file does not exist.
    pub fn read(self, dir: &Path) -> Result<Option<String>, Fatal> {
        // Bytes that are no text are damage, which the parsers report.
        Ok(self.read_bytes(dir)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Returns the content, or `None` if the file does not exist.
    pub fn read_bytes(self, dir: &Path) -> Result<Option<Vec<u8>>, Fatal> {
        match fs::read(self.path(dir)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(self.failure("read", dir, &cause)),
        }
    }

    /// Returns the parsed text. A missing file counts as an empty one.
    pub fn parse<T>(self, dir: &Path, parse: fn(&str) -> Option<T>) -> Result<T, Fatal> {
        let parsed = parse(&self.read(dir)?.unwrap_or_default());
        parsed.ok_or_else(|| Fatal::corrupt(format!("{} is damaged", self.path(dir).display())))
    }

    /// Returns the hexadecimal id in the file, if that exists.
    pub fn read_id(self, dir: &Path) -> Result<Option<u64>, Fatal> {
        let Some(text) = self.read(dir)? else { return Ok(None) };
        match u64::from_str_radix(text.trim(), 16) {
            Ok(id) if id != 0 => Ok(Some(id)),
            _ => Err(Fatal::corrupt(format!("{} holds no member id", self.path(dir).display()))),
        }
    }

    /// Replaces the content by a line.
    pub fn write(self, dir: &Path, line: &str) -> Result<(), Fatal> {
        self.replace(dir, format!("{line}\n"))
    }

    /// Replaces the content by exactly these bytes.
    pub fn replace(self, dir: &Path, content: impl AsRef<[u8]>) -> Result<(), Fatal> {
        // A fixed name, so that the next write reuses the file that a crash has left.
        let next = self.path(dir).with_extension("next");
        let written = fs::File::create(&next).and_then(|mut file| {
            file.write_all(content.as_ref())?;
            file.sync_all()?;
            fs::rename(&next, self.path(dir))
        });
        written.map_err(|cause| self.failure("write", dir, &cause))?;
        sync_directory(dir)
    }

    pub fn delete(self, dir: &Path) -> Result<(), Fatal> {
        fs::remove_file(self.path(dir)).map_err(|cause| self.failure("delete", dir, &cause))?;
        sync_directory(dir)
    }

    fn failure(self, action: &str, dir: &Path, cause: &io::Error) -> Fatal {
        directory::fatal(action, &self.path(dir), &cause.to_string())
    }
}

//! Shows the content of a snapshot file.

use std::path::PathBuf;

use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::{Report, check_file, contents, failed};
use crate::{
    error::Fatal,
    machine::Contents,
    storage::bolt::{Trailer, trailing_sha256},
};

/// Options of `snapshot status`.
#[derive(Debug, Clone)]
pub struct Status {
    /// Snapshot file.
    pub file: PathBuf,
}

impl Status {
    /// Reads and validates the whole file. Hash, revision, number of keys and size are the same as
    /// in etcd's tools.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is damaged.
    pub fn run(self) -> Result<Report, Fatal> {
        check_file(&self.file)?;
        let trailer = trailing_sha256(&self.file)
            .map_err(|error| failed("read", &self.file, error.into()))?;
        if trailer == Trailer::Wrong {
            return Err(Fatal::new(
                format!("the checksum of the snapshot {} is wrong", self.file.display()),
                "it was changed after it was saved: take another snapshot file",
            ));
        }
        let (_, contents) = contents(&self.file)?;
        Ok(Report { text: to_text(&contents, trailer), json: to_json(&contents, trailer) })
    }
}

/// Returns an object with the same names as in etcd's tools.
fn to_json(contents: &Contents, trailer: Trailer) -> Value {
    let mut status = json!({
        "hash": contents.hash,
        "revision": contents.revision(),
        "compactRevision": contents.compacted,
        "totalKey": contents.records,
        "totalSize": contents.size_bytes,
        "leases": contents.leases,
        "sha256": trailer == Trailer::Right,
    });
    if let Some(version) = &contents.version {
        status["version"] = json!(version);
    }
    status
}

fn to_text(contents: &Contents, trailer: Trailer) -> String {
    let compacted = match contents.compacted {
        0 => "never".to_owned(),
        revision => format!("revision {revision}"),
    };
    let checksum = match trailer {
        Trailer::Right => "right",
        _ => "none (the file was not saved over the API)",
    };
    let mut lines = vec![
        format!("hash        {:08x}", contents.hash),
        format!("revision    {}", contents.revision()),
        format!("compacted   {compacted}"),
        format!("total keys  {}", contents.records),
        format!("total size  {} ({} bytes)", HumanBytes(contents.size_bytes), contents.size_bytes),
        format!("leases      {}", contents.leases),
        format!("checksum    {checksum}"),
    ];
    lines.extend(contents.version.iter().map(|version| format!("version     {version}")));
    lines.join("\n")
}

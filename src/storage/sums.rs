//! Checksums of a directory's files, stored beside them in the format of `sha256sum`. After a crash
//! they prove that a directory was received completely.

use std::{
    fmt::Write as _,
    fs::{self, File},
    io::{self, ErrorKind, Read as _},
    path::Path,
};

use aws_lc_rs::digest::{Context, SHA256};

use crate::{error::Fatal, storage::rocks::sync_directory};

/// Name of the checksum file. `sha256sum -c` can read it, too.
pub const SUMS: &str = "SHA256SUMS";

/// Size of the read buffer in bytes.
const BUFFER_BYTES: usize = 1 << 20;

/// Bytes of a SHA-256.
const HASH_BYTES: usize = 32;

/// SHA-256 of a file. On processors without SHA instructions, AWS-LC uses vector instructions,
/// which the crate `sha2` does not. There the hashes are most of the work of a transfer.
pub(crate) struct FileHasher(Context);

impl FileHasher {
    pub fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn finish(self) -> [u8; HASH_BYTES] {
        let mut hash = [0; HASH_BYTES];
        hash.copy_from_slice(self.0.finish().as_ref());
        hash
    }
}

/// Writes the checksums of the files of `dir`, and syncs the checksum file. The caller must sync
/// the directory.
///
/// # Errors
/// When the disk refuses the write.
pub fn store_sums<'a>(
    dir: &Path,
    files: impl IntoIterator<Item = (&'a str, [u8; HASH_BYTES])>,
) -> io::Result<()> {
    let mut text = String::new();
    for (name, hash) in files {
        text.push_str(&hex(&hash));
        // The second space marks a text file, which is the same as a binary one here.
        let _infallible = writeln!(text, "  {name}");
    }
    let path = dir.join(SUMS);
    fs::write(&path, text)?;
    File::open(path)?.sync_all()
}

/// Reads every file listed in the checksum file of `dir`, and compares its hash. Does nothing if
/// there is no checksum file. Takes as long as reading all files.
///
/// # Errors
/// When a file has changed, is missing, or cannot be read.
pub fn verify_sums(dir: &Path) -> Result<(), Fatal> {
    let text = match fs::read_to_string(dir.join(SUMS)) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        Err(e) if e.kind() == ErrorKind::InvalidData => return Err(damaged(dir, SUMS)),
        read => read.map_err(|e| unreadable(&dir.join(SUMS), e))?,
    };
    for line in text.lines() {
        let (hash, name) = line.split_once("  ").ok_or_else(|| damaged(dir, SUMS))?;
        let path = dir.join(name);
        let found = match File::open(&path) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Err(damaged(dir, name)),
            opened => opened.and_then(hash_of).map_err(|e| unreadable(&path, e))?,
        };
        if hex(&found) != hash {
            return Err(damaged(dir, name));
        }
    }
    Ok(())
}

/// Deletes the checksum file of `dir` durably. From then on the files may change.
///
/// # Errors
/// When the disk refuses it.
pub fn drop_sums(dir: &Path) -> Result<(), Fatal> {
    match fs::remove_file(dir.join(SUMS)) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        Err(e) => Err(Fatal::storage(format!("delete {}", dir.join(SUMS).display()), e)),
        Ok(()) => sync_directory(dir),
    }
}

/// Reads a file, and returns its SHA-256.
pub(crate) fn hash_of(mut file: File) -> io::Result<[u8; HASH_BYTES]> {
    let mut hash = FileHasher::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash.finish()),
            read => hash.update(&buffer[..read]),
        }
    }
}

/// Returns a hash in hexadecimal digits.
pub(crate) fn hex(hash: &[u8]) -> String {
    hash.iter().fold(String::with_capacity(2 * hash.len()), |mut text, byte| {
        let _infallible = write!(text, "{byte:02x}");
        text
    })
}

fn unreadable(path: &Path, cause: io::Error) -> Fatal {
    Fatal::storage(format!("read {}", path.display()), cause)
}

fn damaged(dir: &Path, name: &str) -> Fatal {
    Fatal::corrupt(format!(
        "{name} in {} differs from the file that was received with the snapshot",
        dir.display()
    ))
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    fn directory() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let files = [("1.sst", "one"), ("CURRENT", "two")];
        for (name, content) in files {
            fs::write(dir.path().join(name), content).unwrap();
        }
        let sums = files.map(|(name, content)| (name, Sha256::digest(content).into()));
        store_sums(dir.path(), sums).unwrap();
        dir
    }

    #[test]
    fn unchanged_files_pass_verification() {
        let dir = directory();
        verify_sums(dir.path()).unwrap();
        // Files added later are not checked.
        fs::write(dir.path().join("LOG"), "more").unwrap();
        verify_sums(dir.path()).unwrap();
    }

    #[test]
    fn the_sums_are_what_sha256sum_writes() {
        let text = fs::read_to_string(directory().path().join(SUMS)).unwrap();
        let one = "7692c3ad3540bb803c020b3aee66cd8887123234ea0c6e7143c0add73ff431ed";
        assert_eq!(text.lines().next(), Some(format!("{one}  1.sst").as_str()));
    }

    #[test]
    fn damage_is_found_and_named() {
        let change = |name: &'static str, content: Option<&[u8]>| {
            let dir = directory();
            let path = dir.path().join(name);
            match content {
                Some(content) => fs::write(path, content).unwrap(),
                None => fs::remove_file(path).unwrap(),
            }
            (name, verify_sums(dir.path()).unwrap_err().what)
        };
        for (name, what) in [
            change("1.sst", Some(b"onf")),
            change("1.sst", Some(b"")),
            change("CURRENT", None),
            change(SUMS, Some(b"nonsense")),
            change(SUMS, Some(b"\xff\xfe")),
        ] {
            assert!(what.starts_with(&format!("{name} in ")), "{what}");
        }
    }

    #[test]
    fn files_without_checksums_are_not_verified() {
        let dir = directory();
        drop_sums(dir.path()).unwrap();
        drop_sums(dir.path()).unwrap();
        fs::write(dir.path().join("CURRENT"), "changed").unwrap();
        verify_sums(dir.path()).unwrap();
    }
}

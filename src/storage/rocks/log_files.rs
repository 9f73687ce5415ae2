//! Checks of RocksDB's log files, for the bytes that its own reader handles wrongly.
//!
//! Write-ahead logs (WAL) and the manifest share one format. RocksDB 11.8 stops at most damage in
//! them, and the watermark then tells whether synced writes are missing. This module finds the four
//! exceptions before RocksDB opens a database (`Reader::ReadPhysicalRecord` in `db/log_reader.cc`):
//!
//! | bytes | RocksDB | here |
//! |---|---|---|
//! | a header of a recyclable type in a file that is not recycled | reads it again for ever, before it looks at the checksum | refused as damage |
//! | a record without a log number in a recycled WAL | replays it | cut off |
//! | a header of zeros, and a new record at the start of a later block | skips to that record without an error | turned into a header at which RocksDB stops |
//! | a damaged length that reaches beyond the manifest | takes it for a torn write, and deletes the tables of all later edits | refused as damage |
//!
//! Earlier versions of metastore recycled WAL files. After the last record, such a file still
//! contains bytes of its former use. A client's value among them can have the form of a record, and
//! a crash can leave the log's end right before one. New files are not recycled, because no check
//! can distinguish their own records from forged ones.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{FlockOperation, fcntl_lock};

use super::directory::{fatal, logs};
use crate::error::Fatal;

/// Bytes of a log block. A record always begins at the start of a block (`db/log_format.h`).
const BLOCK_BYTES: usize = 32 << 10;

/// Bytes before the content of a record: checksum, length and type.
const HEADER_BYTES: usize = 7;

/// Bytes of the log number, which follows the header in records of a recyclable type.
const NUMBER_BYTES: usize = 4;

/// Record types that begin a write: a whole one, and its first fragment.
const BEGINNING_TYPES: [u8; 2] = [1, 2];

/// Record types that end a write: a whole one, and its last fragment.
const ENDING_TYPES: [u8; 2] = [1, 4];

/// Header of an empty record with a wrong checksum.
const INVALID_HEADER: [u8; HEADER_BYTES] = [0, 0, 0, 0, 0, 0, 1];

/// Makes the log files in a directory safe for RocksDB to read, and keeps all their own records.
///
/// # Errors
/// When a file has damage that RocksDB cannot get past, when it cannot be read or written, or when
/// another process has the database open.
pub(crate) fn prepare(dir: &Path) -> Result<(), Fatal> {
    check_manifest(dir)?;
    check_manifest_lengths(dir)?;
    for (number, path) in logs(dir) {
        if !check(&path, number)?.is_safe() {
            repair(dir, &path, number)?;
            // The first scan has not seen what follows a hole.
            check(&path, number)?;
        }
    }
    Ok(())
}

/// Makes RocksDB stop at the last record of a log that follows from those before it.
fn repair(dir: &Path, path: &Path, number: u64) -> Result<(), Fatal> {
    // Takes the same lock as RocksDB (`LockOrUnlock` in `env/fs_posix.cc`), because its owner
    // still writes to the log. Closing the file releases the lock, so it is taken only if needed.
    let lock = File::options().write(true).create(true).truncate(false).open(dir.join("LOCK"));
    let lock = lock.map_err(|cause| fatal("open", dir, &cause.to_string()))?;
    fcntl_lock(&lock, FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| fatal("open", dir, "While lock file"))?;
    let verdict = check(path, number)?;
    let write = |log: File| {
        match verdict {
            Verdict::ForeignAt(offset) => log.set_len(offset)?,
            Verdict::HoleAt(offset) => log.write_all_at(&INVALID_HEADER, offset)?,
            _ => {}
        }
        log.sync_all()
    };
    let written = File::options().write(true).open(path).and_then(write);
    written.map_err(|cause| fatal("repair", path, &cause.to_string()))
}

/// Returns whether RocksDB can safely read the log files in a directory without [`prepare`].
pub(super) fn are_readable(dir: &Path) -> bool {
    check_manifest(dir).is_ok()
        && logs(dir).all(|(number, path)| check(&path, number).is_ok_and(Verdict::is_safe))
}

/// Checks that RocksDB gets to the end of the manifest in a directory.
///
/// # Errors
/// When the manifest has damage that RocksDB cannot get past, or cannot be read.
pub(super) fn check_manifest(dir: &Path) -> Result<(), Fatal> {
    manifest(dir)?.map_or(Ok(()), |(number, path)| check(&path, number).map(drop))
}

/// Like [`check_manifest`], and checks that all records are intact. RocksDB takes a length that reaches
/// beyond the file for a torn write, and opens an earlier state without an error. A checkpoint has no
/// torn write: it copies the manifest up to the last finished edit (`DBImpl::GetLiveFilesStorageInfo`).
///
/// # Errors
/// When the manifest is damaged or cannot be read.
pub(super) fn check_checkpoint_manifest(dir: &Path) -> Result<(), Fatal> {
    let Some((number, path)) = manifest(dir)? else { return Ok(()) };
    check_regular(&path)?;
    match File::open(&path).and_then(|file| manifest_end(file, number)) {
        Ok(ManifestEnd::Whole) => Ok(()),
        Ok(_) => Err(damaged_record(&path)),
        Err(cause) => Err(fatal("open", &path, &cause.to_string())),
    }
}

/// Refuses an unreadable end of the manifest that surely is no torn write.
fn check_manifest_lengths(dir: &Path) -> Result<(), Fatal> {
    let Some((number, path)) = manifest(dir)? else { return Ok(()) };
    match File::open(&path).and_then(|file| manifest_end(file, number)) {
        Ok(ManifestEnd::Whole | ManifestEnd::Torn) => Ok(()),
        Ok(ManifestEnd::Damaged) => Err(damaged_record(&path)),
        // RocksDB reports that, or the process that has replaced the file.
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(cause) => Err(fatal("read", &path, &cause.to_string())),
    }
}

fn damaged_record(path: &Path) -> Fatal {
    Fatal::corrupt(format!("{} has a damaged record", path.display()))
}

/// Bytes that follow the intact records of a manifest.
enum ManifestEnd {
    /// There are none.
    Whole,
    /// They may be a write that a crash has interrupted.
    Torn,
    /// They are a record that was written whole.
    Damaged,
}

/// Reads a manifest up to its first record that is not intact.
fn manifest_end(mut file: impl Read, number: u64) -> io::Result<ManifestEnd> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut is_edit_open = false;
    while file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
        let mut rest = &block[..];
        while let Some(&kind) = rest.get(HEADER_BYTES - 1) {
            match record(rest, number) {
                _ if is_numbered(kind) => return Ok(ManifestEnd::Damaged),
                Found::Record(bytes) => rest = &rest[bytes..],
                Found::Invalid if is_whole_at_any_length(rest) => return Ok(ManifestEnd::Damaged),
                _ => return Ok(ManifestEnd::Torn),
            }
            is_edit_open = !ENDING_TYPES.contains(&kind);
        }
        // Only a full block ends in padding.
        is_edit_open |= !rest.is_empty() && block.len() < BLOCK_BYTES;
        block.clear();
    }
    Ok(if is_edit_open { ManifestEnd::Torn } else { ManifestEnd::Whole })
}

/// Returns whether the checksum of the record at the start of `rest` fits some length. The checksum
/// covers the type and the content, but not the length.
fn is_whole_at_any_length(rest: &[u8]) -> bool {
    let mut checksum = 0;
    rest.iter().skip(HEADER_BYTES - 1).any(|byte| {
        checksum = crc32c::crc32c_append(checksum, &[*byte]);
        rest.starts_with(&masked(checksum).to_le_bytes())
    })
}

/// Returns the number and the path of the manifest in a directory.
pub(super) fn manifest(dir: &Path) -> Result<Option<(u64, PathBuf)>, Fatal> {
    let path = dir.join("CURRENT");
    check_regular(&path)?;
    // A new database has no such file, and RocksDB reports one that names no manifest.
    let current = fs::read_to_string(path).unwrap_or_default();
    let name = current.trim_end();
    let number = name.strip_prefix("MANIFEST-").and_then(|number| number.parse().ok());
    Ok(number.map(|number| (number, dir.join(name))))
}

/// Refuses anything but a regular file or a missing one. Opening a pipe would wait for a writer.
fn check_regular(path: &Path) -> Result<(), Fatal> {
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(fatal("read", path, "it is not a regular file"));
    }
    Ok(())
}

/// Scans a file, and refuses damage that RocksDB cannot get past.
fn check(path: &Path, number: u64) -> Result<Verdict, Fatal> {
    check_regular(path)?;
    match File::open(path).and_then(|file| scan(file, number)) {
        Ok(Verdict::DamagedAt(offset)) => Err(Fatal::corrupt(format!(
            "the record at byte {offset} of {} has an invalid type",
            path.display()
        ))),
        Ok(verdict) => Ok(verdict),
        // Another process is using the database, and has deleted the file.
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(Verdict::Readable),
        Err(cause) => Err(fatal("read", path, &cause.to_string())),
    }
}

/// Result of a scan of one file.
#[derive(Clone, Copy)]
enum Verdict {
    /// RocksDB reads the file correctly, up to its end or to bytes that are no intact record.
    Readable,
    /// RocksDB would replay bytes from the former use of a recycled file, which begin at this offset.
    ForeignAt(u64),
    /// RocksDB would skip the zeros at this offset, and replay later records.
    HoleAt(u64),
    /// RocksDB may never get past the record at this offset.
    DamagedAt(u64),
}

impl Verdict {
    fn is_safe(self) -> bool {
        matches!(self, Self::Readable)
    }
}

/// Follows RocksDB's reader through a file.
fn scan(mut file: impl Read, number: u64) -> io::Result<Verdict> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    // The first record tells whether the file is recycled.
    let mut first_type = None;
    // Offset of the zeros before the present record, if there are any.
    let mut zeros = None;
    // RocksDB replays nothing after damage, but it does read on at the next block.
    let mut is_replayed = true;
    for begin in (0..).step_by(BLOCK_BYTES) {
        block.clear();
        file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        let mut at = 0;
        while let Some(&kind) = block.get(at + HEADER_BYTES - 1) {
            let offset = begin + at as u64;
            first_type = first_type.or(Some(kind).filter(|kind| *kind != 0));
            let is_recycled = first_type.is_some_and(is_numbered);
            if is_numbered(kind) && !is_recycled {
                return Ok(Verdict::DamagedAt(offset));
            }
            match record(&block[at..], number) {
                Found::Record(bytes) => at += bytes,
                Found::Padding => break,
                Found::Zeros => {
                    zeros.get_or_insert(offset);
                    break;
                }
                Found::Invalid if is_recycled => return Ok(Verdict::Readable),
                Found::Invalid => {
                    is_replayed = false;
                    break;
                }
            }
            if is_recycled && !is_numbered(kind) {
                return Ok(Verdict::ForeignAt(offset));
            }
            match zeros.take() {
                Some(end) if is_replayed && BEGINNING_TYPES.contains(&kind) => {
                    return Ok(Verdict::HoleAt(end));
                }
                // RocksDB reports a fragment that lacks its beginning.
                Some(_) => is_replayed = false,
                None => {}
            }
        }
        if block.len() < BLOCK_BYTES {
            break;
        }
    }
    Ok(Verdict::Readable)
}

/// How RocksDB interprets the bytes at which it expects the next record.
enum Found {
    /// An intact record, with its size in bytes.
    Record(usize),
    /// The rest of the block is too short for a header.
    Padding,
    /// Space that was reserved and never written, or whose content is lost.
    Zeros,
    /// Damage, or a record of another log.
    Invalid,
}

/// Returns whether a record type is recyclable: its records carry the number of their log.
fn is_numbered(kind: u8) -> bool {
    matches!(kind, 5..=8 | 11 | 131)
}

/// Parses the record at the start of `rest`, the remainder of a block. Checks its fields in the
/// same order as `ReadPhysicalRecord`.
fn record(rest: &[u8], number: u64) -> Found {
    let Some((&[c0, c1, c2, c3, l0, l1, kind], content)) = rest.split_first_chunk() else {
        return Found::Padding;
    };
    let length = usize::from(u16::from_le_bytes([l0, l1]));
    let bytes = HEADER_BYTES + if is_numbered(kind) { NUMBER_BYTES } else { 0 } + length;
    if is_numbered(kind) {
        let Some((own, _)) = content.split_first_chunk() else { return Found::Padding };
        // The record stores only the lower half of the log number.
        if bytes > rest.len() || u32::from_le_bytes(*own) != number as u32 {
            return Found::Invalid;
        }
    }
    if bytes > rest.len() {
        return Found::Invalid;
    }
    if kind == 0 && length == 0 {
        return Found::Zeros;
    }
    if masked(crc32c::crc32c(&rest[HEADER_BYTES - 1..bytes]))
        != u32::from_le_bytes([c0, c1, c2, c3])
    {
        return Found::Invalid;
    }
    Found::Record(bytes)
}

/// Returns a checksum in the masked form that RocksDB stores (`util/crc32c.h`).
pub(super) fn masked(checksum: u32) -> u32 {
    checksum.rotate_right(15).wrapping_add(0xa282_ead8)
}

//! Names of the objects. Numbers have a fixed width, so that names sort like them.
//!
//! ```text
//! {cluster ID}-{first time}/{time}-{nonce}/                        a span
//!     log/{first index}                                            a segment
//!     bases/{index}                                                the list of a base's files
//!     files/{index of a base}-{nonce}-{chunk}-{file}               a chunk of a file
//!     hashes/{index}                                               the hash of the state
//! ```

use crate::proto::BaseFile;

/// Folders of a span.
pub(super) const LOG: &str = "log";
pub(super) const BASES: &str = "bases";
pub(super) const FILES: &str = "files";
pub(super) const HASHES: &str = "hashes";

/// Digits of an index.
const INDEX_DIGITS: usize = 20;

/// Returns the folder of a cluster. The ID alone would not do: with etcd's command line, a cluster
/// that is founded again or restored has its former ID.
pub(super) fn cluster_folder(cluster_id: u64, first_time_ms: u64) -> String {
    format!("{cluster_id:016x}-{first_time_ms:013}")
}

/// Returns the ID in a name that [`cluster_folder`] has returned.
pub(super) fn cluster_id(folder: &str) -> Option<u64> {
    let (id, _) =
        folder.split_once('-').filter(|(id, time)| is_hex(id, 16) && is_decimal(time, 13))?;
    u64::from_str_radix(id, 16).ok()
}

/// Returns the ID of a span that begins at this time.
pub(super) fn span_id(time_ms: u64, nonce: u32) -> String {
    format!("{time_ms:013}-{nonce:08x}")
}

/// Returns the time in a name that [`span_id`] has returned.
pub(super) fn span_time(id: &str) -> u64 {
    id.split_once('-').and_then(|(time, _)| time.parse().ok()).unwrap_or_default()
}

pub(super) fn is_span_id(name: &str) -> bool {
    name.split_once('-').is_some_and(|(time, nonce)| is_decimal(time, 13) && is_hex(nonce, 8))
}

/// Returns the name of a segment, a base or a hash within its folder.
pub(super) fn numbered(index: u64) -> String {
    format!("{index:0INDEX_DIGITS$}")
}

/// Returns the whole name of a segment, a base or a hash.
pub(super) fn of_index(span: &str, folder: &str, index: u64) -> String {
    format!("{span}/{folder}/{}", numbered(index))
}

/// Returns the index in a name that [`numbered`] has returned.
pub(super) fn index(name: &str) -> Option<u64> {
    name.parse().ok().filter(|_| is_decimal(name, INDEX_DIGITS))
}

/// Returns the names of a file's chunks within their folder.
pub(super) fn chunks(file: &BaseFile, chunk_bytes: u64) -> impl Iterator<Item = String> {
    let BaseFile { name, size, uploaded_by, nonce } = file;
    (0..size.div_ceil(chunk_bytes))
        .map(move |chunk| format!("{}-{nonce:08x}-{chunk:06}-{name}", numbered(*uploaded_by)))
}

/// Returns the index of the base that has uploaded a chunk.
pub(super) fn uploader(chunk: &str) -> Option<u64> {
    let [base, nonce, number, file] = chunk.splitn(4, '-').collect::<Vec<_>>()[..] else {
        return None;
    };
    // Only the numbered files of a database have an extension. `CURRENT.bak` is somebody's copy.
    let is_copy = file.rsplit_once('.').is_some_and(|(stem, _)| !is_decimal(stem, 1));
    let is_chunk = is_hex(nonce, 8) && is_decimal(number, 6) && is_file_name(file) && !is_copy;
    index(base).filter(|_| is_chunk)
}

/// Returns whether a name can be that of a database's file, and so leads out of no directory.
pub(super) fn is_file_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

fn is_decimal(text: &str, digits: usize) -> bool {
    text.len() >= digits && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_names_are_recognized() {
        let file = BaseFile { name: "MANIFEST-000005".into(), size: 9, uploaded_by: 7, nonce: 1 };
        let chunks: Vec<_> = chunks(&file, 4).collect();
        assert_eq!(chunks.iter().map(|name| uploader(name)).collect::<Vec<_>>(), [Some(7); 3]);
        let chunk_of = |file: &str| format!("{}-00000001-000000-{file}", numbered(7));
        assert_eq!(uploader(&chunk_of("000034.sst")), Some(7));
        for copy in ["000034.sst.bak", "CURRENT.old"] {
            assert_eq!(uploader(&chunk_of(copy)), None, "{copy}");
        }
        assert_eq!(index(&numbered(u64::MAX)), Some(u64::MAX));
        assert!(cluster_id(&cluster_folder(1, 2)) == Some(1) && is_span_id(&span_id(1, 2)));
        for name in ["", "7", "2026-01-31", "notes.txt", &format!("{}.bak", numbered(7))] {
            assert_eq!((index(name), uploader(name)), (None, None), "{name}");
            assert!(cluster_id(name).is_none() && !is_span_id(name), "{name}");
        }
        assert!(!["", "..", "../x", "a/b", "/a"].into_iter().any(is_file_name));
    }
}

//! Lists the folders of an archive in a directory.
//!
//! `object_store` fails a whole listing for one name that is not UTF-8 or has a control character
//! (`local.rs`: `filesystem_to_path`). Somebody's `Icon\r` would then stop the back-up and its restore.

use std::{
    fs::{self, Metadata},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use tokio::task::spawn_blocking;

use crate::archive::Listed;

/// Returns the files in a folder whose names sort behind `after`.
pub(super) async fn files(folder: PathBuf, after: String) -> io::Result<Vec<Listed>> {
    let is_wanted = move |name: &str| name > after.as_str() && !is_staged(name);
    let entries = spawn_blocking(move || entries(&folder, is_wanted)).await??;
    let files = entries.into_iter().filter_map(|(name, metadata)| match metadata {
        Some(metadata) => metadata.is_file().then_some(Listed { name, size: metadata.len() }),
        None => Some(Listed { name, size: 0 }),
    });
    Ok(files.collect())
}

/// Returns the names of the folders in a folder.
pub(super) async fn folders(folder: PathBuf) -> io::Result<Vec<String>> {
    let entries = spawn_blocking(move || entries(&folder, |_| true)).await??;
    let folders =
        entries.into_iter().filter(|(_, metadata)| metadata.as_ref().is_none_or(Metadata::is_dir));
    Ok(folders.map(|(name, _)| name).collect())
}

/// Returns whether `object_store` is still writing a file: its name then ends in `#` and a number.
fn is_staged(name: &str) -> bool {
    let number = name.split_once('#').map_or("", |(_, number)| number);
    !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the wanted entries of a folder, and follows links. A missing folder is empty, as in a bucket.
///
/// A link that cannot be followed has no metadata, and passes for a file and for a folder. If its name is
/// one of the archive, reading it then fails, or finds the object missing. Any other name stops nothing.
fn entries(
    folder: &Path,
    is_wanted: impl Fn(&str) -> bool,
) -> io::Result<Vec<(String, Option<Metadata>)>> {
    let listing = match fs::read_dir(folder) {
        Err(cause) if cause.kind() == ErrorKind::NotFound => {
            // A link to a volume that is not mounted must not pass for a shorter back-up.
            return match folder.ancestors().find(|path| path.is_symlink() && !path.exists()) {
                Some(link) => {
                    Err(io::Error::other(format!("the link {} leads nowhere", link.display())))
                }
                None => Ok(Vec::new()),
            };
        }
        listing => listing?,
    };
    let mut entries = Vec::new();
    for entry in listing {
        let entry = entry?;
        // No object has a name that this changes, so such a file is only ever reported as foreign.
        let name = entry.file_name().to_string_lossy().into_owned();
        if !is_wanted(&name) {
            continue;
        }
        match fs::metadata(entry.path()) {
            Ok(metadata) => entries.push((name, Some(metadata))),
            Err(_) if entry.path().is_symlink() => entries.push((name, None)),
            // The leader has pruned the file meanwhile.
            Err(cause) if cause.kind() == ErrorKind::NotFound => {}
            Err(cause) => return Err(cause),
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    #[tokio::test]
    async fn a_listing_has_only_finished_files_behind_its_offset() {
        let dir = TempDir::new().unwrap();
        for name in ["1", "2", "3#1"] {
            fs::write(dir.path().join(name), "body").unwrap();
        }
        fs::create_dir(dir.path().join("4")).unwrap();

        let listed = files(dir.path().to_owned(), "1".to_owned()).await.unwrap();
        assert_eq!(listed, [Listed { name: "2".to_owned(), size: 4 }]);
        assert_eq!(folders(dir.path().to_owned()).await.unwrap(), ["4"]);
        assert!(folders(dir.path().join("missing")).await.unwrap().is_empty());
        // A store that cannot be read must not pass for an empty one.
        assert!(folders(dir.path().join("1")).await.is_err());
    }

    #[tokio::test]
    async fn a_link_that_leads_nowhere_is_no_empty_folder() {
        let dir = TempDir::new().unwrap();
        symlink("unmounted", dir.path().join("span")).unwrap();

        assert_eq!(folders(dir.path().to_owned()).await.unwrap(), ["span"]);
        for folder in ["span", "span/log"] {
            let failure = files(dir.path().join(folder), String::new()).await.unwrap_err();
            assert!(failure.to_string().contains("span leads nowhere"), "{failure}");
        }
    }
}

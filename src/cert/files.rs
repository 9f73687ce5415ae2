//! PEM files of a certificate and its key.

use std::{
    fmt, fs,
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use tempfile::{Builder, NamedTempFile};

use crate::{config::check_path, error::Fatal};

/// Permissions of new files. They are created with these, so that nobody else can read a key at any
/// time.
const MODE: u32 = 0o600;

/// Permissions of the directory.
const DIR_MODE: u32 = 0o700;

/// Extended attribute in which Linux keeps an access control list, and the maximum size of one.
const ACCESS_LIST: &str = "system.posix_acl_access";
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// Files of a certificate and its key.
#[derive(Debug, Clone)]
pub struct PemPair {
    /// File of the certificate.
    pub certificate: PathBuf,
    /// File of the key.
    pub key: PathBuf,
}

impl PemPair {
    /// Returns the files of the CA.
    pub fn of_ca(dir: &Path) -> Self {
        Self::named(dir, "ca")
    }

    /// Returns the files with this name, which has no extension.
    pub fn named(dir: &Path, stem: &str) -> Self {
        let file = |extension| dir.join(format!("{stem}.{extension}"));
        Self { certificate: file("crt"), key: file("key") }
    }

    /// Fails if one of the files exists.
    pub fn refuse_existing(&self) -> Result<(), Fatal> {
        match [&self.certificate, &self.key].iter().find(|file| file.symlink_metadata().is_ok()) {
            Some(file) => Err(exists(file)),
            None => Ok(()),
        }
    }

    /// Writes both files, which must not exist, and makes their directory if it is missing.
    pub fn create(&self, certificate: &str, key: &str) -> Result<(), Fatal> {
        check_path("--dir", self.dir())?;
        let made = fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(self.dir());
        made.map_err(|cause| unwritable(self.dir(), &cause))?;
        let new = [
            (&self.key, draft_beside(&self.key, key)?),
            (&self.certificate, draft_beside(&self.certificate, certificate)?),
        ];
        for (file, draft) in new {
            draft.persist_noclobber(file).map_err(|e| match e.error.kind() {
                io::ErrorKind::AlreadyExists => exists(file),
                _ => unwritable(file, &e.error),
            })?;
        }
        Ok(())
    }

    /// Replaces the certificate, and the key if there is a new one. Both new files are complete
    /// before the first is replaced, so that a running member sees a mixed pair for an instant at
    /// most. Each keeps its owner, group, mode and access control list, so that the member can still
    /// read it. A symbolic link stays, and its target is replaced.
    pub fn replace(&self, certificate: &str, key: Option<&str>) -> Result<(), Fatal> {
        let new =
            key.map(|key| (&self.key, key)).into_iter().chain([(&self.certificate, certificate)]);
        let drafts = new.map(|(file, content)| {
            let target = fs::canonicalize(file).unwrap_or_else(|_| file.clone());
            Ok((self.successor(&target, content)?, target))
        });
        for (draft, file) in drafts.collect::<Result<Vec<_>, Fatal>>()? {
            draft.persist(&file).map_err(|e| unwritable(&file, &e.error))?;
        }
        Ok(())
    }

    /// Writes a draft with the owner, group and mode of `file`. A lost key gets those of its
    /// certificate, except for the mode.
    fn successor(&self, file: &Path, content: &str) -> Result<NamedTempFile, Fatal> {
        let draft = draft_beside(file, content)?;
        let old = fs::metadata(file);
        let mode = old.as_ref().map_or(MODE, |old| old.mode() & 0o777);
        let old = old.or_else(|_| fs::metadata(&self.certificate));
        // The owner comes first: with the old mode, the draft's own group could read the key.
        let kept = old
            .and_then(|old| fchown(draft.as_file(), Some(old.uid()), Some(old.gid())))
            .and_then(|()| copy_access_list(file, draft.as_file()))
            .and_then(|()| draft.as_file().set_permissions(fs::Permissions::from_mode(mode)))
            .and_then(|()| draft.as_file().sync_all());
        kept.map_err(|cause| {
            Fatal::new(
                format!("cannot keep the owner and mode of {}: {cause}", file.display()),
                "run this command as the owner of that file, or as root",
            )
        })?;
        Ok(draft)
    }

    fn dir(&self) -> &Path {
        dir_of(&self.certificate)
    }
}

fn dir_of(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Writes a temporary file in the directory of `file`, and syncs it.
fn draft_beside(file: &Path, content: &str) -> Result<NamedTempFile, Fatal> {
    let draft = || {
        let permissions = fs::Permissions::from_mode(MODE);
        let mut draft = Builder::new().permissions(permissions).tempfile_in(dir_of(file))?;
        draft.write_all(content.as_bytes())?;
        draft.as_file().sync_all()?;
        Ok(draft)
    };
    draft().map_err(|cause: io::Error| unwritable(dir_of(file), &cause))
}

/// Copies a file's access control list, if it has one. The group's bits in its mode are then the
/// mask of that list, and without the list they would open a key to the group.
fn copy_access_list(from: &Path, to: &fs::File) -> io::Result<()> {
    let mut list = vec![0; MAX_ATTRIBUTE_BYTES];
    let Ok(length) = getxattr(from, ACCESS_LIST, &mut list[..]) else { return Ok(()) };
    Ok(fsetxattr(to, ACCESS_LIST, &list[..length], XattrFlags::empty())?)
}

impl fmt::Display for PemPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} and {}", self.certificate.display(), self.key.display())
    }
}

fn exists(file: &Path) -> Fatal {
    Fatal::new(
        format!("{} exists already", file.display()),
        "replace it with --renew, or name another --dir",
    )
}

fn unwritable(file: &Path, cause: &io::Error) -> Fatal {
    Fatal::new(
        format!("cannot write {}: {cause}", file.display()),
        "check the --dir, its permissions and the free space",
    )
}

//! The object store of an archive, through the crate `object_store`, and its encryption with age.
//!
//! As of `object_store` 0.14, by its source:
//!
//! - A request has 30 seconds. It is repeated after a 5xx, a 429 and a failed connection, and after a
//!   timeout only if it is idempotent. So a `create` may report as existing what it has just written.
//! - Listings fetch all their pages. One key with a control character fails them.
//! - `put_opts` is always one request. Nothing here uses multipart uploads.
//! - A file is written beside its place and then linked or renamed. It is synced only on request.

mod cloud;
mod directory;

use std::{
    cell::OnceCell,
    io::{Read as _, Write as _},
    path::Path as FilePath,
};

use age::{Decryptor, Encryptor, Identity};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use object_store::{
    Error, ObjectStore, ObjectStoreExt as _, PutMode, local::LocalFileSystem, path::Path,
};
use sha2::{Digest as _, Sha256};

use crate::{
    archive::{Listed, Store},
    config::{BackupUrl, Recipient},
    error::{Trouble, Worked},
    storage::DiskSpace,
};

/// Maximum size of an object. A segment has 8 MiB and one more entry, of at most 64 MiB.
const MAX_OBJECT_BYTES: u64 = 128 << 20;

/// Space that an archive in a directory leaves free: a tenth of the disk, at most this. A member may
/// have its data on the same disk.
const MAX_RESERVE_BYTES: u64 = 4 << 30;

/// Maximum number of characters of a store's error that are shown. Proxies answer with whole pages.
const MAX_ERROR_CHARS: usize = 500;

/// Purpose for which a bucket is opened, with its keys.
pub enum Access {
    /// Uploads, encrypted if there are recipients. A missing directory is created.
    Write(Vec<Recipient>),
    /// Downloads, decrypted with these identities.
    Read(Vec<Box<dyn Identity + Send + Sync>>),
}

/// Objects below a URL.
pub struct Bucket {
    url: BackupUrl,
    access: Access,
    /// Opened at the first request, because a directory may not be mounted yet.
    store: OnceCell<Box<dyn ObjectStore>>,
}

impl Bucket {
    /// Returns the bucket at a URL, without a request.
    ///
    /// # Errors
    /// When a variable of the cloud cannot be used.
    pub fn new(url: BackupUrl, access: Access) -> Result<Self, String> {
        let store = match &url {
            BackupUrl::Bucket { cloud, name, .. } => cloud::open(*cloud, name)?.into(),
            BackupUrl::Directory(_) => OnceCell::new(),
        };
        Ok(Self { url, access, store })
    }

    fn store(&self) -> Worked<&dyn ObjectStore> {
        if let (None, BackupUrl::Directory(dir)) = (self.store.get(), &self.url) {
            let unusable = |cause| format!("cannot use the directory {}: {cause}", dir.display());
            match self.access {
                Access::Write(_) => std::fs::create_dir_all(dir).map_err(unusable)?,
                Access::Read(_) => drop(std::fs::read_dir(dir).map_err(unusable)?),
            }
            let store = LocalFileSystem::new_with_prefix(dir).map_err(self.failed("open", ""))?;
            let _is_first =
                self.store.set(Box::new(store.with_fsync(true).with_automatic_cleanup(true)));
        }
        self.store.get().map(AsRef::as_ref).ok_or_else(|| "the store is not open".into())
    }

    fn path(&self, name: &str) -> Worked<Path> {
        let prefix = match &self.url {
            BackupUrl::Bucket { prefix, .. } => prefix,
            BackupUrl::Directory(_) => "",
        };
        let path = Path::parse(format!("{prefix}/{name}").trim_matches('/'));
        path.map_err(self.failed("name", name))
    }

    /// Returns a function that explains the failure of a request.
    fn failed<E: std::error::Error + 'static>(
        &self,
        action: &str,
        name: &str,
    ) -> impl Fn(E) -> Trouble {
        move |error| {
            // The outer errors of a connection say only that a request has failed.
            let outer: &dyn std::error::Error = &error;
            let innermost = std::iter::successors(Some(outer), |it| it.source()).last();
            let cause = innermost.unwrap_or(outer).to_string();
            let cause: String = cause.chars().take(MAX_ERROR_CHARS).collect();
            let url = self.url.to_string();
            let what = format!("cannot {action} {}/{name}: {cause}", url.trim_end_matches('/'));
            Trouble::Passing(metastore_client::text::harmless(&what))
        }
    }

    async fn write(&self, name: &str, object: Bytes, mode: PutMode) -> Worked<()> {
        let store = self.store()?;
        if let BackupUrl::Directory(dir) = &self.url {
            check_room(dir)?;
        }
        let written = store.put_opts(&self.path(name)?, object.into(), mode.into()).await;
        written.map(drop).map_err(self.failed("write", name))
    }

    fn recipients(&self) -> &[Recipient] {
        match &self.access {
            Access::Write(recipients) => recipients,
            Access::Read(_) => &[],
        }
    }
}

fn check_room(dir: &FilePath) -> Worked<()> {
    match DiskSpace::of(dir) {
        Some(space) if space.free < (space.total / 10).min(MAX_RESERVE_BYTES) => {
            let free = space.free >> 20;
            Err(format!("only {free} MiB are free on the disk of {}", dir.display()).into())
        }
        _ => Ok(()),
    }
}

impl Store for Bucket {
    async fn get(&self, name: &str) -> Worked<Option<Bytes>> {
        match self.store()?.get(&self.path(name)?).await {
            // Its checksum would be wrong too.
            Ok(found) if found.meta.size > MAX_OBJECT_BYTES => Ok(Some(Bytes::new())),
            Ok(found) => found.bytes().await.map(Some).map_err(self.failed("read", name)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", name)(error)),
        }
    }

    async fn get_all(&self, names: &[String]) -> Worked<Vec<Option<Bytes>>> {
        try_join_all(names.iter().map(|name| self.get(name))).await
    }

    async fn put(&self, name: &str, object: Bytes) -> Worked<()> {
        self.write(name, object, PutMode::Overwrite).await
    }

    async fn create(&self, name: &str, object: Bytes) -> Worked<()> {
        self.write(name, object, PutMode::Create).await
    }

    async fn list(&self, folder: &str, after: &str) -> Worked<Vec<Listed>> {
        let store = self.store()?;
        if let BackupUrl::Directory(dir) = &self.url {
            let files = directory::files(dir.join(folder), after.to_owned()).await;
            return files.map_err(self.failed("list", folder));
        }
        let path = self.path(folder)?;
        let listing = match after {
            "" => store.list(Some(&path)),
            _ => store.list_with_offset(Some(&path), &self.path(&format!("{folder}/{after}"))?),
        };
        let named = listing.map_ok(|meta| {
            let name = meta.location.as_ref().get(path.as_ref().len() + 1..).unwrap_or_default();
            Listed { name: name.to_owned(), size: meta.size }
        });
        named.try_collect().await.map_err(self.failed("list", folder))
    }

    async fn folders(&self, folder: &str) -> Worked<Vec<String>> {
        let store = self.store()?;
        if let BackupUrl::Directory(dir) = &self.url {
            return directory::folders(dir.join(folder)).await.map_err(self.failed("list", folder));
        }
        let listing = store.list_with_delimiter(Some(&self.path(folder)?)).await;
        let folders = listing.map_err(self.failed("list", folder))?.common_prefixes;
        Ok(folders.iter().filter_map(|path| Some(path.filename()?.to_owned())).collect())
    }

    async fn delete(&self, names: Vec<String>) -> Worked<()> {
        let paths = names.iter().map(|name| self.path(name)).collect::<Worked<Vec<_>>>()?;
        let mut deletions = self.store()?.delete_stream(stream::iter(paths).map(Ok).boxed());
        while let Some(deleted) = deletions.next().await {
            match deleted {
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("delete old objects in", "")(error)),
            }
        }
        Ok(())
    }

    fn recipients_id(&self) -> Bytes {
        let mut keys: Vec<_> = self.recipients().iter().map(Recipient::to_string).collect();
        keys.sort_unstable();
        if keys.is_empty() {
            Bytes::new()
        } else {
            Sha256::digest(keys.concat())[..8].to_vec().into()
        }
    }

    fn encrypt(&self, body: &[u8]) -> Result<Vec<u8>, String> {
        let failed = |cause: &dyn std::fmt::Display| format!("cannot encrypt: {cause}");
        let recipients = self.recipients().iter().map(Recipient::as_age);
        let encryptor = Encryptor::with_recipients(recipients).map_err(|cause| failed(&cause))?;
        let encrypted =
            encryptor.wrap_output(Vec::with_capacity(body.len())).and_then(|mut output| {
                output.write_all(body)?;
                output.finish()
            });
        encrypted.map_err(|cause| failed(&cause))
    }

    fn decrypt(&self, body: &[u8]) -> Result<Vec<u8>, String> {
        let identities = match &self.access {
            Access::Read(identities) if !identities.is_empty() => identities,
            _ => return Err("name the file with its key in --identity".to_owned()),
        };
        let identities = identities.iter().map(|it| it.as_ref() as &dyn Identity);
        let opened = Decryptor::new_buffered(body).and_then(|it| it.decrypt(identities));
        let mut plain = Vec::with_capacity(body.len());
        let mut reader =
            opened.map_err(|cause| format!("--identity does not open it ({cause})"))?;
        reader.read_to_end(&mut plain).map_err(|cause| cause.to_string())?;
        Ok(plain)
    }
}

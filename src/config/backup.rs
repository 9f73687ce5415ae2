//! Settings of a continuous back-up.

use std::{fmt, path::PathBuf, time::Duration};

/// Settings of `--backup-url`.
#[derive(Debug, Clone)]
pub struct Backup {
    /// Place of the archive.
    pub url: BackupUrl,
    /// Public keys for which everything is encrypted; none for no encryption.
    pub recipients: Vec<Recipient>,
    /// Longest time for which a write may be missing in the archive.
    pub max_lag: Duration,
    /// Time for which every moment stays restorable.
    pub keep: Duration,
}

/// Public key of age.
#[derive(Debug, Clone)]
pub enum Recipient {
    /// A key that begins with `age1pq`.
    PostQuantum(Box<age::pq::Recipient>),
    /// An X25519 key. The crate deprecates it, but most people have no other.
    #[allow(deprecated)]
    Classic(age::x25519::Recipient),
}

impl Recipient {
    /// Parses keys that are separated by commas.
    ///
    /// # Errors
    /// Returns the cause, which does not repeat the text: that may be the secret key by mistake.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, &'static str> {
        let parse = |key: &str| match key.to_ascii_lowercase() {
            key if key.starts_with("age1pq1") => key.parse().map(Box::new).map(Self::PostQuantum),
            key => key.parse().map(Self::Classic),
        };
        let keys: Vec<_> = text.split(',').map(str::trim).map(parse).collect::<Result<_, _>>()?;
        let classic = keys.iter().filter(|key| matches!(key, Self::Classic(_))).count();
        if classic != 0 && classic != keys.len() {
            return Err("age does not mix post-quantum keys with others");
        }
        Ok(keys)
    }

    /// Returns the key for an encryption.
    pub fn as_age(&self) -> &dyn age::Recipient {
        match self {
            Self::PostQuantum(key) => key.as_ref(),
            Self::Classic(key) => key,
        }
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PostQuantum(key) => key.fmt(f),
            Self::Classic(key) => key.fmt(f),
        }
    }
}

/// Kind of an object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloud {
    /// Amazon S3, or a store with its API.
    S3,
    /// Google Cloud Storage.
    Google,
    /// Azure Blob Storage.
    Azure,
}

/// Schemes of the object stores.
const SCHEMES: [(&str, Cloud); 3] =
    [("s3", Cloud::S3), ("gs", Cloud::Google), ("az", Cloud::Azure)];

/// Place of an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupUrl {
    /// A prefix in a bucket.
    Bucket {
        /// Kind of the store.
        cloud: Cloud,
        /// Name of the bucket or the container.
        name: String,
        /// Folders below it, without a slash at either end.
        prefix: String,
    },
    /// A directory, with an absolute path.
    Directory(PathBuf),
}

impl BackupUrl {
    /// Parses `s3://bucket/prefix`, the same with `gs` or `az`, or `file:///directory`. The path is
    /// taken as it is written, as the clouds' own tools take it.
    ///
    /// # Errors
    /// Returns a hint, which does not repeat the text: that may have a secret in it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let hint = "write s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or \
            file:///directory";
        let (scheme, rest) = text.trim().split_once("://").ok_or(hint)?;
        if rest.contains(char::is_control) {
            return Err(hint.to_owned());
        }
        if scheme.eq_ignore_ascii_case("file") {
            let is_absolute = rest.starts_with('/');
            let relative = "write file:// and an absolute path, with three slashes in a row";
            return is_absolute.then(|| Self::Directory(rest.into())).ok_or(relative.to_owned());
        }
        let known = SCHEMES.iter().find(|(known, _)| scheme.eq_ignore_ascii_case(known));
        let (_, cloud) = known.ok_or(hint)?;
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if name.is_empty() || !name.chars().all(is_name) || prefix.contains(['?', '#']) {
            return Err("name only the bucket and a prefix; the server and the credentials come \
                from variables such as AWS_ENDPOINT_URL and AWS_ACCESS_KEY_ID"
                .to_owned());
        }
        let folders: Vec<_> = prefix.split('/').filter(|folder| !folder.is_empty()).collect();
        if folders.iter().any(|folder| [".", ".."].contains(folder)) {
            return Err("a prefix cannot have the folders . and ..".to_owned());
        }
        Ok(Self::Bucket { cloud: *cloud, name: name.to_owned(), prefix: folders.join("/") })
    }
}

impl fmt::Display for BackupUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket { cloud, name, prefix } => {
                let known = SCHEMES.iter().find(|(_, known)| known == cloud);
                write!(f, "{}://{name}/{prefix}", known.map_or("", |(scheme, _)| scheme))
            }
            Self::Directory(path) => write!(f, "file://{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_url_names_a_bucket_and_nothing_else() {
        let plain = BackupUrl::parse("s3://bucket/a/b").unwrap();
        assert_eq!(BackupUrl::parse(" S3://bucket//a/b/\r\n"), Ok(plain));
        for wrong in [
            "bucket/a",
            "/var/backups",
            "file://backups",
            "https://s3.example.com/bucket",
            "s3://",
            "s3://key:secret@bucket",
            "s3://minio:9000/bucket",
            "s3://bucket/a?region=x",
            "s3://bucket/../other",
        ] {
            assert!(!BackupUrl::parse(wrong).unwrap_err().contains("secret"), "{wrong}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_shown_url_is_read_back(text in "(s3|GS|az|file)://[a/.:é%]{0,8}") {
            if let Ok(url) = BackupUrl::parse(&text) {
                prop_assert_eq!(BackupUrl::parse(&url.to_string()), Ok(url));
            }
        }
    }
}

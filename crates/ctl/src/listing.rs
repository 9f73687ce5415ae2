//! `ls` and `du`.

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use metastore_proto::{Stamp, mvccpb::KeyValue};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use crate::{
    args::{Raw, ViewOptions},
    client::Client,
    error::Result,
    json,
    output::{Output, shown},
    scan::{Scan, Span, successor},
    times,
};

/// Line of a listing.
enum Entry {
    Folder(Bytes),
    /// Key, the size of its value, and the stamp of its last change.
    Key(KeyValue, u64, Option<Stamp>),
}

impl Entry {
    /// Parses a line of `?list&sizes`.
    fn parse(line: &[u8]) -> Option<Self> {
        let line: Value = serde_json::from_slice(line).ok()?;
        if let Some(prefix) = json::bytes(&line, "prefix").ok()? {
            return Some(Self::Folder(prefix));
        }
        let kv = KeyValue {
            key: json::bytes(&line, "key").ok()??,
            create_revision: line["create_revision"].as_i64()?,
            mod_revision: line["mod_revision"].as_i64()?,
            version: line["version"].as_i64()?,
            lease: line["lease"].as_i64()?,
            value: Bytes::new(),
        };
        Some(Self::Key(kv, line["size"].as_u64()?, times::parse_stamp(&line)))
    }

    /// Returns the first key behind this entry.
    fn end(&self) -> Bytes {
        match self {
            Self::Folder(prefix) => Span::prefix(prefix).end,
            Self::Key(kv, ..) => successor(&kv.key),
        }
    }
}

/// Visits the entries under a prefix in order. metastore lists folders and sizes by itself. With
/// etcd, or from the point at which that list breaks off, the scan does the work.
async fn list(
    client: &mut Client,
    mut scan: Scan,
    prefix: &[u8],
    has_folders: bool,
    visit: &mut dyn FnMut(Entry) -> Result<()>,
) -> Result<()> {
    let path = format!(
        "/{}?list&sizes&revision={}{}{}",
        percent_encode(prefix, NON_ALPHANUMERIC),
        scan.view.rev.unwrap_or(0),
        if has_folders { "&delimiter=/" } else { "" },
        if scan.view.stale { "&consistency=stale" } else { "" },
    );
    // The scan below takes over after any failure.
    let page = client.page(&path).await.unwrap_or_default();
    if let Some(mut page) = page.filter(|page| page.headers().contains_key("x-metastore-revision"))
    {
        let span = Span::prefix(prefix);
        let mut buffer = BytesMut::new();
        'page: while let Some(frame) =
            client.next_part(&span, scan.view, page.body_mut().frame()).await
        {
            match frame {
                Some(Ok(frame)) => buffer.extend(frame.into_data()),
                None if buffer.is_empty() => return Ok(()),
                _ => break,
            }
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let Some(entry) = Entry::parse(&buffer.split_to(end + 1)) else { break 'page };
                scan.seek(entry.end());
                visit(entry)?;
            }
        }
        // The next request goes to the first member that greets.
        client.disconnect();
    }
    while let Some(kv) = scan.next(client).await? {
        let folder = folders(&kv.key, prefix.len()).next().filter(|_| has_folders);
        let size = kv.value.len() as u64;
        let entry = folder.map_or(Entry::Key(kv, size, None), Entry::Folder);
        scan.seek(entry.end());
        visit(entry)?;
    }
    Ok(())
}

/// Returns the folders of a key below a prefix of this length, the outermost first.
fn folders(key: &Bytes, prefix: usize) -> impl Iterator<Item = Bytes> {
    (prefix..key.len()).filter(|at| key[*at] == b'/').map(|at| key.slice(..=at))
}

#[derive(Debug, Clone, clap::Args)]
pub struct Ls {
    /// Beginning of the keys, such as app/ [default: all keys].
    prefix: Option<Raw>,
    /// Show revision, size, lease, time and user before each key.
    #[arg(short, long)]
    long: bool,
    /// List the keys of all levels instead of folders.
    #[arg(short, long)]
    recursive: bool,
    #[command(flatten)]
    view: ViewOptions,
}

impl Ls {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let Raw(prefix) = self.prefix.unwrap_or_default();
        let view = self.view.resolve(client).await?;
        let mut scan = Scan::new(client, Span::prefix(&prefix), view).await?;
        // Newer versions of etcd leave the lease out along with the value.
        scan.keys_only = !self.long && !out.is_json;
        let mut print = |entry| match entry {
            Entry::Folder(name) if out.is_json => out.json(&json::with(json!({}), "prefix", &name)),
            Entry::Key(kv, size, stamp) if out.is_json => {
                let mut object = times::with_stamp(json::metadata(&kv), stamp.as_ref());
                object["size"] = size.into();
                out.json(&object)
            }
            Entry::Folder(name) if self.long => {
                out.line(&format!("{0:>9} {0:>8} {0:>19} {0:24} {0:8} {1}", "-", shown(&name)))
            }
            Entry::Key(kv, size, stamp) if self.long => {
                let [time, author] = times::columns(stamp.as_ref());
                let lease = if kv.lease == 0 { "-".into() } else { kv.lease.to_string() };
                out.line(&format!(
                    "{:>9} {size:>8} {lease:>19} {time:24} {author:8} {}",
                    kv.mod_revision,
                    shown(&kv.key)
                ))
            }
            Entry::Folder(key) | Entry::Key(KeyValue { key, .. }, ..) => out.line(&shown(&key)),
        };
        list(client, scan, &prefix, !self.recursive, &mut print).await
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct Du {
    /// Beginning of the keys, such as app/ [default: all keys].
    prefix: Option<Raw>,
    /// Levels of folders to show below the prefix.
    #[arg(short, long, value_name = "N", default_value = "1")]
    depth: usize,
    #[command(flatten)]
    view: ViewOptions,
}

/// Number and size of the keys in a folder.
#[derive(Default)]
struct Usage {
    prefix: Bytes,
    keys: u64,
    bytes: u64,
}

impl Usage {
    fn print(&self, out: &mut Output) -> Result<()> {
        let Self { prefix, keys, bytes } = self;
        let name = if prefix.is_empty() { "(all)".into() } else { shown(prefix) };
        let object = json::with(json!({"keys": keys, "bytes": bytes}), "prefix", prefix);
        out.report(&format!("{keys:>9} {bytes:>12} {name}"), &object)
    }
}

impl Du {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let Raw(prefix) = self.prefix.unwrap_or_default();
        let view = self.view.resolve(client).await?;
        let scan = Scan::new(client, Span::prefix(&prefix), view).await?;
        let mut total = Usage { prefix: prefix.clone(), ..Usage::default() };
        // Keys come in order, so only the folders of the last key are still being counted.
        let mut open: Vec<Usage> = Vec::new();
        let mut count = |entry| {
            let Entry::Key(KeyValue { key, .. }, size, _) = entry else { return Ok(()) };
            while let Some(done) = open.pop_if(|folder| !key.starts_with(&folder.prefix)) {
                done.print(out)?;
            }
            let new = folders(&key, prefix.len()).take(self.depth).skip(open.len());
            open.extend(new.map(|prefix| Usage { prefix, ..Usage::default() }));
            for folder in open.iter_mut().chain([&mut total]) {
                folder.keys += 1;
                folder.bytes += key.len() as u64 + size;
            }
            Ok(())
        };
        list(client, scan, &prefix, false, &mut count).await?;
        open.iter().rev().chain([&total]).try_for_each(|folder| folder.print(out))
    }
}

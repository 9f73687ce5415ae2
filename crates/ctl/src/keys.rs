//! `get`, `put` and `del`.

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, IsTerminal as _, Read},
    os::unix::ffi::OsStrExt as _,
    path::Path,
};

use bytes::Bytes;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    request_op::Request,
};
use serde_json::json;

use crate::{
    args::{self, Raw, View, ViewOptions},
    client::{Client, Mode},
    error::{Error, Exit, Result, local},
    json, lease,
    output::{Output, confirm, is_interactive, keys, shown},
    pretty::{self, SecretsOption},
    scan::{Scan, Span, revision_of},
    txn::{guarded, unchanged},
};

/// Largest request that a member can be set to accept.
pub const MAX_REQUEST: u64 = 16 << 20;

#[derive(Debug, Clone, clap::Args)]
pub struct Get {
    /// Key to read, or the prefix.
    #[arg(value_name = "KEY")]
    name: Raw,
    /// Print all keys that begin with KEY: a line with the key, then a line with its value.
    #[arg(long)]
    prefix: bool,
    /// Show values for people: objects of Kubernetes as YAML, and JSON indented.
    #[arg(long)]
    pretty: bool,
    #[command(flatten)]
    secrets: SecretsOption,
    #[command(flatten)]
    view: ViewOptions,
}

impl Get {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let view = self.view.resolve(client).await?;
        if self.prefix {
            return self.print_all(client, view, out).await;
        }
        let key = self.name.key()?;
        let kv = client.get(&key, view).await?.ok_or_else(|| match view.rev {
            Some(revision) => {
                let what = format!("there was no key `{}` at revision {revision}", shown(&key));
                Error::new(Exit::Missing, what, "`metastore log` shows its changes")
            }
            None => missing_key(&key),
        })?;
        if self.pretty {
            return pretty::print(out, &kv, self.secrets.secrets());
        }
        if out.is_json {
            return out.json(&json::pair(&kv));
        }
        out.raw(&kv.value)?;
        if io::stdout().is_terminal() && !kv.value.ends_with(b"\n") {
            out.raw(b"\n")?;
        }
        Ok(())
    }

    async fn print_all(self, client: &mut Client, view: View, out: &mut Output) -> Result<()> {
        let mut scan = Scan::new(client, Span::prefix(&self.name.0), view).await?;
        while let Some(kv) = scan.next(client).await? {
            if !out.is_json {
                out.line(&shown(&kv.key))?;
            }
            if self.pretty {
                pretty::print(out, &kv, self.secrets.secrets())?;
            } else if out.is_json {
                out.json(&json::pair(&kv))?;
            } else {
                out.line(&shown(&kv.value))?;
            }
        }
        Ok(())
    }
}

/// Returns the error for a missing key, for commands that also take `--prefix`.
fn missing_key(key: &[u8]) -> Error {
    let error = Error::no_key(key);
    if key.ends_with(b"/") {
        return Error { remedy: "add --prefix for the keys in this folder".into(), ..error };
    }
    error
}

#[derive(Debug, Clone, clap::Args)]
pub struct Put {
    /// Key to write.
    #[arg(value_name = "KEY")]
    name: Raw,
    /// The value, @FILE for the content of a file, or - for standard input.
    #[arg(allow_negative_numbers = true)]
    value: Option<Raw>,
    /// Take the value as it is, even if it is - or begins with @.
    #[arg(long, requires = "value")]
    literal: bool,
    /// Delete the key after this time; a bare number is seconds.
    #[arg(long, value_name = "DURATION", value_parser = args::ttl, conflicts_with = "lease")]
    ttl: Option<i64>,
    /// Attach the key to this lease.
    #[arg(long, value_name = "ID", value_parser = args::lease_id)]
    lease: Option<i64>,
    /// Write only if the key does not exist.
    #[arg(long, conflicts_with = "if_rev")]
    if_absent: bool,
    /// Write only if the key was last changed at this revision.
    #[arg(long, value_name = "REVISION", value_parser = args::revision)]
    if_rev: Option<i64>,
}

impl Put {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let (key, value) = (self.name.key()?, self.value()?);
        let lease = match self.ttl {
            Some(ttl) => lease::grant_for_key(client, ttl).await?.id,
            None => self.lease.unwrap_or(0),
        };
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let written = match self.if_rev.or(self.if_absent.then_some(0)) {
            Some(revision) => write_if(client, &key, revision, Request::RequestPut(put)).await,
            None => {
                let answer = client.call(Mode::Write, "KV/Put", put).await;
                answer.map(|answer: PutResponse| revision_of(answer.header))
            }
        };
        if self.ttl.is_some() && written.as_ref().is_err_and(|error| error.exit != Exit::Unknown) {
            let _expires_otherwise = lease::revoke(&mut client.fork(), lease).await;
        }
        report_put(out, &key, written?, lease)
    }

    fn value(&self) -> Result<Bytes> {
        let remedy = "write it after the key, or @FILE, or - for standard input";
        let missing = || Error::usage("the value is missing", remedy);
        match self.value.as_ref().map(|value| &value.0[..]) {
            None if is_interactive() => Err(missing()),
            // A script with an unset variable must not erase the value.
            None => Some(read_file(Path::new("-"))?).filter(|v| !v.is_empty()).ok_or_else(missing),
            Some(b"-") if !self.literal => read_file(Path::new("-")),
            Some([b'@', path @ ..]) if !self.literal => read_file(OsStr::from_bytes(path).as_ref()),
            Some(value) => Ok(Bytes::copy_from_slice(value)),
        }
    }
}

/// Prints the result of a write.
pub fn report_put(out: &mut Output, key: &[u8], revision: i64, lease: i64) -> Result<()> {
    let leased = if lease == 0 { String::new() } else { format!(" with lease {lease}") };
    let object = json::with(json!({"revision": revision, "lease": lease}), "key", key);
    out.report(&format!("written at revision {revision}{leased}"), &object)
}

/// Opens a file, or standard input for `-`.
pub fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    Ok(if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) })
}

/// Reads a file that has to fit into one request.
pub fn read_file(path: &Path) -> Result<Bytes> {
    let mut content = Vec::new();
    let read = open(path).and_then(|file| file.take(MAX_REQUEST + 1).read_to_end(&mut content));
    if read.map_err(local(format!("read {}", path.display())))? as u64 > MAX_REQUEST {
        return Err(Error::failed("the input is larger than 16 MiB", "split it into several keys"));
    }
    Ok(content.into())
}

/// Writes if the key is at this revision, which is 0 for a missing key. Returns the new revision.
pub async fn write_if(client: &mut Client, key: &Bytes, at: i64, write: Request) -> Result<i64> {
    let answer = client.txn(guarded(vec![unchanged(key, at)], [write])).await?;
    if answer.succeeded {
        return Ok(revision_of(answer.header));
    }
    let state = if at == 0 { "exists already".into() } else { format!("is not at revision {at}") };
    let remedy = "nothing was changed; `metastore log` shows its changes";
    Err(Error::new(Exit::Conflict, format!("`{}` {state}", shown(key)), remedy))
}

#[derive(Debug, Clone, clap::Args)]
pub struct Del {
    /// Key to delete, or the prefix.
    #[arg(value_name = "KEY", required_unless_present = "all")]
    name: Option<Raw>,
    /// Delete all keys that begin with KEY.
    #[arg(long)]
    prefix: bool,
    /// Delete every key of the store.
    #[arg(long)]
    all: bool,
    /// Do not ask.
    #[arg(short, long)]
    yes: bool,
    /// Delete only if the key was last changed at this revision.
    #[arg(long, value_name = "REVISION", value_parser = args::revision)]
    #[arg(conflicts_with_all = ["prefix", "all"])]
    if_rev: Option<i64>,
}

impl Del {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let is_range = self.prefix || self.all;
        let span = if is_range {
            Span::prefix(&args::guarded_prefix(self.name, self.all)?)
        } else {
            Span::key(self.name.unwrap_or_default().key()?)
        };
        if is_range && !self.yes && is_interactive() {
            let request = RangeRequest { count_only: true, ..span.request(View::default()) };
            let count = client.range(request).await?.count.cast_unsigned();
            confirm(&format!("Delete {} at {}?", keys(count), client.endpoint()))?;
            client.disconnect();
        }
        let Span { key, end } = span;
        let request = DeleteRangeRequest { key: key.clone(), range_end: end, prev_kv: false };
        let (deleted, revision) = if let Some(at) = self.if_rev {
            (1, write_if(client, &key, at, Request::RequestDeleteRange(request)).await?)
        } else {
            let answer: DeleteRangeResponse =
                client.call(Mode::Write, "KV/DeleteRange", request).await?;
            (answer.deleted.cast_unsigned(), revision_of(answer.header))
        };
        if deleted == 0 && !is_range {
            return Err(missing_key(&key));
        }
        let text = format!("deleted {} at revision {revision}", keys(deleted));
        out.report(&text, &json!({"deleted": deleted, "revision": revision}))
    }
}

//! `import`. The whole file is checked before the first write.
//!
//! `file` recognises the format, and its readers turn the `text` into entries. This module compares
//! the entries with the cluster, and hands the differences to a [`Plan`].

mod env;
mod file;
mod json_parser;
mod objects;
mod table;
#[cfg(test)]
mod tests;
mod text;
mod tree;
mod yaml;

use std::path::PathBuf;

use bytes::Bytes;
use metastore_proto::{
    etcdserverpb::{
        Compare, PutRequest, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use prost::Message as _;

use self::file::{Content, Entry, FileFormat, Keys};
pub use self::text::to_utf8;
use crate::{
    args::{Raw, View},
    client::Client,
    error::{Error, Exit, Result, local},
    keys::open,
    leased::{LeaseGuard, LeaseRule},
    output::{Output, note, progress, shown},
    plan::{Batches, Consent, Plan},
    scan::{Scan, Span},
    spool::Spool,
    txn::{guarded, unchanged},
};

/// Size of a request that every member accepts: the lowest `--max-request-bytes`.
const ALWAYS_ACCEPTED_BYTES: usize = 1 << 10;

#[derive(Debug, Clone, clap::Args)]
pub struct Import {
    /// File to read, or - for standard input.
    file: PathBuf,
    /// Format of the file [default: as its name and content show].
    #[arg(long, ignore_case = true)]
    format: Option<FileFormat>,
    /// Text to put before every key of the file, such as app/.
    #[arg(long)]
    prefix: Option<Raw>,
    /// Delete the keys of a folder that the file lacks [default folder: --prefix].
    #[arg(long, value_name = "FOLDER", require_equals = true)]
    prune: Option<Option<Raw>>,
    #[command(flatten)]
    leased: LeaseRule,
    #[command(flatten)]
    consent: Consent,
}

impl Import {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let name = self.file.display().to_string();
        let Raw(prefix) = self.prefix.clone().unwrap_or_default();
        let folder = self.pruned_folder(&prefix)?;
        let input = open(&self.file).map_err(local(format!("read {name}")))?;
        let content = Content::new(prefix, folder.clone()).read(input, &name, self.format)?;
        self.check_placement(&content, &name)?;
        content.notes.iter().for_each(|text| note(text));

        let mut comparison = Comparison {
            plan: Plan::new(self.consent),
            guard: LeaseGuard::new(self.leased),
            largest: None,
        };
        comparison.add_entries(client, out, content.entries, content.keys.count()).await?;
        if let Some(largest) = comparison.largest.take() {
            largest.check_size(client, &name).await?;
        }
        if let Some(folder) = folder {
            comparison.prune(client, out, &folder, &content.keys).await?;
        }
        out.flush()?;
        comparison.guard.note_skipped();
        comparison.plan.apply(client, out).await
    }

    /// Returns the folder of `--prune`. It ends with a slash, so that `app` cannot select `apple`.
    fn pruned_folder(&self, prefix: &Bytes) -> Result<Option<Bytes>> {
        let folder = match &self.prune {
            None => return Ok(None),
            Some(None) => prefix,
            Some(Some(Raw(folder))) => folder,
        };
        if !folder.ends_with(b"/") {
            return Err(Error::usage(
                "--prune needs a folder, whose name ends with a slash",
                "write --prefix app/ --prune, or --prune=app/ if the file has whole keys",
            ));
        }
        Ok(Some(folder.clone()))
    }

    /// Refuses to prune with a file that would empty the folder by mistake.
    fn check_placement(&self, content: &Content, name: &str) -> Result<()> {
        let prefix = shown(&content.prefix);
        let count = content.keys.count();
        if !prefix.is_empty() && count > 0 && content.with_prefix == count {
            let what = format!(
                "the keys of {name} already begin with `{prefix}`, and --prefix adds it again"
            );
            if matches!(self.prune, Some(None)) {
                let remedy = format!("write --prune={prefix} in place of --prefix and --prune");
                return Err(Error::usage(what, remedy));
            }
            note(&what);
        }
        let Some(folder) = &content.folder else { return Ok(()) };
        if content.is_partial {
            let what =
                format!("{name} has only a part of the keys, so --prune would delete the rest");
            return Err(Error::failed(what, "nothing was written; run etcdctl without --limit"));
        }
        if content.in_folder == 0 {
            let what =
                format!("{name} has no key in `{}`, so --prune would empty it", shown(folder));
            let remedy = "nothing was written; check the folder, or use `metastore del --prefix`";
            return Err(Error::failed(what, remedy));
        }
        Ok(())
    }
}

/// Comparison of a file with the cluster.
struct Comparison {
    plan: Plan,
    guard: LeaseGuard,
    /// The largest write, unless all are small.
    largest: Option<Write>,
}

impl Comparison {
    async fn add_entries(
        &mut self,
        client: &mut Client,
        out: &mut Output,
        entries: Spool<Entry>,
        count: u64,
    ) -> Result<()> {
        let bar = progress("comparing", count);
        let mut batches = Batches::new(entries);
        while let Some((entries, answer)) = batches.send(client, lookup).await? {
            bar.inc(entries.len() as u64);
            let mut found = answer.responses.into_iter();
            let mut changes = Vec::new();
            for entry in entries {
                let current = match found.next().and_then(|op| op.response) {
                    Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
                    _ => None,
                };
                let current_lease = current.as_ref().map_or(0, |kv| kv.lease);
                let Some(lease) = self.guard.decide(client, current_lease, entry.lease).await?
                else {
                    continue;
                };
                let wanted =
                    KeyValue { key: entry.key, value: entry.value, lease, ..KeyValue::default() };
                self.track_largest(current.as_ref(), &wanted, entry.line);
                changes.push((current, wanted));
            }
            let is_listing = self.plan.is_listing();
            let add = || {
                for (current, wanted) in changes {
                    self.plan.add(out, current, Some(wanted))?;
                }
                out.flush()
            };
            if is_listing { bar.suspend(add) } else { add() }?;
        }
        Ok(())
    }

    fn track_largest(&mut self, current: Option<&KeyValue>, wanted: &KeyValue, line: u64) {
        if current.is_some_and(|kv| kv.value == wanted.value && kv.lease == wanted.lease) {
            return;
        }
        let KeyValue { key, value, lease, .. } = wanted.clone();
        let condition = unchanged(&key, current.map_or(0, |kv| kv.mod_revision));
        let put = PutRequest { key, value, lease, ..PutRequest::default() };
        let bytes = guarded(vec![condition], [Request::RequestPut(put.clone())]).encoded_len();
        if bytes > self.largest.as_ref().map_or(ALWAYS_ACCEPTED_BYTES, |largest| largest.bytes) {
            self.largest = Some(Write { put, bytes, line });
        }
    }

    /// Adds the deletion of each key in the folder that the file lacks.
    async fn prune(
        &mut self,
        client: &mut Client,
        out: &mut Output,
        folder: &[u8],
        in_file: &Keys,
    ) -> Result<()> {
        // The scan fetches values, because newer versions of etcd leave the lease out with them.
        let mut scan = Scan::new(client, Span::prefix(folder), View::default()).await?;
        while let Some(kv) = scan.next(client).await? {
            if !in_file.contains(&kv.key) && self.guard.decide(client, kv.lease, 0).await?.is_some()
            {
                self.plan.add(out, Some(kv), None)?;
            }
        }
        Ok(())
    }
}

fn lookup(entries: &[Entry]) -> TxnRequest {
    let reads = entries.iter().map(|entry| Span::key(entry.key.clone()).request(View::default()));
    guarded(Vec::new(), reads.map(Request::RequestRange))
}

/// Write of one entry, and the size of a transaction that holds only this write.
struct Write {
    put: PutRequest,
    bytes: usize,
    line: u64,
}

impl Write {
    /// Fails if the server would refuse this write for its size. No call tells the limit, so this
    /// sends a transaction of the same size whose condition never holds.
    async fn check_size(self, client: &Client, name: &str) -> Result<()> {
        let Self { put, bytes, line } = self;
        let never = Compare {
            key: put.key.clone(),
            target: CompareTarget::Version.into(),
            result: CompareResult::Less.into(),
            target_union: Some(TargetUnion::Version(0)),
            ..Compare::default()
        };
        let probe = |length| {
            let put = PutRequest { value: vec![0; length].into(), ..put.clone() };
            guarded(vec![never.clone()], [Request::RequestPut(put)])
        };
        // The revision in the real condition may take more bytes than this 0.
        let length = put.value.len();
        let padding = bytes.saturating_sub(probe(length).encoded_len());
        // A client of its own keeps the probe from counting as a write for the exit code.
        let Err(error) = client.fork().txn(probe(length + padding)).await else { return Ok(()) };
        let entry = format!("`{}` at line {line}, with {length} bytes,", shown(&put.key));
        if error.is_too_large() {
            let what = format!("cannot import {name}: {entry} is too large for the server");
            let remedy =
                "nothing was written; shorten it, or raise the members' --max-request-bytes";
            return Err(Error::failed(what, remedy));
        }
        if error.exit == Exit::Unknown {
            let what = format!("the server did not say whether {entry} fits");
            return Err(Error::failed(what, "nothing was written; check `metastore status`"));
        }
        // Servers check the size before the permission, which `--dry-run` does not need.
        Ok(())
    }
}

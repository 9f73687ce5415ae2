//! Changes of many keys, for `import` and `revert`: shown first, then written in transactions.
//!
//! Each change is conditional on the revision at which the key was compared, so no concurrent write
//! is lost. Keys that are already right are left alone, so a second run resumes the first.

use metastore_proto::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, TxnResponse, request_op::Request},
    mvccpb::{Event, KeyValue, event::EventType},
};
use prost::Message;
use serde_json::json;
use tokio::time::{Duration, Instant};

use crate::{
    client::Client,
    error::{Error, Exit, Result},
    json,
    output::{Output, confirm, is_interactive, keys, note, progress, shown, word},
    scan::revision_of,
    spool::Spool,
    txn::{guarded, unchanged},
};

/// Operations and bytes that servers accept in a transaction by default.
const MAX_OPS: usize = 128;
const MAX_BYTES: usize = 3 << 19;

/// Number of changes that are listed before the question.
const PREVIEW: u64 = 20;

/// Bytes of a value that the list of changes shows.
const EXCERPT_BYTES: usize = 60;

/// Interval of progress lines where there is no terminal for a bar.
const PROGRESS: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Consent {
    /// List all changes, and write nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask.
    #[arg(short, long)]
    yes: bool,
}

/// Splits a list into transactions that the server accepts.
pub struct Batches<M> {
    spool: Spool<M>,
    pending: Vec<M>,
    limit: usize,
}

impl<M: Message + Default> Batches<M> {
    pub fn new(spool: Spool<M>) -> Self {
        Self { spool, pending: Vec::new(), limit: MAX_OPS }
    }

    /// Sends the next transaction. Returns its items and the answer, or `None` at the end.
    pub async fn send(
        &mut self,
        client: &mut Client,
        build: fn(&[M]) -> TxnRequest,
    ) -> Result<Option<(Vec<M>, TxnResponse)>> {
        let mut bytes: usize = self.pending.iter().map(Message::encoded_len).sum();
        while self.pending.len() < self.limit && bytes <= MAX_BYTES {
            let Some(item) = self.spool.pop_front()? else { break };
            bytes += item.encoded_len();
            self.pending.push(item);
        }
        let is_over = bytes > MAX_BYTES && self.pending.len() > 1;
        let mut count = self.limit.min(self.pending.len() - usize::from(is_over));
        while count > 0 {
            match client.txn(build(&self.pending[..count])).await {
                Ok(answer) => return Ok(Some((self.pending.drain(..count).collect(), answer))),
                Err(error) if error.is_too_large() && count > 1 => {
                    count /= 2;
                    if error.says("operations") {
                        self.limit = count;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

/// Changes that wait to be written.
pub struct Plan {
    consent: Consent,
    /// The `mod_revision` of each change is the one that its key must still have.
    changes: Spool<Event>,
    created: u64,
    updated: u64,
    deleted: u64,
    unchanged: u64,
}

impl Plan {
    pub fn new(consent: Consent) -> Self {
        let changes = Spool::new();
        Self { consent, changes, created: 0, updated: 0, deleted: 0, unchanged: 0 }
    }

    fn total(&self) -> u64 {
        self.created + self.updated + self.deleted
    }

    /// Returns whether the next change will be printed.
    pub fn is_listing(&self) -> bool {
        self.consent.dry_run || self.total() < PREVIEW
    }

    /// Adds the change from a key's current state to the wanted one, if they differ.
    pub fn add(
        &mut self,
        out: &mut Output,
        current: Option<KeyValue>,
        wanted: Option<KeyValue>,
    ) -> Result<()> {
        let mod_revision = current.as_ref().map_or(0, |kv| kv.mod_revision);
        let kind = if wanted.is_some() { EventType::Put } else { EventType::Delete };
        let previous = current.as_ref().map(|kv| kv.value.clone());
        let (action, counter, kv) = match (current, wanted) {
            (None, Some(kv)) => ("create", &mut self.created, kv),
            (Some(KeyValue { key, .. }), None) => {
                ("delete", &mut self.deleted, KeyValue { key, ..KeyValue::default() })
            }
            (Some(now), Some(kv)) if (&now.value, now.lease) != (&kv.value, kv.lease) => {
                ("update", &mut self.updated, kv)
            }
            _ => {
                self.unchanged += 1;
                return Ok(());
            }
        };
        *counter += 1;
        let value = (kind == EventType::Put).then_some(&kv.value[..]);
        let text = || preview(action, &kv.key, previous.as_deref(), value);
        if self.consent.dry_run {
            let mut object = json::with(json!({"type": action}), "key", &kv.key);
            for (name, bytes) in [("value", value), ("prev_value", previous.as_deref())] {
                if let Some(bytes) = bytes {
                    object = json::with(object, name, bytes);
                }
            }
            return out.report(&text(), &object);
        }
        if self.total() <= PREVIEW {
            note(&text());
        }
        let kv = Some(KeyValue { mod_revision, ..kv });
        self.changes.push(&Event { r#type: kind.into(), kv, prev_kv: None })
    }

    /// Shows the sums, asks, and writes the changes.
    pub async fn apply(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let total = self.total();
        let Self { consent, changes, created, updated, deleted, unchanged } = self;
        out.flush()?;
        if total > PREVIEW && !consent.dry_run {
            note(&format!("and {} more, which --dry-run lists", total - PREVIEW));
        }
        note(&format!(
            "{created} to create, {updated} to update, {deleted} to delete, {unchanged} unchanged"
        ));
        if consent.dry_run {
            return Ok(());
        }
        if total > 0 && !consent.yes && is_interactive() {
            confirm(&format!("Cluster at {}: Change {}?", client.endpoint(), keys(total)))?;
            client.disconnect();
        }
        let revisions = write(client, Batches::new(changes), total).await?;
        let text = match revisions {
            None => "nothing to change".into(),
            Some((first, last)) if first == last => {
                format!("changed {} at revision {last}", keys(total))
            }
            Some((first, last)) => format!("changed {total} keys in revisions {first} to {last}"),
        };
        let (first, last) = revisions.unzip();
        let object = json!({
            "created": created, "updated": updated, "deleted": deleted, "unchanged": unchanged,
            "first_revision": first, "revision": last,
        });
        out.report(&text, &object)
    }
}

/// Returns the line that shows a change, with the old and the new value as far as they exist.
fn preview(action: &str, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    // The excerpts of two long values begin shortly before their first difference.
    let same = old
        .zip(new)
        .map_or(0, |(old, new)| old.iter().zip(new).take_while(|(old, new)| old == new).count());
    let skipped = if same < EXCERPT_BYTES { 0 } else { same - EXCERPT_BYTES / 4 };
    let values: Vec<_> =
        [old, new].into_iter().flatten().map(|value| excerpt(value, skipped)).collect();
    format!("{action} {} {}", word(key), values.join(" -> "))
}

/// Returns a part of a value in quotes, which make white space and empty values visible.
fn excerpt(value: &[u8], skipped: usize) -> String {
    let boundary = |at: usize| {
        let is_inside_character = |at: &usize| value.get(*at).is_some_and(|byte| byte >> 6 == 0b10);
        (at..at + 4).find(|at| !is_inside_character(at)).unwrap_or(at).min(value.len())
    };
    let start = if skipped == 0 { 0 } else { boundary(skipped) };
    let end = boundary(start + EXCERPT_BYTES);
    let before = if start > 0 { "..." } else { "" };
    let behind = if end < value.len() { "..." } else { "" };
    format!("{before}\"{}\"{behind}", shown(&value[start..end]))
}

/// Writes all changes. Returns the first and the last revision that it made.
async fn write(
    client: &mut Client,
    mut batches: Batches<Event>,
    total: u64,
) -> Result<Option<(i64, i64)>> {
    let (bar, mut noted, mut revisions) = (progress("writing", total), Instant::now(), None);
    let key_of = |changes: &[Event]| Some(shown(&changes.first()?.kv.as_ref()?.key));
    let (error, next) = loop {
        match batches.send(client, transaction).await {
            Ok(None) => return Ok(revisions),
            Ok(Some((changes, answer))) if answer.succeeded => {
                let revision = revision_of(answer.header);
                revisions.get_or_insert((revision, revision)).1 = revision;
                bar.inc(changes.len() as u64);
            }
            Ok(Some((changes, _))) => {
                let what = "somebody changed one of the keys meanwhile";
                break (Error::new(Exit::Conflict, what, "see `metastore log`"), key_of(&changes));
            }
            Err(error) => break (error, key_of(&batches.pending)),
        }
        if bar.is_hidden() && noted.elapsed() >= PROGRESS {
            note(&format!("{} of {total} changes are written", bar.position()));
            noted = Instant::now();
        }
    };
    let (done, next) = (bar.position(), next.unwrap_or_default());
    let what = format!("stopped at `{next}` after {done} of {total} changes: {}", error.what);
    let exit = if error.exit == Exit::Missing { Exit::Conflict } else { error.exit };
    Err(Error::new(exit, what, format!("{}; the same command does the rest", error.remedy)))
}

fn transaction(changes: &[Event]) -> TxnRequest {
    let parts = changes.iter().filter_map(|change| {
        let KeyValue { key, value, lease, mod_revision, .. } = change.kv.clone()?;
        let condition = unchanged(&key, mod_revision);
        let op = match change.r#type() {
            EventType::Put => {
                Request::RequestPut(PutRequest { key, value, lease, ..Default::default() })
            }
            EventType::Delete => {
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
            }
        };
        Some((condition, op))
    });
    let (conditions, ops): (Vec<_>, Vec<_>) = parts.unzip();
    guarded(conditions, ops)
}

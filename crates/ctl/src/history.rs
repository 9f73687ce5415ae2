//! `log` and `revert`, which work back to the last compaction.

use std::cmp::Ordering;

use metastore_proto::mvccpb::{Event, KeyValue};
use tokio::time::timeout;

use crate::{
    args::{self, Raw, View},
    client::Client,
    error::{Error, Result},
    leased::{LeaseGuard, LeaseRule},
    output::{Output, keys, note, shown},
    plan::{Consent, Plan},
    quantity::parse_count,
    scan::{Scan, Span},
    spool::Spool,
    status,
    watch::{self, Watcher, changed_at},
};

/// Revision of the first write to a store.
const FIRST_WRITE: i64 = 2;

/// Revisions in the newest window of the log. Each older window is four times as long.
const FIRST_WINDOW: i64 = 256;

/// Bytes of a value that a line of the log shows.
const WIDTH: usize = 100;

#[derive(Debug, Clone, clap::Args)]
pub struct Log {
    /// Beginning of the keys, such as app/ [default: all keys].
    prefix: Option<Raw>,
    /// Show only the key PREFIX itself.
    #[arg(long, requires = "prefix")]
    exact: bool,
    /// Show at most this many changes.
    #[arg(short = 'n', long, value_name = "N", value_parser = parse_count::<usize>)]
    limit: Option<usize>,
    /// Go back from this revision [default: the newest].
    #[arg(long, value_name = "REVISION", value_parser = args::revision)]
    rev: Option<i64>,
}

impl Log {
    /// Watches only run forwards, so the log reads windows of revisions and reverses each.
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let prefix = self.prefix.unwrap_or_default();
        let span = if self.exact { Span::key(prefix.key()?) } else { Span::prefix(&prefix.0) };
        let mut last = client.revision(&span, View { rev: self.rev, stale: false }).await?;
        let polls = match status::of(client).await {
            Ok(status) => has_ordered_progress(&status.version),
            // Only versions from 3.6 on keep their status from users.
            Err(error) if error.says("permission denied") => true,
            Err(error) => return Err(error),
        };
        // Without progress notifications, only an event shows that a window is complete. Every
        // revision has one for some key.
        let watched = if polls { span.clone() } else { Span::prefix(b"") };
        let (mut oldest, mut length) = (FIRST_WRITE, FIRST_WINDOW);
        let mut left = self.limit.unwrap_or(usize::MAX);
        while last >= oldest && left > 0 {
            let first = oldest.max(last - length + 1);
            let mut watcher = Watcher::new(watched.clone(), first);
            watcher.polls = polls;
            let events = window(client, &mut watcher, &span, last).await;
            if let Some(compacted) = watcher.compacted {
                oldest = compacted + 1;
                continue;
            }
            drop(watcher);
            let mut events = events?;
            while let Some(event) = events.pop_back()?.filter(|_| left > 0) {
                watch::print(out, &event, WIDTH)?;
                left -= 1;
            }
            out.flush()?;
            (last, length) = (first - 1, length.saturating_mul(4));
        }
        if oldest > FIRST_WRITE && left > 0 {
            note(&format!("the history up to revision {} has been compacted", oldest - 1));
        }
        Ok(())
    }
}

/// Returns whether a version of etcd sends progress only after the events before it.
fn has_ordered_progress(version: &str) -> bool {
    let parts: Vec<u32> = version.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    let [major, minor, patch] = parts[..] else { return false };
    matches!((major, minor, patch), (3, 4, 31..) | (3, 5, 13..) | (3, 6.., _) | (4.., _, _))
}

/// Collects the events of a span up to a revision.
async fn window(
    client: &mut Client,
    watcher: &mut Watcher,
    span: &Span,
    last: i64,
) -> Result<Spool<Event>> {
    let mut spool = Spool::new();
    while watcher.next <= last {
        let events = timeout(client.timeout, watcher.events(client)).await;
        for event in events.map_err(|_| client.late())?? {
            let is_meant = event.kv.as_ref().is_some_and(|kv| span.contains(&kv.key));
            if is_meant && changed_at(&event) <= last {
                spool.push(&event)?;
            }
        }
    }
    Ok(spool)
}

#[derive(Debug, Clone, clap::Args)]
pub struct Revert {
    /// Key or folder. app/x selects that key and the folder app/x/, but not app/xyz.
    #[arg(value_name = "KEY", required_unless_present = "all")]
    name: Option<Raw>,
    /// Revision whose state comes back. To undo a change, name the revision before it.
    #[arg(long, value_name = "REVISION", value_parser = args::revision)]
    to: i64,
    /// Revert only KEY itself.
    #[arg(long, conflicts_with_all = ["all", "prefix"])]
    exact: bool,
    /// Revert all keys that begin with KEY.
    #[arg(long)]
    prefix: bool,
    /// Revert every key of the store.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    leased: LeaseRule,
    #[command(flatten)]
    consent: Consent,
}

/// Returns whether a name selects a key that begins with it. A name that ends in a separator, such
/// as `app/` or `user:`, selects all of them.
fn is_named(name: &[u8], key: &[u8]) -> bool {
    name.last().is_none_or(u8::is_ascii_punctuation)
        || key.get(name.len()).is_none_or(|next| *next == b'/')
}

impl Revert {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let name = args::guarded_prefix(self.name, self.all)?;
        let span = if self.exact { Span::key(name.clone()) } else { Span::prefix(&name) };
        // Each scan has its own connection, so that the one that waits cannot fill its window.
        let (then_client, now_client) = (&mut client.fork(), &mut client.fork());
        let mut then = scan_past(then_client, &span, self.to).await?;
        let mut now = Scan::new(now_client, span, View::default()).await?;
        let (mut old, mut new) = (then.next(then_client).await?, now.next(now_client).await?);
        let mut plan = Plan::new(self.consent);
        let mut guard = LeaseGuard::new(self.leased);
        let mut other_names = 0;
        let mut has_selected = false;
        loop {
            let (order, key) = match (&old, &new) {
                (None, None) => break,
                (Some(old), Some(new)) => (old.key.cmp(&new.key), (&old.key).min(&new.key)),
                (Some(old), None) => (Ordering::Less, &old.key),
                (None, Some(new)) => (Ordering::Greater, &new.key),
            };
            let is_selected = self.prefix || is_named(&name, key);
            has_selected |= is_selected;
            let (mut wanted, mut current) = (None, None);
            if order.is_le() {
                wanted = std::mem::replace(&mut old, then.next(then_client).await?);
            }
            if order.is_ge() {
                current = std::mem::replace(&mut new, now.next(now_client).await?);
            }
            if wanted.as_ref().map(content) == current.as_ref().map(content) {
                if is_selected {
                    plan.add(out, current, wanted)?;
                }
                continue;
            }
            if !is_selected {
                other_names += 1;
                continue;
            }
            let present_lease = current.as_ref().map_or(0, |kv| kv.lease);
            let old_lease = wanted.as_ref().map_or(0, |kv| kv.lease);
            if let Some(lease) = guard.decide(client, present_lease, old_lease).await? {
                plan.add(out, current, wanted.map(|kv| KeyValue { lease, ..kv }))?;
            }
        }
        if !has_selected && other_names > 0 {
            let what = format!("`{}` is neither a key nor a folder", shown(&name));
            return Err(Error::usage(what, "add --prefix to revert all keys that begin with it"));
        }
        guard.note_skipped();
        if other_names > 0 {
            let reason = format!("whose name only begins with `{}`", shown(&name));
            note(&format!("left alone {} {reason}; see --prefix", keys(other_names)));
        }
        plan.apply(client, out).await
    }
}

/// Returns the parts of a key that a revert can bring back.
fn content(kv: &KeyValue) -> (&[u8], i64) {
    (&kv.value, kv.lease)
}

/// Starts a scan at a revision. If that is compacted, the error names the oldest one that is left.
async fn scan_past(client: &mut Client, span: &Span, revision: i64) -> Result<Scan> {
    match Scan::new(client, span.clone(), View { rev: Some(revision), stale: false }).await {
        Err(error) if error.says("compacted") => {
            // Only a watch is told the revision of the compaction.
            let mut watcher = Watcher::new(span.clone(), revision);
            let told: Option<Error> = window(client, &mut watcher, span, revision).await.err();
            Err(told.filter(|_| watcher.compacted.is_some()).unwrap_or(error))
        }
        outcome => outcome,
    }
}

//! `log` and `revert`, which work back to the last compaction.

use std::{cmp::Ordering, collections::HashMap};

use metastore_proto::mvccpb::Event;
use tokio::time::timeout;

use crate::{
    args::{self, Raw, View},
    client::Client,
    error::{Error, Result},
    lease,
    output::{Output, keys, note},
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

/// Maximum number of leases whose state `revert` remembers.
const KNOWN_LEASES: usize = 10_000;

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
    let mut spool = Spool::new()?;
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
    /// Beginning of the keys, such as app/.
    #[arg(required_unless_present = "all")]
    prefix: Option<Raw>,
    /// Revision whose state comes back. To undo a change, name the revision before it.
    #[arg(long, value_name = "REVISION", value_parser = args::revision)]
    to: i64,
    /// Revert only the key PREFIX itself.
    #[arg(long, conflicts_with = "all")]
    exact: bool,
    /// Revert every key of the store.
    #[arg(long)]
    all: bool,
    /// Also put back keys whose lease has ended, without a lease.
    #[arg(long)]
    expired: bool,
    #[command(flatten)]
    consent: Consent,
}

impl Revert {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let prefix = args::guarded_prefix(self.prefix, self.all)?;
        let span = if self.exact { Span::key(prefix) } else { Span::prefix(&prefix) };
        // Each scan has its own connection, so that the one that waits cannot fill its window.
        let (then_client, now_client) = (&mut client.fork(), &mut client.fork());
        let mut then = scan_past(then_client, &span, self.to).await?;
        let mut now = Scan::new(now_client, span, View::default()).await?;
        let (mut old, mut new) = (then.next(then_client).await?, now.next(now_client).await?);
        let (mut plan, mut leases, mut skipped) = (Plan::new(self.consent)?, HashMap::new(), 0);
        loop {
            let order = match (&old, &new) {
                (None, None) => break,
                (Some(old), Some(new)) => old.key.cmp(&new.key),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            let (mut wanted, mut current) = (None, None);
            if order.is_le() {
                wanted = std::mem::replace(&mut old, then.next(then_client).await?);
            }
            if order.is_ge() {
                current = std::mem::replace(&mut new, now.next(now_client).await?);
            }
            if wanted != current
                && let Some(kv) = wanted.as_mut().filter(|kv| kv.lease != 0)
                && !is_alive(client, &mut leases, kv.lease).await?
            {
                // A lock or a registration that came back without its lease would stay for ever.
                if !self.expired {
                    skipped += 1;
                    continue;
                }
                kv.lease = 0;
            }
            plan.add(out, current, wanted)?;
        }
        if skipped > 0 {
            note(&format!("left out {} whose lease has ended; see --expired", keys(skipped)));
        }
        plan.apply(client, out).await
    }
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

async fn is_alive(client: &mut Client, known: &mut HashMap<i64, bool>, id: i64) -> Result<bool> {
    if let Some(is_alive) = known.get(&id) {
        return Ok(*is_alive);
    }
    if known.len() == KNOWN_LEASES {
        known.clear();
    }
    let is_alive = lease::inspect(client, id, false).await?.is_some();
    known.insert(id, is_alive);
    Ok(is_alive)
}

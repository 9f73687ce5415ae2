//! `log` and `revert`, which work back to the last compaction.

use metastore_client::{
    kubernetes::Object,
    time::{Moment, Time, local, now_ms},
};
use metastore_proto::{
    Stamp,
    mvccpb::{Event, KeyValue, event::EventType},
};
use tokio::time::timeout;

use crate::{
    args::{self, Raw, View},
    client::Client,
    diff,
    error::{Error, Result},
    leased::{LeaseGuard, LeaseRule},
    output::{Output, keys, note, shown, word},
    plan::{Consent, Plan},
    pretty::SecretsOption,
    quantity::parse_count,
    scan::{Scan, Span, Versions},
    spool::Spool,
    status, times,
    watch::{Watcher, changed_at, event_json, event_text},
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
    /// Go back from this time, like 10m (ago) or "2026-01-31 14:05".
    #[arg(long, value_name = "TIME", value_parser = Time::parse, conflicts_with = "rev")]
    #[arg(visible_alias = "until")]
    at: Option<Time>,
    /// Go back only to this time.
    #[arg(long, value_name = "TIME", value_parser = Time::parse)]
    since: Option<Time>,
    /// Show only the changes of this user.
    #[arg(long, value_name = "USER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    by: Option<String>,
    /// Show how each value has changed.
    #[arg(short, long)]
    patch: bool,
    #[command(flatten)]
    secrets: SecretsOption,
}

/// Change of a key, as it waits to be shown.
#[derive(Clone, PartialEq, prost::Message)]
struct LoggedChange {
    #[prost(message, required, tag = 1)]
    event: Event,
    #[prost(message, optional, tag = 2)]
    stamp: Option<Stamp>,
}

impl Log {
    /// Watches only run forwards, so the log reads windows of revisions and reverses each.
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let prefix = self.prefix.clone().unwrap_or_default();
        let span = if self.exact { Span::key(prefix.key()?) } else { Span::prefix(&prefix.0) };
        if let (Some(since), Some(until)) = (self.since, self.at)
            && since.resolve(now_ms()) > until.resolve(now_ms())
        {
            return Err(Error::usage("--since is later than --until", "swap the two times"));
        }
        let mut last = match self.at {
            Some(time) => client.revision_at(time, false).await?,
            None => client.revision(&span, View { rev: self.rev, stale: false }).await?,
        };
        let wanted = self.oldest_wanted(client).await?;
        let polls = match status::of(client).await {
            Ok(status) => has_ordered_progress(&status.version),
            // Only versions from 3.6 on keep their status from users.
            Err(error) if error.says("permission denied") => true,
            Err(error) => return Err(error),
        };
        // Without progress notifications, only an event shows that a window is complete. Every
        // revision has one for some key.
        let watched = if polls { span.clone() } else { Span::prefix(b"") };
        let mut oldest = wanted;
        let mut length = FIRST_WINDOW;
        let mut left = self.limit.unwrap_or(usize::MAX);
        while last >= oldest && left > 0 {
            let first = oldest.max(last - length + 1);
            let mut watcher = Watcher::new(watched.clone(), first);
            watcher.polls = polls;
            watcher.wants_previous = self.patch;
            let selects = |change: &LoggedChange| self.selects(&span, change);
            let changes = window(client, &mut watcher, last, selects).await;
            if let Some(compacted) = watcher.compacted {
                oldest = compacted + 1;
                continue;
            }
            drop(watcher);
            let mut changes = changes?;
            while let Some(change) = changes.pop_back()?.filter(|_| left > 0) {
                self.print(out, &change)?;
                left -= 1;
            }
            out.flush()?;
            last = first - 1;
            length = length.saturating_mul(4);
        }
        if oldest > wanted && left > 0 {
            note(&format!("the history up to revision {} has been compacted", oldest - 1));
        }
        Ok(())
    }

    /// Returns the revision before which no change can be selected. Fails if changes are to be
    /// selected by stamps, and the server has none.
    async fn oldest_wanted(&self, client: &mut Client) -> Result<i64> {
        let Some(since) = self.since.or(self.by.as_ref().map(|_| Time::At(0))) else {
            return Ok(FIRST_WRITE);
        };
        let before = client.find_time(since.just_before(), false).await?;
        if before.revision == 0 {
            note(&match before.earliest_ms {
                0 => "no revision in the history has a time or a user yet".to_owned(),
                earliest => format!("times and users are known from {} on", local(earliest)),
            });
        }
        Ok(FIRST_WRITE.max(before.revision.cast_signed() + 1))
    }

    fn selects(&self, span: &Span, LoggedChange { event, stamp }: &LoggedChange) -> bool {
        let user = stamp.as_ref().and_then(Stamp::user);
        event.kv.as_ref().is_some_and(|kv| span.contains(&kv.key))
            && (self.since.is_none() || stamp.is_some())
            && self.by.as_deref().is_none_or(|by| user == Some(by))
    }

    fn print(&self, out: &mut Output, LoggedChange { event, stamp }: &LoggedChange) -> Result<()> {
        if out.is_json {
            return out.json(&event_json(event, stamp.as_ref()));
        }
        let [time, author] = times::columns(stamp.as_ref());
        let secrets = self.secrets.secrets();
        let after = event.kv.as_ref().filter(|_| event.r#type() == EventType::Put);
        let summary = match after.and_then(|kv| Some((kv, Object::decode(&kv.value, secrets)?))) {
            Some((kv, object)) => format!("put {} {}", word(&kv.key), object.title()),
            None => event_text(event, WIDTH),
        };
        out.line(&format!("{} {time} {author} {summary}", changed_at(event)))?;
        if !self.patch {
            return Ok(());
        }
        let before = event.prev_kv.as_ref();
        if before.is_none() && after.is_none_or(|kv| kv.version > 1) {
            return out.line("the previous value has been compacted");
        }
        diff::print_values(out, before, after, secrets)
    }
}

/// Returns whether a version of etcd sends progress only after the events before it.
fn has_ordered_progress(version: &str) -> bool {
    let parts: Vec<u32> = version.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    let [major, minor, patch] = parts[..] else { return false };
    matches!((major, minor, patch), (3, 4, 31..) | (3, 5, 13..) | (3, 6.., _) | (4.., _, _))
}

/// Collects the selected changes up to a revision.
async fn window(
    client: &mut Client,
    watcher: &mut Watcher,
    last: i64,
    selects: impl Fn(&LoggedChange) -> bool,
) -> Result<Spool<LoggedChange>> {
    let mut spool = Spool::new();
    while watcher.next <= last {
        let events = timeout(client.timeout, watcher.events(client)).await;
        for event in events.map_err(|_| client.late())?? {
            let change = LoggedChange { stamp: watcher.stamp(&event).cloned(), event };
            if changed_at(&change.event) <= last && selects(&change) {
                spool.push(&change)?;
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
    /// Revision or time whose state comes back, like 41, 10min or "2026-01-31 14:05". To undo a
    /// change, name the revision before it.
    #[arg(long, value_name = "WHEN", value_parser = Moment::parse)]
    to: Moment,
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
        let revision = client.revision_of(self.to, &span).await?;
        let then = scan_past(client, &span, revision).await?;
        let now = Scan::new(client, span, View::default()).await?;
        let mut versions = Versions::new(client, then, now).await?;
        let mut plan = Plan::new(self.consent);
        let mut guard = LeaseGuard::new(self.leased);
        let mut other_names = 0;
        let mut has_selected = false;
        while let Some((wanted, current)) = versions.next().await? {
            let is_named = wanted.iter().chain(&current).any(|kv| is_named(&name, &kv.key));
            let is_selected = self.prefix || is_named;
            has_selected |= is_selected;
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
pub async fn scan_past(client: &mut Client, span: &Span, revision: i64) -> Result<Scan> {
    match Scan::new(client, span.clone(), View { rev: Some(revision), stale: false }).await {
        Err(error) if error.says("compacted") => {
            // Only a watch is told the revision of the compaction.
            let mut watcher = Watcher::new(span.clone(), revision);
            let told: Option<Error> = window(client, &mut watcher, revision, |_| false).await.err();
            Err(told.filter(|_| watcher.compacted.is_some()).unwrap_or(error))
        }
        outcome => outcome,
    }
}

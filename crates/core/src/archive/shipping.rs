//! Uploads the log as segments.

use std::time::Duration;

use raft::eraftpb::{Entry, EntryType};

use super::{
    Archiver, Leader, Notice, Store, Tail, Task,
    names::{self, LOG},
    object,
};
use crate::{
    error::{Fatal, Trouble, Worked},
    machine::command,
    proto::{ArchivePosition, SegmentHeader, command::Op, object_header::Kind},
};

/// Number of entries that change nothing from which on they are uploaded, so that the log need not
/// be kept for them.
const MAX_IDLE_ENTRIES: usize = 1_000;

/// Number of a cluster's spans, from the newest on, that a leader tries to continue. It has several
/// that may end in its log only after failed beginnings, or beside a copy of itself.
const MAX_TRIED_SPANS: usize = 8;

const NO_RECIPIENT: &str = "the back-up is encrypted, but this member has no --backup-recipient; \
    give it one, or, only if plain text is wanted, name another prefix";

impl<S: Store, L: Leader> Archiver<S, L> {
    /// Uploads the applied entries at each interval. Returns only if this member must stop.
    pub async fn ship_log(&self) -> Fatal {
        let interval = self.options.interval();
        let round = async || {
            if self.tail().is_none() {
                let tail = self.find_tail().await?;
                self.continue_at(tail);
            }
            let begun_ms = self.leader.now_ms();
            self.flush().await?;
            if self.tail().is_some_and(|tail| tail.span == *self.based_span.borrow()) {
                self.leader.note(Notice::Current(begun_ms));
            }
            self.leader.note(Notice::Problem(Task::Log, None));
            let took = Duration::from_millis(self.leader.now_ms().saturating_sub(begun_ms));
            self.rest(interval.saturating_sub(took)).await;
            Ok(())
        };
        self.repeat(Task::Log, interval, round).await
    }

    /// Waits for a time, or until the other task needs this one.
    async fn rest(&self, mut left: Duration) {
        while !left.is_zero() {
            let pause = left.min(self.poll_interval());
            self.leader.sleep(pause).await;
            left -= pause;
            if self.tail().is_none_or(|tail| tail.last_index() < self.wanted.get()) {
                return;
            }
        }
    }

    /// Uploads everything that is applied, if the span to continue is known.
    ///
    /// # Errors
    /// When the store fails, or the log has lost entries that the span lacks.
    pub async fn flush(&self) -> Worked<()> {
        let applied = ArchivePosition::from(self.leader.applied()?);
        while let Some(tail) = self.tail().filter(|tail| tail.last_index() < applied.index) {
            match self.extend(&tail, applied).await {
                Ok(Some(next)) => self.continue_at(next),
                Ok(None) => break,
                Err(trouble) => {
                    self.tail.replace(None);
                    return Err(trouble);
                }
            }
        }
        Ok(())
    }

    fn continue_at(&self, tail: Tail) {
        // The next leader needs the last entry to recognize the span.
        self.leader.release(tail.last_index().saturating_sub(1));
        self.tail.replace(Some(tail));
    }

    /// Uploads the next segment of a span, if one is due.
    async fn extend(&self, tail: &Tail, applied: ArchivePosition) -> Worked<Option<Tail>> {
        let first = tail.last_index() + 1;
        let mut entries = self.leader.entries(first..=applied.index, self.options.object_bytes)?;
        let Some(last_read) = entries.last().map(|entry| entry.index) else {
            return Err("the log has dropped entries that the back-up lacks".into());
        };
        let is_cut = last_read < applied.index;
        // Nothing tells the empty entries of two histories apart.
        entries.truncate(entries.iter().rposition(has_command).map_or(0, |last| last + 1));
        let Some(last) = entries.last() else { return Ok(None) };
        let last_change = entries.iter().rfind(|entry| is_change(entry)).map(|entry| entry.index);
        let is_wanted = first <= self.wanted.get() || entries.len() >= MAX_IDLE_ENTRIES;
        if last_change.is_none() && !is_wanted && !is_cut {
            return Ok(None);
        }
        let mut position = applied;
        if is_cut {
            position = tail.header.last.unwrap_or_default();
            let time_ms = entries.iter().rev().map(entry_time).find(|time_ms| *time_ms != 0);
            position.time_ms = position.time_ms.max(time_ms.unwrap_or_default());
        }
        let header = SegmentHeader {
            last: Some(ArchivePosition { index: last.index, ..position }),
            last_hash: object::entry_hash(last),
            previous_hash: tail.header.last_hash.clone(),
            last_change: last_change.unwrap_or(tail.header.last_change),
            number: tail.header.number + 1,
        };
        self.create_segment(Tail { span: tail.span.clone(), first, header }, &entries)
            .await
            .map(Some)
    }

    async fn create_segment(&self, segment: Tail, entries: &[Entry]) -> Worked<Tail> {
        let name = names::of_index(&segment.span, LOG, segment.first);
        let kind = Some(Kind::Segment(segment.header.clone()));
        let object = self.archive.seal(&name, kind, &object::encode_entries(entries))?;
        let bytes = object.len() as u64;
        self.archive.store.create(&name, object).await?;
        self.shipped_bytes.set(self.shipped_bytes.get() + bytes);
        self.leader.note(Notice::Uploaded(bytes));
        Ok(segment)
    }

    /// Returns the end of the span that this cluster's log continues. Begins a span if there is none.
    async fn find_tail(&self) -> Worked<Tail> {
        if self.lacks_recipient.get() {
            return Err(NO_RECIPIENT.into());
        }
        // Also makes a new leader apply the entries of former ones.
        self.leader.barrier().await?;
        let first_time_ms = self.leader.applied()?.first_time_ms;
        if first_time_ms == 0 {
            return Err("the back-up begins once all members run this version".into());
        }
        let cluster = names::cluster_folder(self.leader.cluster_id(), first_time_ms);
        let ids = self.archive.span_ids(&cluster).await?;
        let is_plain = self.archive.store.recipients_id().is_empty();
        let mut has_begun = false;
        let mut without_base = None;
        for id in ids.iter().rev().take(MAX_TRIED_SPANS) {
            let span = self.archive.span(&cluster, id, false).await?;
            // One member with a forgotten option must not give the data away.
            if span.is_encrypted && mutant!(ContinueInPlainText, is_plain, false) {
                return Err(self.refuse_plain_text());
            }
            let Some((first, header)) = span.tail.clone() else { continue };
            has_begun = true;
            let mut tail = Tail { span: span.folder(), first, header };
            // A damaged segment behind it could be neither replaced nor replayed.
            let is_last = span.segments.keys().next_back() == Some(&first);
            if is_last && (self.has_last_entry(&tail.header)? || mutant!(ContinueForeignSpan)) {
                tail.header.last.get_or_insert_default().index += u64::from(mutant!(SkipEntry));
                if !span.bases.is_empty() {
                    return Ok(tail);
                }
                // A beginning that arrived late must not displace the span that is in use.
                without_base.get_or_insert(tail);
            }
        }
        // Only a segment counts as a beginning, because a failed upload can leave an empty folder.
        if is_plain
            && mutant!(BeginInPlainText, !has_begun, false)
            && self.is_any_cluster_encrypted().await.map_err(unchecked)?
        {
            return Err(self.refuse_plain_text());
        }
        match without_base {
            Some(tail) => Ok(tail),
            None => self.begin_span(&cluster, !ids.is_empty()).await,
        }
    }

    /// Ends the uploads for the rest of this term. Returns the reason.
    fn refuse_plain_text(&self) -> Trouble {
        self.lacks_recipient.set(true);
        NO_RECIPIENT.into()
    }

    /// Returns whether the prefix has an encrypted back-up. A restored cluster has a folder of its own
    /// but the same data, and nothing in those tells from which back-up they came.
    async fn is_any_cluster_encrypted(&self) -> Worked<bool> {
        for cluster in self.archive.clusters().await? {
            for id in self.archive.span_ids(&cluster).await?.iter().rev().take(MAX_TRIED_SPANS) {
                if self.archive.span(&cluster, id, false).await?.is_encrypted {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns whether this cluster's log has the last entry of a segment.
    pub(super) fn has_last_entry(&self, header: &SegmentHeader) -> Result<bool, Fatal> {
        let index = header.last.unwrap_or_default().index;
        if index > self.leader.applied()?.index {
            return Ok(false);
        }
        let own = self.leader.entries(index..=index, 0)?;
        Ok(own.first().is_some_and(|entry| object::entry_hash(entry) == header.last_hash))
    }

    async fn begin_span(&self, cluster: &str, follows_gap: bool) -> Worked<Tail> {
        let revision = self.leader.applied()?.revision;
        // A deposed leader fails here. It may have taken its successor's span for a foreign one.
        let index = self.leader.barrier().await?;
        let entries = self.leader.entries(index..=index, 0)?;
        let entry = entries.first().ok_or("the log has dropped an entry at once")?;
        self.leader.release(index - 1);
        let time_ms = self.leader.applied()?.time_ms;
        let span = format!("{cluster}/{}", names::span_id(time_ms, self.options.nonce));
        let header = SegmentHeader {
            last: Some(ArchivePosition { index, time_ms: entry_time(entry), revision }),
            last_hash: object::entry_hash(entry),
            ..SegmentHeader::default()
        };
        let tail = self.create_segment(Tail { span, first: index, header }, &entries).await?;
        self.leader.note(Notice::NewSpan { span: tail.span.clone(), follows_gap });
        Ok(tail)
    }
}

/// Adds to a failure why the leader has read beyond its cluster's folder.
fn unchecked(trouble: Trouble) -> Trouble {
    match trouble {
        Trouble::Passing(why) => Trouble::Passing(format!(
            "cannot check that the prefix has no encrypted back-up: {why}; if other people's files \
             are in the way, name a prefix without any"
        )),
        fatal @ Trouble::Fatal(_) => fatal,
    }
}

fn has_command(entry: &Entry) -> bool {
    !entry.data.is_empty()
}

/// Returns whether a restore without an entry would lack anything. It gives all leases their full
/// time, and knows no tokens.
fn is_change(entry: &Entry) -> bool {
    if entry.get_entry_type() != EntryType::EntryNormal || !has_command(entry) {
        return has_command(entry);
    }
    let is_idle = |op: &Op| {
        matches!(
            op,
            Op::RenewLeases(_) | Op::CheckpointLeases(_) | Op::CheckState(_) | Op::GrantToken(_)
        )
    };
    !command::decode_payload(entry.data.clone()).is_ok_and(|payload| {
        payload.commands.iter().all(|command| command.op.as_ref().is_some_and(is_idle))
    })
}

/// Returns the time in an entry, or 0.
pub(super) fn entry_time(entry: &Entry) -> u64 {
    if entry.get_entry_type() != EntryType::EntryNormal {
        return 0;
    }
    command::decode_payload(entry.data.clone()).map_or(0, |payload| payload.time_ms)
}

//! Limits of a watch hub.

/// Limits on what a hub keeps, and the interval of its progress notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Maximum number of notices in the queue of a stream. Beyond it, the stream's watches fall
    /// behind.
    pub queue_notices: usize,
    /// Maximum bytes in the queue of a stream. The last notice may exceed it. Events that
    /// consecutive notices share count once.
    pub queue_bytes: usize,
    /// Maximum bytes in all queues together.
    pub total_bytes: usize,
    /// Bytes that each stream may queue even when `total_bytes` is reached, so that streams whose
    /// holders take nothing cannot starve the others.
    pub share_bytes: usize,
    /// Maximum number of answers queued beyond `queue_notices`. A stream is ended if its holder
    /// requests more without taking any.
    pub queue_answers: usize,
    /// Maximum bytes of one notice, unless a single revision has more.
    pub notice_bytes: usize,
    /// Approximate maximum bytes of a page of the history.
    pub page_bytes: usize,
    /// Maximum number of revisions that a watch on one key may lack and still be served by the
    /// pages of all keys, which it shares with other watches.
    pub near_revisions: u64,
    /// Maximum number of pages read at once. Synced watches that have missed batches may need one
    /// more.
    pub reads: usize,
    /// Maximum bytes of new events that are buffered while the hub catches up.
    pub recent_bytes: usize,
    /// Maximum number of watches per stream.
    pub stream_watches: usize,
    /// Maximum number of watches in all streams together.
    pub total_watches: usize,
    /// Maximum bytes of keys in all watches together.
    pub total_key_bytes: usize,
    /// Interval between progress notifications on idle watches that requested them, in ticks; at
    /// least 1.
    pub progress_ticks: u64,
}

impl Options {
    /// Returns the number of taken notices that the holder of a stream must report. It is less than
    /// half a queue, so that an emptied queue is never mistaken for a full one.
    pub fn report_notices(&self) -> usize {
        (self.queue_notices / 4).max(1)
    }

    /// Returns the number of taken bytes that the holder of a stream must report. It is less than
    /// any stream's share.
    pub fn report_bytes(&self) -> usize {
        (self.share_bytes.min(self.queue_bytes) / 4).max(1)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            // This limit is for events that are shared. The limits in bytes bound all others.
            queue_notices: 16 << 10,
            queue_bytes: 4 << 20,
            total_bytes: 256 << 20,
            share_bytes: 64 << 10,
            // A stream may open its maximum number of watches at once.
            queue_answers: 2 * 100_000,
            // Clients accept a message of this size by default.
            notice_bytes: 1 << 20,
            page_bytes: 1 << 20,
            // Reading this many revisions takes about as long as starting another page.
            near_revisions: 1000,
            reads: 2,
            recent_bytes: 4 << 20,
            stream_watches: 100_000,
            total_watches: 625_000,
            total_key_bytes: 256 << 20,
            // With one tick per second, these are etcd's ten minutes.
            progress_ticks: 600,
        }
    }
}

//! The watch hub: decides which watches receive which changes.
//!
//! [`Hub`] is a sans-IO core: [`Hub::handle`] takes an [`Input`] (applied changes, a watch to open,
//! room in a queue, a page of the history, a tick) and returns [`Effect`]s (a notice for a stream,
//! a page to read). It has no clock, thread, queue or disk, and the same inputs always have the
//! same effects. `node` drives it, and a simulator can do so, too.
//!
//! # Guarantees
//!
//! Until it ends, a watch receives every change that it asked for, exactly once and in order. All
//! changes of a revision arrive together. If a watch ends because the revisions that it needs next
//! are compacted, it receives a notice that says so. After a lost connection, a client resumes with
//! a watch that starts after the last revision it received.
//!
//! # How it works
//!
//! A watch is *synced* or *behind*. Synced watches are in an index by key, and receive each batch
//! as it is applied. A watch is behind if it starts in the past, or if the queue of its stream was
//! full. Then the hub keeps nothing for it but the revision from which it continues. Once the
//! stream has room, the hub reads pages of the history and matches them against all watches that
//! they serve, until these have caught up. A watch on a single key that is far behind is served by
//! pages with only that key's changes, so that it does not have to wait until the changes of all
//! other keys are read.
//!
//! The hub itself is behind when it has missed batches, because too many were waiting or a snapshot
//! replaced the state. [`Hub::told`] then stays at the revision up to which all synced watches were
//! sent everything. The hub reads the pages after it, and sends them to the synced watches like
//! newly applied batches.
//!
//! A compaction does not end a watch that keeps up: [`Retention`] keeps the history readable until
//! the open watches are past the compaction.
//!
//! Previous values (`prev_kv`) are looked up only while a watch requests them, and in a page only
//! for the keys of such watches. Changes that arrived without them are read again for the watches
//! that need them.

mod backlog;
mod event;
mod events;
mod hub;
mod index;
mod intervals;
mod matches;
mod notice;
mod options;
mod pages;
mod recent;
mod requests;
mod retention;
mod spec;
mod stream;

#[cfg(test)]
mod tests;

use crate::machine::Changes;

pub use event::Event;
pub use events::{EventRun, Events};
pub use hub::Hub;
pub use notice::{Notice, Refusal};
pub use options::Options;
pub use pages::{Contents, EventsPage, KeySet, PageRequest, Scope};
pub use retention::{CLIENT_GRACE, Retention};
pub use spec::Spec;

/// Returns the approximate memory, in bytes, that a batch takes until the hub has handled it.
pub fn batch_weight(changes: &Changes) -> usize {
    let changes = changes.revisions.iter().flat_map(|revision| &revision.changes);
    changes.map(event::change_weight).sum()
}

/// Identifies a watch: its stream, and its number in that stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct WatchId {
    stream: u64,
    watch: i64,
}

/// Inputs of the hub.
#[derive(Debug, Clone)]
pub enum Input {
    /// A batch was applied. The hub ignores its leases.
    Applied(Changes),
    /// Batches were missed. Contains the store's current revision and last compaction.
    Jumped {
        /// The store's revision.
        revision: u64,
        /// The last compaction.
        compacted: u64,
    },
    /// Pages can be read from this revision on, even after later compactions. Without this input,
    /// each compaction ends the watches that are behind it.
    Retained(u64),
    /// A stream was opened, under a number that was never used before.
    OpenStream(u64),
    /// The holder of a stream is gone.
    CloseStream(u64),
    /// The holder of a stream opens a watch.
    Open {
        /// The stream.
        stream: u64,
        /// The number of the watch, at least 0.
        watch: i64,
        /// Keys and options of the watch.
        spec: Spec,
    },
    /// The holder of a stream closes a watch.
    Cancel {
        /// The stream.
        stream: u64,
        /// The watch.
        watch: i64,
    },
    /// The holder of a stream requests a [`Notice::Progress`].
    RequestProgress(u64),
    /// The holder of a stream has taken notices from its queue. It may delay this report as long as
    /// it has taken fewer than [`Options::report_notices`] and [`Options::report_bytes`] since the
    /// last one.
    Taken {
        /// The stream.
        stream: u64,
        /// Number of notices taken.
        notices: usize,
        /// Bytes of these notices, as given in [`Effect::Send`].
        bytes: usize,
    },
    /// The page that [`Effect::Read`] asked for.
    Page {
        /// The request for the page.
        request: PageRequest,
        /// The page, or the last compaction if that is above the start of the page.
        page: Result<EventsPage, u64>,
    },
    /// One tick has passed. [`Options::progress_ticks`] is measured in ticks.
    Tick,
}

/// Outputs of the hub: the actions that it asks for.
#[derive(Debug, Clone)]
pub enum Effect {
    /// Queue a notice for the holder of a stream.
    Send {
        /// The stream.
        stream: u64,
        /// The notice.
        notice: Notice,
        /// Bytes of the notice, to be reported in [`Input::Taken`] when it is taken.
        bytes: usize,
    },
    /// End the stream, because its holder keeps sending requests and takes no answers.
    End(u64),
    /// Read a page of the history, and answer with [`Input::Page`].
    Read(PageRequest),
}

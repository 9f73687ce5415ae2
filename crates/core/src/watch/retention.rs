//! Keeps compacted history readable for watches that have not been sent it yet.
//!
//! The hub reads the history after a deletion in steps, after a burst that overflows its feed, and
//! for a stream whose queue is full for a moment. A compaction may be applied right behind these
//! changes, before any client could have received them. So a compaction takes effect for open
//! watches only once they are past it. Time limits bound the disk space that they can hold.

use std::{sync::Arc, time::Duration};

use super::{Hub, Input, stream::State};
use crate::{
    error::Fatal,
    machine::{RetainedHistory, View},
    storage::Engine,
};

/// Time for which a compaction waits for a watch whose client leaves its queue full. Reading does not
/// extend it: one slow client would hold the space that a compaction must free after a NOSPACE alarm.
pub const CLIENT_GRACE: Duration = Duration::from_secs(5);

/// Time for which a compaction waits for pages that this member has to read.
pub(super) const READ_GRACE: Duration = Duration::from_secs(60);

/// The history that is kept for the watches of one hub.
#[derive(Debug)]
pub struct Retention {
    /// The history from which pages are read.
    current: Arc<RetainedHistory>,
    /// The history after a later compaction. It replaces `current` when the watches are past it.
    next: Option<Arc<RetainedHistory>>,
    /// Time for which `next` has waited.
    waited: Duration,
}

impl Retention {
    /// Starts to keep the history of a store. Also returns the input that tells the hub so.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn new<E: Engine>(view: &View<E>) -> Result<(Self, Input), Fatal> {
        let current = Arc::new(view.retain_history()?);
        let input = Input::Retained(current.compacted());
        Ok((Self { current, next: None, waited: Duration::ZERO }, input))
    }

    /// Returns whether this keeps the history of the view's store. An installed snapshot is another
    /// store.
    pub fn is_of<E: Engine>(&self, view: &View<E>) -> bool {
        view.owns(&self.current)
    }

    /// Returns a view for reading pages.
    pub fn extend<E: Engine>(&self, view: View<E>) -> View<E> {
        view.with_history(&self.current)
    }

    /// Advances the time.
    pub fn elapse(&mut self, time: Duration) {
        self.waited += time;
    }

    /// Releases the compacted history that the watches no longer need, or have held for too long.
    /// Returns the input that tells the hub so, if there was any.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn release<E: Engine>(
        &mut self,
        hub: &Hub,
        view: impl Fn() -> View<E>,
    ) -> Result<Option<Input>, Fatal> {
        if self.next.is_none() && hub.compacted > self.current.compacted() {
            self.next = Some(Arc::new(view().retain_history()?));
            self.waited = Duration::ZERO;
        }
        let waited = self.waited;
        let Some(next) = self.next.take_if(|next| !is_awaited(hub, next.compacted(), waited))
        else {
            return Ok(None);
        };
        self.current = next;
        Ok(Some(Input::Retained(self.current.compacted())))
    }
}

/// Returns whether a compaction that has waited for this time has to wait longer. A watch that
/// continues at the compacted revision itself counts, because it would lose previous values.
pub(super) fn is_awaited(hub: &Hub, compacted: u64, waited: Duration) -> bool {
    if waited >= READ_GRACE {
        return false;
    }
    let lagging = hub.streams.values().filter(|stream| stream.behind > 0);
    let mut watches = lagging.flat_map(|stream| stream.watches.values());
    hub.told < compacted
        || watches.any(|watch| match watch.state {
            State::Synced => false,
            State::Behind => watch.next <= compacted,
            State::Parked => watch.next <= compacted && waited < CLIENT_GRACE,
        })
}

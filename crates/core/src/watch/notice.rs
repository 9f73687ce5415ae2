//! Notices for the holder of a stream of watches.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use super::{EventRun, Events};

/// Approximate memory of a notice without its events, in bytes.
const NOTICE_OVERHEAD_BYTES: usize = 128;

/// A message from the hub to the holder of a stream of watches.
#[derive(Debug, Clone)]
pub enum Notice {
    /// The watch was created. It receives changes after `revision`, and also earlier ones if it
    /// asked for them.
    Created {
        /// The watch.
        watch: i64,
        /// The store's revision.
        revision: u64,
    },
    /// The watch was not opened.
    Refused {
        /// The watch.
        watch: i64,
        /// The store's revision.
        revision: u64,
        /// The reason.
        why: Refusal,
    },
    /// Changes in ascending order. All changes of a revision are in the same notice.
    Events {
        /// The watch.
        watch: i64,
        /// The store's revision.
        revision: u64,
        /// The last compaction that affects the watch. Changes up to it must be sent without
        /// their previous values.
        compacted: u64,
        /// The changes.
        events: Events,
    },
    /// The watch ended, because the revisions that it needs next are compacted.
    Compacted {
        /// The watch.
        watch: i64,
        /// The store's revision.
        revision: u64,
        /// The last compaction.
        compacted: u64,
    },
    /// The watch was cancelled on request.
    Cancelled {
        /// The watch.
        watch: i64,
        /// The store's revision.
        revision: u64,
    },
    /// Everything up to `revision` was sent: to this watch or, in answer to a progress request, to
    /// all watches of the stream (`watch` is -1).
    Progress {
        /// The watch, or -1.
        watch: i64,
        /// The revision.
        revision: u64,
    },
}

impl Notice {
    /// Returns the approximate memory of the notice in bytes. `newest` are the events that were
    /// queued last before it. If the notice shares them, they are not counted again.
    pub(super) fn weight(&self, newest: &Weak<EventRun>) -> usize {
        let events = match self {
            Self::Events { events, .. } if newest.as_ptr() != Arc::as_ptr(events) => {
                events.weight()
            }
            _ => 0,
        };
        NOTICE_OVERHEAD_BYTES + events
    }
}

/// Reason for not opening a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The stream has the maximum number of watches.
    StreamFull,
    /// The node has the maximum number of watches, or of bytes in their keys.
    NodeFull,
    /// The range ends before it begins.
    EmptyRange,
    /// The number is negative, or belongs to an open watch of the stream.
    NumberTaken,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::StreamFull => "too many watches on this stream; open another stream",
            Self::NodeFull => "too many watches on this node; use another member",
            Self::EmptyRange => "the range to watch ends before it begins",
            Self::NumberTaken => "this stream already has a watch with this id; choose another",
        })
    }
}

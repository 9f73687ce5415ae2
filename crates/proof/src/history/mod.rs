//! Checks whether the responses that clients recorded are consistent with a single store.
//!
//! The reference is the change history: every change that a watch from the first revision reports,
//! which must be the same on every member. The following modules check the recorded responses
//! against it:
//!
//! - [`store`]: the history itself is valid for an MVCC store;
//! - [`causes`]: every change has exactly one request, and every acknowledged write is in the
//!   history;
//! - [`answers`]: each gRPC response matches the store's content at its revision;
//! - [`order`]: a request that began after another had ended does not precede it (real-time order);
//! - [`keys`]: plain HTTP is linearizable, key by key;
//! - [`watches`]: watches report every event once, in order, and never split a revision;
//! - [`leases`]: no lease expires early.
//!
//! A checker that accepts everything is worth nothing. So each has tests with histories that it
//! must reject.

pub mod answers;
pub mod causes;
pub mod keys;
pub mod leases;
pub mod order;
pub mod store;
pub mod watches;

pub use leases::LeaseLife;
pub use store::{Change, Event, Store};
pub use watches::Watched;

use crate::Figures;

/// Nanoseconds since the run began, from the clock that all clients share.
pub type Time = u64;

/// Key-value pair, as a client received it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Pair {
    /// The key.
    pub key: String,
    /// The number of the value; no number is written twice.
    pub value: u64,
    /// Revision at which the key was created.
    pub created: u64,
    /// Revision of the key's last change.
    pub modified: u64,
    /// Number of writes since the key was created.
    pub version: u64,
    /// ID of the attached lease, or 0.
    pub lease: i64,
}

/// Range of keys: from `key` up to but excluding `end`, or only `key` if `end` is empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Keys {
    /// First key.
    pub key: String,
    /// First key after the range, or empty.
    pub end: String,
}

impl Keys {
    /// Returns the range of a single key.
    pub fn one(key: impl Into<String>) -> Self {
        Self { key: key.into(), end: String::new() }
    }

    /// Returns the range of all keys with a prefix. Its last character must be below `~`.
    pub fn below(prefix: &str) -> Self {
        let mut end = prefix.to_owned();
        let last = end.pop().map_or('\0', |last| char::from(last as u8 + 1));
        end.push(last);
        Self { key: prefix.to_owned(), end }
    }

    /// Returns whether a key is in the range.
    pub fn contains(&self, key: &str) -> bool {
        if self.end.is_empty() {
            key == self.key
        } else {
            (self.key.as_str()..self.end.as_str()).contains(&key)
        }
    }
}

/// Condition of a write over plain HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// No condition.
    Always,
    /// `If-None-Match: *`.
    Absent,
    /// `If-Match` with the ETag of this revision.
    Revision(u64),
}

/// Request of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ask {
    /// gRPC: a Put that requests the previous pair.
    Put {
        /// The key.
        key: String,
        /// The number of the value.
        value: u64,
    },
    /// gRPC: a Range at the latest revision.
    Range {
        /// The range.
        keys: Keys,
        /// Whether the read is serializable, so that an older state is allowed.
        serializable: bool,
    },
    /// gRPC: a transaction that puts the key if it has the expected revision, and reads it
    /// otherwise.
    CompareAndPut {
        /// The key.
        key: String,
        /// Expected `mod_revision`; 0 if the key must not exist.
        expected: u64,
        /// The number of the new value.
        value: u64,
    },
    /// gRPC: a DeleteRange that requests the previous pairs.
    DeleteRange(Keys),
    /// Plain HTTP: GET.
    HttpGet(String),
    /// Plain HTTP: PUT.
    HttpPut {
        /// The key.
        key: String,
        /// The number of the value.
        value: u64,
        /// Condition of the write.
        condition: Condition,
    },
    /// Plain HTTP: DELETE.
    HttpDelete(String),
}

impl Ask {
    /// Returns the number of the value that the request writes.
    pub fn value(&self) -> Option<u64> {
        match self {
            Self::Put { value, .. }
            | Self::CompareAndPut { value, .. }
            | Self::HttpPut { value, .. } => Some(*value),
            _ => None,
        }
    }

    /// Returns the range that the request deletes.
    pub fn deletes(&self) -> Option<Keys> {
        match self {
            Self::DeleteRange(keys) => Some(keys.clone()),
            Self::HttpDelete(key) => Some(Keys::one(key.clone())),
            _ => None,
        }
    }

    /// Returns the range that the request writes or deletes.
    pub fn writes(&self) -> Option<Keys> {
        match self {
            Self::Put { key, .. } | Self::CompareAndPut { key, .. } | Self::HttpPut { key, .. } => {
                Some(Keys::one(key.clone()))
            }
            other => other.deletes(),
        }
    }
}

/// Successful response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The store was changed at this revision. With gRPC, also has the previous pairs.
    Wrote {
        /// The revision.
        revision: u64,
        /// The previous pairs, by key; always empty with plain HTTP.
        previous: Vec<Pair>,
    },
    /// The store was not changed, and has this content at this revision.
    Read {
        /// The revision of the store.
        revision: u64,
        /// The pairs, by key.
        pairs: Vec<Pair>,
    },
    /// Plain HTTP: the value and its ETag.
    Value {
        /// The number of the value.
        value: u64,
        /// Revision of the key's last change.
        modified: u64,
    },
    /// Plain HTTP: the key does not exist.
    Missing,
    /// Plain HTTP: the condition does not hold.
    Failed,
}

impl Answer {
    /// Returns a revision that the store had reached when it answered.
    pub fn revision(&self) -> Option<u64> {
        match self {
            Self::Wrote { revision, .. } | Self::Read { revision, .. } => Some(*revision),
            Self::Value { modified, .. } => Some(*modified),
            Self::Missing | Self::Failed => None,
        }
    }
}

/// Outcome of a request, as its client knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The request was answered.
    Ok(Answer),
    /// The server guaranteed that the request has no effect, now or later.
    NotApplied,
    /// The outcome is unknown.
    Unknown,
}

/// Recorded request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// ID of the member that received the request.
    pub member: u64,
    /// The request.
    pub ask: Ask,
    /// Time before the request was sent.
    pub called: Time,
    /// Time after the response had arrived, or the client had given up.
    pub ended: Time,
    /// Outcome of the request.
    pub end: End,
}

impl Record {
    /// Returns the response, if there is one.
    pub fn answer(&self) -> Option<&Answer> {
        match &self.end {
            End::Ok(answer) => Some(answer),
            End::NotApplied | End::Unknown => None,
        }
    }
}

/// Everything that the clients of a run recorded.
#[derive(Debug, Default)]
pub struct Seen {
    /// All requests, in no particular order.
    pub records: Vec<Record>,
    /// All watches.
    pub watches: Vec<Watched>,
    /// All leases.
    pub leases: Vec<LeaseLife>,
}

/// Checks everything that clients recorded against the history of all changes. Counts the checks
/// and records each violation.
pub fn check(seen: &Seen, changes: Vec<Change>, figures: &Figures) {
    let store = Store::replay(changes, figures);
    let sightings = order::Sightings::of(seen);
    order::check(&seen.records, &sightings, figures);
    let leased: Vec<&str> = seen.leases.iter().map(|life| life.key.as_str()).collect();
    let took_effect = causes::check(&seen.records, &sightings, &store, &leased, figures);
    answers::check(&seen.records, &store, figures);
    keys::check(&seen.records, &took_effect, figures);
    watches::check(&seen.watches, &store, figures);
    leases::check(&seen.leases, &store, &sightings, figures);
}

#[cfg(test)]
mod tests;

//! Versions of storage formats and of the protocol between members, and their negotiation.
//!
//! All data that are stored or sent have a version, which is checked before anything else in them
//! is trusted:
//!
//! | data | version | raised when |
//! |---|---|---|
//! | raft database, with the watermark's trail and the founding record | [`RAFT_FORMAT_VERSION`](crate::storage::keys::RAFT_FORMAT_VERSION) | a key, a record or the meaning of one changes |
//! | watermark | a number in the file itself | the format of the file changes |
//! | [term history](crate::raftlog::TermHistory), stored and sent | its first byte | its encoding changes; members do without one that they cannot read |
//! | state database, and with it the header of a snapshot | [`STATE_FORMAT_VERSION`](crate::storage::keys::STATE_FORMAT_VERSION) | as for the raft database |
//! | commands in the log, frames, calls between members | [`PROTOCOL`] | a command, a field of a command or a call is added, or the encoding of one changes |
//!
//! # Compatibility
//!
//! A version of metastore reads data in its own format and in earlier ones, from
//! [`OLDEST_STATE_FORMAT`](crate::storage::keys::OLDEST_STATE_FORMAT) on. It refuses data in a
//! newer format with a one-line error and leaves them unchanged. So after a change of the format, a
//! downgrade needs a backup.
//!
//! All members store the same data, so that the consistency check can compare them. So a log entry
//! switches the state database to the next format: the first entry whose envelope has the protocol
//! that introduced the format. A leader writes that protocol into the envelopes as soon as every
//! member has reported that it supports it.
//!
//! Members name the protocols that they support in a header of every request and every answer. A
//! missing header means 1, because the first version had no header. Two members use the highest
//! protocol that both support. If there is none, they refuse each other (HTTP 426), and both log
//! that.
//!
//! # Rolling upgrades
//!
//! Every member applies every command. A member that does not know a command would have to stop,
//! because skipping the command would make its state diverge. So such a command must not get into
//! the log. [`command::version_of`](crate::machine::command::version_of) returns the protocol that
//! introduced a command. The leader refuses to propose the command until every member, learners
//! included, has reported that it supports that protocol. Members that have not reported since the
//! leader's start count as the oldest version. A follower does not forward such a command to a
//! leader that does not support it.
//!
//! The envelope of each entry contains the protocol version. A member that was downgraded since may
//! still meet a newer entry. It then stops with a one-line error, and its data stay unchanged.
//!
//! So members can be upgraded one by one, in any order. While the formats are the same, they can be
//! downgraded again until a command of the new protocol was used.
//!
//! # How to change a format
//!
//! `tests/fixtures` has data that every version wrote, and `tests/formats.rs` fails if their
//! present encoding differs. Raise the version of the changed encoding, keep reading the previous
//! one, and run `make fixtures`.

use std::{fmt, ops::RangeInclusive};

use crate::error::Fatal;

/// Protocols that this program supports between members. The newest is also the newest version of
/// commands that it writes into the log and reads from it.
pub const PROTOCOL: Versions = Versions::new(1, 10);

/// First protocol in which members accept commands in batches.
pub const BATCHES: u32 = 3;

/// First protocol in which a change references its previous value instead of copying it.
pub const APART: u32 = 4;

/// First protocol in which the newest record of a key references its value, if that is large,
/// instead of copying it from the change.
pub const POINTERS: u32 = 5;

/// First protocol in which large deletions are carried out in chunks, and have no size limit.
pub const STEPS: u32 = 6;

/// First protocol with users and roles.
pub const AUTH: u32 = 7;

/// First protocol in which members have names and several URLs, and clusters a downgrade target.
pub const NAMES: u32 = 7;

/// First protocol in which the data of a log entry may be compressed.
pub const COMPRESSION: u32 = 8;

/// First protocol in which the state database has an index of its keys without their values.
pub const KEY_INDEX: u32 = 8;

/// First protocol in which a cluster can be read-only, and follow another one.
pub const REPLICATION: u32 = 9;

/// First protocol in which log entries have the leader's time, and revisions a stamp.
pub const STAMPS: u32 = 10;

/// Range of supported versions, from the oldest to the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    oldest: u32,
    newest: u32,
}

impl Versions {
    /// Returns the range from `oldest` to `newest`, which must not be smaller.
    pub const fn new(oldest: u32, newest: u32) -> Self {
        assert!(oldest <= newest, "the oldest version comes before the newest");
        Self { oldest, newest }
    }

    /// Returns the oldest supported version.
    pub const fn oldest(self) -> u32 {
        self.oldest
    }

    /// Returns the newest supported version.
    pub const fn newest(self) -> u32 {
        self.newest
    }

    /// Returns the highest version that both sides support, if there is one.
    pub fn common(self, other: Self) -> Option<u32> {
        let highest = self.newest.min(other.newest);
        (highest >= self.oldest.max(other.oldest)).then_some(highest)
    }

    /// Parses the format that [`Display`](fmt::Display) writes: `2`, or `1-2`.
    pub fn parse(text: &str) -> Option<Self> {
        let number = |text: &str| {
            let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse().ok().filter(|_| digits)
        };
        let (oldest, newest) = text.split_once('-').unwrap_or((text, text));
        let (oldest, newest) = (number(oldest)?, number(newest)?);
        (oldest <= newest).then_some(Self { oldest, newest })
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.oldest, self.newest) {
            (oldest, newest) if oldest == newest => write!(f, "{newest}"),
            (oldest, newest) => write!(f, "{oldest}-{newest}"),
        }
    }
}

/// Checks that data in the format `stored` can be read by a program that reads the formats
/// `readable`.
///
/// # Errors
/// Fails if the format is not readable. The error says which version to run instead.
pub fn check_stored(what: &str, stored: u32, readable: RangeInclusive<u32>) -> Result<(), Fatal> {
    if readable.contains(&stored) {
        return Ok(());
    }
    let readable = Versions::new(*readable.start(), *readable.end());
    let remedy = if stored > readable.newest {
        "start the version of metastore that wrote it, or a newer one"
    } else {
        "start the versions of metastore in between first: each goes on from its own format and \
         from earlier ones"
    };
    let program = env!("CARGO_PKG_VERSION");
    let what = format!("{what} has format {stored}, and metastore {program} reads {readable}");
    Err(Fatal::new(what, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_common_version_is_the_same_for_both() {
        for (one, other, common) in [
            ((1, 1), (1, 1), Some(1)),
            ((1, 2), (1, 1), Some(1)),
            ((1, 2), (2, 3), Some(2)),
            ((1, 9), (3, 4), Some(4)),
            ((1, 1), (2, 3), None),
        ] {
            let (one, other) = (Versions::new(one.0, one.1), Versions::new(other.0, other.1));
            assert_eq!(one.common(other), common, "{one} and {other}");
            assert_eq!(other.common(one), common, "{other} and {one}");
        }
    }

    #[test]
    fn only_well_formed_version_ranges_are_parsed() {
        for versions in [Versions::new(1, 1), Versions::new(1, 2), Versions::new(7, 4_000_000_000)]
        {
            assert_eq!(Versions::parse(&versions.to_string()), Some(versions));
        }
        for text in ["", "-", "1-", "-1", "2-1", "+1", "1.0", "one", "1-2-3", "99999999999", " 1"] {
            assert_eq!(Versions::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn a_refusal_names_both_versions_and_what_to_run() {
        check_stored("it", 2, 2..=3).unwrap();
        check_stored("it", 3, 2..=3).unwrap();
        let newer = check_stored("it", 4, 2..=3).unwrap_err();
        assert!(newer.what.starts_with("it has format 4, and metastore "), "{newer}");
        assert!(newer.what.ends_with(" reads 2-3"), "{newer}");
        assert!(newer.remedy.contains("or a newer one"), "{newer}");
        let older = check_stored("it", 1, 2..=3).unwrap_err();
        assert!(older.remedy.contains("in between"), "{older}");
    }
}

//! Keys and values of the objects that a Kubernetes cluster stores.

use bytes::{Bytes, BytesMut};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

use super::Shape;
use crate::keys::Content;

/// Prefix of all keys. It is outside of `bench/`, where other workloads count their keys.
pub const PREFIX: &str = "bench-kubernetes/";

/// Number of bytes in which two versions of an object differ, as by a timestamp and a status.
const CHANGING_BYTES: usize = 24;

/// Kind of an object. Its number is its position in [`Kind::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Heartbeat of a node. It is an ordinary key, not a lease of the store.
    NodeLease,
    /// Large object that changes a little.
    Pod,
    /// Object that is written once, and expires with a lease of the store.
    Event,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::NodeLease, Self::Pod, Self::Event];

    /// Returns the name of the kind's folder.
    pub fn name(self) -> &'static str {
        match self {
            Self::NodeLease => "leases",
            Self::Pod => "pods",
            Self::Event => "events",
        }
    }

    /// Returns the prefix of all keys of this kind.
    pub fn prefix(self) -> Bytes {
        format!("{PREFIX}{}/", self.name()).into()
    }

    /// Returns the key of an object. Keys sort as their numbers do.
    pub fn key(self, number: u64) -> Bytes {
        format!("{PREFIX}{}/default/object-{number:020}", self.name()).into()
    }

    /// Returns the size of a value, in bytes.
    pub fn size(self, shape: &Shape) -> usize {
        match self {
            Self::NodeLease => shape.lease_size,
            Self::Pod => shape.pod_size,
            Self::Event => shape.event_size,
        }
    }

    /// Returns the kind's share of all writes, in percent.
    pub fn percent(self, shape: &Shape) -> u32 {
        match self {
            Self::NodeLease => 100_u32.saturating_sub(shape.pod_percent + shape.event_percent),
            Self::Pod => shape.pod_percent,
            Self::Event => shape.event_percent,
        }
    }

    /// Returns the kind of a write, for a number that was drawn from 0 to 99.
    pub fn drawn(draw: u32, shape: &Shape) -> Self {
        if draw < shape.pod_percent {
            Self::Pod
        } else if draw < shape.pod_percent + shape.event_percent {
            Self::Event
        } else {
            Self::NodeLease
        }
    }
}

/// Returns a new version of an object. All but its first bytes follow from its number.
pub fn version(number: u64, bytes: usize, random: &mut SmallRng) -> Bytes {
    let mut value = BytesMut::zeroed(bytes);
    Content::Compressible.fill(&mut SmallRng::seed_from_u64(number), &mut value);
    random.fill_bytes(&mut value[..CHANGING_BYTES.min(bytes)]);
    value.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_differ_a_little_and_objects_a_lot() {
        let mut random = SmallRng::seed_from_u64(1);
        let first = version(7, 15_000, &mut random);
        let differences = |other: Bytes| first.iter().zip(other).filter(|(a, b)| *a != b).count();
        assert!((1..=CHANGING_BYTES).contains(&differences(version(7, 15_000, &mut random))));
        assert!(differences(version(8, 15_000, &mut random)) > 4_000);
        assert_eq!(version(7, 3, &mut random).len(), 3);
    }

    #[test]
    fn each_kind_is_drawn_by_its_share() {
        let shape = Shape { pod_percent: 30, event_percent: 5, ..Shape::default() };
        for kind in Kind::ALL {
            let draws = (0..100).filter(|draw| Kind::drawn(*draw, &shape) == kind).count();
            assert_eq!(draws, kind.percent(&shape) as usize);
        }
    }
}

//! Decides when the hash of the state pauses, and when it gives up.
//!
//! All members hash at the same time. Each works for a quarter of the time, in short turns with
//! random pauses, so that a quorum seldom has its disks busy at once. A share of the time suits slow
//! and fast disks alike, which no rate in bytes would.
//!
//! The frozen state keeps replaced and compacted data on the disk. So the pauses end when the hash
//! has lasted long or space gets short, and the hash is abandoned before space runs out.

use std::time::Duration;

/// Time of work between two pauses.
pub(in crate::node) const TURN: Duration = Duration::from_millis(20);

/// Mean length of a pause, as a multiple of the turn before it.
const PAUSE_PER_TURN: f64 = 3.0;

/// Longest turn that counts. In a longer one, the whole process has probably stood still.
const MAX_TURN: Duration = Duration::from_millis(500);

/// Time before the first pause. A small state is hashed by then.
const PAUSES_FROM: Duration = Duration::from_millis(250);

/// Time after which there are no more pauses.
const PAUSES_UNTIL: Duration = Duration::from_hours(1);

/// Pace of one hash.
#[derive(Debug)]
pub(in crate::node) struct Pace {
    /// Bytes by which the data could grow when the state was frozen.
    pub room_at_start: u64,
}

impl Pace {
    /// Returns the pause after a `turn` that ended `elapsed` after the start, or `None` to give up.
    /// The data can still grow by `room` bytes. `chance` is a random number from 0 to 1.
    pub fn pause(
        &self,
        turn: Duration,
        elapsed: Duration,
        room: u64,
        chance: f64,
    ) -> Option<Duration> {
        if room < self.room_at_start / 4 {
            return None;
        }
        // A full store waits for the space that the frozen state holds.
        let has_room = room > 0 && room >= self.room_at_start / 2;
        let may_pause = has_room && (PAUSES_FROM..PAUSES_UNTIL).contains(&elapsed);
        let factor = if may_pause { PAUSE_PER_TURN * (0.5 + chance) } else { 0.0 };
        Some(turn.min(MAX_TURN).mul_f64(factor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds that a hash with so many seconds of work takes, unless it gives up.
    fn duration(work: u32, room: impl Fn(Duration) -> u64) -> Option<u64> {
        let pace = Pace { room_at_start: room(Duration::ZERO) };
        let mut elapsed = Duration::ZERO;
        for turn in 0..work * 50 {
            elapsed += TURN;
            elapsed += pace.pause(TURN, elapsed, room(elapsed), f64::from(turn % 2))?;
        }
        Some(elapsed.as_secs())
    }

    #[test]
    fn a_hash_works_for_a_quarter_of_its_first_hour() {
        assert_eq!(duration(100, |_| 1000), Some(399));
        assert_eq!(duration(100, |_| 0), Some(100), "a full store is checked without pauses");
        assert_eq!(duration(1000, |_| 1000), Some(3699));
    }

    #[test]
    fn a_hash_hurries_and_then_gives_up_when_space_gets_short() {
        let room = |elapsed: Duration| 400 - elapsed.as_secs();
        assert_eq!(duration(100, room), Some(250));
        assert_eq!(duration(200, room), None);
    }
}

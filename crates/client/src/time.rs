//! Parses times as people write them, and shows them.
//!
//! A spelling that could mean two times is refused: a day and a month without the year in front, the
//! abbreviation of a zone, and an hour that a change of the clocks skips or repeats.

use std::{
    env,
    time::{SystemTime, UNIX_EPOCH},
};

use jiff::{
    Timestamp,
    fmt::temporal::{Pieces, PiecesOffset, TimeZoneAnnotationKind},
    tz::{AmbiguousOffset, Offset, TimeZone},
};
use metastore_proto::{TimeQuery, time_query};

use crate::quantity::{parse_count, parse_duration};

const HINT: &str = "write a time like 10m (ago), 2026-01-31 14:05 or 2026-01-31T14:05:00+01:00";

/// Largest distance of any zone from UTC.
const MAX_OFFSET_SECONDS: i32 = 14 * 3600;

/// Time as somebody has named it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Time {
    /// Unix time in milliseconds.
    At(u64),
    /// Milliseconds before now.
    Ago(u64),
}

impl Time {
    /// Parses a time. One without a zone is in that of this machine.
    ///
    /// # Errors
    /// Returns a hint if the text is no time, or could be two.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parse_in(text, local_zone)
    }

    /// Parses a time from a client whose zone is unknown.
    ///
    /// # Errors
    /// As [`Time::parse`], and if a date has no zone.
    pub fn parse_remote(text: &str) -> Result<Self, String> {
        Self::parse_in(text, || Err("the time has no zone; end it with Z or like +01:00".into()))
    }

    fn parse_in(text: &str, zone: impl Fn() -> Result<TimeZone, String>) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let lower = text.to_ascii_lowercase();
        if lower == "now" {
            return Ok(Self::Ago(0));
        }
        let timestamp = if let Some(seconds) = text.strip_prefix('@') {
            let seconds = seconds.parse().map_err(|_| HINT)?;
            Timestamp::from_second(seconds).map_err(|_| HINT)?
        } else if text.as_bytes().get(4) == Some(&b'-') {
            parse_date(text, zone)?
        } else if text.trim_end_matches("ago").trim_end().ends_with('M') {
            return Err("M could be months; write minutes like 6min, and months like 180d".into());
        } else {
            let duration = lower.trim_end_matches("ago").trim_end();
            // A bare number could be a revision, seconds or a Unix time.
            let has_unit = duration.ends_with(|c: char| c.is_ascii_alphabetic());
            let duration = parse_duration(duration).ok().filter(|_| has_unit).ok_or(HINT)?;
            return Ok(Self::Ago(duration.as_millis().try_into().unwrap_or(u64::MAX)));
        };
        let time_ms = timestamp.as_millisecond().try_into();
        time_ms.map(Self::At).map_err(|_| "the time is before 1970".into())
    }

    /// Returns the Unix time in milliseconds, if it is `now_ms` now.
    pub fn resolve(self, now_ms: u64) -> u64 {
        match self {
            Self::At(time_ms) => time_ms,
            Self::Ago(ago_ms) => now_ms.saturating_sub(ago_ms),
        }
    }

    /// Returns the last time before this one.
    #[must_use]
    pub fn just_before(self) -> Self {
        match self {
            Self::At(time_ms) => Self::At(time_ms.saturating_sub(1)),
            Self::Ago(ago_ms) => Self::Ago(ago_ms.saturating_add(1)),
        }
    }

    /// Returns the question for the revision at this time.
    pub fn query(self, serializable: bool) -> TimeQuery {
        let time = match self {
            Self::At(time_ms) => time_query::Time::TimeMs(time_ms),
            Self::Ago(ago_ms) => time_query::Time::AgoMs(ago_ms),
        };
        TimeQuery { time: Some(time), serializable }
    }
}

impl From<time_query::Time> for Time {
    fn from(time: time_query::Time) -> Self {
        match time {
            time_query::Time::TimeMs(time_ms) => Self::At(time_ms),
            time_query::Time::AgoMs(ago_ms) => Self::Ago(ago_ms),
        }
    }
}

/// Parses a date with an optional time of day. An offset or the name of a zone may follow.
fn parse_date(
    text: &str,
    zone: impl Fn() -> Result<TimeZone, String>,
) -> Result<Timestamp, String> {
    let mut words: Vec<&str> = text.split_whitespace().collect();
    let name = words.pop_if(|last| last.starts_with(|c: char| c.is_ascii_alphabetic()));
    let (date, rest) = words.split_first().ok_or(HINT)?;
    let joined = format!("{date}{}{}", if rest.is_empty() { "" } else { "T" }, rest.concat());
    let pieces = Pieces::parse(&joined).map_err(|_| HINT)?;
    // In `14-05`, ISO 8601 sees an hour and an offset, and people see minutes.
    let after_hour = joined.as_bytes().get("2026-01-31T14".len());
    let offset = pieces.to_numeric_offset();
    if after_hour == Some(&b'-') || offset.is_some_and(|it| it.seconds().abs() > MAX_OFFSET_SECONDS)
    {
        return Err(HINT.into());
    }
    let civil = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let name = match (name, pieces.time_zone_annotation().map(|it| it.kind())) {
        (name, None) => name,
        (None, Some(TimeZoneAnnotationKind::Named(name))) => Some(name.as_str()),
        _ => return Err(HINT.into()),
    };
    let zone = match (offset, name) {
        (_, Some(name)) if ["am", "pm"].contains(&&*name.to_ascii_lowercase()) => {
            return Err("write 24 hours, without am or pm".into());
        }
        (Some(offset), Some(name)) if pieces.offset() != Some(PiecesOffset::Zulu) => {
            let instant = offset.to_timestamp(civil).map_err(|_| HINT)?;
            match named_zone(name) {
                Ok(zone) if zone.to_offset(instant) != offset => {
                    return Err(format!("{name} did not have the offset {offset} then"));
                }
                Err(why) if name.contains('/') => return Err(why),
                // `date` and Go print an abbreviation beside the offset.
                _ => TimeZone::fixed(offset),
            }
        }
        (Some(offset), _) => TimeZone::fixed(offset),
        (None, Some(name)) => named_zone(name)?,
        (None, None) => zone()?,
    };
    let candidates = zone.to_ambiguous_timestamp(civil);
    match candidates.offset() {
        AmbiguousOffset::Gap { .. } => {
            Err(format!("the clocks skipped {civil}; add an offset like +01:00"))
        }
        AmbiguousOffset::Fold { .. } => {
            Err(format!("the clocks showed {civil} twice; add an offset like +01:00"))
        }
        AmbiguousOffset::Unambiguous { .. } => candidates.unambiguous().map_err(|_| HINT.into()),
    }
}

fn named_zone(name: &str) -> Result<TimeZone, String> {
    if ["z", "utc", "gmt"].iter().any(|utc| name.eq_ignore_ascii_case(utc)) {
        return Ok(TimeZone::UTC);
    }
    // Abbreviations such as IST stand for several zones, and CET has summer time in the database.
    let zone = name.contains('/').then(|| TimeZone::get(name).ok()).flatten();
    zone.filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        format!("{name:?} names no single zone; write UTC, +01:00 or Europe/Berlin, and 24 hours")
    })
}

/// Returns the zone of this machine. One without any, such as a container, has UTC.
fn local_zone() -> Result<TimeZone, String> {
    TimeZone::try_system().or_else(|_| match env::var_os("TZ") {
        Some(name) => Err(format!("TZ={name:?} is no known zone; add an offset like +01:00")),
        None => Ok(TimeZone::UTC),
    })
}

/// Point in the history, as an option takes it that accepts both kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// A revision, 1 or higher.
    Revision(i64),
    /// A time.
    Time(Time),
    /// A number with `m`, which is minutes in a time and a million in a count.
    Either(i64, Time),
}

impl Moment {
    /// Parses a revision or a time.
    ///
    /// # Errors
    /// As [`Time::parse`].
    pub fn parse(text: &str) -> Result<Self, String> {
        let revision = parse_count(text).ok().filter(|revision| *revision > 0);
        match (revision, Time::parse(text)) {
            (Some(revision), Ok(time)) => Ok(Self::Either(revision, time)),
            (Some(revision), _) => Ok(Self::Revision(revision)),
            (None, Ok(time)) => Ok(Self::Time(time)),
            (None, Err(hint)) if hint == HINT => Err(format!("{HINT}, or a revision, 1 or higher")),
            (None, Err(why)) => Err(why),
        }
    }

    /// Returns a revision or a time, for a history that ends at the revision `newest`.
    ///
    /// # Errors
    /// When the history allows both meanings.
    pub fn settle(self, newest: i64) -> Result<Self, String> {
        match self {
            Self::Either(revision, _) if revision <= newest => {
                Err(format!("a number with m could be minutes, or the revision {revision}"))
            }
            Self::Either(_, time) => Ok(Self::Time(time)),
            settled => Ok(settled),
        }
    }
}

/// Returns the Unix time in milliseconds by the clock of this machine; 0 before 1970.
pub fn now_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    elapsed.as_millis().try_into().unwrap_or(u64::MAX)
}

/// Returns a Unix time in milliseconds in UTC, as in RFC 3339. This is the form for programs.
pub fn utc(time_ms: u64) -> String {
    format!("{:.3}", timestamp(time_ms))
}

/// Like [`utc`], in the zone of this machine. This is the form for people.
pub fn local(time_ms: u64) -> String {
    let timestamp = timestamp(time_ms);
    match TimeZone::system().to_offset(timestamp) {
        Offset::UTC => utc(time_ms),
        offset => format!("{:.3}", timestamp.display_with_offset(offset)),
    }
}

fn timestamp(time_ms: u64) -> Timestamp {
    let timestamp = time_ms.try_into().ok().and_then(|it| Timestamp::from_millisecond(it).ok());
    timestamp.unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// 2026-01-31T13:05:00Z.
    const MEANT: Time = Time::At(1_769_864_700_000);

    fn in_berlin(text: &str) -> Result<Time, String> {
        Time::parse_in(text, || Ok(TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()))
    }

    #[test]
    fn all_spellings_of_a_time_mean_the_same() {
        for text in [
            "2026-01-31 14:05",
            "\u{feff} 2026-01-31  14:05:00\r\n",
            "2026-01-31t13:05z",
            "2026-01-31T13:05:00.000Z",
            "2026-01-31 13:05 utc",
            "2026-01-31 08:05 -05:00",
            "2026-01-31 14:05:00 +0100 CET",
            "2026-01-31T14:05:00+01:00[Europe/Berlin]",
            "2026-01-31T13:05Z[Europe/Berlin]",
            "@1769864700",
        ] {
            assert_eq!(in_berlin(text), Ok(MEANT), "{text}");
        }
        for text in ["10m", "10 MIN ago", "600s", "9m60s"] {
            assert_eq!(in_berlin(text), Ok(Time::Ago(600_000)), "{text}");
        }
        assert_eq!(in_berlin("2026-01-31"), in_berlin("2026-01-30T23:00Z"));
    }

    #[test]
    fn a_spelling_with_two_meanings_is_refused() {
        for (text, why) in [
            ("2026-10-25 02:30", "twice"),
            ("2026-03-29 02:30", "skipped"),
            ("2026-01-31 14:05 IST", "no single zone"),
            ("2026-01-31 02:05 pm", "24 hours"),
            ("2026-01-31T14:05[CET]", "no single zone"),
            ("2026-01-31 14:05 Etc/Unknown", "no single zone"),
            ("2026-01-31 14:05 +05:00 Nowhere/X", "no single zone"),
            ("2026-01-31 14:05 +05:00 UTC", "did not have the offset"),
            ("2026-01-31T14:05+05:00[Europe/Berlin]", "did not have the offset"),
            ("2026-01-31 14:05 +25:00", HINT),
            ("2026-01-31 14-05", HINT),
            ("6M", "months"),
            ("1969-12-31T00:00Z", "1970"),
            ("01/02/2026", HINT),
            ("01-02-2026", HINT),
            ("2026-02-30", HINT),
            ("14:05", HINT),
            ("600", HINT),
            ("", HINT),
        ] {
            assert!(in_berlin(text).unwrap_err().contains(why), "{text}");
        }
        assert!(in_berlin("2026-10-25 02:30+01:00").is_ok());
        assert!(Time::parse_remote("2026-01-31 14:05").unwrap_err().contains("no zone"));
    }

    #[test]
    fn m_is_minutes_only_if_there_is_no_such_revision() {
        let settled = |text, newest| Moment::parse(text).unwrap().settle(newest);
        assert_eq!(settled("2m", 1_999_999), Ok(Moment::Time(Time::Ago(120_000))));
        assert!(settled("2m", 2_000_000).is_err());
        assert_eq!(settled("2min", 2_000_000), Ok(Moment::Time(Time::Ago(120_000))));
        assert_eq!(settled("2M", 9), Ok(Moment::Revision(2_000_000)));
        assert_eq!(settled("41", 9), Ok(Moment::Revision(41)));
        assert!(Moment::parse("0").is_err());
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_shown_time_is_read_back(time_ms in 100_000_000_000..200_000_000_000_000_u64) {
            prop_assert_eq!(Time::parse_remote(&utc(time_ms)), Ok(Time::At(time_ms)));
            prop_assert_eq!(Time::parse(&local(time_ms)), Ok(Time::At(time_ms)));
        }

        #[test]
        fn any_time_that_is_taken_can_be_shown(text in "(2026-0[0-3]-[0-3]1)?[-+@ TZ:0-9a-zé]{0,12}") {
            if let Ok(Time::At(time_ms)) = in_berlin(&text) {
                prop_assert_eq!(in_berlin(&utc(time_ms)), Ok(Time::At(time_ms)));
            }
        }
    }
}

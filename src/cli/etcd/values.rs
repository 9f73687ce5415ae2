//! Parses the values of etcd's flags.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::flags::{FEATURE_GATES, ValueKind};
use crate::config::{Listener, parse_names};

/// Digits of a duration's fraction that are read. With more, the arithmetic could overflow.
const MAX_FRACTION_DIGITS: usize = 18;

/// Returns a value in one spelling, or the reason why it is invalid.
pub(super) fn normalize(kind: ValueKind, value: &str) -> Result<String, String> {
    let value = value.trim();
    let parsed = match kind {
        ValueKind::Text | ValueKind::List | ValueKind::OwnDuration => Some(value.to_owned()),
        ValueKind::Switch => parse_switch(value).map(|is_on| is_on.to_string()),
        ValueKind::Number => {
            parse_integer(value).filter(|it| u64::try_from(*it).is_ok()).map(|it| it.to_string())
        }
        ValueKind::Signed => {
            parse_integer(value).filter(|it| i64::try_from(*it).is_ok()).map(|it| it.to_string())
        }
        ValueKind::Duration => parse_duration(value).map(|time| format!("{time:?}")),
        ValueKind::Gates => parse_gates(value).map(|_| Some(value.to_owned()))?,
        ValueKind::Choice(words) if value.split(',').all(|word| words.contains(&word)) => {
            Some(value.to_owned())
        }
        ValueKind::Choice(words) => {
            return Err(format!("invalid value {value:?}; valid values are {}", words.join(", ")));
        }
        ValueKind::Urls => {
            let mut urls: Vec<_> = parse_names(value).iter().map(|url| plain_url(url)).collect();
            urls.iter().try_for_each(|url| Listener::check_form(url))?;
            let mut seen = BTreeSet::new();
            urls.retain(|url| seen.insert(url.clone()));
            Some(urls.join(","))
        }
    };
    parsed.ok_or_else(|| "parse error".to_owned())
}

/// Returns a URL without the parts that etcd accepts and does not use: user, query and fragment.
/// Writes `unix:/path` with `://`, and an empty port as 0.
pub(super) fn plain_url(text: &str) -> String {
    let text = text.trim().split(['?', '#']).next().unwrap_or_default();
    let Some((scheme, rest)) = text.split_once(':') else { return text.to_owned() };
    let is_socket = scheme.to_ascii_lowercase().starts_with("unix");
    match rest.strip_prefix("//") {
        None if is_socket => format!("{scheme}://{rest}"),
        Some(authority) if !is_socket && !authority.contains('/') => {
            let address = authority.rsplit('@').next().unwrap_or_default();
            let port = if address.ends_with(':') { "0" } else { "" };
            format!("{scheme}://{address}{port}")
        }
        _ => text.to_owned(),
    }
}

/// Parses an integer as Go's flags and YAML 1.1 do: with `_` between digits, and `0x`, `0b`, `0o`
/// or `0` for another base.
pub(super) fn parse_integer(text: &str) -> Option<i128> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text).replace('_', "").to_lowercase();
    let is_octal = digits.starts_with('0') && digits.chars().all(|digit| digit.is_digit(8));
    let (radix, digits) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ => (if is_octal { 8 } else { 10 }, digits.as_str()),
    };
    // `from_str_radix` would take a second sign.
    let magnitude = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    Some(if text.starts_with('-') { -i128::from(magnitude) } else { magnitude.into() })
}

fn parse_switch(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

/// Parses a duration as Go does, down to nanoseconds. A negative one is zero: both mean "off".
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut nanos = 0_u128;
    loop {
        let (number, behind) = rest.split_at(rest.find(|c| !is_number(c))?);
        let (unit, behind) = behind.split_at(behind.find(is_number).unwrap_or(behind.len()));
        let unit: u128 = match unit {
            "ns" => 1,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        // Later digits are far below a nanosecond.
        let fraction = fraction.get(..MAX_FRACTION_DIGITS).unwrap_or(fraction);
        let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
        let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        nanos = nanos.checked_add(digits.checked_mul(unit)? / scale)?;
        rest = behind;
        if rest.is_empty() {
            let nanos = i64::try_from(nanos).ok()?.unsigned_abs();
            return Some(Duration::from_nanos(if text.starts_with('-') { 0 } else { nanos }));
        }
    }
}

/// Parses `Name=bool,…`. The last entry for a gate wins.
pub(super) fn parse_gates(list: &str) -> Result<BTreeMap<&'static str, bool>, String> {
    let entry = |entry: String| {
        let (name, value) =
            entry.split_once('=').ok_or_else(|| format!("missing bool value for {entry}"))?;
        let gate = FEATURE_GATES.iter().find(|gate| gate.0 == name.trim());
        let gate = gate.ok_or_else(|| format!("unrecognized feature gate: {name}"))?;
        let is_on =
            parse_switch(value.trim()).ok_or_else(|| format!("invalid value of {entry}"))?;
        Ok((gate.0, is_on))
    };
    parse_names(list).into_iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn malformed_durations_are_refused() {
        for text in ["", "5", "s", ".s", "1m30", "1.2.3s", "1d", "--1s", "2562048h"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn the_parts_of_a_duration_add_up(hours in 0..9999_u64, millis in 0..99_999_u64, micros in 0..9999_u64) {
            let text = format!("{hours}h{}.{:03}s{micros}µs", millis / 1000, millis % 1000);
            let sum = Duration::from_micros((hours * 3_600_000 + millis) * 1000 + micros);
            let normal = normalize(ValueKind::Duration, &text).expect("a duration");
            prop_assert_eq!(parse_duration(&normal), Some(sum));
        }

        #[test]
        fn integers_have_the_bases_of_go(number: u64) {
            for text in [
                format!("{number}"),
                format!("{number:#X}"),
                format!("0{number:o}"),
                format!("0o_{number:o}"),
                format!("+{number:#b}"),
            ] {
                prop_assert_eq!(parse_integer(&text), Some(number.into()));
            }
            prop_assert_eq!(parse_integer(&format!("-{number}")), Some(-i128::from(number)));
        }

        #[test]
        fn unused_parts_of_a_url_are_dropped(user in "([a:@]{0,4}@)?", end in "([?#][a/:=@]{0,4})?") {
            prop_assert_eq!(plain_url(&format!("http://{user}h:1{end}")), "http://h:1");
        }

        #[test]
        fn normalizing_is_idempotent(text in "([0-9]{1,22}|[-.,= tsmhµ]|AllBeta|unix://){0,5}") {
            use ValueKind::{Duration, Gates, Number, Signed, Switch, Urls};
            for kind in [Switch, Number, Signed, Duration, Gates, Urls] {
                if let Ok(normal) = normalize(kind, &text) {
                    prop_assert_eq!(normalize(kind, &normal), Ok(normal));
                }
            }
        }
    }
}

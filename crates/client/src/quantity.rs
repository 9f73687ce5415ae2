//! Parses durations, sizes, counts and port numbers as people write them.
//!
//! Ignores letter case, and white space between a number and its unit.

use std::time::Duration;

/// Units of a duration, in milliseconds. The last one applies to a bare number.
const DURATIONS: &[(&[&str], u64)] = &[
    (&["ms", "msec", "millis", "millisecond", "milliseconds"], 1),
    (&["s", "sec", "secs", "second", "seconds"], 1_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
    (&[""], 1),
];

/// Units of a size, in bytes. The last one applies to a bare number. G and GB are decimal, Gi and
/// GiB binary, as in Kubernetes and in SI.
const SIZES: &[(&[&str], u64)] = &[
    (&["b", "byte", "bytes"], 1),
    (&["k", "kb"], 1_000),
    (&["m", "mb"], 1_000_000),
    (&["g", "gb"], 1_000_000_000),
    (&["t", "tb"], 1_000_000_000_000),
    (&["ki", "kib"], 1 << 10),
    (&["mi", "mib"], 1 << 20),
    (&["gi", "gib"], 1 << 30),
    (&["ti", "tib"], 1 << 40),
    (&[""], 1),
];

/// Units of a count. The last one applies to a bare number.
const COUNTS: &[(&[&str], u64)] = &[(&["k"], 1_000), (&["m"], 1_000_000), (&[""], 1)];

/// Maximum number of decimal places that are evaluated. More could overflow, and would not change
/// the result.
const MAX_FRACTION_DIGITS: usize = 12;

/// Parses a duration in whole milliseconds: `250ms`, `1.5s`, `1m30s`, `1h 30m`, `7d`, or a bare number of
/// milliseconds.
///
/// # Errors
/// Returns a hint on how to write a duration if the text is not one.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let wrong = || "write it like 250ms, 5s, 1m30s, 1h or 7d".to_owned();
    let mut rest = text.trim();
    let mut millis = 0_u64;
    let mut is_first = true;
    while let Some((number, unit, behind)) = split_quantity(rest) {
        // Refuses `1m30`, which could end in seconds or in milliseconds.
        if unit.is_empty() && !(is_first && behind.is_empty()) {
            return Err(wrong());
        }
        let part = multiply(number, unit_size(unit, DURATIONS).ok_or_else(wrong)?);
        millis = part.and_then(|part| millis.checked_add(part)).ok_or_else(wrong)?;
        (rest, is_first) = (behind, false);
        if rest.is_empty() {
            return Ok(Duration::from_millis(millis));
        }
    }
    Err(wrong())
}

/// Parses a size in bytes: `512KiB`, `1.5Mi`, `8 GB`, or a bare number of bytes. Drops fractions of
/// a byte.
///
/// # Errors
/// Returns a hint on how to write a size if the text is not one.
pub fn parse_size(text: &str) -> Result<u64, String> {
    read_one(text, SIZES).ok_or_else(|| "write it like 1048576, 512KiB, 8GB or 2GiB".into())
}

/// Parses a size of something in memory.
///
/// # Errors
/// Fails like [`parse_size`], and if the size does not fit into a `usize`.
pub fn parse_length(text: &str) -> Result<usize, String> {
    usize::try_from(parse_size(text)?).map_err(|_| "it is larger than any memory".into())
}

/// Parses a count: `10000`, `10_000`, `10k` or `1.5M`.
///
/// # Errors
/// Fails if the text is not a count, or if the count is too large for the option's type.
pub fn parse_count<N: TryFrom<u64>>(text: &str) -> Result<N, String> {
    let is_grouped = text.split('_').all(|group| !group.is_empty());
    let plain = if is_grouped { text.replace('_', "") } else { text.to_owned() };
    let count = read_one(&plain, COUNTS).ok_or("write a whole number such as 10000 or 10k")?;
    N::try_from(count).map_err(|_| "the number is too large".into())
}

/// Parses a port number. Accepts 0, which the callers refuse.
///
/// # Errors
/// Fails if the text is not a port number.
pub fn parse_port_number(text: &str) -> Result<u16, String> {
    let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
    let port = text.parse().ok().filter(|_| is_number);
    port.ok_or_else(|| "write a number from 1 to 65535, without a host or a colon".into())
}

/// Parses a single number with its unit. Returns `None` if anything follows.
fn read_one(text: &str, units: &[(&[&str], u64)]) -> Option<u64> {
    let (number, unit, behind) = split_quantity(text.trim())?;
    if behind.is_empty() { multiply(number, unit_size(unit, units)?) } else { None }
}

/// Splits off the first number and its unit. Returns `None` if the text does not begin with a
/// number.
fn split_quantity(text: &str) -> Option<(&str, &str, &str)> {
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let number_end = text.find(|c| !is_number(c)).unwrap_or(text.len());
    let (number, behind) = text.split_at(number_end);
    let behind = behind.trim_start();
    let unit_end = behind.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(behind.len());
    let (unit, behind) = behind.split_at(unit_end);
    (!number.is_empty()).then(|| (number, unit, behind.trim_start()))
}

fn unit_size(unit: &str, units: &[(&[&str], u64)]) -> Option<u64> {
    let is_meant = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(unit));
    units.iter().find(|(names, _)| is_meant(names)).map(|(_, size)| *size)
}

/// Returns a decimal number times its unit, rounded down. Refuses a product that would be rounded
/// to zero, and fractions of the smallest unit. Both are probably mistakes, such as `1.5` for
/// `1.5s`.
fn multiply(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = match number.split_once('.') {
        Some((_, "")) => return None,
        Some(_) if unit == 1 => return None,
        Some(parts) => parts,
        None => (number, ""),
    };
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if whole.is_empty() || !digits(whole) || !digits(fraction) {
        return None;
    }
    let whole = u128::from(whole.parse::<u64>().ok()?) * u128::from(unit);
    let counted = &fraction[..fraction.len().min(MAX_FRACTION_DIGITS)];
    let scale = 10_u128.pow(u32::try_from(counted.len()).ok()?);
    let part = if counted.is_empty() { 0 } else { counted.parse::<u128>().ok()? };
    let product = whole + part * u128::from(unit) / scale;
    let is_lost = product == 0 && fraction.bytes().any(|digit| digit != b'0');
    if is_lost { None } else { u64::try_from(product).ok() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_have_units_and_a_bare_number_is_milliseconds() {
        for (text, millis) in [
            ("250ms", 250),
            ("5s", 5_000),
            ("1.5s", 1_500),
            ("0.25s", 250),
            ("10m", 600_000),
            ("1h", 3_600_000),
            ("7d", 604_800_000),
            ("1 Day 12h", 129_600_000),
            ("100", 100),
            ("0", 0),
            ("0s", 0),
            ("1m30s", 90_000),
            ("1h30m", 5_400_000),
            ("1h 30m 5s 7ms", 5_405_007),
            ("5 s", 5_000),
            ("5S", 5_000),
            ("100MS", 100),
            ("5min", 300_000),
            ("30 seconds", 30_000),
            ("2 Hours", 7_200_000),
            (" 5s\r\n", 5_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in [
            "",
            "s",
            "ms",
            "-1s",
            "+1s",
            "1w",
            "1us",
            "1.",
            "1.s",
            ".5s",
            "0.5ms",
            "0.0001s",
            "1.5",
            "1e3",
            "1.2.3s",
            "5s5",
            "1m30",
            "5 5",
            "1h-30m",
            "1:30",
            "1,5s",
            "0x10",
            "999999999999999999999h",
            "18446744073709551615h",
            "5124095576030h5124095576030h",
        ] {
            assert!(parse_duration(text).is_err(), "{text:?} was taken");
        }
    }

    #[test]
    fn sizes_are_decimal_or_binary_as_their_unit_says() {
        for (text, bytes) in [
            ("1048576", 1 << 20),
            ("512KiB", 512 << 10),
            ("1.5MiB", 3 << 19),
            ("2GiB", 2 << 30),
            ("0.5KiB", 512),
            ("8GB", 8_000_000_000),
            ("8G", 8_000_000_000),
            ("8Gi", 8 << 30),
            ("8gib", 8 << 30),
            ("8 GiB", 8 << 30),
            ("10M", 10_000_000),
            ("10mb", 10_000_000),
            ("1k", 1_000),
            ("8TiB", 8 << 40),
            ("2T", 2_000_000_000_000),
            ("7B", 7),
            ("0.1GiB", 107_374_182),
            ("0.3333333333333333KiB", 341),
            ("0", 0),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            "KiB",
            "1.5",
            "1.5B",
            "-1",
            "+1",
            "1.GiB",
            "1 2",
            "1GiB5",
            "1GiB 5MiB",
            "1XB",
            "1Gib ps",
            "1e6",
            "8,000",
            "0.0001KiB",
            "17179869184GiB",
            "99999999999999999999",
        ] {
            assert!(parse_size(text).is_err(), "{text:?} was taken");
        }
    }

    #[test]
    fn counts_accept_underscores_and_suffixes_but_ports_do_not() {
        for (text, count) in
            [("0", 0), ("10000", 10_000), ("10_000", 10_000), ("10k", 10_000), ("1.5M", 1_500_000)]
        {
            assert_eq!(parse_count::<u64>(text), Ok(count), "{text}");
        }
        for text in ["", "_", "1__0", "1_", "1.5", "-1", "+1", "10Ki", "10,000", "1e6", "ten"] {
            assert!(parse_count::<u64>(text).is_err(), "{text:?} was taken");
        }
        assert_eq!(parse_count::<u16>("70k"), Err("the number is too large".into()));
        assert_eq!((parse_port_number("8080"), parse_port_number("0")), (Ok(8080), Ok(0)));
        for text in ["", ":8080", "0.0.0.0:80", "+80", "8k", "65536", "http"] {
            assert!(parse_port_number(text).is_err(), "{text:?} was taken");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        /// In any notation, a size is the number times its unit.
        #[test]
        fn units_of_sizes_ignore_case_and_spaces(
            number in 0_u64..1 << 20,
            unit in 0..SIZES.len(),
            name in any::<prop::sample::Index>(),
            capitals in any::<bool>(),
            space in " {0,2}",
        ) {
            let (names, size) = SIZES[unit];
            let name = names[name.index(names.len())];
            let name = if capitals { name.to_uppercase() } else { name.to_owned() };
            prop_assert_eq!(parse_size(&format!("{number}{space}{name}")), Ok(number * size));
        }

        /// A duration is the sum of its parts, in any units.
        #[test]
        fn a_duration_is_the_sum_of_its_parts(
            parts in prop::collection::vec((0_u64..10_000, 0..DURATIONS.len() - 1), 1..5),
            space in " {0,1}",
        ) {
            let text: Vec<_> = parts
                .iter()
                .map(|(number, unit)| format!("{number}{space}{}", DURATIONS[*unit].0[0]))
                .collect();
            let sum: u64 = parts.iter().map(|(number, unit)| number * DURATIONS[*unit].1).sum();
            prop_assert_eq!(parse_duration(&text.join(&space)), Ok(Duration::from_millis(sum)));
        }

        /// No text causes a panic, and no accepted text contains a sign or an inner control
        /// character.
        #[test]
        fn arbitrary_text_is_parsed_or_refused(text in "[0-9.smhkgiTB +\\-\r\n\u{1}]{0,12}") {
            let read = parse_size(&text).is_ok() || parse_duration(&text).is_ok();
            prop_assert!(!read || !text.contains(['+', '-', '\u{1}']), "{text:?}");
        }
    }
}

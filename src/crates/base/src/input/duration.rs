//! Durations such as `500ms`, `1.5s` and `1m30s`.
//!
//! A duration is one or more numbers, each with its unit: `ns`, `us`, `ms`, `s`, `m`, `h` or `d`. A single
//! number without a unit counts in the unit that the setting defines, mostly seconds.

use std::fmt;
use std::time::Duration;

const UNITS: [(&str, u128); 9] = [
    ("ns", 1),
    ("us", 1000),
    ("µs", 1000),
    ("μs", 1000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
];

/// The unit of a number without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Microseconds.
    Micros,
    /// Milliseconds.
    Millis,
    /// Seconds.
    Seconds,
}

impl Unit {
    fn nanos(self) -> u128 {
        match self {
            Self::Micros => 1000,
            Self::Millis => 1_000_000,
            Self::Seconds => 1_000_000_000,
        }
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Micros => "microseconds",
            Self::Millis => "milliseconds",
            Self::Seconds => "seconds",
        })
    }
}

/// Parses a duration; a number without a unit counts in seconds.
///
/// # Errors
/// The text is not a duration. The error has an example.
pub fn parse(text: &str) -> Result<Duration, String> {
    duration_of(nanos_of(text, Some(Unit::Seconds))?)
}

/// Parses a duration that must have a unit.
///
/// # Errors
/// As [`parse`], or the unit is missing.
pub fn parse_with_unit(text: &str) -> Result<Duration, String> {
    duration_of(nanos_of(text, None)?)
}

/// Parses a duration as a whole number of `unit`, in which a number without a unit counts, too.
///
/// # Errors
/// As [`parse`], or the duration is not a whole number of `unit`.
pub fn parse_whole(text: &str, unit: Unit) -> Result<u64, String> {
    if let Ok(count) = text.parse() {
        return Ok(count);
    }
    let nanos = nanos_of(text, Some(unit))?;
    if !nanos.is_multiple_of(unit.nanos()) {
        return Err(format!("{text:?} is not a whole number of {unit}"));
    }
    u64::try_from(nanos / unit.nanos()).map_err(|_| too_long())
}

fn duration_of(nanos: u128) -> Result<Duration, String> {
    let seconds = u64::try_from(nanos / 1_000_000_000).map_err(|_| too_long())?;
    Ok(Duration::new(seconds, (nanos % 1_000_000_000) as u32))
}

fn too_long() -> String {
    "the duration is too long".to_owned()
}

fn nanos_of(text: &str, bare: Option<Unit>) -> Result<u128, String> {
    let wrong = || format!("{text:?} is not a duration such as 500ms, 5s or 1m30s");
    let mut rest = text.trim();
    if rest.is_empty() {
        return Err(wrong());
    }
    let mut sum: u128 = 0;
    while !rest.is_empty() {
        let is_of_number = |c: char| c.is_ascii_digit() || c == '.';
        let (number, tail) = rest.split_at(rest.find(|c| !is_of_number(c)).unwrap_or(rest.len()));
        let tail = tail.trim_start();
        let (unit, tail) = tail.split_at(tail.find(|c: char| !c.is_alphabetic()).unwrap_or(tail.len()));
        let is_alone = number.len() == text.trim().len();
        let scale = match (unit, bare) {
            ("", Some(bare)) if is_alone => bare.nanos(),
            ("", None) if is_alone => return Err(format!("{text:?} needs a unit, for example {number}ms")),
            _ => UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(wrong)?.1,
        };
        let part = scaled(number, scale).ok_or_else(wrong)?;
        sum = sum.checked_add(part?).ok_or_else(too_long)?;
        rest = tail.trim_start();
    }
    Ok(sum)
}

/// A decimal number times `scale`, rounded down; `None` if it is not a number.
fn scaled(number: &str, scale: u128) -> Option<Result<u128, String>> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') || (whole.is_empty() && fraction.is_empty()) {
        return None;
    }
    let whole = if whole.is_empty() { Ok(0) } else { whole.parse::<u128>() };
    let whole = whole.ok().and_then(|whole| whole.checked_mul(scale));
    let digits = fraction.bytes().map(|digit| u128::from(digit - b'0'));
    let (below, _) = digits.fold((0, scale), |(sum, scale), digit| (sum + digit * scale / 10, scale / 10));
    Some(whole.and_then(|whole| whole.checked_add(below)).ok_or_else(too_long))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_numbers_with_units() {
        let good = [
            ("500ms", 500_000_000),
            ("1s", 1_000_000_000),
            ("7", 7_000_000_000),
            ("0", 0),
            ("0.25", 250_000_000),
            (".5s", 500_000_000),
            ("5.s", 5_000_000_000),
            ("1.5s", 1_500_000_000),
            ("1m30s", 90_000_000_000),
            (" 1m 30 s ", 90_000_000_000),
            ("20us", 20_000),
            ("20µs", 20_000),
            ("3ns", 3),
            ("0.0000000001s", 0),
            ("2h", 7_200_000_000_000),
            ("1d", 86_400_000_000_000),
        ];
        for (text, nanos) in good {
            assert_eq!(parse(text), Ok(Duration::from_nanos(nanos)), "{text}");
        }
        for text in
            ["", " ", "s", "-1s", "+1s", "1x", "1..5s", "1.5.5s", ".", ".s", "5 5", "1m30", "1S", "1e3s"]
        {
            let error = parse(text).expect_err(text);
            assert!(error.contains("such as 500ms"), "{text}: {error}");
        }
        for text in ["99999999999999999999s", "340282366920938463463374607431768211456s"] {
            assert_eq!(parse(text), Err(too_long()), "{text}");
        }
    }

    #[test]
    fn a_unit_may_be_required() {
        assert_eq!(parse_with_unit("5ms"), Ok(Duration::from_millis(5)));
        assert_eq!(parse_with_unit("5"), Err("\"5\" needs a unit, for example 5ms".into()));
    }

    #[test]
    fn some_settings_count_in_whole_units() {
        assert_eq!(parse_whole("1000", Unit::Millis), Ok(1000));
        assert_eq!(parse_whole("1s", Unit::Millis), Ok(1000));
        assert_eq!(parse_whole("1.5ms", Unit::Micros), Ok(1500));
        assert_eq!(parse_whole("2m", Unit::Seconds), Ok(120));
        let error = parse_whole("1500us", Unit::Millis).expect_err("half a millisecond");
        assert_eq!(error, "\"1500us\" is not a whole number of milliseconds");
        assert_eq!(parse_whole("18446744073709551616", Unit::Seconds), Err(too_long()));
    }
}

//! Points in time: in arguments, in output and in the names of objects.

use std::fmt;
use std::time::Duration;

use chrono::{DateTime, NaiveDateTime, SecondsFormat, Utc};
use distribkv_base::input::duration;

/// Names have no colons, which some file systems refuse.
const NAME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
/// ISO 8601 with and without seconds, and the output of `date`.
const FORMATS: [&str; 5] = ["%FT%T%.f %#z", "%F %T%.f %#z", "%FT%R %#z", "%F %R %#z", "%a %b %e %T %#z %Y"];
const EXAMPLES: &str = "such as 2026-03-01T14:30:00Z, 2026-03-01T15:30:00+01:00 or \"10m ago\"";
/// The long forms of units. Each precedes its prefixes, and may end with an s.
const UNIT_WORDS: [(&str, &str); 6] =
    [("second", "s"), ("sec", "s"), ("minute", "m"), ("min", "m"), ("hour", "h"), ("day", "d")];

/// Milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub u64);

impl Time {
    /// Rounded up, so that it is never before an earlier event.
    #[must_use]
    pub fn now() -> Self {
        Self(Self::of(Utc::now()).0 + 1)
    }

    /// Parses a time with a zone, `@SECONDS` since 1970, or a duration that is followed by `ago`.
    ///
    /// # Errors
    /// The error has examples.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if let Some(distance) = text.strip_suffix("ago") {
            let mut distance = distance.to_owned();
            for (word, unit) in UNIT_WORDS {
                distance = distance.replace(&format!("{word}s"), unit).replace(word, unit);
            }
            let distance = duration::parse_with_unit(&distance);
            return distance
                .map(|it| Self::now().minus(it))
                .map_err(|_| format!("expected a time {EXAMPLES}"));
        }
        if let Some(time) = parse_absolute(text) {
            return Ok(Self::of(time));
        }
        let is_completed_by = |end| parse_absolute(&format!("{text}{end}")).is_some();
        if ["Z", "T00:00:00Z"].into_iter().any(is_completed_by) {
            return Err(format!("it has no time zone: write a time {EXAMPLES}"));
        }
        Err(format!("expected a time {EXAMPLES}"))
    }

    #[must_use]
    pub fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration.as_millis().try_into().unwrap_or(u64::MAX)))
    }

    /// Zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    #[must_use]
    pub fn in_name(self) -> impl fmt::Display {
        self.date().format(NAME_FORMAT)
    }

    pub(crate) fn of_name(text: &str) -> Option<Self> {
        NaiveDateTime::parse_from_str(text, NAME_FORMAT).ok().map(|time| Self::of(time.and_utc()))
    }

    pub(crate) fn of(date: DateTime<Utc>) -> Self {
        Self(date.timestamp_millis().try_into().unwrap_or(0))
    }

    fn date(self) -> DateTime<Utc> {
        self.0.try_into().ok().and_then(DateTime::from_timestamp_millis).unwrap_or(DateTime::<Utc>::MAX_UTC)
    }
}

/// Zones other than UTC need a number, because names such as CST have several meanings.
fn parse_absolute(text: &str) -> Option<DateTime<Utc>> {
    if let Ok(time) = text.parse() {
        return Some(time);
    }
    if let Some(seconds) = text.strip_prefix('@') {
        // Milliseconds do not fit, so they cannot pass for a distant future.
        return DateTime::from_timestamp(seconds.parse::<u32>().ok()?.into(), 0);
    }
    let text = text.to_ascii_uppercase().replace("UTC", "Z").replace("GMT", "Z").replace(',', ".");
    // Without separators, a missing digit would shift the others.
    let digits = |part: &str| part.bytes().take_while(u8::is_ascii_digit).count();
    let formats: &[&str] = match text.split_once('T').map(|(day, time)| (digits(day), digits(time))) {
        Some((8, 6)) => &["%Y%m%dT%H%M%S%.f%#z"],
        Some((8, 4)) => &["%Y%m%dT%H%M%#z"],
        _ => &FORMATS,
    };
    let time = formats.iter().find_map(|format| DateTime::parse_from_str(&text, format).ok())?;
    // `01-03-26` does not show which number is the year.
    (time.timestamp() >= 0).then(|| time.to_utc())
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.date().to_rfc3339_opts(SecondsFormat::Millis, true))
    }
}

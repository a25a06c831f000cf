//! Formatting and parsing of dates and times, in UTC.

use jiff::civil::DateTime;
use regex::Regex;
use std::sync::LazyLock;
use std::time::Duration;

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Formats a Unix timestamp as `2026-11-23 05:00:00 UTC`. The calendar ends with the year 9999.
pub fn shown(seconds: u64) -> String {
    EPOCH.saturating_add(Duration::from_secs(seconds)).strftime("%F %T UTC").to_string()
}

/// A relative or absolute time given by the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    /// Relative to now: `2h`, `3d`.
    Ago(Duration),
    /// A moment, in seconds since 1970 (UTC).
    At(u64),
}

impl When {
    /// `30m`, `2h`, `3d`, `1w`; a date `2026-11-23`; RFC 3339. A date or time without a zone is
    /// UTC.
    pub fn parse(text: &str) -> Result<Self, String> {
        const FORMS: &str =
            "a time is `2h`, `3d`, a date `2026-11-23` (UTC), or RFC 3339: `2026-11-23T05:00:00Z`";
        let parsed = ago(text).map(Self::Ago).or_else(|| at(text).map(Self::At));
        parsed.ok_or_else(|| FORMS.to_owned())
    }

    /// Returns the Unix timestamp. A relative time is counted back from `now`.
    pub fn seconds(self, now: Duration) -> u64 {
        match self {
            Self::Ago(span) => now.saturating_sub(span).as_secs(),
            Self::At(seconds) => seconds,
        }
    }
}

fn ago(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        "w" => 7 * 86_400,
        _ => return None,
    };
    let number = number.parse::<u32>().ok().filter(|_| !number.starts_with('+'))?;
    Some(Duration::from_secs(u64::from(number) * unit))
}

/// Parses a date with an optional time into a Unix timestamp. Fractions of a second are ignored.
fn at(text: &str) -> Option<u64> {
    static FORM: LazyLock<Option<Regex>> = LazyLock::new(|| {
        let clock = r"([0-9]{2}):([0-9]{2})(?::([0-9]{2})(?:\.[0-9]{1,9})?)?";
        let time = format!("[Tt ]{clock}(?:[Zz]|([+-]){clock})?");
        Regex::new(&format!("^([0-9]{{4}}-[0-9]{{2}}-[0-9]{{2}})(?:{time})?$")).ok()
    });
    let parts = FORM.as_ref()?.captures(text)?;
    let number = |index, below| {
        let number = parts.get(index).map_or(Some(0), |part| part.as_str().parse::<u64>().ok());
        number.filter(|number| *number < below)
    };
    let midnight: DateTime = parts[1].parse().ok()?;
    let clock =
        |hour| Some(number(hour, 24)? * 3600 + number(hour + 1, 60)? * 60 + number(hour + 2, 61)?);
    let seconds = u64::try_from(midnight.duration_since(EPOCH).as_secs()).ok()? + clock(2)?;
    let east = clock(6)?;
    if parts.get(5).is_some_and(|sign| sign.as_str() == "-") {
        Some(seconds + east)
    } else {
        seconds.checked_sub(east)
    }
}

/// Parses what C's `ctime` prints in UTC, `Fri Dec  4 17:41:42 2026`, into a Unix timestamp.
pub fn from_ctime(text: &str) -> Option<i64> {
    Some(DateTime::strptime("%a %b %e %T %Y", text.trim()).ok()?.duration_since(EPOCH).as_secs())
}

/// Formats seconds in the unit that suits them: `40 s`, `3 min`, `5 h`, `12 days`.
pub fn shown_duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_go_there_and_back() {
        for days in [0, 58, 59, 789, 11_016, 18_321, 20_780, 47_541, 84_005] {
            assert_eq!(at(&shown(days * 86_400)[..10]), Some(days * 86_400));
        }
        assert_eq!(shown(1_795_410_000), "2026-11-23 05:00:00 UTC");
        assert_eq!(at("9999-12-31T23:59:59Z").map(shown), Some(shown(u64::MAX)));
    }

    #[test]
    fn times_are_read_as_people_write_them() {
        let five = Ok(When::At(1_795_410_000));
        for (text, expected) in [
            ("2h", Ok(When::Ago(Duration::from_hours(2)))),
            ("3d", Ok(When::Ago(Duration::from_hours(72)))),
            ("90s", Ok(When::Ago(Duration::from_secs(90)))),
            ("2026-11-23", Ok(When::At(1_795_392_000))),
            ("1970-01-01", Ok(When::At(0))),
            ("2026-11-23T05:00:00Z", five.clone()),
            ("2026-11-23T05:00:00.250Z", five.clone()),
            ("2026-11-23 05:00:00", five.clone()),
            ("2026-11-23T05:00", five.clone()),
            ("2026-11-23T06:00:00+01:00", five.clone()),
            ("2026-11-23T06:00:30+01:00:30", five.clone()),
            ("2026-11-22T21:30:00-07:30", five),
        ] {
            assert_eq!(When::parse(text), expected, "{text}");
        }
    }

    #[test]
    fn what_is_no_time_is_told() {
        let wrong = "|h|2|2y|-2h|+2h|2 h|yesterday|2026-02-29|2026-13-01|2026-1-1|26-11-23|\
            1969-12-31|2026-11-23T25:00:00Z|2026-11-23T05:00:00+25:00|2026-11-23T05:00:00 Z|\
            2026-11-23T|2026-11-23-01|9999999999h|2hé";
        for text in wrong.split('|') {
            assert!(When::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn ago_is_reckoned_from_now_and_never_before_1970() {
        let now = Duration::from_secs(10_000);
        assert_eq!(When::Ago(Duration::from_hours(2)).seconds(now), 2800);
        assert_eq!(When::Ago(Duration::from_hours(20)).seconds(now), 0);
    }
}

//! Parses and formats human-readable durations: a decimal number followed by a unit, such as
//! `100ms`, `1.5s`, `10m` or `1h`.
//!
//! The resolution is one millisecond, because the protocol carries milliseconds and none of the
//! kernel timers in use is finer.

use std::time::Duration;

/// The reason why a duration could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ParseDurationError {
    /// A number without a unit.
    NoUnit,
    /// A number with an unknown unit.
    Unit {
        /// The same duration written with a valid unit, if one can be suggested.
        right: Option<String>,
    },
    /// The value is not a whole number of milliseconds.
    TooFine,
    /// The text does not start with a valid number.
    NoNumber,
}

const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Common alternative spellings of units, each with the accepted spelling.
const OTHER_UNITS: [(&str, &str); 17] = [
    ("msec", "ms"),
    ("msecs", "ms"),
    ("millis", "ms"),
    ("millisecond", "ms"),
    ("milliseconds", "ms"),
    ("sec", "s"),
    ("secs", "s"),
    ("second", "s"),
    ("seconds", "s"),
    ("min", "m"),
    ("mins", "m"),
    ("minute", "m"),
    ("minutes", "m"),
    ("hr", "h"),
    ("hrs", "h"),
    ("hour", "h"),
    ("hours", "h"),
];

/// Parses a duration on the command line, where a number without a unit means seconds.
///
/// # Errors
/// Returns a message that shows the accepted form.
pub fn parse_argument(text: &str) -> Result<Duration, &'static str> {
    let parsed = match parse(text) {
        Err(ParseDurationError::NoUnit) => parse(&format!("{text}s")),
        other => other,
    };
    parsed.map_err(|_| "expected a duration such as 30s, 5m or 1h")
}

/// Parses a duration.
pub(crate) fn parse(text: &str) -> Result<Duration, ParseDurationError> {
    let split = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(split);

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() || fraction.contains('.') || number.ends_with('.') {
        return Err(ParseDurationError::NoNumber);
    }

    if unit.is_empty() {
        return Err(ParseDurationError::NoUnit);
    }
    let Some((_, unit_ms)) = UNITS.iter().find(|(name, _)| *name == unit) else {
        return Err(ParseDurationError::Unit {
            right: suggest_unit(number, unit),
        });
    };

    from_decimal(whole, fraction, *unit_ms)
}

/// Converts the digits before and after the decimal point. Their number is limited so that the
/// arithmetic cannot overflow.
fn from_decimal(whole: &str, fraction: &str, unit_ms: u64) -> Result<Duration, ParseDurationError> {
    if whole.len() > 12 {
        return Ok(Duration::MAX);
    }
    if fraction.len() > 9 {
        return Err(ParseDurationError::TooFine);
    }

    let digits: u128 = format!("{whole}{fraction}")
        .parse()
        .map_err(|_| ParseDurationError::NoNumber)?;
    let scale = 10_u128.pow(u32::try_from(fraction.len()).unwrap_or(0));
    let scaled = digits * u128::from(unit_ms);
    if !scaled.is_multiple_of(scale) {
        return Err(ParseDurationError::TooFine);
    }

    let ms = u64::try_from(scaled / scale).unwrap_or(u64::MAX);
    Ok(Duration::from_millis(ms))
}

/// Appends each unit to a bare number and returns the resulting durations that `fits` accepts.
pub(crate) fn with_units(number: &str, fits: impl Fn(Duration) -> bool) -> Vec<String> {
    UNITS
        .iter()
        .rev()
        .map(|(unit, _)| format!("{number}{unit}"))
        .filter(|text| parse(text).is_ok_and(&fits))
        .collect()
}

fn suggest_unit(number: &str, unit: &str) -> Option<String> {
    let bare = unit.trim().to_ascii_lowercase();
    if matches!(bare.as_str(), "d" | "day" | "days") {
        let hours = number.parse::<u16>().ok()?.checked_mul(24)?;
        return Some(format!("{hours}h"));
    }

    let known = UNITS
        .iter()
        .map(|(name, _)| *name)
        .find(|name| *name == bare);
    let corrected = OTHER_UNITS
        .iter()
        .find(|(other, _)| *other == bare)
        .map(|(_, right)| *right);
    known.or(corrected).map(|right| format!("{number}{right}"))
}

/// Formats a duration in the largest unit that divides it evenly. The result round-trips through
/// [`parse`].
pub(crate) fn print(duration: Duration) -> String {
    let ms = duration.as_millis();
    if ms == 0 {
        return "0s".to_owned();
    }

    for (name, unit_ms) in UNITS {
        let unit_ms = u128::from(unit_ms);
        if ms.is_multiple_of(unit_ms) {
            return format!("{}{name}", ms / unit_ms);
        }
    }
    format!("{ms}ms")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_durations() {
        for (text, ms) in [
            ("100ms", 100),
            ("2s", 2_000),
            ("1.5s", 1_500),
            ("0.25s", 250),
            ("10m", 600_000),
            ("1h", 3_600_000),
            ("0s", 0),
            ("0.5m", 30_000),
            ("0.001s", 1),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn huge_durations_saturate() {
        assert_eq!(parse("9999999999999s"), Ok(Duration::MAX));
        assert!(parse("999999999999h").unwrap() > Duration::from_secs(1 << 40));
    }

    #[test]
    fn reports_why_a_duration_is_invalid() {
        let unit = |right: &str| ParseDurationError::Unit {
            right: Some(right.to_owned()),
        };
        for (text, why) in [
            ("100", ParseDurationError::NoUnit),
            ("1.5", ParseDurationError::NoUnit),
            ("100 ms", unit("100ms")),
            ("5min", unit("5m")),
            ("2S", unit("2s")),
            ("3d", unit("72h")),
            ("3us", ParseDurationError::Unit { right: None }),
            ("0.5ms", ParseDurationError::TooFine),
            ("0.0000000001h", ParseDurationError::TooFine),
            ("", ParseDurationError::NoNumber),
            ("ms", ParseDurationError::NoNumber),
            ("-1s", ParseDurationError::NoNumber),
            ("1.s", ParseDurationError::NoNumber),
            (".5s", ParseDurationError::NoNumber),
            ("1.2.3s", ParseDurationError::NoNumber),
        ] {
            assert_eq!(parse(text), Err(why), "{text}");
        }
    }

    #[test]
    fn print_round_trips_through_parse() {
        for (ms, text) in [
            (0, "0s"),
            (100, "100ms"),
            (1_000, "1s"),
            (600_000, "10m"),
            (90_000, "90s"),
        ] {
            assert_eq!(print(Duration::from_millis(ms)), text);
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)));
        }
    }
}

//! Parses and formats human-readable durations: a decimal number followed by a unit, such as
//! `100ms`, `1.5s`, `10m` or `1h`.
//!
//! The resolution is one millisecond, because the protocol carries milliseconds and none of the
//! kernel timers in use is finer.

use std::time::Duration;

use jiff::fmt::friendly::SpanParser;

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
    let duration = read(text).ok_or_else(|| explain(text))?;
    if !duration.subsec_nanos().is_multiple_of(1_000_000) {
        return Err(ParseDurationError::TooFine);
    }
    Ok(duration)
}

/// `humantime` would not do here, because it refuses fractions such as `0.001h`.
fn read(text: &str) -> Option<Duration> {
    // The parser takes a comma for a decimal point, so `1,000s` would be one second.
    if text.contains(',') {
        return None;
    }
    SpanParser::new().parse_unsigned_duration(text).ok()
}

/// Returns what is wrong with a text that is not a duration.
fn explain(text: &str) -> ParseDurationError {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number = &text[..text.len() - unit.len()];

    if read(&format!("{number}s")).is_none() {
        ParseDurationError::NoNumber
    } else if unit.is_empty() {
        ParseDurationError::NoUnit
    } else {
        let right = days_as_hours(number, unit);
        ParseDurationError::Unit { right }
    }
}

fn days_as_hours(number: &str, unit: &str) -> Option<String> {
    if !matches!(unit.trim(), "d" | "day" | "days") {
        return None;
    }
    let hours = number.parse::<u16>().ok()?.checked_mul(24)?;
    Some(format!("{hours}h"))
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
            ("0.001h", 3_600),
            ("1.000000000ms", 1),
            ("000000000005s", 5_000),
            ("100 ms", 100),
            ("5min", 300_000),
            ("1h30m", 5_400_000),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn fractions_are_exact() {
        for (unit, unit_ms) in UNITS {
            for digits in 0..20_000 {
                let text = format!("{}.{:04}{unit}", digits / 10_000, digits % 10_000);
                let expected = match digits * unit_ms {
                    scaled if scaled % 10_000 == 0 => Ok(Duration::from_millis(scaled / 10_000)),
                    _ => Err(ParseDurationError::TooFine),
                };
                assert_eq!(parse(&text), expected, "{text}");
            }
        }
    }

    #[test]
    fn huge_durations_do_not_wrap_around() {
        assert!(parse("999999999999h").unwrap() > Duration::from_secs(1 << 40));
        assert!(parse("9999999999999999999h").is_err());
    }

    #[test]
    fn reports_why_a_duration_is_invalid() {
        let unit = |right: Option<&str>| ParseDurationError::Unit {
            right: right.map(str::to_owned),
        };
        for (text, why) in [
            ("100", ParseDurationError::NoUnit),
            ("1.5", ParseDurationError::NoUnit),
            ("3d", unit(Some("72h"))),
            ("5M", unit(None)),
            ("1,000s", unit(None)),
            ("3us", ParseDurationError::TooFine),
            ("0.5ms", ParseDurationError::TooFine),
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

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
    /// The text is not one number followed by a unit.
    Malformed {
        /// The same duration in the accepted form, if one can be suggested.
        right: Option<String>,
    },
}

const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// The most digits before the decimal point. No duration with that many overflows.
const MAX_WHOLE_DIGITS: usize = 12;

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
///
/// The library reads many more spellings. They are refused, because the JSON Schema and the previous
/// release refuse them, and that release must read the same file as a peer or after a rollback.
pub(crate) fn parse(text: &str) -> Result<Duration, ParseDurationError> {
    let (number, unit) = split_unit(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));

    let is_word = unit.trim().chars().all(char::is_alphabetic);
    if !is_digits(whole) || whole.len() > MAX_WHOLE_DIGITS || !is_digits(fraction) || !is_word {
        let right = respell(text).filter(|right| right != text);
        return Err(ParseDurationError::Malformed { right });
    }
    if unit.is_empty() {
        return Err(ParseDurationError::NoUnit);
    }
    if !UNITS.iter().any(|(name, _)| *name == unit) {
        let right = respell(text).or_else(|| days_as_hours(number, unit));
        return Err(ParseDurationError::Unit { right });
    }

    // The library would drop a fraction that is less than a nanosecond.
    if unit == "ms" && fraction.contains(|digit| digit != '0') {
        return Err(ParseDurationError::TooFine);
    }
    read_whole_milliseconds(text).ok_or(ParseDurationError::TooFine)
}

/// Splits a text into its leading digits and points, and the rest.
fn split_unit(text: &str) -> (&str, &str) {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    text.split_at(text.len() - unit.len())
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// `humantime` would not do here, because it refuses fractions such as `0.001h`.
fn read_whole_milliseconds(text: &str) -> Option<Duration> {
    let duration = SpanParser::new().parse_unsigned_duration(text).ok()?;
    let is_whole = duration.subsec_nanos().is_multiple_of(1_000_000);
    is_whole.then_some(duration)
}

/// Returns the accepted form of another spelling, such as `5min` or `1h30m`.
fn respell(text: &str) -> Option<String> {
    // The library takes a comma for a decimal point, so `1,000s` would be one second.
    if text.contains(',') {
        return None;
    }
    read_whole_milliseconds(&text.to_ascii_lowercase()).map(print)
}

fn days_as_hours(number: &str, unit: &str) -> Option<String> {
    if !matches!(
        unit.trim().to_ascii_lowercase().as_str(),
        "d" | "day" | "days"
    ) {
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
        let malformed = |right: Option<&str>| ParseDurationError::Malformed {
            right: right.map(str::to_owned),
        };
        for (text, why) in [
            ("100", ParseDurationError::NoUnit),
            ("1.5", ParseDurationError::NoUnit),
            ("100 ms", unit(Some("100ms"))),
            ("100 MS", unit(Some("100ms"))),
            ("5min", unit(Some("5m"))),
            ("1sec", unit(Some("1s"))),
            ("2S", unit(Some("2s"))),
            ("1000us", unit(Some("1ms"))),
            ("3d", unit(Some("72h"))),
            ("3us", unit(None)),
            ("0.5ms", ParseDurationError::TooFine),
            ("1.000000001ms", ParseDurationError::TooFine),
            ("0.0000000001h", ParseDurationError::TooFine),
            ("1h30m", malformed(Some("90m"))),
            ("1:30:00", malformed(Some("90m"))),
            ("+5s", malformed(Some("5s"))),
            ("0000000000005s", malformed(Some("5s"))),
            ("1,000ms", malformed(None)),
            ("", malformed(None)),
            ("ms", malformed(None)),
            ("-1s", malformed(None)),
            ("1.s", malformed(None)),
            (".5s", malformed(None)),
            ("1.2.3s", malformed(None)),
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

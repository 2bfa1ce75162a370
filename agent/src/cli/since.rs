//! Parses the value of `onemac events --since`.

use std::time::SystemTime;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;

/// Parses an age, a time of day, or a date with an optional time. Times are in UTC, unless they end
/// with `local` or an offset.
pub fn parse(text: &str) -> Result<SystemTime, &'static str> {
    resolve(text.trim(), SystemTime::now(), &TimeZone::system()).ok_or(
        "expected an age such as 30m, 2h or 1d, a time in UTC such as 03:00, \"yesterday 03:00\" or \
         \"2027-01-31 03:00\", a local time such as \"03:00 local\", or a time with an offset such as \
         03:00+02:00",
    )
}

/// Says how the value was understood, for an operator who may have meant the local time.
pub fn describe(since: SystemTime) -> String {
    describe_in(since, &TimeZone::system())
}

fn describe_in(since: SystemTime, local: &TimeZone) -> String {
    // An age of over ten thousand years is shown as 1970.
    let since = Timestamp::try_from(since).unwrap_or_default();
    let utc = format_time(since, &TimeZone::UTC);
    let local = format_time(since, local);
    if local == utc {
        return format!("events since {utc} UTC");
    }

    format!(
        "events since {utc} UTC, which is {local} local time (for a local time, write \
         --since \"03:00 local\")"
    )
}

fn format_time(instant: Timestamp, zone: &TimeZone) -> String {
    let shown = zone.to_datetime(instant);
    format!("{} {:.0}", shown.date(), shown.time())
}

fn resolve(text: &str, now: SystemTime, local: &TimeZone) -> Option<SystemTime> {
    if let Ok(age) = humantime::parse_duration(text.trim_end_matches(" ago")) {
        return now.checked_sub(age);
    }

    let (text, zone) = match text.rsplit_once(' ') {
        Some((time, "local")) => (time, local.clone()),
        Some((time, "UTC" | "utc")) => (time, TimeZone::UTC),
        _ => (text, TimeZone::UTC),
    };
    let instant = resolve_in(text, now.try_into().ok()?, &zone)?;
    instant.try_into().ok()
}

fn resolve_in(text: &str, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    let today = zone.to_datetime(now).date();
    let yesterday = today.yesterday().ok()?;

    match text.split_once(['T', ' ']).unwrap_or((text, "00:00")) {
        ("today", time) => instant(today, time, zone),
        ("yesterday", time) => instant(yesterday, time, zone),
        (date, time) if !date.contains(':') => instant(date.parse().ok()?, time, zone),
        _ => {
            // A time of day means its latest occurrence, which an offset can move by a day.
            let tomorrow = today.tomorrow().ok()?;
            [tomorrow, today, yesterday, yesterday.yesterday().ok()?]
                .into_iter()
                .filter_map(|date| instant(date, text, zone))
                .find(|instant| *instant <= now)
        }
    }
}

/// Combines a date with a time. An offset from UTC after the time overrides `zone`.
fn instant(date: Date, time: &str, zone: &TimeZone) -> Option<Timestamp> {
    let (hour, rest) = time.split_once(':')?;
    let text = format!("{date}T{hour:0>2}:{rest}");
    let pieces = Pieces::parse(&text).ok()?;
    if pieces.time_zone_annotation().is_some() {
        return None;
    }

    let zone = match pieces.to_numeric_offset() {
        Some(offset) => TimeZone::fixed(offset),
        None => zone.clone(),
    };
    zone.to_timestamp(date.to_datetime(pieces.time()?)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its clocks go forward from UTC-11 to UTC-10 during the month.
    fn zone() -> TimeZone {
        TimeZone::posix("STD11DST,J15,J300").unwrap()
    }

    fn resolved(text: &str) -> Option<String> {
        let now = humantime::parse_rfc3339("2027-01-31T09:00:00Z").unwrap();
        resolve(text, now, &zone()).map(|time| humantime::format_rfc3339(time).to_string())
    }

    #[test]
    fn accepts_ages_and_times() {
        for (text, time) in [
            ("90m", "31T07:30:00"),
            ("2 days ago", "29T09:00:00"),
            ("03:00", "31T03:00:00"),
            ("3:00", "31T03:00:00"),
            ("03:00 UTC", "31T03:00:00"),
            ("yesterday 03:00", "30T03:00:00"),
            ("03:00 local", "30T13:00:00"),
            ("today local", "30T10:00:00"),
            ("2027-01-15 01:00 local", "15T12:00:00"),
            ("2027-01-15 04:00 local", "15T14:00:00"),
            ("23:00", "30T23:00:00"),
            ("03:00-05:00", "31T08:00:00"),
            ("yesterday", "30T00:00:00"),
            ("2027-01-02", "02T00:00:00"),
            ("2027-01-02 03:04:05Z", "02T03:04:05"),
            ("2027-01-02T03:04:05+01:00", "02T02:04:05"),
        ] {
            assert_eq!(resolved(text), Some(format!("2027-01-{time}Z")), "{text}");
        }
    }

    #[test]
    fn description_offers_the_local_time_where_it_differs() {
        let since = parse("2027-01-31 03:00").unwrap();

        assert_eq!(
            describe_in(since, &TimeZone::UTC),
            "events since 2027-01-31 03:00:00 UTC"
        );
        assert!(describe_in(since, &zone()).contains("2027-01-30 17:00:00 local time"));
        assert!(describe(parse("20000y").unwrap()).contains("1970"));
    }

    #[test]
    fn rejects_anything_else() {
        for text in [
            "",
            "5",
            "soon",
            "25:00",
            "2027-13-01",
            "03:00+x",
            "03:00[Asia/Tokyo]",
            "é:é",
        ] {
            assert_eq!(resolved(text), None, "{text}");
        }
    }
}

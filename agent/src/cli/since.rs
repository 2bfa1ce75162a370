//! Parses the value of `onemac events --since`.

use std::time::{Duration, SystemTime};

use crate::util::time_zone::TimeZone;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Parses an age, a time of day, or a date with an optional time. Times are in UTC, unless they end
/// with `local` or an offset.
pub fn parse(text: &str) -> Result<SystemTime, &'static str> {
    resolve(text.trim(), SystemTime::now(), TimeZone::LOCAL).ok_or(
        "expected an age such as 30m, 2h or 1d, a time in UTC such as 03:00, \"yesterday 03:00\" or \
         \"2027-01-31 03:00\", or a local time such as \"03:00 local\"",
    )
}

/// Says how the value was understood, for an operator who may have meant the local time.
pub fn describe(since: SystemTime, local: TimeZone) -> String {
    let utc = format_time(since);
    let local = format_time(local.wall_time(since));
    if local == utc {
        return format!("events since {utc} UTC");
    }

    format!(
        "events since {utc} UTC, which is {local} local time (for a local time, write \
         --since \"03:00 local\")"
    )
}

fn format_time(time: SystemTime) -> String {
    // humantime can format only the years from 1970 to 9999.
    let last = SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799);
    let time = time.clamp(SystemTime::UNIX_EPOCH, last);

    let timestamp = humantime::format_rfc3339_seconds(time).to_string();
    timestamp.trim_end_matches('Z').replace('T', " ")
}

fn resolve(text: &str, now: SystemTime, local: TimeZone) -> Option<SystemTime> {
    if let Ok(age) = humantime::parse_duration(text.trim_end_matches(" ago")) {
        return now.checked_sub(age);
    }

    let (text, zone) = match text.rsplit_once(' ') {
        Some((time, "local")) => (time, local),
        Some((time, "UTC" | "utc")) => (time, TimeZone::UTC),
        _ => (text, TimeZone::UTC),
    };
    let wall_time = resolve_wall_time(text, zone.wall_time(now))?;
    Some(zone.instant(wall_time))
}

fn resolve_wall_time(text: &str, now: SystemTime) -> Option<SystemTime> {
    let timestamp = format_time(now);
    let (today, _) = timestamp.split_once(' ')?;

    match text.split_once(['T', ' ']).unwrap_or((text, "00:00")) {
        ("today", time) => instant(today, time),
        ("yesterday", time) => Some(instant(today, time)? - DAY),
        (date, time) if !date.contains(':') => instant(date, time),
        _ => {
            let time = instant(today, text)?;
            [time + DAY, time, time - DAY, time - 2 * DAY]
                .into_iter()
                .find(|time| *time <= now)
        }
    }
}

/// Combines a date with a time, whose seconds and offset from UTC are optional.
fn instant(date: &str, time: &str) -> Option<SystemTime> {
    if let Some((local, offset)) = time.split_once('+') {
        return Some(instant(date, local)? - parse_offset(offset)?);
    }
    if let Some((local, offset)) = time.split_once('-') {
        return Some(instant(date, local)? + parse_offset(offset)?);
    }

    let (hour, rest) = time.trim_end_matches('Z').split_once(':')?;
    let hour: u8 = hour.parse().ok()?;
    let seconds = if rest.contains(':') { "" } else { ":00" };
    humantime::parse_rfc3339(&format!("{date}T{hour:02}:{rest}{seconds}Z")).ok()
}

fn parse_offset(text: &str) -> Option<Duration> {
    let time = instant("1970-01-01", text)?;
    time.duration_since(SystemTime::UNIX_EPOCH).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its clocks go forward from UTC-11 to UTC-10 during the month.
    const ZONE: TimeZone = TimeZone(|time| {
        let change = instant("2027-01-15", "13:00").unwrap();
        3600 * if time < change { -11 } else { -10 }
    });

    fn resolved(text: &str) -> Option<String> {
        let now = humantime::parse_rfc3339("2027-01-31T09:00:00Z").unwrap();
        resolve(text, now, ZONE).map(|time| humantime::format_rfc3339(time).to_string())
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
        let since = instant("2027-01-31", "03:00").unwrap();

        assert_eq!(
            describe(since, TimeZone::UTC),
            "events since 2027-01-31 03:00:00 UTC"
        );
        assert!(describe(since, ZONE).contains("2027-01-30 17:00:00 local time"));
        assert!(describe(parse("100y").unwrap(), ZONE).contains("1970"));
    }

    #[test]
    fn rejects_anything_else() {
        for text in ["", "5", "soon", "25:00", "2027-13-01", "03:00+x", "é:é"] {
            assert_eq!(resolved(text), None, "{text}");
        }
    }
}

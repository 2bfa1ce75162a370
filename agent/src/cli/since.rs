//! Parses the value of `onemac events --since`.

use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Parses an age, a time of day, or a date with an optional time.
pub fn parse(text: &str) -> Result<SystemTime, &'static str> {
    resolve(text.trim(), SystemTime::now()).ok_or(
        "expected an age such as 30m, 2h or 1d, or a time in UTC such as 03:00, yesterday or \
         \"2027-01-31 03:00\"",
    )
}

fn resolve(text: &str, now: SystemTime) -> Option<SystemTime> {
    if let Ok(age) = humantime::parse_duration(text.trim_end_matches(" ago")) {
        return now.checked_sub(age);
    }

    let timestamp = humantime::format_rfc3339(now).to_string();
    let (today, _) = timestamp.split_once('T')?;
    match (text, text.split_once(['T', ' '])) {
        ("today", _) => instant(today, "00:00"),
        ("yesterday", _) => Some(instant(today, "00:00")? - DAY),
        (_, Some((date, time))) => instant(date, time),
        _ if text.contains(':') => {
            let time = instant(today, text)?;
            [time + DAY, time, time - DAY, time - 2 * DAY]
                .into_iter()
                .find(|time| *time <= now)
        }
        _ => instant(text, "00:00"),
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

    let time = time.trim_end_matches('Z');
    let has_seconds = time.matches(':').count() > 1;
    let seconds = if has_seconds { "" } else { ":00" };
    humantime::parse_rfc3339(&format!("{date}T{time}{seconds}Z")).ok()
}

fn parse_offset(text: &str) -> Option<Duration> {
    let time = instant("1970-01-01", text)?;
    time.duration_since(SystemTime::UNIX_EPOCH).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(text: &str) -> Option<String> {
        let now = humantime::parse_rfc3339("2027-01-31T09:00:00Z").unwrap();
        resolve(text, now).map(|time| humantime::format_rfc3339(time).to_string())
    }

    #[test]
    fn accepts_ages_and_times() {
        for (text, time) in [
            ("90m", "31T07:30:00"),
            ("2 days ago", "29T09:00:00"),
            ("03:00", "31T03:00:00"),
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
    fn rejects_anything_else() {
        for text in ["", "5", "soon", "25:00", "2027-13-01", "03:00+x", "é:é"] {
            assert_eq!(resolved(text), None, "{text}");
        }
    }
}

//! `onemac events`: prints the agent's event log.

use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use crate::cli::since;
use crate::control::client;
use crate::observe::events::{Event, Level, load_saved};
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;

/// How long `--follow` waits for a restarting agent.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

/// Prints past events and, if `follow` is set, keeps printing new ones.
pub fn events(run_dir: &Path, since: Option<SystemTime>, follow: bool, json: bool) -> Result<()> {
    if let Some(time) = since
        && !json
    {
        eprintln!("note: {}", since::describe(time));
    }

    let runtime = runtime()?;
    let mut last_response: Option<Instant> = None;
    let mut last_id = 0;

    loop {
        let url_path = format!("/events?after={last_id}&wait={follow}");
        let events: Vec<Event> = match runtime.block_on(client::get(run_dir, &url_path)) {
            Ok(events) => events,
            Err(_) if follow && last_response.is_some_and(|at| at.elapsed() < RESTART_TIMEOUT) => {
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
            Err(why @ Failure::NoAgent(_)) if !follow => {
                let _ = print(&load_saved(run_dir), since, json);
                return Err(why);
            }
            Err(why) => return Err(why),
        };
        last_response = Some(Instant::now());

        match print(&events, since, json) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => return Err(Failure::failed(error)),
        }

        if !follow {
            return Ok(());
        }
        last_id = events.last().map_or(last_id, |event| event.id);
    }
}

fn print(events: &[Event], since: Option<SystemTime>, json: bool) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    for event in events {
        if since.is_some_and(|since| event.is_before(since)) {
            continue;
        }
        if json {
            writeln!(out, "{}", serde_json::to_string(event)?)?;
        } else {
            writeln!(out, "{}", line(event))?;
        }
    }
    out.flush()
}

/// Formats an event as one line: the time, `!` if it is a warning, the host and the text.
pub fn line(event: &Event) -> String {
    let whole_seconds = event.time.get(..19).unwrap_or(&event.time);
    let time = whole_seconds.replace('T', " ");
    let mark = if event.level == Level::Warning {
        '!'
    } else {
        ' '
    };
    format!("{time}Z {mark} {}  {}", event.host, event.text)
}

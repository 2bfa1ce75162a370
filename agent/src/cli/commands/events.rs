//! `onemac events`: prints the agent's event log.

use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::control::client;
use crate::observe::events::{Event, Level};
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;

/// How long `--follow` waits for a restarting agent.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

/// Prints past events and, if `follow` is set, keeps printing new ones.
pub fn events(run_dir: &Path, follow: bool, json: bool) -> Result<()> {
    let runtime = runtime()?;
    let mut heard = Instant::now();
    let (mut after, mut answered) = (0, false);
    loop {
        let url_path = format!("/events?after={after}&wait={follow}");
        let events: Vec<Event> = match runtime.block_on(client::get(run_dir, &url_path)) {
            Ok(events) => events,
            Err(_) if follow && answered && heard.elapsed() < RESTART_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
            Err(why) => return Err(why),
        };
        (heard, answered) = (Instant::now(), true);
        if !print(&events, json)? || !follow {
            return Ok(());
        }
        after = events.last().map_or(after, |event| event.id);
    }
}

/// Prints events. Returns false if the reader has closed the pipe.
fn print(events: &[Event], json: bool) -> Result<bool> {
    let mut out = std::io::stdout().lock();
    let mut write = || {
        for event in events {
            match json {
                true => writeln!(out, "{}", serde_json::to_string(event)?)?,
                false => writeln!(out, "{}", line(event))?,
            }
        }
        out.flush()
    };
    match write() {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::failed(error)),
    }
}

/// Formats an event as one line: the time, `!` if it is a warning, the host and the text.
fn line(event: &Event) -> String {
    let time = event
        .time
        .get(..19)
        .unwrap_or(&event.time)
        .replace('T', " ");
    let mark = if event.level == Level::Warning {
        '!'
    } else {
        ' '
    };
    format!("{time}Z {mark} {}  {}", event.host, event.text)
}

//! `onemac run`, as far as it is a command.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal};
use std::panic;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{SigHandler, Signal, signal};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::daemon::{self, close_inherited};
use crate::observe::events;
use crate::observe::journal::{self, Entries, Journal};
use crate::observe::log::Log;
use crate::util::error::Result;
use crate::util::priority;
use crate::util::runtime::runtime;

/// Time for which the last lines of the log may delay the end.
const LAST_LINES: Duration = Duration::from_secs(1);

/// Runs the agent until it ends.
pub fn run(config: &Path, host: Option<&str>, record: Option<&Path>, run_dir: &Path) -> Result<()> {
    // A journal that is restarted, or a pipe whose reader has gone, costs lines of the log and not the agent.
    // SAFETY: no thread exists yet, and to ignore SIGPIPE needs no handler.
    let _ = unsafe { signal(Signal::SIGPIPE, SigHandler::SigIgn) };
    close_inherited();
    // Before any thread, which inherits the priority: a starved thread would delay all that share a lock with it.
    let raised = priority::raise();
    let (log, journal) = open_log().map_err(cannot!("start the log"))?;
    let _last_lines = LastLines(log.clone());
    start_log(&log, journal);
    if let Err(error) = raised {
        tracing::info!(
            "cannot get real-time priority ({error}); under heavy CPU load the agent may lose its lease"
        );
    }
    runtime()?.block_on(daemon::run(config, host, record, run_dir, log))
}

/// The journal if systemd has connected standard error to it, else standard error.
fn open_log() -> io::Result<(Log, bool)> {
    match journal::has_stderr() {
        true => Ok((Log::to(Journal::open()?)?, true)),
        false => Ok((Log::to_stderr()?, false)),
    }
}

/// Returns the filter that a value of `ONEMAC_LOG` asks for; the usual one if it is empty or unreadable.
fn filter(asked: &str) -> Targets {
    let parts: Vec<&str> = asked.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    let asked = parts.join(",").parse().ok().filter(|_| !parts.is_empty());
    // chitchat warns of every dead seed in every round; the core tells which hosts are alive. netlink_proto takes news
    // of settings that it cannot decode for an error.
    let quiet = [("chitchat", LevelFilter::ERROR), ("netlink_proto", LevelFilter::OFF)];
    asked.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO).with_targets(quiet))
}

fn start_log(log: &Log, journal: bool) {
    let fields = if journal { LevelFilter::INFO } else { LevelFilter::OFF };
    let filter =
        filter(&std::env::var("ONEMAC_LOG").unwrap_or_default()).with_target(events::JOURNAL, fields);
    if journal {
        tracing_subscriber::registry().with(filter).with(Entries(log.clone())).init();
    } else {
        let writer = log.clone();
        let lines = tracing_subscriber::fmt::layer()
            .with_writer(move || writer.clone())
            .with_ansi(io::stderr().is_terminal())
            .with_target(false);
        tracing_subscriber::registry().with(filter).with(lines).init();
    }
    // The usual hook writes to standard error itself, and would delay the end until its output is read.
    panic::set_hook(Box::new(|panic| {
        let trace = Backtrace::capture();
        match trace.status() {
            BacktraceStatus::Captured => tracing::error!("{panic}\n{trace}"),
            _ => tracing::error!("{panic}"),
        }
    }));
}

/// Waits for the log on drop, however the agent ends.
struct LastLines(Log);

impl Drop for LastLines {
    fn drop(&mut self) {
        self.0.finish(LAST_LINES);
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::filter;

    #[test]
    fn blanks_and_spare_commas_in_the_filter_silence_nothing() {
        let most = |asked, target| {
            let levels = [Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
            levels.into_iter().find(|level| filter(asked).would_enable(target, level))
        };
        assert_eq!(most("debug,", "onemac"), Some(Level::DEBUG));
        assert_eq!(most("warn, onemac::gossip=debug", "onemac::gossip::socket"), Some(Level::DEBUG));
        assert_eq!(most("warn, onemac::gossip=debug", "onemac::daemon"), Some(Level::WARN));
        for usual in ["", " ", "onemac=loud"] {
            assert_eq!(
                [most(usual, "onemac"), most(usual, "chitchat")],
                [Some(Level::INFO), Some(Level::ERROR)]
            );
        }
    }
}

//! `onemac run`: sets up the process and logging, then runs the agent.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal};
use std::panic;
use std::path::Path;
use std::time::Duration;

use onemac_decisions::core_config;
use onemac_linux::sys::{Sigpipe, set_sigpipe};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::config::setup;
use crate::daemon;
use crate::observe::events;
use crate::observe::journal::{self, Journal, JournalLayer};
use crate::observe::log::Log;
use crate::storage::{active_config, crash_backoff, short_runs};
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;
use crate::util::{clock, memory, panics, priority};

/// Maximum time to wait for the log to be flushed on exit.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Time between the attempts of an agent that systemd cannot start.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs the agent until it exits.
pub fn run(config: &Path, host: Option<&str>, record: Option<&Path>, run_dir: &Path) -> Result<()> {
    // If journald restarts or the reader of a pipe exits, the agent should lose log lines rather
    // than be killed.
    set_sigpipe(Sigpipe::Ignore);

    // Raise the priority before spawning any threads, so that they all inherit it. A starved thread
    // would delay every thread that shares a lock with it.
    let raised = priority::raise();

    // The stack of a thread that already exists would be locked whole, whether it is used or not.
    let locked = memory::lock();

    let to_journal = journal::is_stderr_connected();
    let log = open_log(to_journal).map_err(cannot!("start the log"))?;
    let _flush_guard = LogFlushGuard(log.clone());
    start_log(&log, to_journal);
    log_panics();
    if let Err(error) = raised {
        tracing::info!(
            "cannot get real-time priority ({error}); under heavy CPU load the agent may lose its \
             lease"
        );
    }

    wait_after_crashes(run_dir);
    wait_after_short_runs(config, run_dir);
    let _crash_guard = CrashGuard(run_dir);
    runtime()?.block_on(daemon::run(config, host, record, run_dir, log, locked))
}

/// Delays the exit of an agent that has failed, if systemd is going to start it again.
///
/// The unit's `RestartSec=` has to be short, so that a crashed agent is back within its lease. A
/// delay in `ExecStopPost=` would make systemd build the sandbox twice during every restart.
pub fn wait_before_retry(failure: &Failure) {
    let is_under_systemd = std::env::var_os("NOTIFY_SOCKET").is_some();
    if is_under_systemd && failure.code() == 1 {
        std::thread::sleep(RETRY_DELAY);
    }
}

fn wait_after_crashes(run_dir: &Path) {
    let delay = crash_backoff::remaining_delay(run_dir, clock::now());
    if delay.is_zero() {
        return;
    }

    tracing::warn!(
        "the agent has crashed repeatedly, so it waits {} s before it starts",
        delay.as_secs_f64().ceil()
    );
    std::thread::sleep(delay);
}

fn wait_after_short_runs(file: &Path, run_dir: &Path) {
    if !short_runs::must_wait(run_dir, clock::now()) {
        return;
    }

    // The file may have an edit that the peers do not run yet.
    let config = active_config::load(run_dir).or_else(|| setup::load_config(file).ok());
    let Some(config) = config.filter(|config| config.hosts.len() > 1) else {
        return;
    };

    let delay = short_runs::delay(core_config::timing(&config), config.timing.reset_after);
    tracing::warn!(
        "the last two agents were killed just after their start, so this one waits {:.1} s to let \
         the other hosts take over; look for the cause, such as a memory limit, in the system log",
        delay.as_secs_f64()
    );
    std::thread::sleep(delay);
}

/// Guard that records in the run directory if a panic ends the agent.
struct CrashGuard<'a>(&'a Path);

impl Drop for CrashGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() || panics::dead_thread().is_some() {
            crash_backoff::record(self.0, clock::now());
        }
    }
}

fn open_log(to_journal: bool) -> io::Result<Log> {
    if to_journal {
        Log::to_writer(Journal::open()?)
    } else {
        Log::to_stderr()
    }
}

/// Libraries that warn during normal operation, each with the level that it is limited to.
const NOISY_LIBRARIES: [(&str, LevelFilter); 2] = [
    // It warns about every dead seed in every round, although the core reports which hosts are up.
    ("chitchat", LevelFilter::ERROR),
    // It reports every notification that it cannot decode, or whose subscriber has finished.
    ("netlink_proto", LevelFilter::OFF),
];

/// Parses the value of `ONEMAC_LOG` into a log filter. Returns the default filter if the value is
/// empty or invalid.
fn filter(requested: &str) -> Targets {
    let parts: Vec<&str> = requested
        .split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .collect();
    let mut filter = match parts.join(",").parse::<Targets>() {
        Ok(filter) if !parts.is_empty() => filter,
        _ => Targets::new().with_default(LevelFilter::INFO),
    };

    let default_level = filter.default_level().unwrap_or(LevelFilter::OFF);
    for (library, level) in NOISY_LIBRARIES {
        let is_requested = default_level == LevelFilter::TRACE
            || filter.iter().any(|(target, _)| library.starts_with(target));
        if !is_requested {
            filter = filter.with_target(library, level.min(default_level));
        }
    }
    filter
}

fn start_log(log: &Log, to_journal: bool) {
    let event_fields_level = if to_journal {
        LevelFilter::INFO
    } else {
        LevelFilter::OFF
    };
    let requested = std::env::var("ONEMAC_LOG").unwrap_or_default();
    let filter = filter(&requested).with_target(events::JOURNAL, event_fields_level);

    if to_journal {
        tracing_subscriber::registry()
            .with(filter)
            .with(JournalLayer(log.clone()))
            .init();
    } else {
        let writer = log.clone();
        let lines = tracing_subscriber::fmt::layer()
            .with_writer(move || writer.clone())
            .with_ansi(io::stderr().is_terminal())
            .with_target(false);
        tracing_subscriber::registry()
            .with(filter)
            .with(lines)
            .init();
    }
}

/// Sends panic messages to the log. The default panic hook writes directly to standard error, which
/// would block the exit until that output is read.
fn log_panics() {
    panic::set_hook(Box::new(|panic| {
        panics::record();

        let trace = Backtrace::capture();
        match trace.status() {
            BacktraceStatus::Captured => tracing::error!("{panic}\n{trace}"),
            _ => tracing::error!("{panic}"),
        }
    }));
}

/// Guard that flushes the log on drop, regardless of how the agent exits.
struct LogFlushGuard(Log);

impl Drop for LogFlushGuard {
    fn drop(&mut self) {
        self.0.finish(LOG_FLUSH_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::filter;

    #[test]
    fn netlink_warnings_appear_only_on_request() {
        for (requested, is_logged) in [
            ("", false),
            ("debug", false),
            ("info,onemac::gossip=debug", false),
            ("info,netlink_proto=warn", true),
            ("trace", true),
        ] {
            let is_enabled =
                filter(requested).would_enable("netlink_proto::connection", &Level::WARN);
            assert_eq!(is_enabled, is_logged, "{requested}");
        }
    }

    #[test]
    fn log_filter_ignores_whitespace_and_extra_commas() {
        let most = |requested, target| {
            let levels = [Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
            levels
                .into_iter()
                .find(|level| filter(requested).would_enable(target, level))
        };
        assert_eq!(most("debug,", "onemac"), Some(Level::DEBUG));
        assert_eq!(
            most("warn, onemac::gossip=debug", "onemac::gossip::socket"),
            Some(Level::DEBUG)
        );
        assert_eq!(
            most("warn, onemac::gossip=debug", "onemac::daemon"),
            Some(Level::WARN)
        );
        for usual in ["", " ", "onemac=loud"] {
            assert_eq!(
                [most(usual, "onemac"), most(usual, "chitchat")],
                [Some(Level::INFO), Some(Level::ERROR)]
            );
        }
    }
}

//! Observations of living agents for the benches: warnings in their logs, their processor time, and times in which the machine
//! itself stood still.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nix::libc;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use crate::host::Host;
use crate::numbered::{BEFORE_AGENTS, be_urgent};

/// Numbers of problems in the agents' logs, found by the words of their messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct Signs {
    /// Hosts that were taken for dead.
    pub deaths: usize,
    /// Leases that were not confirmed for as long as they last.
    pub lapses: usize,
    /// Times that a process did not run for as long as its lease lasts.
    pub stalls: usize,
    /// Times that a host gave its slices up because it took itself for unreached or unanswered.
    pub yields: usize,
}

// Log messages by which each problem is recognised: first in the current wording, then in that of release 0.2.0.
const DEATH: [&str; 2] = [" is down: no heartbeat for ", " is gone: silent for "];
const LAPSE: [&str; 2] = ["the lease expired because", "so the kernel stopped accepting"];
const STALL: [&str; 2] = ["the agent was stalled for ", "this process did not run for "];
const NO_TRAFFIC: [&str; 2] =
    ["VIP traffic reaches other hosts but not this one", "clients do not reach this host, though"];
const NO_REPLIES: [&str; 2] = ["too few cluster hosts respond", "that were asked answer this host any more"];

impl Signs {
    /// Counts the problem that this log line reports, if any.
    pub fn note(&mut self, line: &str) {
        let count = |wordings: [&str; 2]| usize::from(wordings.iter().any(|words| line.contains(words)));
        self.deaths += count(DEATH);
        self.lapses += count(LAPSE);
        self.stalls += count(STALL);
        self.yields += count(NO_TRAFFIC) + count(NO_REPLIES);
    }
}

/// Present length of the host's log in bytes.
///
/// # Errors
/// When there is no log.
pub fn log_length(host: &Host) -> Result<usize> {
    Ok(usize::try_from(fs::metadata(host.agent_log_path())?.len())?)
}

/// The lines that were added to the host's log since it had this length.
///
/// # Errors
/// When there is no log.
pub fn logged_since(host: &Host, length: usize) -> Result<Vec<String>> {
    let text = fs::read(host.agent_log_path())?;
    let new = String::from_utf8_lossy(text.get(length..).unwrap_or_default()).into_owned();
    Ok(new.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect())
}

/// Measures on each processor by how much a sleep of a millisecond is late, with a priority above all ordinary programs.
#[derive(Debug)]
pub struct Stills {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Duration>>,
}

impl Stills {
    /// Starts to measure.
    ///
    /// # Errors
    /// When the processors are unknown.
    pub fn watch() -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let ours = sched_getaffinity(Pid::from_raw(0))?;
        let processors = (0..CpuSet::count()).filter(|n| ours.is_set(*n).unwrap_or(false));
        let threads = processors.map(|processor| {
            let stop = Arc::clone(&stop);
            spawn(move || {
                let mut only = CpuSet::new();
                // If this is refused, the thread may measure another processor.
                let _ = only.set(processor).and_then(|()| sched_setaffinity(Pid::from_raw(0), &only));
                be_urgent(BEFORE_AGENTS);
                let mut longest = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) {
                    let before = Instant::now();
                    sleep(Duration::from_millis(1));
                    longest = longest.max(before.elapsed());
                }
                longest
            })
        });
        Ok(Self { threads: threads.collect(), stop })
    }

    /// The longest time for which a processor stood still.
    ///
    /// # Errors
    /// When a thread has panicked.
    pub fn longest(self) -> Result<Duration> {
        self.stop.store(true, Ordering::Relaxed);
        let mut longest = Duration::ZERO;
        for thread in self.threads {
            let seen = thread.join().map_err(|_| anyhow!("a thread that looks at the clock panicked"))?;
            longest = longest.max(seen);
        }
        Ok(longest)
    }
}

/// Gives the calling thread, and programs that it starts from then on, this niceness: -20 to 19. A program that watches a busy
/// machine must get its share of it.
///
/// # Errors
/// When the caller is not root.
pub fn be_nice(niceness: i32) -> Result<()> {
    // SAFETY: a plain system call on numbers; 0 names the calling thread.
    let status = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, niceness) };
    if status != 0 {
        return Err(std::io::Error::last_os_error()).context("could not change the niceness");
    }
    Ok(())
}

/// Processor time of a process so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Time for which it ran.
    pub ran: Duration,
    /// Time for which it was ready and waited for a processor.
    pub waited: Duration,
}

impl Usage {
    /// Processor time of all threads of a process, by the scheduler's own count (proc(5), schedstat: nanoseconds).
    ///
    /// # Errors
    /// When there is no such process.
    pub fn of(pid: Pid) -> Result<Self> {
        let mut usage = Usage::default();
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            // A thread may have ended meanwhile.
            let Ok(text) = fs::read_to_string(task?.path().join("schedstat")) else { continue };
            let mut fields = text.split_whitespace().map(str::parse::<u64>);
            let mut next =
                || fields.next().context("schedstat is too short")?.context("schedstat has no number");
            usage.ran += Duration::from_nanos(next()?);
            usage.waited += Duration::from_nanos(next()?);
        }
        Ok(usage)
    }

    /// Processor time of the host's agent.
    ///
    /// # Errors
    /// When the host has no agent.
    pub fn of_agent(host: &Host) -> Result<Self> {
        Self::of(host.agent_pid().context("no agent")?)
    }
}

/// Shares of a span in which each process ran, and in which it waited, in per cent of a processor.
#[must_use]
pub fn percents(before: &[Usage], after: &[Usage], span: Duration) -> (Vec<f64>, Vec<f64>) {
    let percent = |part: Duration| part.as_secs_f64() / span.as_secs_f64() * 100.0;
    let both = before.iter().zip(after);
    both.map(|(before, after)| {
        (percent(after.ran.saturating_sub(before.ran)), percent(after.waited.saturating_sub(before.waited)))
    })
    .unzip()
}

/// Arithmetic mean.
#[must_use]
pub fn mean(all: &[f64]) -> f64 {
    all.iter().sum::<f64>() / all.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise the benchmarks would silently count nothing after a message is reworded.
    #[test]
    fn agent_still_logs_the_messages_that_are_counted() {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../agent/src/observe/conditions/event.rs");
        let text = fs::read_to_string(source).unwrap();
        for [current, _] in [DEATH, LAPSE, STALL, NO_TRAFFIC, NO_REPLIES] {
            assert!(text.contains(current), "{source} no longer contains {current:?}");
        }
    }
}

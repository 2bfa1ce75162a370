//! Monitors running agents during benchmarks: warnings in their logs, their CPU time, and stalls of
//! the machine itself.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nix::libc;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use crate::clients::numbered::{PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use crate::host::Host;

/// Counts of problems in the agents' logs, found by matching the message text.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProblemCounts {
    /// Number of times a host was declared down.
    pub hosts_down: usize,
    /// Number of leases that expired because they were not confirmed in time.
    pub lease_expiries: usize,
    /// Number of times an agent was stalled for the duration of its lease.
    pub stalls: usize,
    /// Number of times a host released its slices because it detected no VIP traffic or no replies
    /// from its peers.
    pub slice_releases: usize,
}

// The words that identify each problem in the log.
const HOST_DOWN: &str = " is down: no heartbeat for ";
const LEASE_EXPIRED: &str = "the lease expired because";
const STALL: &str = "the agent was stalled for ";
const NO_TRAFFIC: &str = "VIP traffic reaches other hosts but not this one";
const NO_REPLIES: &str = "have both stopped responding";

impl ProblemCounts {
    /// Counts the problem that this log line reports, if any.
    pub fn record_line(&mut self, line: &str) {
        let count = |words: &str| usize::from(line.contains(words));
        self.hosts_down += count(HOST_DOWN);
        self.lease_expiries += count(LEASE_EXPIRED);
        self.stalls += count(STALL);
        self.slice_releases += count(NO_TRAFFIC) + count(NO_REPLIES);
    }
}

/// Returns the current length of the host's log in bytes.
///
/// # Errors
/// Returns an error if the log does not exist.
pub fn log_length(host: &Host) -> Result<usize> {
    Ok(usize::try_from(fs::metadata(host.agent_log_path())?.len())?)
}

/// Returns the lines appended to the host's log after byte offset `length`.
///
/// # Errors
/// Returns an error if the log does not exist.
pub fn logged_since(host: &Host, length: usize) -> Result<Vec<String>> {
    let text = fs::read(host.agent_log_path())?;
    let new = String::from_utf8_lossy(text.get(length..).unwrap_or_default()).into_owned();
    Ok(new
        .lines()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
        .collect())
}

/// Detects stalls by measuring how late a short sleep wakes up on each CPU. The threads run at a
/// higher priority than all ordinary processes.
#[derive(Debug)]
pub struct StallMonitor {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Duration>>,
}

impl StallMonitor {
    /// Starts measuring, with a resolution of 1 ms.
    ///
    /// # Errors
    /// Returns an error if the available CPUs cannot be determined.
    pub fn start() -> Result<Self> {
        Self::with_resolution(Duration::from_millis(1))
    }

    /// Like [`Self::start`], but wakes up only at this interval, which costs less CPU time.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn with_resolution(resolution: Duration) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let ours = sched_getaffinity(Pid::from_raw(0))?;
        let processors = (0..CpuSet::count()).filter(|n| ours.is_set(*n).unwrap_or(false));
        let threads = processors.map(|processor| {
            let stop = Arc::clone(&stop);
            spawn(move || {
                let mut only = CpuSet::new();
                // If pinning fails, the thread may measure a different CPU.
                let _ = only
                    .set(processor)
                    .and_then(|()| sched_setaffinity(Pid::from_raw(0), &only));
                set_realtime_priority(PRIORITY_ABOVE_AGENTS);
                let mut longest = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) {
                    let before = Instant::now();
                    sleep(resolution);
                    longest = longest.max(before.elapsed().saturating_sub(resolution));
                }
                longest
            })
        });
        Ok(Self {
            threads: threads.collect(),
            stop,
        })
    }

    /// Stops measuring and returns the longest stall seen on any CPU.
    ///
    /// # Errors
    /// Returns an error if a measuring thread panicked.
    pub fn longest(self) -> Result<Duration> {
        self.stop.store(true, Ordering::Relaxed);
        let mut longest = Duration::ZERO;
        for thread in self.threads {
            let seen = thread
                .join()
                .map_err(|_| anyhow!("a thread that looks at the clock panicked"))?;
            longest = longest.max(seen);
        }
        Ok(longest)
    }
}

/// Sets the nice value (-20 to 19) of the calling thread and of any processes that it spawns
/// afterwards. A process that monitors a busy machine needs this to get enough CPU time.
///
/// # Errors
/// Returns an error if the caller is not root.
pub fn set_niceness(niceness: i32) -> Result<()> {
    // SAFETY: The system call takes only integer arguments. An ID of 0 refers to the calling
    // thread.
    let status = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, niceness) };
    if status != 0 {
        return Err(std::io::Error::last_os_error()).context("could not change the niceness");
    }
    Ok(())
}

/// Cumulative CPU time of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuUsage {
    /// Time spent running.
    pub ran: Duration,
    /// Time spent runnable but waiting for a CPU.
    pub waited: Duration,
    /// Number of times it was scheduled.
    pub wake_ups: u64,
}

impl CpuUsage {
    /// Reads the CPU time of all threads of a process from the scheduler's statistics (schedstat in
    /// proc(5), in nanoseconds).
    ///
    /// # Errors
    /// Returns an error if the process does not exist.
    pub fn for_process(pid: Pid) -> Result<Self> {
        Self::for_threads(pid, None)
    }

    /// Like [`Self::for_process`], but counts only the threads with this name, if one is given.
    ///
    /// # Errors
    /// Returns an error if the process does not exist.
    pub fn for_threads(pid: Pid, name: Option<&str>) -> Result<Self> {
        let mut usage = CpuUsage::default();
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            let task = task?.path();
            // The thread may have exited in the meantime.
            let read = |file| fs::read_to_string(task.join(file)).ok();
            let is_wanted =
                name.is_none_or(|name| read("comm").is_some_and(|comm| comm.trim() == name));
            let Some(text) = read("schedstat").filter(|_| is_wanted) else {
                continue;
            };
            let mut fields = text.split_whitespace().map(str::parse::<u64>);
            let mut next = || {
                fields
                    .next()
                    .context("schedstat is too short")?
                    .context("schedstat has no number")
            };
            usage.ran += Duration::from_nanos(next()?);
            usage.waited += Duration::from_nanos(next()?);
            usage.wake_ups += next()?;
        }
        Ok(usage)
    }

    /// Reads the CPU time of the host's agent.
    ///
    /// # Errors
    /// Returns an error if the host has no agent.
    pub fn for_agent(host: &Host) -> Result<Self> {
        Self::for_process(host.agent_pid().context("no agent")?)
    }
}

/// Returns one of a process's memory sizes in proc_pid_status(5), such as `VmRSS`.
///
/// # Errors
/// Returns an error if there is no such process or size.
pub fn memory_kib(pid: Pid, name: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let size = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .with_context(|| format!("no {name} in the status of process {pid}"))?;
    Ok(size.trim().trim_end_matches(" kB").parse()?)
}

/// Returns the time that each process spent running and waiting during `span`, as percentages of
/// one CPU.
#[must_use]
pub fn cpu_percentages(
    before: &[CpuUsage],
    after: &[CpuUsage],
    span: Duration,
) -> (Vec<f64>, Vec<f64>) {
    let percent = |part: Duration| part.as_secs_f64() / span.as_secs_f64() * 100.0;
    let both = before.iter().zip(after);
    both.map(|(before, after)| {
        (
            percent(after.ran.saturating_sub(before.ran)),
            percent(after.waited.saturating_sub(before.waited)),
        )
    })
    .unzip()
}

/// Returns the arithmetic mean.
#[must_use]
pub fn mean(all: &[f64]) -> f64 {
    all.iter().sum::<f64>() / all.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without this test, the benchmarks would silently count nothing after a log message is
    /// reworded.
    #[test]
    fn agent_still_logs_the_messages_that_are_counted() {
        let source = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../agent/src/observe/conditions/event.rs"
        );
        let text = fs::read_to_string(source).unwrap();
        for words in [HOST_DOWN, LEASE_EXPIRED, STALL, NO_TRAFFIC, NO_REPLIES] {
            assert!(
                text.contains(words),
                "{source} no longer contains {words:?}"
            );
        }
    }
}

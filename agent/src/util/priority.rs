//! Gives the agent real-time priority. The agent uses little CPU, but the kernel serves clients
//! only while the lease is renewed on time. At normal priority, agents that compete with busy
//! processes lose their leases and declare each other down. `test-env/bench/hostile --only hogs`
//! checks that they do not.

use std::time::Duration;

use nix::sys::resource::{Resource, setrlimit};
use nix::time::{ClockId, clock_gettime};
use onemac_linux::sys::{drop_realtime_priority, set_realtime_priority};

/// The lowest real-time priority, which is above all normal processes and below all other real-time
/// ones.
const PRIORITY: i32 = 1;

/// CPU time without a pause, in microseconds, after which a real-time thread counts as a runaway.
const RUNAWAY_US: u64 = 10_000_000;

/// Requests round-robin real-time scheduling for this thread and any threads it spawns. The agent
/// also works without it.
pub fn raise() -> std::io::Result<()> {
    set_realtime_priority(PRIORITY)
}

/// Makes the kernel end the agent with SIGKILL if one of its real-time threads runs away. The host
/// then stops serving when its lease expires.
pub fn limit_cpu_time() {
    // If the limit cannot be set, a runaway agent keeps running, but its lease still expires.
    let _ = setrlimit(Resource::RLIMIT_RTTIME, RUNAWAY_US, RUNAWAY_US);
}

/// Whether this thread has used a fifth of the CPU time of a runaway. A few times that work could
/// then get the agent killed.
pub fn is_near_cpu_limit() -> bool {
    let used = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);
    used.is_ok_and(|used| used > Duration::from_micros(RUNAWAY_US / 5))
}

/// Raises this thread's priority above the other threads of all agents. The lease renewal thread
/// has little work, and must not wait behind a thread that has a lot to read.
pub fn raise_above_other_threads() {
    // This fails if the agent was also denied real-time priority.
    let _ = set_realtime_priority(PRIORITY + 1);
}

/// Runs `work` on a thread with normal priority and waits for it. Without a spare thread, it runs
/// on this one.
pub fn without_realtime<T: Send>(work: impl Fn() -> T + Sync) -> T {
    std::thread::scope(|scope| {
        // The stack is small because the agent locks its memory.
        let spawned = std::thread::Builder::new()
            .stack_size(128 << 10)
            .spawn_scoped(scope, || {
                let _ = drop_realtime_priority();
                work()
            });

        match spawned {
            Ok(thread) => thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Err(_) => work(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_the_given_work_loses_realtime_priority() {
        let is_realtime = || onemac_linux::sys::has_realtime_priority(0).unwrap();
        raise().unwrap();

        assert!(!without_realtime(is_realtime));
        assert!(is_realtime());
    }
}

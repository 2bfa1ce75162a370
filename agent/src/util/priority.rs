//! The agent runs before ordinary programs: it has little to do, but its kernel serves only as long as the agent renews the lease
//! in time. Sixteen agents beside four busy loops lost leases and counted each other dead at ordinary priority, but did neither
//! at this priority (`test-env/bench/crowd`).

use nix::libc;
use nix::sys::resource::{Resource, setrlimit};

/// Lowest priority of the real-time policies: above every ordinary program, below all other real-time ones.
const PRIORITY: i32 = 1;

/// Processor time without a pause after which the kernel ends the agent (SIGXCPU), since it has gone wrong; the lease then ends
/// its serving. In microseconds.
const RUNAWAY_US: u64 = 10_000_000;

/// Requests round-robin real-time scheduling for this and all later threads. An agent also works without it.
pub fn raise() -> std::io::Result<()> {
    schedule(PRIORITY)?;
    // Without this limit a runaway agent does not end, but its lease does.
    let _ = setrlimit(Resource::RLIMIT_RTTIME, RUNAWAY_US, RUNAWAY_US);
    Ok(())
}

/// Gives this thread priority over the other threads of all agents: the one that renews the lease has little to do, and must not
/// wait for one that has much to read.
pub fn go_first() {
    // Refused where the agent's own priority was refused.
    let _ = schedule(PRIORITY + 1);
}

fn schedule(priority: i32) -> std::io::Result<()> {
    let parameters = libc::sched_param { sched_priority: priority };
    // SAFETY: the parameters are initialised and live through the call, which keeps no pointer to them.
    match unsafe { libc::sched_setscheduler(0, libc::SCHED_RR, &raw const parameters) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

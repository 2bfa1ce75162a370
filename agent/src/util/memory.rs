//! Locks the agent's memory, because paging it back in from a slow disk could make the lease
//! expire. Also reports the size of the machine's memory.

use nix::libc;
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};

use crate::util::container::Environment;

/// Locks all current and future memory.
///
/// Current pages, most importantly the binary itself, are faulted in immediately. Future pages are
/// locked on first use, since each thread's stack would otherwise take up two MiB.
pub fn lock() -> Result<(), String> {
    check_lock_allowed()?;

    let on_fault = MlockAllFlags::MCL_FUTURE | MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT);
    for flags in [MlockAllFlags::MCL_CURRENT, on_fault] {
        mlockall(flags).map_err(|error| format!("mlockall: {error}"))?;
    }
    Ok(())
}

/// Returns an error if this process is not allowed to lock all of its memory.
pub fn check_lock_allowed() -> Result<(), String> {
    // With a finite limit, some later allocation would fail, which is worse than a slow page fault.
    let (limit, _) = getrlimit(Resource::RLIMIT_MEMLOCK).map_err(|error| error.to_string())?;

    // In a user namespace, the capability does not lift the limit.
    let is_exempt = has_cap_ipc_lock() && Environment::detect() != Environment::Unprivileged;
    if limit != RLIM_INFINITY && !is_exempt {
        return Err(format!("the memlock limit is {} KiB", limit / 1024));
    }
    Ok(())
}

/// Returns this machine's total memory in KiB, or 0 if the kernel does not report it.
pub fn total_kib() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    total
        .and_then(|total| total.trim().strip_suffix(" kB")?.parse().ok())
        .unwrap_or(0)
}

/// Whether this process has CAP_IPC_LOCK.
fn has_cap_ipc_lock() -> bool {
    const CAP_IPC_LOCK: u64 = 1 << 14;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = effective.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    capabilities.is_some_and(|all| all & CAP_IPC_LOCK != 0)
}

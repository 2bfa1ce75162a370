//! Reads the kernel's extended TCP counters, like `nstat`.

/// Returns how often something has happened in this network namespace.
pub fn counter(name: &str) -> Option<u64> {
    onemac_linux::net_counters::tcp(name).ok()
}

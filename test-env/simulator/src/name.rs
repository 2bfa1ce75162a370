//! Host names.

/// Returns the name of a host.
pub fn name(host: usize) -> String {
    format!("ns{host}")
}

/// Returns the host with this name.
pub fn index(name: &str) -> Option<usize> {
    name.strip_prefix("ns")?.parse().ok()
}

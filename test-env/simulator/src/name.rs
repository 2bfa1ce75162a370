//! Host names.

/// Returns the name of a host.
pub fn name(host: usize) -> String {
    format!("ns{host}")
}

/// Returns the host with this name.
pub fn index(name: &str) -> Option<usize> {
    name.strip_prefix("ns")?.parse().ok()
}

/// Returns the MAC address of a host in a relay run.
pub fn mac(host: usize) -> [u8; 6] {
    [2, 0, 0, 0, 1, host as u8]
}

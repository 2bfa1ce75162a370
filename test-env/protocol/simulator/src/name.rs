//! Host names.

/// Returns the name of a host.
pub fn name(host: usize) -> String {
    format!("ns{host}")
}

/// Returns the host with this name.
pub fn index(name: &str) -> Option<usize> {
    name.strip_prefix("ns")?.parse().ok()
}

/// Returns the MAC address of a host's service interface.
pub fn mac(host: usize) -> [u8; 6] {
    let [high, low] = (host as u16).to_be_bytes();
    [2, 0, 0, high, 1, low]
}

/// Returns the host with a MAC address from [`mac`].
pub fn host_with_mac(mac: [u8; 6]) -> usize {
    u16::from_be_bytes([mac[3], mac[5]]).into()
}

//! Reads the kernel's extended TCP counters, like `nstat`.

/// Returns how often something has happened in this network namespace.
pub fn counter(name: &str) -> Option<u64> {
    parse(&std::fs::read_to_string("/proc/net/netstat").ok()?, name)
}

/// The file has a line of names followed by a line of values.
fn parse(netstat: &str, wanted: &str) -> Option<u64> {
    let mut lines = netstat.lines().filter(|line| line.starts_with("TcpExt:"));
    let names = lines.next()?.split_whitespace();
    let values = lines.next()?.split_whitespace();

    let (_, value) = names.zip(values).find(|(name, _)| *name == wanted)?;
    value.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_counter_by_name() {
        let text = "TcpExt: SyncookiesSent IPReversePathFilter TCPSACKReneging\nTcpExt: 3 17 5\n\
                    IpExt: InNoRoutes\nIpExt: 0\n";
        assert_eq!(parse(text, "IPReversePathFilter"), Some(17));
        assert_eq!(parse(text, "InNoRoutes"), None);
        assert!(counter("IPReversePathFilter").is_some());
    }
}

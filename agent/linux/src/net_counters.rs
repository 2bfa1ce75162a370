//! Reads the TCP and UDP counters of this thread's network namespace, like `nstat`. A counter that
//! the kernel lacks is zero.

use std::{fs, io};

/// Returns one of the extended TCP counters, such as `ListenOverflows`.
pub fn tcp(name: &str) -> io::Result<u64> {
    Ok(in_table(&read("netstat")?, "TcpExt:", name))
}

/// Returns the number of datagrams that have been dropped for lack of room.
pub fn udp_overflows() -> io::Result<u64> {
    // The second file is missing if IPv6 is disabled.
    let ipv6 = read("snmp6").unwrap_or_default();
    Ok(sum_udp_overflows(&read("snmp")?, &ipv6))
}

fn read(name: &str) -> io::Result<String> {
    let path = format!("/proc/thread-self/net/{name}");
    fs::read_to_string(&path).map_err(|error| io::Error::other(format!("{path}: {error}")))
}

/// A datagram needs room in its socket's buffer, and within `net.ipv4.udp_mem`.
fn sum_udp_overflows(ipv4: &str, ipv6: &str) -> u64 {
    in_table(ipv4, "Udp:", "RcvbufErrors")
        + in_table(ipv4, "Udp:", "MemErrors")
        + in_list(ipv6, "Udp6RcvbufErrors")
        + in_list(ipv6, "Udp6MemErrors")
}

/// Finds a counter in a file that has a line of names and a line of values for each group.
fn in_table(text: &str, group: &str, name: &str) -> u64 {
    let mut lines = text.lines().filter(|line| line.starts_with(group));
    let names = lines.next().unwrap_or_default().split(' ');
    let values = lines.next().unwrap_or_default().split(' ');
    value_of(names.zip(values), name)
}

/// Finds a counter in a file that has a name and a value on each line.
fn in_list(text: &str, name: &str) -> u64 {
    value_of(text.lines().filter_map(|line| line.split_once(' ')), name)
}

fn value_of<'a>(mut counters: impl Iterator<Item = (&'a str, &'a str)>, wanted: &str) -> u64 {
    let counter = counters.find(|(name, _)| *name == wanted);
    counter
        .and_then(|(_, value)| value.trim().parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_counter_by_group_and_name() {
        let text = "TcpExt: SyncookiesSent IPReversePathFilter TCPSACKReneging\nTcpExt: 3 17 5\n\
                    IpExt: InNoRoutes\nIpExt: 9\n";

        assert_eq!(in_table(text, "TcpExt:", "IPReversePathFilter"), 17);
        assert_eq!(in_table(text, "TcpExt:", "InNoRoutes"), 0);
        assert!(tcp("IPReversePathFilter").is_ok());
    }

    #[test]
    fn adds_up_only_the_errors_for_lack_of_room() {
        let ipv4 = "Udp: InErrors RcvbufErrors InCsumErrors MemErrors\nUdp: 900 1 800 2\n\
                    UdpLite: InErrors RcvbufErrors\nUdpLite: 700 600\n";
        let ipv6 = "Udp6InErrors      \t500\nUdp6RcvbufErrors  \t4\nUdp6MemErrors     \t8\n";

        assert_eq!(sum_udp_overflows(ipv4, ipv6), 15);
        assert_eq!(sum_udp_overflows(ipv4, ""), 3);
    }
}

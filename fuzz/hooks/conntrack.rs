//! Entry point for fuzzing the conntrack parser. Compiled into `onemac-rules` with `--cfg fuzzing`
//! only.

use std::net::IpAddr;
use std::time::Duration;

use super::connection;

/// Parses `data` as the attributes of a conntrack entry.
pub fn entry(data: &[u8]) {
    let vip = IpAddr::from([192, 0, 2, 53]);
    let _ = connection(data, Duration::from_secs(1 << 30))
        .and_then(|connection| connection.oriented_to_vip(&[vip]));
}

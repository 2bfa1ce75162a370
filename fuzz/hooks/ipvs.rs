//! Entry point for fuzzing the IPVS parser. Compiled into `onemac-ipvs` with `--cfg fuzzing` only.

use crate::codec::{read_daemon, read_destination, read_service, read_timeouts};
use crate::socket::split;

/// Parses `data` as a series of netlink messages.
pub fn reply(mut data: &[u8]) {
    while let Some((header, rest)) = split(data) {
        data = rest;
        let attributes = header.body.get(4..).unwrap_or_default();
        let _ = (
            read_service(attributes),
            read_daemon(attributes),
            read_timeouts(attributes),
        );
        let _ = [false, true].map(|ipv6| read_destination(attributes, ipv6));
    }
}

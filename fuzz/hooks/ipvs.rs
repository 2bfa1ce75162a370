//! Entry point for fuzzing the IPVS parser. Compiled into `onemac-ipvs` with `--cfg fuzzing` only.

use onemac_linux::netlink::messages;

use crate::codec::{read_daemon, read_destination, read_service, read_timeouts};

/// Parses `data` as a series of netlink messages.
pub fn reply(data: &[u8]) {
    for message in messages(data) {
        let attributes = message.payload.get(4..).unwrap_or_default();
        let _ = (
            read_service(attributes),
            read_daemon(attributes),
            read_timeouts(attributes),
        );
        let _ = [false, true].map(|ipv6| read_destination(attributes, ipv6));
    }
}

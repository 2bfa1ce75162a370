//! Reads what the kernel has done when its conntrack table was full. Some distributions lack the
//! file in /proc that has the same counters.

use onemac_linux::netlink::attributes::Reader;

use super::{Error, Netfilter, error::Object};

/// IPCTNL_MSG_CT_GET_STATS_CPU, and two of its attributes (linux/netfilter/nfnetlink_conntrack.h).
const GET_STATS: u16 = 1 << 8 | 4;
const CTA_STATS_DROP: u16 = 10;
const CTA_STATS_EARLY_DROP: u16 = 11;

/// A `struct nfgenmsg` for any address family.
const HEADER: [u8; 4] = [0; 4];

/// Counters of this network namespace, which wrap around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConntrackOverflows {
    /// Packets that were dropped.
    pub dropped: u32,
    /// Entries that made room for new ones. The kernel evicts only those that are not assured, such
    /// as a DNS query's.
    pub evicted: u32,
}

impl Netfilter {
    /// Returns the sums over all CPUs. This makes the kernel load conntrack.
    pub fn conntrack_overflows(&mut self) -> Result<ConntrackOverflows, Error> {
        let mut total = ConntrackOverflows::default();
        let mut add_cpu = |payload: &[u8]| {
            let attributes = payload.get(HEADER.len()..).unwrap_or_default();
            let dropped = counter(attributes, CTA_STATS_DROP);
            let evicted = counter(attributes, CTA_STATS_EARLY_DROP);

            total.dropped = total.dropped.wrapping_add(dropped);
            total.evicted = total.evicted.wrapping_add(evicted);
        };

        let what = "read conntrack's statistics";
        self.socket
            .dump(what, Object::Conntrack, GET_STATS, &HEADER, &mut add_cpu)?;
        Ok(total)
    }
}

fn counter(attributes: &[u8], kind: u16) -> u32 {
    Reader(attributes).u32(kind).map_or(0, u32::from_be)
}

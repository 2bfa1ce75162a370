//! Reads the number of accepted and relayed packets from the rule counters.

use std::collections::BTreeMap;

use crate::{
    desired::ServiceAddress,
    desired::{
        DELIVERED, FAST, FOREIGN, PASS_ON, RELAYS, REVERSE_PATH, SETTLED, STATES, kind_and_service,
    },
    model::Family,
    netlink::{Error, Netfilter, read},
};

/// Packet counts for one service since its rules were installed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PacketCounts {
    /// All packets addressed to the VIPs, including those handled by other hosts.
    pub all: u64,
    /// Packets that this host accepted, including segments of moved slices that conntrack drops
    /// afterwards.
    pub accepted: u64,
    /// Packets that this host relayed to the owner of their slice, or passed on while its DNS port
    /// was closed.
    pub relayed: u64,
}

impl Netfilter {
    /// In relay mode, returns how many packets other machines have sent to this host for slices
    /// that it has no part in.
    pub fn packets_to_relay(&mut self) -> Result<u64, Error> {
        let table = self.table_id(Family::Netdev);
        let mut packets = 0;
        read::each_counter(
            &mut self.socket,
            table,
            None,
            &mut |chain, names, counter| {
                if kind_and_service(chain).0 == FOREIGN && names.is_empty() {
                    packets += counter.packets;
                }
            },
        )?;
        Ok(packets)
    }

    /// Returns how many packets have been counted for
    /// [`DesiredState::counts_reverse_path_failures`](crate::DesiredState::counts_reverse_path_failures).
    pub fn reverse_path_failures(&mut self) -> Result<u64, Error> {
        let table = self.table_id(Family::Inet);
        let mut packets = 0;
        read::each_counter(
            &mut self.socket,
            table,
            Some(REVERSE_PATH),
            &mut |_, _, counter| {
                packets += counter.packets;
            },
        )?;
        Ok(packets)
    }

    /// Reads the packet counts of each service. The result is empty if no rules are installed. It
    /// is not an atomic snapshot, because packets keep arriving while the counters are read.
    pub fn packet_counts(&mut self) -> Result<BTreeMap<String, PacketCounts>, Error> {
        let mut services: BTreeMap<String, PacketCounts> = BTreeMap::new();
        let table = self.table_id(Family::Netdev);

        read::each_counter(
            &mut self.socket,
            table,
            None,
            &mut |chain, names, counter| {
                if let (ServiceAddress::COUNTING_CHAIN, service) = kind_and_service(chain) {
                    let counts = services.entry(service.to_owned()).or_default();
                    // The rule before the lease check names that chain.
                    match names {
                        [] => counts.accepted += counter.packets,
                        _ => counts.all += counter.packets,
                    }
                }

                for name in names {
                    let (kind, service) = kind_and_service(name);
                    let is_lookup = matches!(kind, SETTLED | STATES) || kind.starts_with(FAST);
                    let count = match kind {
                        _ if is_lookup => &mut services.entry(service.to_owned()).or_default().all,
                        RELAYS | PASS_ON => {
                            &mut services.entry(service.to_owned()).or_default().relayed
                        }
                        DELIVERED => {
                            // All services share the target, so the rule's own chain names the service.
                            let (_, service) = kind_and_service(chain);
                            &mut services.entry(service.to_owned()).or_default().accepted
                        }
                        _ => continue,
                    };
                    *count += counter.packets;
                }
            },
        )?;
        Ok(services)
    }
}

//! Packet rates of the service interface for `onemac top` and similar views, calculated from
//! counters that the kernel maintains anyway.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::time::{Duration, Instant};

use onemac_rules::PacketCounts;

use crate::observe::status::{Packets, Status};

/// Minimum interval over which a rate is measured.
const SPAN: Duration = Duration::from_secs(2);

/// Reads the packet counters from the nftables rules. Reuse the same instance for repeated reads.
#[derive(Default)]
pub struct Counters {
    /// The packet counts last reported for each service.
    last_reported: BTreeMap<String, Reported>,
}

#[derive(Default)]
struct Reported {
    all: u64,
    rejected: u64,
}

impl Counters {
    /// Reads the counters for each service. Returns `None` if the rules are missing or the process
    /// lacks permission to read them.
    pub fn read(&mut self) -> Option<BTreeMap<String, Packets>> {
        let counted = crate::config::instance::open_netfilter()
            .and_then(|mut rules| rules.packet_counts())
            .ok()?;
        if counted.is_empty() {
            return None;
        }
        Some(self.derive_rejected(counted))
    }

    /// Derives the number of rejected packets by subtracting the other counters from the total. The
    /// counters are not read atomically, so the result may be slightly low. It is kept from
    /// decreasing, because a metrics collector would treat that as a counter reset.
    fn derive_rejected(
        &mut self,
        counted: BTreeMap<String, PacketCounts>,
    ) -> BTreeMap<String, Packets> {
        let mut by_service = BTreeMap::new();
        for (service, counts) in counted {
            let PacketCounts {
                all,
                accepted,
                relayed,
            } = counts;

            let previous = self.last_reported.entry(service.clone()).or_default();
            let was_reset = all < previous.all;
            let floor = if was_reset { 0 } else { previous.rejected };
            let rejected = all.saturating_sub(accepted + relayed).max(floor);
            *previous = Reported { all, rejected };

            let packets = Packets {
                accepted,
                rejected,
                relayed,
            };
            by_service.insert(service, packets);
        }
        by_service
    }
}

/// Packets per second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rates {
    pub received: f64,
    /// Rate of accepted packets, including non-client packets for the VIPs. `None` without
    /// permission to read the rules.
    pub accepted: Option<f64>,
    pub sent: f64,
    /// Rate of packets for other hosts' slices that the XDP program dropped. `None` if XDP is not
    /// in use.
    pub dropped: Option<f64>,
}

impl Display for Rates {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} packets/s in, ", self.received)?;
        if let Some(accepted) = self.accepted {
            write!(f, "{accepted:.0} accepted, ")?;
        }
        write!(f, "{:.0} out", self.sent)?;
        match self.dropped {
            Some(dropped) => write!(f, ", {dropped:.0} dropped by XDP"),
            None => Ok(()),
        }
    }
}

/// The last counter reading and the rates calculated from it.
#[derive(Default)]
pub struct Traffic {
    last: Option<Reading>,
    rates: Option<Rates>,
}

struct Reading {
    at: Instant,
    device: String,
    received: u64,
    accepted: Option<u64>,
    sent: u64,
    dropped: Option<u64>,
}

impl Traffic {
    /// Returns the packet rates of the agent's host, which must be this machine. Returns `None`
    /// until there have been two readings.
    pub fn read(&mut self, status: &Status) -> Option<Rates> {
        let device = &status.interface;
        let before = self.last.as_ref().filter(|last| last.device == *device);
        if before.is_some_and(|before| before.at.elapsed() < SPAN) {
            return self.rates;
        }

        let now = Reading::take(status)?;
        self.rates = before.map(|before| now.since(before));
        self.last = Some(now);
        self.rates
    }
}

/// Reads an interface's packet counter. `direction` is `rx` or `tx`.
fn interface_packets(interface: &str, direction: &str) -> Option<u64> {
    let path = format!("/sys/class/net/{interface}/statistics/{direction}_packets");
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

impl Reading {
    fn take(status: &Status) -> Option<Self> {
        let by_service = status.counters.packets.as_ref();
        let accepted = by_service.map(|all| all.values().map(|packets| packets.accepted).sum());

        Some(Reading {
            at: Instant::now(),
            device: status.interface.clone(),
            received: interface_packets(&status.interface, "rx")?,
            accepted,
            sent: interface_packets(&status.interface, "tx")?,
            dropped: status.xdp_dropped,
        })
    }

    fn since(&self, before: &Reading) -> Rates {
        let seconds = (self.at - before.at).as_secs_f64();
        // Saturate, because the counters restart from zero if the interface is replaced.
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;

        Rates {
            received: rate(self.received, before.received),
            accepted: self
                .accepted
                .zip(before.accepted)
                .map(|(now, before)| rate(now, before)),
            sent: rate(self.sent, before.sent),
            dropped: self
                .dropped
                .zip(before.dropped)
                .map(|(now, before)| rate(now, before)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_count_is_monotonic_until_rules_are_reinstalled() {
        let mut counters = Counters::default();
        let mut rejected = |all, accepted, relayed| {
            counters.derive_rejected(
                [(
                    "dns".into(),
                    PacketCounts {
                        all,
                        accepted,
                        relayed,
                    },
                )]
                .into(),
            )["dns"]
                .rejected
        };
        assert_eq!(rejected(100, 30, 10), 60);
        // Three packets arrived while the counters were being read.
        assert_eq!(rejected(200, 133, 10), 60);
        assert_eq!(rejected(300, 130, 10), 160);
        // Reinstalling the rules resets the counters.
        assert_eq!(rejected(10, 4, 0), 6);
    }

    #[test]
    fn computes_rates_from_counter_deltas() {
        let at = Instant::now();
        let reading = |seconds, received, dropped: Option<u64>| Reading {
            at: at + Duration::from_secs(seconds),
            device: "eth0".into(),
            received,
            accepted: dropped.map(|dropped| dropped * 2),
            sent: 100,
            dropped,
        };
        let before = reading(0, 1000, Some(5));
        let rates = reading(2, 4000, Some(1005)).since(&before);
        assert_eq!(
            rates.to_string(),
            "1500 packets/s in, 1000 accepted, 0 out, 500 dropped by XDP"
        );
        // The interface was replaced by one with the same name and no XDP program.
        assert_eq!(
            reading(2, 0, None).since(&before).to_string(),
            "0 packets/s in, 0 out"
        );
    }
}

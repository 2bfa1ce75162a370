//! Packet rates of the service device for `onemac top` and the like, from counters that the kernel keeps in any case.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::time::{Duration, Instant};

use onemac_rules::Counted;

use crate::control::messages::{Packets, Status};

/// Time over which a rate is measured, at least.
const SPAN: Duration = Duration::from_secs(2);

/// Packet counters from the kernel's rules. A repeated reader must keep this value.
#[derive(Default)]
pub struct Counters {
    /// Last result for each service: all packets, and the rejected ones.
    told: BTreeMap<String, (u64, u64)>,
}

impl Counters {
    /// Reads the counters by service; none where there are no rules, or no right to read them.
    pub fn read(&mut self) -> Option<BTreeMap<String, Packets>> {
        let counted = crate::config::instance::rules().and_then(|mut rules| rules.counted()).ok()?;
        (!counted.is_empty()).then(|| self.tell(counted))
    }

    /// Computes the rejected packets as the rest of all. The counters are read one after the other while packets come, so the
    /// rest may be a few too small; but it never decreases, which a collector would take for a restart of the counter.
    fn tell(&mut self, counted: BTreeMap<String, Counted>) -> BTreeMap<String, Packets> {
        let tell = |(service, Counted { all, accepted, relayed }): (String, _)| {
            let (all_before, before) = self.told.get(&service).copied().unwrap_or_default();
            let least = if all < all_before { 0 } else { before };
            let rejected = all.saturating_sub(accepted + relayed).max(least);
            self.told.insert(service.clone(), (all, rejected));
            (service, Packets { accepted, rejected, relayed })
        };
        counted.into_iter().map(tell).collect()
    }
}

/// Packets per second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rates {
    pub received: f64,
    /// Accepted packets: those of clients, and others for the shared addresses; none without the right to read the rules.
    pub accepted: Option<f64>,
    pub sent: f64,
    /// Packets of other hosts' slices that the XDP program has dropped; none without XDP.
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

/// Last reading of the counters, and the rates.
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
    /// Returns the rates of the agent's host, which must be this machine. None before two readings.
    pub fn read(&mut self, status: &Status) -> Option<Rates> {
        let device = &status.device;
        let before = self.last.as_ref().filter(|last| last.device == *device);
        if before.is_some_and(|before| before.at.elapsed() < SPAN) {
            return self.rates;
        }
        let count = |what| {
            let text = fs::read_to_string(format!("/sys/class/net/{device}/statistics/{what}_packets"));
            text.ok()?.trim().parse::<u64>().ok()
        };
        let now = Reading {
            at: Instant::now(),
            device: device.clone(),
            received: count("rx")?,
            accepted: status.counters.packets.as_ref().map(|of| of.values().map(|it| it.accepted).sum()),
            sent: count("tx")?,
            dropped: status.xdp_dropped,
        };
        self.rates = before.map(|before| now.since(before));
        self.last = Some(now);
        self.rates
    }
}

impl Reading {
    fn since(&self, before: &Reading) -> Rates {
        let seconds = (self.at - before.at).as_secs_f64();
        // The counters of a replaced device begin anew.
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        Rates {
            received: rate(self.received, before.received),
            accepted: self.accepted.zip(before.accepted).map(|(now, before)| rate(now, before)),
            sent: rate(self.sent, before.sent),
            dropped: self.dropped.zip(before.dropped).map(|(now, before)| rate(now, before)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_packets_never_become_fewer_while_the_rules_stay() {
        let mut counters = Counters::default();
        let mut rejected = |all, accepted, relayed| {
            counters.tell([("dns".into(), Counted { all, accepted, relayed })].into())["dns"].rejected
        };
        assert_eq!(rejected(100, 30, 10), 60);
        // Three packets came while the counters were read.
        assert_eq!(rejected(200, 133, 10), 60);
        assert_eq!(rejected(300, 130, 10), 160);
        // New rules have new counters.
        assert_eq!(rejected(10, 4, 0), 6);
    }

    #[test]
    fn rates_are_what_was_counted_meanwhile() {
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
        assert_eq!(rates.to_string(), "1500 packets/s in, 1000 accepted, 0 out, 500 dropped by XDP");
        // Another device with the same name, without a program.
        assert_eq!(reading(2, 0, None).since(&before).to_string(), "0 packets/s in, 0 out");
    }
}

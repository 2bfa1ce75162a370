//! Measures how many packets this host accepts for each service. The rates are displayed, and
//! show whether an overloaded host has one heavy client.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_rules::PacketCounts;
use onemac_rules::netlink::Netfilter;
use tokio::sync::mpsc;

use crate::kernel::netfilter::with_kept_socket;
use crate::observe::status::PacketRates;
use crate::util::error::Result;
use crate::util::panics::restart_on_panic;
use crate::util::runtime::thread;

const INTERVAL: Duration = Duration::from_secs(10);

/// Starts measuring. The channel gets `None` for an interval in which the counters could not be
/// read.
pub fn start() -> Result<mpsc::Receiver<Option<PacketRates>>> {
    let (sender, rates) = mpsc::channel(1);
    // Reading the counters means listing all rules, which must delay neither a renewal nor a
    // failover.
    thread("traffic", move || restart_on_panic(|| measure(&sender)))?;
    Ok(rates)
}

fn measure(sender: &mpsc::Sender<Option<PacketRates>>) {
    let mut previous = None;

    while !sender.is_closed() {
        let current = read();
        let rates = match (&current, &previous) {
            (Some(current), Some(previous)) => Some(current.since(previous)),
            _ => None,
        };
        let _ = sender.try_send(rates);

        previous = current;
        sleep(INTERVAL);
    }
}

fn read() -> Option<Reading> {
    let counts = with_kept_socket(Netfilter::packet_counts).ok()?;
    Some(Reading {
        at: Instant::now(),
        counts,
    })
}

struct Reading {
    at: Instant,
    counts: BTreeMap<String, PacketCounts>,
}

impl Reading {
    /// Returns the rates to one decimal place, without the services whose counters are new or have
    /// been reset.
    fn since(&self, before: &Reading) -> PacketRates {
        let seconds = (self.at - before.at).as_secs_f64();

        let rates = self.counts.iter().filter_map(|(service, current)| {
            let previous = before.counts.get(service)?;
            let packets = current.accepted.checked_sub(previous.accepted)?;
            let rate = packets as f64 / seconds;
            Some((service.clone(), (rate * 10.0).round() / 10.0))
        });
        rates.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_and_reset_counters_have_no_rate() {
        let reading = |at, counts: &[(&str, u64)]| {
            let count = |&(name, accepted): &(&str, u64)| {
                (
                    name.into(),
                    PacketCounts {
                        accepted,
                        ..Default::default()
                    },
                )
            };
            Reading {
                at,
                counts: counts.iter().map(count).collect(),
            }
        };
        let before = reading(Instant::now(), &[("dns", 100), ("idle", 7), ("reset", 50)]);
        let now = reading(
            before.at + INTERVAL,
            &[("dns", 225), ("idle", 7), ("reset", 3), ("new", 9)],
        );
        assert_eq!(
            now.since(&before),
            [("dns".into(), 12.5), ("idle".into(), 0.0)].into()
        );
    }
}

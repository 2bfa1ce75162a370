//! Measures how many packets this host accepts for each service. The rates are only displayed, and
//! decide nothing.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_checks::drop_realtime_priority;
use onemac_rules::PacketCounts;
use tokio::sync::mpsc;

use crate::config::instance::open_netfilter;
use crate::observe::status::PacketRates;
use crate::util::error::Result;
use crate::util::runtime::thread;

const INTERVAL: Duration = Duration::from_secs(10);

/// Starts measuring. The channel gets `None` for an interval in which the counters could not be
/// read.
pub fn start() -> Result<mpsc::Receiver<Option<PacketRates>>> {
    let (sender, rates) = mpsc::channel(1);
    // Reading the counters means listing all rules, which must delay neither a renewal nor a
    // failover.
    thread("traffic", move || {
        let _ = drop_realtime_priority();
        let (mut rules, mut before) = (None, None);
        while !sender.is_closed() {
            rules = rules.or_else(|| open_netfilter().ok());
            let counts = rules.as_mut().and_then(|rules| rules.packet_counts().ok());
            // A failed request may leave replies in the socket.
            rules = rules.filter(|_| counts.is_some());
            let now = counts.map(|counts| Reading {
                at: Instant::now(),
                counts,
            });
            let _ = sender.try_send(
                now.as_ref()
                    .zip(before.as_ref())
                    .map(|(now, before)| now.since(before)),
            );
            before = now;
            sleep(INTERVAL);
        }
    })?;
    Ok(rates)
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
        let rate = |(service, now): (&String, &PacketCounts)| {
            let packets = now
                .accepted
                .checked_sub(before.counts.get(service)?.accepted)?;
            Some((
                service.clone(),
                (packets as f64 / seconds * 10.0).round() / 10.0,
            ))
        };
        self.counts.iter().filter_map(rate).collect()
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

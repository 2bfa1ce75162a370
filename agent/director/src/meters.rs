//! Monotonic totals and recent per-second rates of the traffic between this host and the real
//! servers.
//!
//! The kernel's counters are reset whenever rules or virtual services are recreated.

use std::collections::BTreeMap;

use onemac_core::time::Time;

use super::pool::Key;
use crate::status::Traffic;

/// Traffic of one server, or of all servers of a service.
#[derive(Clone, Copy, Debug, Default)]
pub struct Meter {
    /// Values of the kernel's counters at the last reading.
    last: Traffic,
    /// Traffic since the agent started counting.
    pub total: Traffic,
    /// Rates between the last two readings.
    pub per_second: Traffic,
}

/// The meters of all servers and services.
#[derive(Debug, Default)]
pub struct Meters {
    read_at: Option<Time>,
    servers: BTreeMap<Key, Meter>,
    services: BTreeMap<String, Meter>,
}

impl Meters {
    /// Updates the meters from the kernel's counters as read at `now`.
    pub fn update(&mut self, now: Time, counted: &BTreeMap<Key, Traffic>) {
        let previous = self.read_at.replace(now);
        let elapsed_ms = previous.map(|previous| now.since(previous).as_millis().max(1) as u64);

        let mut service_increases: BTreeMap<&str, Traffic> = BTreeMap::new();
        self.servers.retain(|key, _| counted.contains_key(key));
        for (key, counters) in counted {
            let meter = self.servers.entry(key.clone()).or_default();
            let increase = counters.combine_with(meter.last, counter_increase);
            meter.last = *counters;
            meter.add(increase, elapsed_ms);

            let (service, _) = key;
            let sum = service_increases.entry(service).or_default();
            *sum = sum.plus(increase);
        }

        self.services
            .retain(|service, _| service_increases.contains_key(service.as_str()));
        for (service, increase) in service_increases {
            let meter = self.services.entry(service.to_owned()).or_default();
            meter.add(increase, elapsed_ms);
        }
    }

    /// Returns the meter of one server.
    pub fn for_server(&self, key: &Key) -> Meter {
        self.servers.get(key).copied().unwrap_or_default()
    }

    /// Returns the sum over a service's servers, including removed ones.
    pub fn for_service(&self, service: &str) -> Meter {
        self.services.get(service).copied().unwrap_or_default()
    }
}

impl Meter {
    /// Adds new traffic. `elapsed_ms` is the time since the last reading, or `None` for the first
    /// reading, which yields no rate.
    fn add(&mut self, increase: Traffic, elapsed_ms: Option<u64>) {
        self.total = increase.combine_with(self.total, u64::saturating_add);
        self.per_second = match elapsed_ms {
            Some(elapsed_ms) => increase.combine_with(increase, |count, _| {
                (count.saturating_mul(1000) + elapsed_ms / 2) / elapsed_ms
            }),
            None => Traffic::default(),
        };
    }
}

/// A counter that has decreased was reset, so its whole value is new.
fn counter_increase(current: u64, last: u64) -> u64 {
    current.checked_sub(last).unwrap_or(current)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn totals_survive_counter_reset_and_server_removal() {
        let (start, mut meters) = (Time::default(), Meters::default());
        let mut count = |seconds, servers: &[(&str, u64)]| {
            let counted = servers.iter().map(|(server, connections)| {
                (
                    ("web".into(), (*server).into()),
                    Traffic {
                        connections: Some(*connections),
                        ..Traffic::default()
                    },
                )
            });
            meters.update(start + Duration::from_secs(seconds), &counted.collect());
            let a = meters.for_server(&("web".into(), "a".into()));
            let web = meters.for_service("web");
            [a.total, a.per_second, web.total, web.per_second].map(|traffic| traffic.connections)
        };
        assert_eq!(
            count(1, &[("a", 10), ("b", 5)]),
            [Some(10), None, Some(15), None]
        );
        assert_eq!(
            count(3, &[("a", 30), ("b", 5)]),
            [Some(30), Some(10), Some(35), Some(10)]
        );
        assert_eq!(
            count(4, &[("a", 2)]),
            [Some(32), Some(2), Some(37), Some(2)]
        );
    }
}

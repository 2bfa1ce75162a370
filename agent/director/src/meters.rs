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
    read: Option<Time>,
    servers: BTreeMap<Key, Meter>,
    services: BTreeMap<String, Meter>,
}

impl Meters {
    /// Updates the meters from the kernel's counters as read at `now`.
    pub fn update(&mut self, now: Time, counted: &BTreeMap<Key, Traffic>) {
        let passed = self
            .read
            .replace(now)
            .map(|before| now.since(before).as_millis().max(1) as u64);
        let mut of_services: BTreeMap<&str, Traffic> = BTreeMap::new();
        self.servers.retain(|key, _| counted.contains_key(key));
        for (key, now) in counted {
            let meter = self.servers.entry(key.clone()).or_default();
            let more = now.combine_with(
                meter.last,
                |now, last| if now < last { now } else { now - last },
            );
            meter.last = *now;
            meter.add(more, passed);
            let sum = of_services.entry(&key.0).or_default();
            *sum = sum.plus(more);
        }
        self.services
            .retain(|service, _| of_services.contains_key(service.as_str()));
        for (service, more) in of_services {
            self.services
                .entry(service.to_owned())
                .or_default()
                .add(more, passed);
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
    /// Adds new traffic. `passed` is the time since the last reading in milliseconds, or `None` for
    /// the first reading, which yields no rate.
    fn add(&mut self, more: Traffic, passed: Option<u64>) {
        self.total = more.combine_with(self.total, u64::saturating_add);
        self.per_second = match passed {
            Some(passed) => more.combine_with(more, |more, _| {
                (more.saturating_mul(1000) + passed / 2) / passed
            }),
            None => Traffic::default(),
        };
    }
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

//! Draws a site, and what happens to its servers.

use std::ops::Range;

use onemac_sim::rng::SimRng;

use super::server::{Condition, FINE_MS, Queue, capacity_per_minute};

/// When the first server may change. The cluster has formed by then.
pub const START_MS: u64 = 10_000;
/// Nothing changes after this time.
pub const STEADY_FROM_MS: u64 = 60_000;

/// Consecutive seeds take turns at these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// All servers become equally slow, as with a shared database.
    AllSlow,
    /// The same, and one is then restarted, or broken for a few seconds.
    Restart,
    /// All are slow, and one is far slower.
    OneFarSlower,
    /// One is broken, and the others are slow.
    OneBroken,
    /// One is slow, and the others are fine.
    OneSlow,
    /// One is fine, and the others are slow.
    OneFine,
    /// One is slow, and then the others get too many requests for a few seconds.
    Spike,
    /// All are fine, but get too many requests from then on.
    Surge,
    /// Every server goes through conditions of its own.
    Mixed,
}

pub const KINDS: [Kind; 9] = [
    Kind::AllSlow,
    Kind::Restart,
    Kind::OneFarSlower,
    Kind::OneBroken,
    Kind::OneSlow,
    Kind::OneFine,
    Kind::Spike,
    Kind::Surge,
    Kind::Mixed,
];

#[derive(Debug)]
pub struct Change {
    pub at_ms: u64,
    pub host: usize,
    pub condition: Condition,
}

#[derive(Debug)]
pub struct Incident {
    pub seed: u64,
    pub kind: Kind,
    pub hosts: usize,
    pub workers: u64,
    pub queue: Queue,
    /// In order of time.
    pub changes: Vec<Change>,
    slow_page_ms: u64,
    normal_per_minute: u64,
    peak_per_minute: u64,
    peak_ms: Range<u64>,
}

impl Incident {
    pub fn from_seed(seed: u64) -> Self {
        let rng = &mut SimRng::new(seed, 0);
        let mut incident = Incident {
            seed,
            kind: KINDS[seed as usize % KINDS.len()],
            hosts: rng.pick(&[2, 2, 2, 3, 3, 4]),
            workers: rng.pick(&[5, 8, 16, 16, 32]),
            queue: rng.pick(&[
                Queue::Accept,
                Queue::Internal,
                Queue::Proxied,
                Queue::Skipping,
                Queue::Limited,
            ]),
            changes: Vec::new(),
            slow_page_ms: rng.between(600, 2000),
            normal_per_minute: 0,
            peak_per_minute: 0,
            peak_ms: 0..0,
        };

        incident.draw_load(rng);
        incident.draw_changes(rng);
        incident
    }

    /// Returns the rate of all clients' requests.
    pub fn requests_per_minute(&self, now_ms: u64) -> u64 {
        if self.peak_ms.contains(&now_ms) {
            self.peak_per_minute
        } else {
            self.normal_per_minute
        }
    }

    fn draw_load(&mut self, rng: &mut SimRng) {
        let all_workers = self.workers * self.hosts as u64;
        let fine_capacity = capacity_per_minute(all_workers, FINE_MS);
        let slow_capacity = capacity_per_minute(all_workers, self.slow_page_ms);

        let suits_slow_servers = match self.kind {
            Kind::AllSlow | Kind::Restart | Kind::OneFarSlower | Kind::OneBroken => true,
            Kind::OneSlow | Kind::OneFine | Kind::Mixed => rng.chance(500),
            Kind::Spike | Kind::Surge => false,
        };
        self.normal_per_minute = if suits_slow_servers {
            slow_capacity * rng.between(25, 90) / 100
        } else {
            fine_capacity * rng.between(10, 45) / 100
        };

        self.peak_per_minute = fine_capacity * rng.between(90, 130) / 100;
        self.peak_ms = match self.kind {
            Kind::Spike => STEADY_FROM_MS - rng.between(2000, 5000)..STEADY_FROM_MS,
            Kind::Surge => START_MS..u64::MAX,
            _ => 0..0,
        };
    }

    fn draw_changes(&mut self, rng: &mut SimRng) {
        let fine = Condition::Works(FINE_MS);
        let slow = Condition::Works(self.slow_page_ms);
        let far_slower = Condition::Works(self.slow_page_ms * 3);
        let broken = [
            Condition::Hangs,
            Condition::Refuses,
            Condition::Rejects,
            Condition::Fails(FINE_MS),
            Condition::Fails(self.slow_page_ms),
        ];

        let odd_host = rng.index(self.hosts);
        let (odd, others) = match self.kind {
            Kind::AllSlow | Kind::Restart => (slow, slow),
            Kind::OneFarSlower => (far_slower, slow),
            Kind::OneBroken => (rng.pick(&broken), slow),
            Kind::OneSlow | Kind::Spike => (slow, fine),
            Kind::OneFine => (fine, slow),
            Kind::Surge | Kind::Mixed => (fine, fine),
        };
        let spread_ms = rng.pick(&[0, 2000, 20_000]);
        for host in 0..self.hosts {
            let condition = if host == odd_host { odd } else { others };
            self.change(START_MS + rng.below(spread_ms), host, condition);
        }

        if self.kind == Kind::Restart {
            let at_ms = START_MS + spread_ms + rng.below(20_000);
            let condition = if rng.chance(500) {
                Condition::Refuses
            } else {
                rng.pick(&broken)
            };
            self.change(at_ms, odd_host, condition);
            self.change(at_ms + rng.between(1000, 6000), odd_host, slow);
        }

        if self.kind == Kind::Mixed {
            for _ in 0..3 * self.hosts {
                let choices = [fine, slow, slow, far_slower, rng.pick(&broken)];
                let at_ms = rng.between(START_MS, STEADY_FROM_MS);
                self.change(at_ms, rng.index(self.hosts), rng.pick(&choices));
            }
        }
        self.changes.sort_by_key(|change| change.at_ms);
    }

    fn change(&mut self, at_ms: u64, host: usize, condition: Condition) {
        self.changes.push(Change {
            at_ms,
            host,
            condition,
        });
    }
}

//! Runs the rule in a fluid model: the real ownership function, a request rate for each slice, and
//! servers that drop whatever exceeds their capacity.

use std::collections::BTreeMap;

use onemac_core::ownership::{self, Candidate};

use super::brake::{CALM_SAMPLES, FIRST_STOP_SAMPLES};
use super::*;

const SLICES: u32 = 256;
/// A server's capacity varies by up to this fraction from one second to the next.
const NOISE: f64 = 0.04;

struct Model {
    capacities: Vec<f64>,
    /// Requests per second in each slice.
    demand: Vec<f64>,
    /// Converts the thousandths of the requests that a server has lost to its sample.
    signal: fn(u16) -> Option<u16>,
    balancers: Vec<Balancer>,
    /// The samples of the previous second, which is what the peers know.
    published: Vec<Option<u16>>,
    second: u64,
}

#[derive(Debug, Default)]
struct Outcome {
    lost_percent: f64,
    steps: u32,
}

impl Model {
    /// Creates hosts of weight 1, with evenly spread clients that use `load` of their capacity.
    fn new(capacities: &[f64], load: f64) -> Self {
        let per_slice = capacities.iter().sum::<f64>() * load / f64::from(SLICES);
        Model {
            capacities: capacities.into(),
            demand: vec![per_slice; SLICES as usize],
            signal: Some,
            balancers: capacities
                .iter()
                .map(|_| Balancer::new(Time(0), 100))
                .collect(),
            published: vec![Some(0); capacities.len()],
            second: 0,
        }
    }

    fn percents(&self) -> Vec<u8> {
        self.balancers.iter().map(Balancer::percent).collect()
    }

    fn run(&mut self, seconds: u32) -> Outcome {
        let total = self.demand.iter().sum::<f64>() * f64::from(seconds);
        let mut outcome = Outcome::default();
        let mut offered = self.offered();

        for _ in 0..seconds {
            let before = self.percents();
            outcome.lost_percent += self.run_one_second(&offered) * 100.0 / total;
            if self.percents() != before {
                outcome.steps += 1;
                offered = self.offered();
            }
        }

        println!(
            "after {} s: {outcome:.2?}, {:?}",
            self.second,
            self.percents()
        );
        outcome
    }

    /// Returns the requests per second that each host gets.
    fn offered(&self) -> Vec<f64> {
        let mut hosts = BTreeMap::new();
        for (host, percent) in self.percents().into_iter().enumerate() {
            let candidate = Candidate {
                weight: 1,
                percent,
                eligible: true,
            };
            hosts.insert(host.to_string(), candidate);
        }

        let table = ownership::table("model", "dns", &hosts, SLICES);
        hosts
            .keys()
            .map(|host| {
                table
                    .slices_of(host)
                    .map(|slice| self.demand[slice as usize])
                    .sum()
            })
            .collect()
    }

    /// Returns the number of lost requests.
    fn run_one_second(&mut self, offered: &[f64]) -> f64 {
        self.second += 1;
        let mut all_lost = 0.0;
        let mut samples = Vec::new();

        for (host, requests) in offered.iter().enumerate() {
            let lost = (requests - self.capacity(host)).max(0.0);
            let sample = (self.signal)((lost * 1000.0 / requests) as u16);
            all_lost += lost;
            samples.push(sample);

            let peers = self.peers_of(host);
            self.balancers[host].record(sample, &peers);
            self.balancers[host].update(Time::from_millis(self.second * 1000), || true);
        }

        self.published = samples;
        all_lost
    }

    fn capacity(&self, host: usize) -> f64 {
        let hash = blake3::hash(format!("{host} {}", self.second).as_bytes());
        let deviation = f64::from(hash.as_bytes()[0]) / 127.5 - 1.0;
        self.capacities[host] * (1.0 + NOISE * deviation)
    }

    fn peers_of(&self, host: usize) -> Vec<Peer> {
        let others = (0..self.balancers.len()).filter(|other| *other != host);
        let peers = others.filter_map(|other| {
            Some(Peer {
                name: other.to_string(),
                percent: self.balancers[other].percent(),
                overload_per_mille: self.published[other]?,
            })
        });
        peers.collect()
    }
}

const ONE_SLOW_OF_FOUR: [f64; 4] = [3.0, 3.0, 3.0, 1.0];

/// A signal that only says whether the server keeps up.
const COARSE: fn(u16) -> Option<u16> = |lost| Some(if lost > 0 { 200 } else { 0 });

#[test]
fn slow_host_sheds_most_of_the_loss_within_half_a_minute() {
    for capacities in [&ONE_SLOW_OF_FOUR[..], &[3.0, 1.0]] {
        for signal in [Some, COARSE] {
            let mut model = Model {
                signal,
                ..Model::new(capacities, 0.75)
            };
            let fixed = model.run(2).lost_percent;
            model.run(28);

            for _ in 0..4 {
                assert!(model.run(30).lost_percent < fixed / 10.0);
            }
        }
    }
}

#[test]
fn nothing_moves_while_all_keep_up_or_all_are_overloaded() {
    for load in [0.6, 0.95, 1.1, 3.0] {
        assert_eq!(Model::new(&[1.0; 4], load).run(600).steps, 0, "{load}");
    }
    assert_eq!(Model::new(&ONE_SLOW_OF_FOUR, 3.0).run(600).steps, 0);
}

#[test]
fn short_stalls_move_nothing() {
    let mut model = Model::new(&[1.0; 4], 0.6);
    for _ in 0..5 {
        model.capacities[0] = 0.0;
        assert_eq!(model.run(2).steps, 0);
        model.capacities[0] = 1.0;
        assert_eq!(model.run(3).steps, 0);
    }
}

#[test]
fn failed_rises_become_rare() {
    let mut model = Model::new(&ONE_SLOW_OF_FOUR, 0.75);
    model.run(600);

    let hour = model.run(3600);
    assert!((1..=50).contains(&hour.steps) && hour.lost_percent < 0.1);
}

#[test]
fn share_returns_gradually_and_then_rests() {
    let mut model = Model::new(&ONE_SLOW_OF_FOUR, 0.75);
    model.run(30);

    model.capacities[3] = 3.0;
    assert!(model.run(120).steps >= 5);
    assert_eq!(model.percents(), [100; 4]);
    assert_eq!(model.run(600).steps, 0);
}

#[test]
fn missing_signal_returns_the_share_despite_the_backoff() {
    let mut model = Model::new(&ONE_SLOW_OF_FOUR, 0.75);
    model.run(500);

    model.signal = |_| None;
    assert!(model.run(90).steps >= 5);
    assert_eq!(model.percents(), [100; 4]);
}

#[test]
fn best_host_keeps_its_full_weight_near_saturation() {
    for capacities in [ONE_SLOW_OF_FOUR, [1.0; 4], [4.0, 3.0, 2.0, 1.0]] {
        let mut model = Model::new(&capacities, 0.99);
        model.run(120);
        for _ in 0..4 {
            assert!(model.run(300).lost_percent < 2.5);
            assert!(model.percents().contains(&100));
        }
    }
}

#[test]
fn shares_follow_when_the_other_host_becomes_the_slow_one() {
    let mut model = Model::new(&[3.0, 1.0], 0.75);
    model.run(600);

    model.capacities.reverse();
    model.run(150);
    assert!(model.run(60).lost_percent < 1.0);
}

#[test]
fn client_that_fits_no_host_is_moved_less_and_less() {
    let mut model = Model::new(&[1.0; 4], 0.45);
    model.demand[0] += 1.2;
    let fixed = model.run(2).lost_percent;
    model.run(1800);

    let later = model.run(600);
    assert!(later.lost_percent < fixed && later.steps < 40);
}

/// Returns a model that has had a minute to adapt to a client that is far too large for any host.
fn with_runaway_client(slice: usize) -> Model {
    let mut model = Model::new(&[1.0; 3], 0.1);
    model.demand[slice] += 2.5;
    model.run(60);
    model
}

#[test]
fn runaway_client_rests_until_the_stop_expires() {
    let mut retries = 0;
    for slice in 0..8 {
        let mut model = with_runaway_client(slice);
        assert_eq!(model.run(FIRST_STOP_SAMPLES - 60).steps, 0, "{slice}");
        retries += model.run(80).steps;
        assert_eq!(model.run(FIRST_STOP_SAMPLES).steps, 0, "{slice}");
    }
    assert!(retries > 0);
}

#[test]
fn stop_ends_with_the_overload() {
    let mut model = with_runaway_client(0);
    assert!(model.balancers.iter().any(Balancer::is_stopped));

    model.demand[0] = 0.0;
    model.run(CALM_SAMPLES + 1);
    assert!(!model.balancers.iter().any(Balancer::is_stopped));
}

#[test]
fn heavy_clients_that_fit_still_find_a_place() {
    let mut fixed = 0.0;
    let mut balanced = 0.0;
    for first in (0..80).step_by(8) {
        let mut model = Model::new(&[1.0; 4], 0.001);
        model.demand[first..first + 8].fill(0.375);

        fixed += model.run(2).lost_percent;
        model.run(58);
        balanced += model.run(60).lost_percent;
    }
    assert!(balanced < fixed / 2.0, "{balanced} against {fixed}");
}

#[test]
fn no_step_is_taken_during_a_handover() {
    let idle = [Peer {
        name: "b".into(),
        percent: 100,
        overload_per_mille: 0,
    }];
    let mut balancer = Balancer::new(Time(0), 100);
    for _ in 0..WINDOW {
        balancer.record(Some(1000), &idle);
    }

    balancer.update(Time(0), || false);
    assert_eq!(balancer.percent(), 100);
    balancer.update(Time(0), || true);
    assert_eq!(balancer.percent(), 75);
}

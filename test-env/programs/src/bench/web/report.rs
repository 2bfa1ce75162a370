//! Prints the results for one kind of request.

use onemac_test_env::{median, median_difference};
use onemac_testkit::say;

use super::clients::{DOWNLOAD, Workload};
use super::site::Setup;

const DOWNLOADS_PER_GIGABIT: f64 = 1e9 / 8.0 / DOWNLOAD.size as f64;

/// What a request has cost on average during one turn.
pub struct RequestCost {
    /// The CPU time on all hosts together.
    pub cpu_us: f64,
    /// The packets from the client. With flooding, every host receives each of them.
    pub client_packets: f64,
}

/// One setup's cost in every round.
pub struct Series {
    setup: Setup,
    pub rounds: Vec<RequestCost>,
}

/// Compares each series with the first.
pub fn print_table(workload: Workload, hosts: u8, results: &[Series]) {
    let plain = &results[0];

    say!("\n{}, {hosts} hosts", workload.name());
    say!(
        "{:24}{:>12}{:>24}{:>16}",
        "",
        "CPU time, µs",
        "ratio (quartiles)",
        "client packets"
    );
    for series in results {
        let name = series.setup.name();
        let cpu_us = series.median(|cost| cost.cpu_us);
        let ratio = series.describe_ratio(plain);
        let packets = series.median(|cost| cost.client_packets);
        say!("{name:24}{cpu_us:12.1}{ratio:>24}{packets:16.1}");
    }

    if !workload.is_download() {
        return;
    }
    for series in results {
        if matches!(series.setup, Setup::Onemac | Setup::Xdp) {
            print_cost_per_gigabit(series, plain, hosts);
        }
    }
}

fn print_cost_per_gigabit(series: &Series, plain: &Series, hosts: u8) {
    let added_us = median_difference(&series.cpu_us(), &plain.cpu_us());
    let cores = added_us * DOWNLOADS_PER_GIGABIT / 1e6;
    let percent_per_host = 100.0 * cores / f64::from(hosts);

    let name = series.setup.name();
    say!("At 1 Gbit/s in total, {name} adds {percent_per_host:.1} % of a core on each host.");
}

impl Series {
    pub fn new(setup: Setup) -> Self {
        Self {
            setup,
            rounds: Vec::new(),
        }
    }

    fn median(&self, value: fn(&RequestCost) -> f64) -> f64 {
        median(self.rounds.iter().map(value).collect())
    }

    fn cpu_us(&self) -> Vec<f64> {
        self.rounds.iter().map(|cost| cost.cpu_us).collect()
    }

    /// Returns the median and the quartiles of the ratios within a round.
    fn describe_ratio(&self, plain: &Self) -> String {
        let rounds = self.rounds.iter().zip(&plain.rounds);
        let mut ratios = Vec::from_iter(rounds.map(|(own, plain)| own.cpu_us / plain.cpu_us));
        ratios.sort_by(f64::total_cmp);

        let [low, middle, high] = [1, 2, 3].map(|quartile| ratios[ratios.len() * quartile / 4]);
        format!("{middle:.2} ({low:.2} to {high:.2})")
    }
}

//! Measures the CPU time per web request, summed over all hosts, with nginx.
//!
//! The setups take turns in a random order, and each result is the median of the ratios within a
//! round, so a drift in the machine's speed cancels out. Run it with `test-env/bench/web`.

mod cables;
mod clients;
mod report;
mod site;

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use aya::sys::{Stats, enable_stats};
use clap::Args;
use onemac_test_env::Rng;
use onemac_testkit::progress;

use self::clients::{Clients, Workload};
use self::report::{RequestCost, Series};
use self::site::{Setup, Site};

/// How long the hosts get for the last acknowledgements of a turn.
const TAIL: Duration = Duration::from_millis(20);

/// Measures the CPU time per web request with plain servers, onemac and HAProxy.
#[derive(Args)]
pub struct Options {
    /// Numbers of web servers.
    #[arg(long, value_delimiter = ',', default_value = "2,4", value_parser = clap::value_parser!(u8).range(1..=8))]
    hosts: Vec<u8>,
    /// Rounds per kind of request.
    #[arg(long, default_value_t = 31, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Smoke test: a pair, and one round.
    #[arg(long)]
    quick: bool,
}

pub fn run(options: &Options) -> Result<()> {
    let _progress = progress::show();
    let _bpf_statistics = enable_stats(Stats::RunTime).context("enabling BPF statistics")?;

    if options.quick {
        return compare(2, 1);
    }

    for &hosts in &options.hosts {
        compare(hosts, options.rounds)?;
    }
    Ok(())
}

fn compare(hosts: u8, rounds: u16) -> Result<()> {
    let mut contenders = Vec::new();
    for setup in Setup::ALL {
        let site = Site::start(setup, hosts)?;
        let clients = site.as_client(|| Clients::connect(&site.addresses, hosts))?;
        contenders.push(Contender { clients, site });
    }

    for workload in Workload::ALL {
        progress::set_message(workload.name());
        let results = measure(&mut contenders, workload, rounds)?;
        report::print_table(workload, hosts, &results);
    }
    Ok(())
}

struct Contender {
    clients: Clients,
    site: Site,
}

impl Contender {
    /// Sends one turn's requests.
    fn take_turn(&mut self, workload: Workload) -> Result<RequestCost> {
        let packets_before = self.site.client_packets()?;
        let time_before = self.site.cpu_time()?;

        let requests = self.site.as_client(|| self.clients.send(workload))?;
        sleep(TAIL);

        let time = self.site.cpu_time()? - time_before;
        let packets = self.site.client_packets()? - packets_before;
        Ok(RequestCost {
            cpu_us: time.as_secs_f64() * 1e6 / requests as f64,
            client_packets: packets as f64 / requests as f64,
        })
    }
}

fn measure(contenders: &mut [Contender], workload: Workload, rounds: u16) -> Result<Vec<Series>> {
    // The first turn only warms up the caches and the congestion windows.
    for contender in &mut *contenders {
        contender.site.prepare(workload)?;
        contender.take_turn(workload)?;
    }

    let mut rng = Rng::new(1);
    let mut order = Vec::from_iter(0..contenders.len());
    let setups = contenders.iter().map(|contender| contender.site.setup);
    let mut results = Vec::from_iter(setups.map(Series::new));
    for _ in 0..rounds {
        order.sort_by_cached_key(|_| rng.next_u64());
        for &index in &order {
            let cost = contenders[index].take_turn(workload)?;
            results[index].rounds.push(cost);
        }
    }
    Ok(results)
}

//! Measures how the total DNS query rate grows with the number of hosts, with flooding, in relay
//! mode and with keepalived.
//!
//! Every host's DNS server gets the same small CPU quota, so that many hosts fit on one machine.
//! The clients send more queries than the servers can answer, and the benchmark counts the replies.
//!
//! Run it with `test-env/bench/scale`.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use onemac_test_env::clients::dns::Dnsperf;
use onemac_test_env::{Cgroup, Host, Lab, Plan, Vrrp, median};
use onemac_testkit::{progress, say};
use serde::Serialize;

use crate::target::Target;

/// The offered load, relative to what the hosts could answer if they scaled perfectly.
const OVERLOAD: f64 = 1.4;
/// Target for how far four hosts may fall short of linear scaling, in percent.
const MAX_SHORTFALL: f64 = 10.0;

/// Measures the total DNS query rate of 1, 2, 4 and 8 hosts with flooding, in relay mode and with
/// keepalived.
#[derive(Args)]
pub struct Options {
    /// Cluster sizes to measure after one host.
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "2,4,8")]
    #[arg(default_value_if("quick", "true", "2"), value_parser = clap::value_parser!(u8).range(2..=16))]
    hosts: Vec<u8>,
    /// CPU quota of each DNS server, in percent of one CPU.
    #[arg(long, value_name = "PERCENT", default_value_t = 3, value_parser = clap::value_parser!(u32).range(2..=100))]
    quota: u32,
    /// Measurements per cluster.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        default_value_if("quick", "true", "1")
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Smoke test: up to two hosts.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Setup {
    Flooding,
    Relay,
    Keepalived,
}

#[derive(Serialize)]
struct Measurement {
    setup: Setup,
    hosts: u8,
    queries_per_second: f64,
    /// The rate as a multiple of that of one host with the same setup.
    speedup: f64,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    // A closed loop finds one server's capacity. It would not suit a cluster, whose busiest host
    // would set the pace.
    let capacity = measure(&options, Setup::Keepalived, 1, None)?;
    for (setup, name) in [
        (Setup::Flooding, "onemac, flooding"),
        (Setup::Relay, "onemac, relay"),
        (Setup::Keepalived, "keepalived"),
    ] {
        let mut one_host = None;
        for hosts in [1].into_iter().chain(options.hosts.iter().copied()) {
            progress::set_stage(
                name,
                hosts.into(),
                options
                    .hosts
                    .iter()
                    .max()
                    .map_or(1, |most| usize::from(*most)),
            );
            let active = if setup == Setup::Keepalived { 1 } else { hosts };
            let rate = measure(
                &options,
                setup,
                hosts,
                Some(capacity * OVERLOAD * f64::from(active)),
            )?;
            let speedup = rate / *one_host.get_or_insert(rate);
            match options.json {
                true => {
                    say!(
                        "{}",
                        serde_json::to_string(&Measurement {
                            setup,
                            hosts,
                            queries_per_second: rate,
                            speedup
                        })?
                    )
                }
                false => say!(
                    "{name:<18}{hosts:>3} hosts{rate:>9.0} queries/s{speedup:>7.2} times one host"
                ),
            }
            if active == 4 && !options.json {
                let shortfall = (100.0 * (1.0 - speedup / 4.0)).max(0.0).round();
                say!(
                    "{}",
                    Target::new(
                        format!("{name}, percent below linear scaling"),
                        shortfall,
                        MAX_SHORTFALL
                    )
                );
            }
        }
    }
    Ok(())
}

/// Returns the median number of replies per second at the `offered` query rate, or in a closed loop
/// if it is `None`.
fn measure(options: &Options, setup: Setup, hosts: u8, offered: Option<f64>) -> Result<f64> {
    let plan = Plan::hosts(hosts).default_timing();
    let lab = Lab::build(&if setup == Setup::Relay {
        plan.link("relay")
    } else {
        plan
    })?;
    lab.start_nameservers()?;
    let _keepalived = match setup {
        Setup::Keepalived => Vrrp {
            dual_stack: true,
            ..Vrrp::every(100)
        }
        .start(lab.hosts())?,
        _ => lab
            .start_agents()
            .and_then(|()| lab.wait_settled())
            .map(|_| Vec::new())?,
    };
    // Resolve the neighbours first.
    Dnsperf::start(&lab, 1000)?.stop()?;
    let limit = |host: &Host| {
        let server = host.nameserver_pid().context("no DNS server")?;
        let group =
            Cgroup::with_cpu_quota(&format!("{}{}", lab.prefix(), host.name()), options.quota)?;
        group.add(server).map(|()| group)
    };
    let _quotas = lab.hosts().iter().map(limit).collect::<Result<Vec<_>>>()?;
    let rate = |_| {
        let load = match offered {
            Some(rate) => Dnsperf::start(&lab, rate as u32)?,
            None => Dnsperf::start_unthrottled(&lab)?,
        };
        sleep(Duration::from_secs(2));
        load.stop()?.per_second()
    };
    Ok(median((0..options.runs).map(rate).collect::<Result<_>>()?))
}

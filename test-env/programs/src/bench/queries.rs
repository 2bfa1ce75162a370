//! Measures the agent's overhead for a DNS server: the query rate at the VIP and at the host's own
//! address, with and without an agent. It also measures conntrack alone, because an agent that
//! tracks connections enables conntrack for the whole host, and conntrack with the least rules that
//! a shared MAC address needs.
//!
//! Run it with `test-env/bench/queries`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Result, ensure};
use clap::Args;
use onemac_test_env::clients::dns::Dnsperf;
use onemac_test_env::{Lab, Plan, addr, median, median_ratio};
use onemac_testkit::{progress, say};
use serde::Serialize;

use crate::floor;

/// Measures a DNS server's query rate with and without an agent, at the VIP and at the host's own
/// address.
#[derive(Args)]
pub struct Options {
    /// Number of rounds.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 21,
        default_value_if("quick", "true", "1")
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Smoke test: one round.
    #[arg(long)]
    quick: bool,
    /// Use `track: never`, which turns conntrack off.
    #[arg(long)]
    untracked: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

/// Queries per second at one address, as the median over all rounds.
#[derive(Serialize)]
struct Rates {
    address: &'static str,
    without_agent: f64,
    with_agent: f64,
    /// Ratio of the rate with an agent to the rate without one, as the median over all rounds.
    ratio: f64,
    /// The same ratio with only conntrack enabled instead of the agent.
    ratio_of_conntrack: f64,
    /// The same ratio with conntrack and the minimal rules from [`floor`].
    ratio_of_floor: f64,
}

/// What is enabled on the host during a measurement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Nothing,
    Conntrack,
    Floor,
    Agent,
}

/// Rules that enable conntrack but are never evaluated for any packet.
const CONNTRACK: &str = "table inet control { chain unused { ct state new; }; }";

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    // Use the same host for all measurements, because two identically built hosts differ by up to
    // 5%.
    let mut plan = Plan::hosts(1).default_timing();
    if options.untracked {
        plan.config.more = "services: [{ name: default, track: never }]\n".into();
    }
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    let servers = [
        ("shared", (addr::VIP4, addr::VIP6)),
        ("own", (host.v4(), host.v6())),
    ];
    let all: Vec<IpAddr> = servers
        .iter()
        .flat_map(|(_, (v4, v6))| [(*v4).into(), (*v6).into()])
        .collect();
    host.start_nameserver_at(&all)?;
    addresses(&lab, "add", "nodad")?;
    // A hardware switch floods frames for free, but this bridge would spend the machine's CPU time
    // on the copy.
    lab.switch()
        .netns()
        .ip("link set lan type bridge_slave flood off")?;
    let vips = [
        format!("ip daddr {}", addr::VIP4),
        format!("ip6 daddr {}", addr::VIP6),
    ];
    let minimal = floor::table(&host.mac(), &vips, "", &floor::deliver(&host.mac())) + CONNTRACK;
    Dnsperf::start(&lab, 1000)?.stop()?;
    let mut order = [Setup::Nothing, Setup::Conntrack, Setup::Floor, Setup::Agent];
    // Rates, indexed by address and then by `Setup`.
    let mut rates = [const { [const { Vec::new() }; 4] }; 2];
    for run in 0..options.runs.into() {
        progress::set_stage("round", run + 1, options.runs.into());
        for with in order {
            serve(&lab, with == Setup::Agent)?;
            let rules = match with {
                Setup::Conntrack => Some(CONNTRACK),
                Setup::Floor => Some(minimal.as_str()),
                Setup::Nothing | Setup::Agent => None,
            };
            rules
                .map(|rules| host.netns().run("nft", &[rules]))
                .transpose()?;
            for ((_, addresses), rates) in servers.iter().zip(&mut rates) {
                rates[with as usize].push(rate(&lab, *addresses)?);
            }
            rules
                .map(|_| host.netns().run("nft", &["flush ruleset"]))
                .transpose()?;
        }
        // Start each round with the setting that the previous round ended with.
        order.reverse();
    }
    for ((address, _), [without, tracked, floor, with]) in servers.iter().zip(rates) {
        let [ratio, ratio_of_conntrack, ratio_of_floor] =
            [&with, &tracked, &floor].map(|rates| median_ratio(rates, &without));
        let (without_agent, with_agent) = (median(without), median(with));
        let rates = Rates {
            address,
            without_agent,
            with_agent,
            ratio,
            ratio_of_conntrack,
            ratio_of_floor,
        };
        match options.json {
            true => say!("{}", serde_json::to_string(&rates)?),
            false => say!(
                "{:<8} {:>7.0} queries/s without an agent, {:>7.0} with one (ratio {:.3}; with \
                 conntrack alone {:.3}; with conntrack and minimal rules {:.3})",
                rates.address,
                rates.without_agent,
                rates.with_agent,
                rates.ratio,
                rates.ratio_of_conntrack,
                rates.ratio_of_floor
            ),
        }
    }
    Ok(())
}

/// Assigns the VIPs to the host, either through a single agent or directly.
fn serve(lab: &Lab, with_agent: bool) -> Result<()> {
    let host = lab.host(1);
    match (host.agent_is_running(), with_agent) {
        (false, true) => {
            addresses(lab, "del", "")?;
            lab.start_agents()?;
            lab.wait_settled()?;
        }
        (true, false) => {
            host.stop_agent()?;
            // The last host of a cluster leaves its rules behind.
            let cleaned = host.onemac(&["clean"])?;
            ensure!(cleaned.code == 0, "{cleaned:?}");
            addresses(lab, "add", "nodad")?;
        }
        _ => return Ok(()),
    }
    // The router may have cached a different MAC address.
    lab.router().ip("neigh flush dev eth0")?;
    // Warm up first, because a burst loses its first packets while neighbours are still being
    // resolved.
    Dnsperf::start(lab, 1000)?.stop().map(drop)
}

fn addresses(lab: &Lab, action: &str, flag: &str) -> Result<()> {
    let (v4, v6) = (addr::VIP4, addr::VIP6);
    let batch = format!("addr {action} {v4}/32 dev eth0\naddr {action} {v6}/128 dev eth0 {flag}");
    lab.host(1).netns().ip(&batch).map(drop)
}

fn rate(lab: &Lab, servers: (Ipv4Addr, Ipv6Addr)) -> Result<f64> {
    // The load continues for just over a second after the request to stop. Many short rounds cancel
    // out changes in the machine's speed better than a few long ones.
    let rate = Dnsperf::start_unthrottled_at(lab, servers)?
        .stop()?
        .per_second()?;
    ensure!(rate > 0.0, "no replies from {servers:?}");
    Ok(rate)
}

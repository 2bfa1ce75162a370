//! Measures the CPU time of a request and its reply through a host of a running pair.
//!
//! One thread writes frames into the host's link and answers them from a socket in the host, so the
//! whole path runs within its system calls. The host takes turns with a machine that has the least
//! rules for the same job, and with one that has none. Each result is the median of the ratios
//! within a round, which lasts milliseconds, so other load affects both sides alike.
//!
//! Run it with `test-env/bench/round-trip`.

mod batch;
mod exchange;
mod reference;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use onemac_test_env::measure::forwarding::{Sink, create_sinks, pin_to_one_cpu, read_counter};
use onemac_test_env::{Lab, Netns, Plan, addr, median, median_difference, median_ratio};
use onemac_testkit::say;

use self::exchange::{Exchange, Machine, PORT, Traffic, leaving_frames};
use crate::target::Target;

const THIS_THREAD: Pid = Pid::from_raw(0);
const SECOND_VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 54);
/// After a start, the agent's probes and the chains for handovers add to the cost for a while.
const WARM_UP: Duration = Duration::from_secs(8);

/// What the comparison of hosts may add to a target. The least rules have nothing like it.
const COMPARISON_ALLOWANCE: f64 = 1.05;

/// Measures the CPU time of a request and its reply through a host.
#[derive(Args)]
pub struct Options {
    /// Rounds per case.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 600,
        default_value_if("quick", "true", "10")
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Smoke test: ten rounds.
    #[arg(long)]
    quick: bool,
}

pub fn run(options: &Options) -> Result<()> {
    say!(
        "{:<24}{:>8}{:>20}{:>14}{:>20}",
        "",
        "ns",
        "x the least rules",
        "x no rules",
        "ns over no rules"
    );

    let mut targets = one_vip(options)?;
    targets.push(two_vips(options)?);
    targets.push(director(options)?);
    targets.push(dns_notify(options)?);

    for target in targets {
        say!("{target}");
    }
    Ok(())
}

fn one_vip(options: &Options) -> Result<Vec<Target>> {
    let plan = plan(&[addr::VIP4], "");
    let bench = Bench::start(&plan, reference::serving_rules, options)?;
    let host = bench.lab.host(1);

    Ok(vec![
        bench.measure(
            "UDP at the VIP",
            Traffic::Echoed(addr::VIP4.into()),
            1.12 * COMPARISON_ALLOWANCE,
        )?,
        bench.measure(
            "own address",
            Traffic::Echoed(host.v4().into()),
            1.10 * COMPARISON_ALLOWANCE,
        )?,
        bench.measure(
            "own IPv6 address",
            Traffic::Echoed(host.v6().into()),
            1.11 * COMPARISON_ALLOWANCE,
        )?,
    ])
}

fn two_vips(options: &Options) -> Result<Target> {
    let plan = plan(&[addr::VIP4, SECOND_VIP], "");
    let bench = Bench::start(&plan, reference::serving_rules, options)?;

    let own_address = bench.lab.host(1).v4().into();
    bench.measure(
        "own address, two VIPs",
        Traffic::Echoed(own_address),
        1.11 * COMPARISON_ALLOWANCE,
    )
}

fn director(options: &Options) -> Result<Target> {
    let server = addr::NEIGHBOUR4;
    let backends =
        format!("backends: {{ engine: nft, method: direct, servers: [{{ address: {server} }}] }}");
    let plan = plan(&[addr::VIP4], &backends);

    let bench = Bench::start(&plan, reference::director_rules, options)?;
    bench.measure("director, direct", Traffic::Forwarded, 1.33)
}

/// Compares two pairs, of which one has the rules for DNS NOTIFY messages.
fn dns_notify(options: &Options) -> Result<Target> {
    // Checks of another port stay out of the echo socket. They fail on both hosts, which keep serving.
    let start = |check: &str| {
        let plan = plan(&[addr::VIP4], &format!("check: {{ {check}, port: 53 }}"));
        Bench::start(&plan, reference::serving_rules, options)
    };
    let pairs = [start("type: dns, query: example.org")?, start("type: tcp")?];

    let mut exchanges = Vec::new();
    for pair in &pairs {
        let [host, ..] = pair.machines();
        let traffic = Traffic::Echoed(addr::VIP4.into());
        exchanges.push(Exchange::new(pair.lab.switch().netns(), &host, traffic)?);
    }
    run_rounds(&mut exchanges, options.rounds.into())?;

    Ok(Target::new(
        "a query, relative to a service without a DNS check".to_owned(),
        median_ratio(&exchanges[0].ns, &exchanges[1].ns),
        1.03,
    ))
}

/// Lets the exchanges take turns on one CPU.
fn run_rounds(exchanges: &mut [Exchange], rounds: usize) -> Result<()> {
    let cpus = sched_getaffinity(THIS_THREAD)?;
    pin_to_one_cpu()?;
    for round in 0..rounds {
        for turn in 0..exchanges.len() {
            exchanges[(round + turn) % exchanges.len()].run_round()?;
        }
    }

    // The next pair's agents would inherit the pinning.
    Ok(sched_setaffinity(THIS_THREAD, &cpus)?)
}

/// Returns a pair whose first host owns all slices. `more` has further keys of the service.
fn plan(vips: &[Ipv4Addr], more: &str) -> Plan {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.hosts[1].weight = 0;
    plan.config.vips = vips.iter().copied().map(IpAddr::from).collect();
    plan.config.more =
        format!("services: [{{ name: dns, ports: [{PORT}], protocols: [udp, tcp], {more} }}]\n");
    plan
}

struct Bench {
    least_rules: Netns,
    no_rules: Netns,
    lab: Lab,
    rounds: usize,
}

impl Bench {
    fn start(plan: &Plan, least_rules: fn(&str) -> String, options: &Options) -> Result<Self> {
        let lab = Lab::build(plan)?;
        let bench = Self {
            least_rules: reference::machine(&lab, "least")?,
            no_rules: reference::machine(&lab, "norules")?,
            lab,
            rounds: options.rounds.into(),
        };

        let host = bench.lab.host(1);
        bench.least_rules.run("nft", &[&least_rules(&host.mac())])?;
        reference::pin_router_mac(host.netns())?;
        bench.lab.start_agents()?;
        bench.lab.wait_settled()?;
        std::thread::sleep(WARM_UP);

        let sinks = bench.machines().map(|machine| Sink {
            name: machine.port.clone(),
            port: machine.port,
            frames: leaving_frames(),
        });
        create_sinks(bench.lab.switch().netns(), &sinks)?;
        Ok(bench)
    }

    fn machines(&self) -> [Machine<'_>; 3] {
        let host = self.lab.host(1);
        [
            Machine {
                netns: host.netns(),
                port: host.port(),
                vip_mac: addr::CLUSTER_MAC.into(),
                own_mac: host.mac(),
            },
            Machine {
                netns: &self.least_rules,
                port: "least".into(),
                vip_mac: addr::CLUSTER_MAC.into(),
                own_mac: host.mac(),
            },
            Machine {
                netns: &self.no_rules,
                port: "norules".into(),
                vip_mac: host.mac(),
                own_mac: host.mac(),
            },
        ]
    }

    /// Prints one row of the table. `at_most` is the target, relative to the least rules.
    fn measure(&self, name: &str, traffic: Traffic, at_most: f64) -> Result<Target> {
        let machines = self.machines();
        let exchanges = match traffic {
            Traffic::Echoed(_) => self.take_turns(&machines, traffic)?,
            // A machine without rules cannot be a director.
            Traffic::Forwarded => self.take_turns(&machines[..2], traffic)?,
        };

        let onemac = &exchanges[0];
        let to_least = median_ratio(&onemac.ns, &exchanges[1].ns);
        let against_no_rules = match exchanges.get(2) {
            Some(no_rules) => format!(
                "{:>14.2}{:>20.0}",
                median_ratio(&onemac.ns, &no_rules.ns),
                median_difference(&onemac.ns, &no_rules.ns)
            ),
            None => String::new(),
        };
        say!(
            "{name:<24}{:>8.0}{to_least:>20.3}{against_no_rules}",
            median(onemac.ns.clone())
        );

        Ok(Target::new(
            format!("{name}, relative to the least rules"),
            to_least,
            at_most,
        ))
    }

    fn take_turns(&self, machines: &[Machine<'_>], traffic: Traffic) -> Result<Vec<Exchange>> {
        let switch = self.lab.switch().netns();
        switch.run("nft", &["reset counters table netdev bench"])?;
        let mut exchanges = Vec::new();
        for machine in machines {
            exchanges.push(Exchange::new(switch, machine, traffic)?);
        }

        run_rounds(&mut exchanges, self.rounds)?;

        for (Machine { port, .. }, Exchange { completed, .. }) in machines.iter().zip(&exchanges) {
            let seen = read_counter(switch, port)?;
            ensure!(
                seen >= *completed,
                "only {seen} of {completed} packets have reached port {port}"
            );
        }
        Ok(exchanges)
    }
}

//! Compares a typical configuration with the largest slice counts that `onemac check` accepts, and
//! with a configuration that has many real servers. Each is tested through startup with one host
//! missing, a join, a rejected reload and a host failure.
//!
//! Run it with `test-env/bench/size`.

use std::fs::{self, File};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::measure::watch::{ProblemCounts, logged_since};
use onemac_test_env::{Host, Lab, Plan, RealServer};
use onemac_testkit::{progress, say};
use serde::Serialize;

const LOAD: Load = Load {
    v4: 50,
    v6: 50,
    interval: Duration::from_millis(50),
};
const TIMEOUT: Duration = Duration::from_mins(1);
/// Time to keep observing after a step, so that any losses show up.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);
/// Rules that redirect the ports of all services to a real server's web server, because the
/// directors probe these ports too.
const ALL_PORTS: &str = "table ip lab { chain to_web { type nat hook prerouting priority -100; \
                         tcp dport >= 10000 redirect to :80; }; }";

#[derive(Clone, Copy, Serialize)]
struct Size {
    services: u16,
    slices: u32,
    /// Number of health-checked real servers in each service, except the service that the clients
    /// use.
    servers: u8,
}

const SIZES: [Size; 5] = [
    Size {
        services: 3,
        slices: 1024,
        servers: 0,
    },
    Size {
        services: 64,
        slices: 1024,
        servers: 0,
    },
    Size {
        services: 16,
        slices: 4096,
        servers: 0,
    },
    Size {
        services: 64,
        slices: 4096,
        servers: 0,
    },
    Size {
        services: 64,
        slices: 1024,
        servers: 10,
    },
];

#[derive(Serialize)]
struct Measurements {
    #[serde(flatten)]
    size: Size,
    /// Time until two of the three hosts serve all clients and report all real servers as healthy.
    start_ms: u128,
    /// Longest client outage in each step: while the third host joins, while a host rejects a 1 GiB
    /// config file, and after a power cut.
    join_ms: u128,
    reload_ms: u128,
    death_ms: u128,
    leases_lost: usize,
    answered_twice: usize,
}

/// Tests the largest supported configurations through startup, a join, a rejected reload and a host
/// failure.
#[derive(Args)]
pub struct Options {
    /// Test only a typical configuration.
    #[arg(long)]
    quick: bool,
    /// Test only this size.
    #[arg(long, num_args = 3, value_names = ["SERVICES", "SLICES", "SERVERS"], conflicts_with = "quick")]
    only: Option<Vec<u16>>,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(options: Options) -> Result<()> {
    let Options { quick, only, json } = options;
    let _line = progress::show();
    let sizes = match only.as_deref() {
        Some(&[services, slices, servers]) => &[Size {
            services,
            slices: slices.into(),
            servers: servers.try_into()?,
        }],
        _ if quick => &SIZES[..1],
        _ => &SIZES,
    };
    let mut failed = false;
    for (number, size) in (1..).zip(sizes) {
        progress::set_stage("size", number, sizes.len());
        let figures = measure(*size)?;
        failed |= figures.leases_lost > 0 || figures.answered_twice > 0;
        let Measurements {
            start_ms,
            join_ms,
            reload_ms,
            death_ms,
            leases_lost,
            answered_twice,
            ..
        } = figures;
        let Size {
            services,
            slices,
            servers,
        } = size;
        match json {
            true => say!("{}", serde_json::to_string(&figures)?),
            false => say!(
                "{services} services with {slices} slices and {servers} real servers: serving \
                 after {start_ms} ms; longest outage on join {join_ms} ms, on reload {reload_ms} \
                 ms, on failover {death_ms} ms; {leases_lost} leases expired, {answered_twice} \
                 duplicate replies"
            ),
        }
    }
    ensure!(
        !failed,
        "a host lost its lease, or queries were answered twice"
    );
    Ok(())
}

/// Returns the `services` section of the configuration. The clients' service comes last, both by
/// position and by name.
fn services(size: Size, servers: &[RealServer]) -> String {
    let servers: Vec<String> = servers
        .iter()
        .map(|server| format!("{{ address: {} }}", server.v4()))
        .collect();
    let backends = match servers.is_empty() {
        true => String::new(),
        false => format!(
            ", backends: {{ engine: nft, method: direct, check: {{ type: tcp, port: 80 }}, \
             servers: [{}] }}",
            servers.join(", ")
        ),
    };
    let other = |n| {
        format!(
            "  - {{ name: s{n}, ports: [{}], protocols: [tcp]{backends} }}\n",
            10_000 + n
        )
    };
    let others: String = (1..size.services).map(other).collect();
    format!("services:\n{others}  - {{ name: the-clients, ports: [7007], protocols: [udp] }}\n")
}

fn measure(size: Size) -> Result<Measurements> {
    let mut plan = Plan::hosts(3).default_timing();
    plan.config.slices = size.slices;
    plan.config
        .vips
        .truncate(if size.servers > 0 { 1 } else { 2 });
    let lab = Lab::build(&plan)?;
    let servers: Vec<RealServer> = (1..=size.servers)
        .map(|number| RealServer::start(&lab, number))
        .collect::<Result<_>>()?;
    for server in &servers {
        server.assign_vips()?;
        server.netns().run("nft", &[ALL_PORTS])?;
    }
    plan.config.more = services(size, &servers);
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&plan.config))?;
    lab.start_responders()?;
    let clients = Clients::start(
        lab.clients(),
        Load {
            v6: if size.servers > 0 { 0 } else { LOAD.v6 },
            ..LOAD
        },
    )?;
    let served = |by: &[u8]| {
        let from = Instant::now();
        lab.wait_until(&format!("{by:?} answer all clients"), TIMEOUT, || {
            let serve = (1..=3).all(|host| (clients.served_by(host) > 0) == by.contains(&host));
            Ok(serve && clients.all_answered_since(from))
        })
    };

    let began = Instant::now();
    lab.hosts()[..2].iter().try_for_each(Host::start_agent)?;
    served(&[1, 2])?;
    lab.wait_until("all real servers are healthy", TIMEOUT, || {
        servers_are_healthy(lab.host(1))
    })?;
    let start_ms = began.elapsed().as_millis();
    lab.wait_settled()?;

    let step = |act: &dyn Fn() -> Result<()>, by: &[u8]| {
        let from = Instant::now();
        act()?;
        served(by)?;
        sleep(OBSERVATION_TIME);
        lab.wait_settled().map(|_| (from, Instant::now()))
    };
    let join = step(&|| lab.host(3).start_agent(), &[1, 2, 3])?;
    let reload = step(&|| reload_huge_file(lab.host(1)), &[1, 2, 3])?;
    let death = step(&|| lab.host(3).power_off(), &[1, 2])?;

    let results = clients.stop()?;
    let logs = lab
        .hosts()
        .iter()
        .map(|host| logged_since(host, 0))
        .collect::<Result<Vec<_>>>()?;
    let accused = logs
        .iter()
        .flatten()
        .find(|line| line.contains("the server does not accept"));
    ensure!(
        accused.is_none(),
        "a healthy server was reported as unhealthy: {accused:?}"
    );
    let silence = |(from, to)| {
        results
            .longest_outage(from, to)
            .map(|silence| silence.length.as_millis())
            .context("no clients")
    };
    let mut signs = ProblemCounts::default();
    logs.iter()
        .flatten()
        .for_each(|line| signs.record_line(line));
    Ok(Measurements {
        size,
        start_ms,
        join_ms: silence(join)?,
        reload_ms: silence(reload)?,
        death_ms: silence(death)?,
        leases_lost: signs.lease_expiries + signs.stalls,
        answered_twice: results.duplicates().len(),
    })
}

fn servers_are_healthy(host: &Host) -> Result<bool> {
    let status = host.status()?;
    let services = status["services"]
        .as_array()
        .context("no services in the status")?;
    let mut servers = services
        .iter()
        .filter_map(|service| service["backends"].as_array())
        .flatten();
    Ok(servers.all(|server| server["healthy"] == true))
}

fn reload_huge_file(host: &Host) -> Result<()> {
    let (file, config) = (host.config_path(), fs::read(host.config_path())?);
    File::options().write(true).open(&file)?.set_len(1 << 30)?;
    let reload = host.onemac(&["reload"])?;
    fs::write(file, config)?;
    ensure!(reload.code == 2, "{reload:?}");
    Ok(())
}

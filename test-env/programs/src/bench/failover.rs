//! Measures the broken connections when one of two directors fails, for both onemac and keepalived.
//!
//! Run it with `test-env/bench/failover`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use onemac_test_env::clients::numbered::{self, Clients, Responder};
use onemac_test_env::clients::tcp::{ConnectionPool, EchoServer, Load};
use onemac_test_env::servers::keepalived::{Forwarder, ForwardingMethod, Keepalived};
use onemac_test_env::{Lab, Plan, Process, RealServer, addr, poll_until};
use onemac_testkit::{progress, say};
use serde::Serialize;

const SERVERS: u8 = 3;
/// With `--changes`, the configuration has this additional server, which fails during the run. The
/// server with the next number is added at runtime.
const FAILING_SERVER: u8 = SERVERS + 1;
/// The ports of [`numbered`] and of [`EchoServer`].
const PORTS: [(&str, u16); 2] = [("udp", 7007), ("tcp", 7008)];
/// Queries that show when every client is served again.
const QUERY_LOAD: numbered::Load = numbered::Load {
    v4: 50,
    v6: 0,
    interval: Duration::from_millis(10),
};
/// Multiplier for the query interval on an emulated machine, which is slower.
const EMULATION_SLOWDOWN: u32 = 10;
/// Time that IPVS needs to synchronise connections to the other directors.
const SYNC_DELAY: Duration = Duration::from_secs(5);
/// Delay between real server changes, and between the last change and the power cut.
const CHANGE_INTERVAL: Duration = Duration::from_millis(300);
/// Shortest gap between replies that counts as an outage for a client.
const OUTAGE_THRESHOLD: Duration = Duration::from_millis(100);
/// A connection that survives gets its reply within this time. The client's kernel retransmits
/// after 200 ms, 400 ms, 800 ms and so on.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_mins(1);

/// The kernel subsystem that forwards packets.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Engine {
    /// nftables
    Nft,
    /// the kernel's IPVS, in the virtual machine
    Ipvs,
}

/// The high-availability software that runs on the directors.
#[derive(Clone, Copy)]
enum Directors {
    /// Both directors are active, with the given scheduler and connection synchronisation.
    Onemac { scheduler: &'static str, sync: bool },
    /// One director is active.
    Keepalived,
}

impl Engine {
    fn forwarding_methods(self) -> [(ForwardingMethod, &'static str); 3] {
        let gateway = (ForwardingMethod::Gateway, "nat, shared gateway");
        match self {
            Self::Nft => [
                (ForwardingMethod::Direct, "direct"),
                gateway,
                (ForwardingMethod::Masqueraded, "nat with snat"),
            ],
            Self::Ipvs => [
                (ForwardingMethod::Direct, "direct"),
                (ForwardingMethod::Tunnel, "tunnel"),
                gateway,
            ],
        }
    }

    fn directors(self) -> Vec<Directors> {
        let onemac = |scheduler, sync| Directors::Onemac { scheduler, sync };
        match self {
            Self::Nft => vec![onemac("mh", false), Directors::Keepalived],
            Self::Ipvs => {
                vec![
                    onemac("wlc", true),
                    onemac("mh", false),
                    onemac("sh", false),
                    Directors::Keepalived,
                ]
            }
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Nft => "nft",
            Self::Ipvs => "ipvs",
        }
    }
}

#[derive(Serialize)]
struct Measurements {
    way: &'static str,
    directors: String,
    connections: usize,
    /// Results of each power cut. The printed table shows their medians and worst values.
    cuts: Vec<PowerCutResult>,
}

#[derive(Serialize)]
struct PowerCutResult {
    /// Number of connections that broke or still had no reply after [`RECOVERY_TIMEOUT`], excluding
    /// those to the failed real server.
    lost: usize,
    /// Number of connections to the failed real server.
    of_dead_server: usize,
}

/// Cuts the power of one of two directors, and compares broken connections between onemac and
/// keepalived.
#[derive(Args)]
pub struct Options {
    /// Power failures per setup.
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Number of long-lived connections.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 500,
        default_value_if("quick", "true", "60")
    )]
    connections: usize,
    /// Forwarding engine, for both onemac and keepalived.
    #[arg(long, value_enum, default_value = "nft")]
    engine: Engine,
    /// Run only the setups whose name contains this text, such as "direct" or "keepalived".
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Smoke test: one power failure per setup, 60 connections.
    #[arg(long)]
    quick: bool,
    /// Reweight, drain, add, remove and fail real servers just before the power failure (onemac
    /// only).
    #[arg(long)]
    changes: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

impl Options {
    /// Returns the number of real servers in the configuration.
    fn configured_servers(&self) -> u8 {
        if self.changes {
            FAILING_SERVER
        } else {
            SERVERS
        }
    }
}

pub fn run(options: Options) -> Result<()> {
    if options.engine == Engine::Ipvs && !std::fs::exists("/proc/net/ip_vs")? {
        bail!(
            "this kernel has no IPVS. Run the benchmark in the virtual machine: test-env/vm -- \
             test-env/vm.d/failover"
        );
    }
    let _line = progress::show();
    if !options.json {
        say!(
            "Two directors, {} real servers, {} connections. One director loses power. Median of \
             {} runs, worst in brackets\n{:<21}{:<36}{:>14}",
            options.configured_servers(),
            options.connections,
            options.runs,
            "",
            "",
            "broken"
        );
    }
    let mut failures = Vec::new();
    for (way, called) in options.engine.forwarding_methods() {
        for directors in options.engine.directors() {
            let row = format!("{called}, {}", directors.name());
            let is_wanted = options.only.as_ref().is_none_or(|only| row.contains(only));
            if !is_wanted || options.changes && matches!(directors, Directors::Keepalived) {
                continue;
            }
            let cut = |run: u16| {
                progress::set_stage(called, usize::from(run) + 1, options.runs.into());
                cut(&options, way, directors).with_context(|| row.clone())
            };
            let cuts = (0..options.runs).map(cut).collect::<Result<Vec<_>>>()?;
            let figures = Measurements {
                way: called,
                directors: directors.name(),
                connections: options.connections,
                cuts,
            };
            match options.json {
                true => say!("{}", serde_json::to_string(&figures)?),
                false => say!("{}", figures.row()),
            }
            let lost: usize = figures.cuts.iter().map(|cut| cut.lost).sum();
            if lost > 0
                && way != ForwardingMethod::Masqueraded
                && matches!(directors, Directors::Onemac { .. })
            {
                failures.push(format!(
                    "{called}, {}: {lost} connections lost",
                    figures.directors
                ));
            }
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(())
}

impl Directors {
    fn name(self) -> String {
        match self {
            Self::Onemac {
                scheduler,
                sync: true,
            } => format!("onemac, {scheduler} with sync"),
            Self::Onemac {
                scheduler,
                sync: false,
            } => format!("onemac, {scheduler}"),
            Self::Keepalived => "keepalived".into(),
        }
    }
}

impl Measurements {
    fn row(&self) -> String {
        let of = |figure: &dyn Fn(&PowerCutResult) -> usize| {
            let mut all: Vec<usize> = self.cuts.iter().map(figure).collect();
            all.sort_unstable();
            (all[all.len() / 2], all[all.len() - 1])
        };
        let count = |(median, worst)| format!("{median} ({worst})");
        let of_dead_server = match of(&|cut| cut.of_dead_server) {
            (_, 0) => String::new(),
            some => format!("; the failed server had {}", count(some)),
        };
        format!(
            "{:<21}{:<36}{:>14}{of_dead_server}",
            self.way,
            self.directors,
            count(of(&|cut| cut.lost))
        )
    }
}

/// Measures one power cut. Each cut uses a new lab, so both directors start from a clean state.
fn cut(
    options: &Options,
    method: ForwardingMethod,
    directors: Directors,
) -> Result<PowerCutResult> {
    let engine = options.engine;
    let lab = Lab::build(&plan(
        engine,
        method,
        directors,
        options.configured_servers(),
    ))?;
    let by_themselves = matches!(method, ForwardingMethod::Direct | ForwardingMethod::Tunnel);
    let server = |number| match by_themselves {
        true => RealServer::start(&lab, number),
        false => RealServer::start_behind_directors(&lab, number),
    };
    let servers = (1..=options.configured_servers() + u8::from(options.changes))
        .map(server)
        .collect::<Result<Vec<_>>>()?;
    let mut answering = Vec::new();
    for (number, server) in (1..).zip(&servers) {
        let mut addresses = vec![server.v4()];
        if by_themselves {
            match method {
                ForwardingMethod::Tunnel => server.prepare(lab.host(1), "lasting")?,
                _ => server.assign_vips()?,
            }
            addresses.push(addr::VIP4.into());
        }
        let echo = EchoServer::start(server.netns(), number, &addresses)?;
        answering.push((echo, Responder::start(server.netns(), number, &addresses)?));
    }
    let _running = start_directors(&lab, directors, engine, method, &servers)?;

    let (asking, crowd) = start_clients(&lab, engine, Load::with_connections(options.connections))?;
    let served = |since| {
        lab.wait_until("every client is served", TIMEOUT, || {
            Ok(asking.all_answered_since(since))
        })
    };
    served(Instant::now())?;
    if matches!(directors, Directors::Onemac { .. }) {
        // On a busy machine, a director may have released its slices in the meantime.
        lab.wait_settled()?;
    }

    if options.changes {
        change(&lab, &servers)?;
    }
    lab.host(1).power_off()?;
    // Wait before checking, because the clients may not have noticed the failure until the host
    // counts as down.
    sleep(OUTAGE_THRESHOLD);
    served(Instant::now())?;
    // A connection that has not recovered by the deadline is reported as stalled.
    let _ = poll_until(2 * RECOVERY_TIMEOUT, || {
        Ok(crowd
            .connections()
            .iter()
            .all(|one| one.ended.is_some() || one.current_wait < OUTAGE_THRESHOLD))
    });
    let (of_dead_server, others): (Vec<_>, Vec<_>) = crowd
        .connections()
        .into_iter()
        .partition(|one| one.host == Some(FAILING_SERVER));
    asking.stop()?;
    Ok(PowerCutResult {
        lost: others
            .iter()
            .filter(|one| one.ended.is_some() || one.current_wait > RECOVERY_TIMEOUT)
            .count(),
        of_dead_server: of_dead_server.len(),
    })
}

fn start_directors(
    lab: &Lab,
    directors: Directors,
    engine: Engine,
    method: ForwardingMethod,
    servers: &[RealServer],
) -> Result<Vec<Process>> {
    let processes = match directors {
        Directors::Keepalived => {
            let forwarder = match engine {
                Engine::Nft => Forwarder::Nftables,
                Engine::Ipvs => Forwarder::Ipvs,
            };
            let adverts = Duration::from_secs(1);
            Keepalived {
                adverts,
                method,
                forwarder,
            }
            .start(lab.hosts(), servers, PORTS)?
        }
        Directors::Onemac { .. } => {
            lab.start_agents()?;
            lab.wait_settled()?;
            wait_healthy(lab)?;
            Vec::new()
        }
    };
    Ok(processes)
}

fn start_clients(lab: &Lab, engine: Engine, usual: Load) -> Result<(Clients, ConnectionPool)> {
    let pace = if engine == Engine::Ipvs {
        EMULATION_SLOWDOWN
    } else {
        1
    };
    let asking = Clients::start(
        lab.clients(),
        numbered::Load {
            interval: QUERY_LOAD.interval * pace,
            ..QUERY_LOAD
        },
    )?;

    let load = Load {
        only_v4: true,
        addresses: 250,
        stall_timeout: RECOVERY_TIMEOUT,
        interval: usual.interval * pace,
        ..usual
    };
    let crowd = ConnectionPool::open_with(lab.clients(), load)?;
    if engine == Engine::Ipvs {
        sleep(SYNC_DELAY);
    }
    Ok((asking, crowd))
}

/// Changes the real servers of the long-lived connections through both directors, then disconnects
/// one server.
fn change(lab: &Lab, servers: &[RealServer]) -> Result<()> {
    let changes = [
        (1, "weight", 0, Some("5")),
        (2, "drain", 1, None),
        (2, "add", 4, None),
        (1, "remove", 2, None),
    ];
    for (host, command, server, weight) in changes {
        let server = servers[server].v4().to_string();
        let arguments = [
            &["backend", command, &server][..],
            weight.as_slice(),
            &["--service", "lasting"],
        ];
        let done = lab.host(host).onemac(&arguments.concat())?;
        ensure!(done.code == 0, "{done:?}");
        sleep(CHANGE_INTERVAL);
    }
    lab.switch()
        .netns()
        .ip(&format!("link set s{FAILING_SERVER} down"))?;
    sleep(CHANGE_INTERVAL);
    Ok(())
}

fn plan(engine: Engine, way: ForwardingMethod, directors: Directors, servers: u8) -> Plan {
    let mut plan = Plan {
        gossip_network: way != ForwardingMethod::Direct || engine == Engine::Ipvs,
        ..Plan::hosts(2).default_timing()
    };
    let mut by = "mh";
    if let Directors::Onemac { scheduler, sync } = directors {
        if sync {
            plan.config.more = "sync: { interface: eth1, id: 7 }\n".to_owned();
        }
        by = scheduler;
    }
    plan.config.vips = vec![addr::VIP4.into()];
    let (method, network) = match way {
        ForwardingMethod::Direct => ("method: direct", "192.0.2"),
        ForwardingMethod::Tunnel => ("method: tunnel", "192.0.2"),
        ForwardingMethod::Gateway => (
            "method: nat, gateway: { address: 10.77.0.254, interface: eth1 }",
            "10.77.0",
        ),
        ForwardingMethod::Masqueraded => ("method: nat, snat: true", "10.77.0"),
    };
    let servers: Vec<String> = (1..=servers)
        .map(|number| format!("{{ address: {network}.{} }}", 150 + number))
        .collect();
    let service = |name: &str, port: u16, protocol: &str| {
        format!(
            "  - {{ name: {name}, ports: [{port}], protocols: [{protocol}], backends: {{ engine: \
             {}, scheduler: {by}, {method}, check: {{ type: tcp, port: 7008 }}, servers: [{}] }} \
             }}\n",
            engine.name(),
            servers.join(", ")
        )
    };
    plan.config.more += &format!(
        "services:\n{}{}",
        service("asking", 7007, "udp"),
        service("lasting", 7008, "tcp")
    );
    plan
}

fn wait_healthy(lab: &Lab) -> Result<()> {
    let healthy = || -> Result<bool> {
        for host in lab.hosts() {
            let status = host.status()?;
            let services = status["services"].as_array().context("no services")?;
            let mut backends = services
                .iter()
                .filter_map(|service| service["backends"].as_array())
                .flatten();
            if backends.any(|backend| backend["healthy"] != true) {
                return Ok(false);
            }
        }
        Ok(true)
    };
    lab.wait_until("the servers to be healthy", TIMEOUT, healthy)
        .map(drop)
}

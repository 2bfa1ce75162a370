//! Planned operations lose no query and break no connection.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::tcp::Load;
use onemac_test_env::clients::tcp::trial::{self, Traffic};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::moves::Operation::{Drain, Join, Leave, Reload, Restart, Resume, Upgrade};
use onemac_test_env::moves::{Change, Kind, Operator, Script};
use onemac_test_env::{Host, Lab, Plan, addr};

use super::{EVERY, PATIENCE, plan, prober, receiver, wait_warning};

const PLANNED: [Kind; 7] = [
    Kind::Drain,
    Kind::Resume,
    Kind::Leave,
    Kind::Join,
    Kind::Reload,
    Kind::Restart,
    Kind::Upgrade,
];

fn keep_connections(hosts: u8) -> Result<()> {
    let traffic = Traffic {
        load: Load::with_connections(100),
        newcomers: 50,
        seed: 1,
    };
    let script = Script::random(1, hosts, PLANNED.len(), &PLANNED);
    let report = trial::run_operations(&plan(hosts), &script, traffic, |row| {
        eprintln!("{row}");
        row.ensure_no_disruption()
    })?;
    ensure!(
        report.lost() == 0 && report.alive == 0 && report.sent == report.answered,
        "{report}"
    );
    Ok(())
}

fn lose_no_query(hosts: u8) -> Result<()> {
    let lab = Lab::build(&plan(hosts))?;
    let mut operator = Operator::prepare(&lab, 2)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    lab.wait_until("all clients are served", PATIENCE, || {
        Ok(prober(&lab).udp()?.lost() == 0)
    })?;
    let watch = prober(&lab).watch(EVERY)?;
    // h1 receives the IPv4 traffic, and h2 the IPv6 traffic.
    let reload = Reload(Change::Weight(2, 2));
    let operations = [
        Drain(1),
        Resume(1),
        Restart(1),
        Upgrade(2),
        reload,
        Leave(2),
        Join(2),
    ];
    let done = operations
        .into_iter()
        .map(|it| operator.perform(it, None))
        .collect::<Result<Vec<_>>>()?;
    let log = watch.stop()?;
    if log.lost() > 0 {
        for it in done {
            eprintln!(
                "{} took {:?}; outage: {:?}",
                it.operation,
                it.duration(),
                log.longest_outage(it.from, it.to)
            );
        }
        lab.hosts()
            .iter()
            .for_each(|host| eprintln!("{}:\n{}", host.name(), host.agent_log(60)));
    }
    log.ensure_answered_once("during planned operations")
}

#[test]
#[ignore = "needs root"]
fn two_hosts_keep_connections() -> Result<()> {
    retry_on_disturbance(|| keep_connections(2))
}

#[test]
#[ignore = "needs root"]
fn four_hosts_keep_connections() -> Result<()> {
    retry_on_disturbance(|| keep_connections(4))
}

#[test]
#[ignore = "needs root"]
fn two_hosts_lose_no_query() -> Result<()> {
    retry_on_disturbance(|| lose_no_query(2))
}

#[test]
#[ignore = "needs root"]
fn four_hosts_lose_no_query() -> Result<()> {
    retry_on_disturbance(|| lose_no_query(4))
}

/// Makes the router send the IPv4 VIP's traffic to `host`, whatever the hosts announce.
fn send_vip_traffic_to(lab: &Lab, host: &Host) -> Result<()> {
    let (vip, mac) = (addr::VIP4, host.mac());
    let command = format!("neigh replace {vip} lladdr {mac} dev eth0 nud permanent");
    lab.router().ip(&command).map(drop)
}

#[test]
#[ignore = "needs root"]
fn stopping_host_relays_until_the_router_has_moved() -> Result<()> {
    let lab = Lab::start(&plan(2))?;
    let (stopping, other) = (lab.host(1), lab.host(2));
    send_vip_traffic_to(&lab, stopping)?;
    let watch = prober(&lab).watch(EVERY)?;
    stopping.signal_agent(Signal::SIGTERM)?;
    lab.wait_until("h1 has left", PATIENCE, || {
        Ok(stopping.status()?["state"] == "left")
    })?;
    ensure!(receiver(other, addr::VIP4.into())? == "h2");
    // Without traffic, the agent would exit after one second.
    std::thread::sleep(EVERY * 20);
    lab.wait_served("through the host that has left", &["h2"])?;
    ensure!(stopping.agent_is_running(), "{}", stopping.agent_log(20));
    send_vip_traffic_to(&lab, other)?;
    ensure!(stopping.wait_agent_exit(PATIENCE)?.success());
    watch.stop()?.ensure_no_duplicates("during the stop")
}

/// Nobody can take over `db`, so h1 leaves with its slices. It gives up its lease, which relaying
/// does not need.
#[test]
#[ignore = "needs root"]
fn stopping_host_relays_although_it_cannot_hand_a_service_over() -> Result<()> {
    let mut plan = plan(2);
    plan.config.more += "services: [{ name: db, ports: [9000], mode: single, hosts: [h1] }]\n";
    let lab = Lab::start(&plan)?;
    let stopping = lab.host(1);
    send_vip_traffic_to(&lab, stopping)?;
    let watch = prober(&lab).watch(EVERY)?;

    stopping.signal_agent(Signal::SIGTERM)?;
    lab.wait_until("h1 has left", PATIENCE, || {
        Ok(stopping.status()?["state"] == "left")
    })?;
    lab.wait_until("h1 has no lease", PATIENCE, || Ok(!stopping.has_lease()?))?;
    lab.wait_served("through the host that has left", &["h2"])?;

    send_vip_traffic_to(&lab, lab.host(2))?;
    ensure!(stopping.wait_agent_exit(PATIENCE)?.success());
    watch.stop()?.ensure_no_duplicates("during the stop")
}

#[test]
#[ignore = "needs root"]
fn stopping_host_relays_for_at_most_stop_timeout() -> Result<()> {
    let mut plan = Plan::hosts(2).link("relay");
    plan.config.more += "timing: { lease: 3s, stop_timeout: 3s }\n";
    let lab = Lab::start(&plan)?;
    let stopping = lab.host(1);
    lab.router()
        .ip(&format!("route add {} via {}", addr::VIP4, stopping.v4()))?;
    let _watch = prober(&lab).watch(EVERY)?;
    stopping.signal_agent(Signal::SIGTERM)?;
    ensure!(stopping.wait_agent_exit(PATIENCE)?.success());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn drain_waits_until_the_router_has_moved() -> Result<()> {
    let lab = Lab::start(&plan(2))?;
    let (drained, other) = (lab.host(1), lab.host(2));
    send_vip_traffic_to(&lab, drained)?;
    let _watch = prober(&lab).watch(EVERY)?;
    std::thread::scope(|scope| {
        let commands = [drained, other]
            .map(|host| scope.spawn(|| host.onemac(&["drain", "--host", "h1", "--wait"])));
        let warned = wait_warning(
            &lab,
            other,
            &["h1: VIP traffic still arrives", "gratuitous ARP"],
        );
        let has_ended_early = commands.iter().any(|command| command.is_finished());
        send_vip_traffic_to(&lab, other)?;
        warned?;
        ensure!(
            !has_ended_early,
            "`drain --wait` ended while h1 was relaying"
        );
        for command in commands {
            let output = command
                .join()
                .map_err(|_| anyhow::anyhow!("the thread has panicked"))??;
            ensure!(output.code == 0, "{output:?}");
        }
        Ok(())
    })
}

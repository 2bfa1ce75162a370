//! Tests that the hosts notice when one of them fails its clients, although no check covers that.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};
use onemac_test_env::{
    Incident, Lab, PATIENCE, Plan, Server, Verdict, addr, client_v4, client_v6, connect_from,
    fetch_tcp, has_warning, owned_slices, warning_says,
};

use crate::host_setup::routed_container;

const CODE: &str = "host-fails-clients";
const PORT: u16 = 7;
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// No test sends requests for longer than this.
const MAX_TRAFFIC_TIME: Duration = Duration::from_secs(400);
/// Hosts that watch a port have confirmed a fault by then: a window, its margin and three rounds.
const CONFIRMATION_TIME: Duration = Duration::from_secs(20);

fn start(mut plan: Plan, keys: &str) -> Result<(Lab, Vec<Server>)> {
    plan.config.more +=
        &format!("services: [{{ name: echo, ports: [{PORT}], protocols: [tcp, udp], {keys} }}]\n");
    let lab = Lab::build(&plan.lease("3s"))?;

    let servers = lab.hosts().iter().map(|host| host.start_server(PORT));
    let servers = servers.collect::<Result<_>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok((lab, servers))
}

fn server_for(client: IpAddr) -> SocketAddr {
    match client {
        IpAddr::V4(_) => (addr::VIP4, PORT).into(),
        IpAddr::V6(_) => (addr::VIP6, PORT).into(),
    }
}

/// Runs `test` while the clients take turns to send a datagram and to open a connection.
fn with_visitors(lab: &Lab, clients: &[IpAddr], test: impl FnOnce() -> Result<()>) -> Result<()> {
    let is_over = AtomicBool::new(false);
    let end = Instant::now() + MAX_TRAFFIC_TIME;
    let netns = lab.clients();

    let visit = || {
        for &client in clients.iter().cycle() {
            if is_over.load(Ordering::Relaxed) || Instant::now() > end {
                break;
            }
            std::net::UdpSocket::bind((client, 0))?.send_to(b"?", server_for(client))?;
            // The faults make some of these fail.
            let _ = connect_from(client, server_for(client), REQUEST_INTERVAL);
            sleep(REQUEST_INTERVAL);
        }
        Ok(())
    };

    thread::scope(|scope| {
        let visitors = scope.spawn(|| netns.within(visit));
        let result = test();
        is_over.store(true, Ordering::Relaxed);
        result.and(visitors.join().expect("the visitors have panicked"))
    })
}

/// Returns 1 if any of the clients cannot connect.
fn failing(lab: &Lab, clients: &[IpAddr]) -> Result<usize> {
    let patience = Duration::from_secs(2);
    let fails = |client: &IpAddr| {
        fetch_tcp(lab.clients(), *client, server_for(*client), 1, patience).is_err()
    };
    Ok(clients.iter().any(fails).into())
}

fn count_events(lab: &Lab, kind: &str) -> Result<usize> {
    let mut count = 0;
    for host in lab.hosts() {
        let events = host.events()?.into_iter();
        count += events
            .filter(|event| event["code"] == CODE && event["kind"] == kind)
            .count();
    }
    Ok(count)
}

fn ensure_no_host_warns(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let status = host.status()?;
        ensure!(!has_warning(&status, CODE), "{status}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn switch_acl_is_reported_across_restarts_and_moves_no_clients() -> Result<()> {
    let (lab, _servers) = start(Plan::hosts(2), "")?;
    let clients = client_v4(200);
    let incident =
        Incident::new(&lab, CODE, Verdict::Warning).with_clients(|| failing(&lab, &clients[..40]));

    with_visitors(&lab, &clients, || {
        incident.ensure_healthy()?;
        let owned = owned_slices(&lab.host(2).status()?)?;

        let port = lab.host(2).port();
        drop_at_switch(&lab, &format!("oifname {port} tcp dport {PORT}"))?;
        incident.ensure_reported()?;

        let status = lab.host(2).status()?;
        let words = format!("h2 fails clients of service echo on port {PORT}/tcp:");
        ensure!(warning_says(&status, CODE, &words), "{status}");
        ensure!(!warning_says(&status, CODE, "udp"), "{status}");
        ensure!(owned_slices(&status)? == owned, "clients have moved");

        for host in lab.hosts() {
            let restart = host.onemac(&["restart"])?;
            ensure!(restart.code == 0, "{restart:?}");
            incident.ensure_reported()?;
        }
        ensure!(count_events(&lab, "warning_over")? == 0);
        ensure!(count_events(&lab, "warning")? == 2);

        repair_switch(&lab)?;
        incident.ensure_resolved()
    })
}

#[test]
#[ignore = "needs root"]
fn ipv6_fault_on_one_of_four_unequal_relay_hosts_is_reported() -> Result<()> {
    let mut plan = Plan::hosts(4).link("relay");
    plan.config.hosts[0].weight = 3;
    let (lab, _servers) = start(plan, "affinity: client-port")?;
    let clients = [client_v4(1), client_v6(3)].concat();
    let probes = client_v6(100);

    let faulty = lab.host(3).netns();
    let firewall = format!(
        "table ip6 site {{ chain in {{ type filter hook input priority 0; \
         ip6 saddr 2001:db8:100::/64 th dport {PORT} drop; }}; }}"
    );
    let incident =
        Incident::new(&lab, CODE, Verdict::Warning).with_clients(|| failing(&lab, &probes));

    with_visitors(&lab, &clients, || {
        incident.ensure_healthy()?;
        faulty.run("nft", &[&firewall])?;
        incident.ensure_reported()?;

        lab.wait_until("both protocols to be named", PATIENCE, || {
            let status = lab.host(4).status()?;
            let words = format!("h3 fails clients of service echo on port {PORT}/tcp over IPv6:");
            Ok(warning_says(&status, CODE, &words)
                && warning_says(&status, CODE, &format!("(also on {PORT}/udp over IPv6)")))
        })?;

        faulty.run("nft", &["delete table ip6 site"])?;
        incident.ensure_resolved()
    })
}

#[test]
#[ignore = "needs root"]
fn host_whose_clients_stay_away_is_watched_but_not_reported() -> Result<()> {
    let (lab, _servers) = start(Plan::hosts(2), "")?;
    let mut clients_of_h1 = Vec::new();
    for client in client_v4(200) {
        if fetch_tcp(lab.clients(), client, server_for(client), 1, PATIENCE)? == "h1" {
            clients_of_h1.push(client);
        }
    }

    with_visitors(&lab, &clients_of_h1, || {
        for host in lab.hosts() {
            lab.wait_until("the port to be watched", PATIENCE, || {
                let chains = host.netns().run("nft", &["list chains netdev"])?;
                Ok(chains.contains("chain attempts"))
            })?;
        }
        sleep(CONFIRMATION_TIME);
        ensure_no_host_warns(&lab)
    })
}

#[test]
#[ignore = "needs root"]
fn cluster_that_grows_from_one_host_raises_no_warning() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.more += &format!("services: [{{ name: echo, ports: [{PORT}] }}]\n");
    let lab = Lab::build(&plan)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let _servers = [h1.start_server(PORT)?, h2.start_server(PORT)?];

    let mut alone = lab.config().clone();
    alone.hosts.pop();
    h1.write_config(&alone)?;
    h1.start_agent()?;
    lab.wait_settled()?;

    h1.write_config(lab.config())?;
    let reload = h1.onemac(&["reload"])?;
    ensure!(reload.code == 0, "{reload:?}");
    h2.start_agent()?;
    lab.wait_settled()?;

    // A suspicion takes no longer than its confirmation.
    with_visitors(&lab, &client_v4(200), || {
        sleep(CONFIRMATION_TIME * 2);
        ensure_no_host_warns(&lab)
    })
}

/// With `affinity: client-port`, a container's requests would fill the slices of its own host only.
#[test]
#[ignore = "needs root"]
fn replies_to_a_container_are_not_counted() -> Result<()> {
    let (lab, _servers) = start(Plan::hosts(2), "affinity: client-port")?;
    let h1 = lab.host(1);
    let container = routed_container(&lab, h1)?;
    let guest = IpAddr::from([10, 99, 0, 2]);
    let has_served = || -> Result<bool> {
        let served = h1.netns().run("nft", &["list set inet onemac served"])?;
        Ok(served.contains("elements"))
    };

    let timeout = Duration::from_secs(2);
    lab.wait_until("h1 to serve its container", PATIENCE, || {
        Ok(fetch_tcp(&container, guest, server_for(guest), 1, timeout)? == "h1")
    })?;
    ensure!(!has_served()?, "the container counts as a client");

    let client = client_v4(1)[0];
    lab.wait_until("a client to be counted", PATIENCE, || {
        fetch_tcp(lab.clients(), client, server_for(client), 1, timeout)?;
        has_served()
    })?;
    Ok(())
}

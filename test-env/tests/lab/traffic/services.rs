//! Tests port-based services. Each has its own slice assignment, and only connection-oriented ones
//! use conntrack.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::clients::tcp::ConnectionPool;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    Host, Lab, Netns, PATIENCE, Plan, addr, client_v4, client_v6, fetch_tcp, query_udp,
};
use serde_json::Value;
use socket2::{Domain, Protocol, Socket, Type};

/// Returns the number of slices that a host accepts, by service.
fn owned(host: &Host) -> Result<BTreeMap<String, u64>> {
    let status = host.status()?;
    let services = status["services"].as_array().context("no services")?;
    let entry = |s: &Value| Some((s["name"].as_str()?.to_owned(), s["owned"].as_u64()?));
    services
        .iter()
        .map(|s| entry(s).context("a service without its numbers"))
        .collect()
}

fn conntrack_count(host: &Host) -> Result<u64> {
    let count = host
        .netns()
        .run("cat", &["/proc/sys/net/netfilter/nf_conntrack_count"])?;
    Ok(count.trim().parse()?)
}

fn owner(host: &Host, client: Ipv4Addr, service: &str) -> Result<String> {
    let ended = host.onemac(&[
        "owner",
        &IpAddr::V4(client).to_string(),
        "--service",
        service,
        "--json",
    ])?;
    let answer: Value = serde_json::from_str(&ended.stdout)?;
    Ok(answer["owner"].as_str().context("nobody")?.to_owned())
}

#[test]
#[ignore = "needs root"]
fn draining_one_service_does_not_move_others() -> Result<()> {
    let mut plan = Plan::hosts(3).lease("3s");
    plan.config.more = "services:\n  - { name: dns, ports: [53], protocols: [udp, tcp] }\n  - { name: echo, ports: [7000-7010] }\n"
        .into();
    let lab = Lab::build(&plan)?;
    lab.start_nameservers()?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    let all_agree = || {
        lab.hosts()
            .iter()
            .map(|h| Ok(h.status()?["view"]["agreed"] == true))
            .collect::<Result<Vec<_>>>()
    };
    lab.wait_until("all to serve", PATIENCE, || {
        let whole = |name: &str| -> Result<u64> {
            lab.hosts()
                .iter()
                .map(|h| Ok(*owned(h)?.get(name).context("no such service")?))
                .sum()
        };
        Ok(all_agree()?.iter().all(|a| *a)
            && whole("dns")? == 1024
            && whole("echo")? == 1024
            && whole("default")? == 1024)
    })?;
    // The same slice number can have a different owner in each service.
    let clients: Vec<Ipv4Addr> = (1..=60).map(|i| Ipv4Addr::new(198, 18, 0, i)).collect();
    let differ = clients
        .iter()
        .filter(|c| owner(lab.host(1), **c, "dns").ok() != owner(lab.host(1), **c, "echo").ok());
    ensure!(differ.count() > 10, "the services do not differ");

    let crowd = ConnectionPool::open(&lab, 60)?;
    let prober = Prober::new(lab.clients(), 40, 40);
    prober.udp()?.ensure_answered_once("before")?;
    let ended = lab
        .host(1)
        .onemac(&["drain", "--host", "h2", "--service", "dns"])?;
    ensure!(ended.code == 0, "{}{}", ended.stdout, ended.stderr);
    lab.wait_until("h2 to have no DNS", PATIENCE, || {
        Ok(owned(lab.host(2))?["dns"] == 0)
    })?;
    ensure!(
        owned(lab.host(2))?["echo"] > 300,
        "{:?}",
        owned(lab.host(2))?
    );
    prober.udp()?.ensure_answered_once("UDP after the drain")?;
    prober.tcp()?.ensure_answered_once("TCP after the drain")?;
    crowd.wait_unbroken("the drain of another service", PATIENCE)?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn udp_only_services_bypass_conntrack() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = "services:\n  - { name: dns, ports: [53], protocols: [udp] }\n".into();
    let lab = Lab::build(&plan)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_until("both to serve", PATIENCE, || {
        Ok(owned(lab.host(1))?["dns"] == 512 && owned(lab.host(2))?["dns"] == 512)
    })?;
    lab.wait_settled()?;
    let prober = Prober::new(lab.clients(), 40, 40);
    prober.udp()?.ensure_answered_once("before")?;
    for host in lab.hosts() {
        ensure!(
            conntrack_count(host)? == 0,
            "{} tracks connections",
            host.name()
        );
        let rules = host.netns().run("nft", &["list", "ruleset"])?;
        ensure!(!rules.contains("ct state"), "{rules}");
    }
    Ok(())
}

/// Builds a three-host cluster with one service that has the given affinity.
fn with_affinity(affinity: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(3).lease("3s");
    plan.config.more = format!(
        "services:\n  - {{ name: dns, ports: [53], protocols: [udp, tcp], affinity: {affinity} \
         }}\n"
    );
    let lab = Lab::build(&plan)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_until("all to serve", PATIENCE, || {
        let of_all: Vec<u64> = lab
            .hosts()
            .iter()
            .map(|h| Ok(owned(h)?["dns"]))
            .collect::<Result<_>>()?;
        ensure!(
            of_all.iter().sum::<u64>() == 1024 && of_all.iter().all(|n| *n > 300),
            "{of_all:?}"
        );
        Ok(true)
    })?;
    lab.wait_settled()?;
    Ok(lab)
}

#[test]
#[ignore = "needs root"]
fn network_affinity_maps_subnet_to_one_host() -> Result<()> {
    let lab = with_affinity("network")?;
    // All clients are in the same /24 or the same /64.
    let prober = Prober::new(lab.clients(), 60, 60);
    for log in [prober.udp()?, prober.tcp()?] {
        log.ensure_answered_once("one network")?;
        let v4: Vec<_> = log
            .shares()
            .into_iter()
            .filter(|(_, (v4, _))| *v4 > 0)
            .collect();
        let v6: Vec<_> = log
            .shares()
            .into_iter()
            .filter(|(_, (_, v6))| *v6 > 0)
            .collect();
        ensure!(v4.len() == 1 && v6.len() == 1, "{v4:?} {v6:?}");
        for client in prober.clients() {
            let told = lab.host(1).onemac(&[
                "owner",
                &client.to_string(),
                "--service",
                "dns",
                "--json",
            ])?;
            let told: Value = serde_json::from_str(&told.stdout)?;
            ensure!(
                told["owner"].as_str() == log.server_of(*client),
                "{client}: {told}"
            );
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn client_port_affinity_spreads_one_client() -> Result<()> {
    let lab = with_affinity("client-port")?;
    let one = vec![IpAddr::V4(Ipv4Addr::new(198, 18, 0, 7)); 90];
    let prober = Prober::with_clients(lab.clients(), one);
    for log in [prober.udp()?, prober.tcp()?] {
        log.ensure_answered_once("one client, many ports")?;
        ensure!(log.shares().len() == 3, "{:?}", log.shares());
    }
    // The slice cannot be determined without the port.
    let owner = |more: &[&str]| {
        lab.host(1)
            .onemac(&[&["owner", "198.18.0.7", "--service", "dns"], more].concat())
    };
    let ended = owner(&[])?;
    ensure!(
        ended.code == 2 && ended.stderr.contains("--port"),
        "{ended:?}"
    );
    let ended = owner(&["--port", "4711"])?;
    ensure!(
        ended.code == 0 && ended.stdout.contains("owned by"),
        "{ended:?}"
    );
    // Changing the affinity is refused, because a client could have two owners while the hosts
    // switch over one at a time.
    let host = lab.host(1);
    let file = std::fs::read_to_string(host.config_path())?;
    std::fs::write(host.config_path(), file.replace("client-port", "client"))?;
    let ended = host.onemac(&["reload"])?;
    ensure!(
        ended.code == 2 && ended.stderr.contains("affinity of dns"),
        "{ended:?}"
    );
    Ok(())
}

/// A service takes over traffic from another service and later returns it, while the hosts reload
/// one at a time.
#[test]
#[ignore = "needs root"]
fn adding_and_removing_services_does_not_disrupt_clients() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3).lease("3s"))?;
    lab.start_nameservers()?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let crowd = ConnectionPool::open(&lab, 60)?;
    let watch = Prober::new(lab.clients(), 60, 60).watch(Duration::from_millis(100))?;
    let echo = "  - { name: echo, ports: [7000-7010] }\n";
    let dns = "  - { name: dns, ports: [53], protocols: [udp, tcp] }\n";
    let both = "  - { name: all, ports: [53, 7000-7010], protocols: [udp, tcp] }\n";
    for services in [echo, &format!("{echo}{dns}"), both, dns, ""] {
        let mut config = lab.config().clone();
        config.more = if services.is_empty() {
            String::new()
        } else {
            format!("services:\n{services}")
        };
        lab.hosts()
            .iter()
            .try_for_each(|host| host.write_config(&config))?;
        for host in lab.hosts() {
            let ended = host.onemac(&["reload"])?;
            ensure!(ended.code == 0, "{ended:?}");
        }
        let names: BTreeSet<String> = services
            .split("name: ")
            .skip(1)
            .filter_map(|s| Some(s.split_once(',')?.0.to_owned()))
            .collect();
        lab.wait_until("all services to be owned", PATIENCE, || {
            let of_all: Vec<_> = lab.hosts().iter().map(owned).collect::<Result<_>>()?;
            for name in names.iter().map(String::as_str).chain(["default"]) {
                let sum: u64 = of_all
                    .iter()
                    .map(|of| of.get(name).copied().unwrap_or(0))
                    .sum();
                ensure!(
                    sum == 1024 && of_all.iter().all(|of| of.len() == names.len() + 1),
                    "{of_all:?}"
                );
            }
            Ok(true)
        })?;
        lab.wait_settled()?;
        crowd.wait_unbroken(services, PATIENCE)?;
    }
    let log = watch.stop()?;
    log.ensure_no_duplicates("through it all")?;
    eprintln!("{} of {} queries were lost", log.lost(), log.queries());
    Ok(())
}

/// The same port is served by different hosts on each of two VIPs.
#[test]
#[ignore = "needs root"]
fn same_port_can_have_different_hosts_per_vip() -> Result<()> {
    const PORT: u16 = 9000;
    let second = Ipv4Addr::new(192, 0, 2, 60);
    let mut plan = Plan::hosts(3).lease("3s");
    plan.config.vips.push(second.into());
    plan.config.more = format!(
        "services:\n  - {{ name: one, ports: [{PORT}], protocols: [udp, tcp], vips: [{}, \"{}\"], hosts: [h1, h2] }}\n  \
         - {{ name: other, ports: [{PORT}], protocols: [udp, tcp], vips: [{second}], hosts: [h3] }}\n",
        addr::VIP4,
        addr::VIP6
    );
    let lab = Lab::build(&plan)?;
    let _servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(PORT))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_until("each to serve its own", PATIENCE, || {
        let of_all = lab
            .hosts()
            .iter()
            .map(|h| Ok((owned(h)?["one"], owned(h)?["other"])));
        let of_all = of_all.collect::<Result<Vec<_>>>()?;
        ensure!(of_all == [(512, 0), (512, 0), (0, 1024)], "{of_all:?}");
        Ok(true)
    })?;
    // A slice counts as owned before the kernel accepts it, and the queries are not retried.
    lab.wait_settled()?;
    let mut of_one = BTreeSet::new();
    for (client, vip) in client_v4(12)
        .into_iter()
        .flat_map(|c| [(c, addr::VIP4), (c, second)])
    {
        let server = SocketAddr::new(vip.into(), PORT);
        let (who, _) = query_udp(lab.clients(), client, server, 100, PATIENCE)?;
        ensure!(
            (who == "h3") == (vip == second),
            "{client} was served by {who} at {vip}"
        );
        let by_tcp = fetch_tcp(lab.clients(), client, server, 20_000, PATIENCE)?;
        ensure!(
            by_tcp == who,
            "{client} was served by {who} and {by_tcp} at {vip}"
        );
        if vip != second {
            of_one.insert(who);
        }
    }
    for client in client_v6(4) {
        let (who, _) = query_udp(
            lab.clients(),
            client,
            (addr::VIP6, PORT).into(),
            100,
            PATIENCE,
        )?;
        ensure!(who != "h3", "{client} was served by h3");
    }
    ensure!(of_one.len() == 2, "{of_one:?}");
    Ok(())
}

/// A raw socket on a host that receives ESP packets, which have no ports, and replies to each one.
struct Tunnel {
    host: String,
    socket: Socket,
}

impl Tunnel {
    const ESP: i32 = 50;

    fn socket(netns: &Netns, address: IpAddr) -> Result<Socket> {
        let socket = netns.within(|| {
            let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(Self::ESP)))?;
            socket.bind(&SocketAddr::new(address, 0).into())?;
            Ok(socket)
        })?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        Ok(socket)
    }

    /// Returns whether a packet has arrived, and replies to the given client if so.
    fn has(&self, client: IpAddr) -> bool {
        let got = (&self.socket).read(&mut [0; 100]).is_ok();
        got && self
            .socket
            .send_to(&[8; 40], &SocketAddr::new(client, 0).into())
            .is_ok()
    }
}

/// IPsec's key exchange and its portless ESP packets reach the same host, and stay there when their
/// slice moves.
#[test]
#[ignore = "needs root"]
fn portless_protocol_reaches_same_host_as_its_service() -> Result<()> {
    retry_on_disturbance(keys_and_packets_reach_one_host)
}

fn keys_and_packets_reach_one_host() -> Result<()> {
    // Queries are not retried, so use a lease that survives a machine stall.
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = "services:\n  - { name: ipsec, ports: [500], protocols: [udp, esp], track: \
                        sessions }\n"
        .into();
    let lab = Lab::build(&plan)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let _servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(500))
        .collect::<Result<Vec<_>>>()?;
    let tunnel = |host: &Host| {
        Ok(Tunnel {
            host: host.name(),
            socket: Tunnel::socket(host.netns(), addr::VIP4.into())?,
        })
    };
    let tunnels = lab.hosts().iter().map(tunnel).collect::<Result<Vec<_>>>()?;
    // Sends packets until one arrives, and returns the hosts that received it.
    let reached = |client: IpAddr| -> Result<Vec<&str>> {
        let (sender, mut hosts) = (Tunnel::socket(lab.clients(), client)?, Vec::new());
        lab.wait_until("a packet to arrive", PATIENCE, || {
            sender.send_to(&[7; 40], &SocketAddr::from((addr::VIP4, 0)).into())?;
            hosts = tunnels
                .iter()
                .filter(|tunnel| tunnel.has(client))
                .map(|t| t.host.as_str())
                .collect();
            Ok(!hosts.is_empty())
        })?;
        Ok(hosts)
    };
    let mut of_h1 = Vec::new();
    for client in client_v4(20) {
        let (host, _) = query_udp(
            lab.clients(),
            client,
            (addr::VIP4, 500).into(),
            10,
            PATIENCE,
        )?;
        let hosts = reached(client)?;
        ensure!(
            hosts == [host.as_str()],
            "{client}: {host} has UDP, {hosts:?} ESP"
        );
        of_h1.extend((host == "h1").then_some(client));
    }
    ensure!(!of_h1.is_empty() && of_h1.len() < 20, "{of_h1:?}");
    ensure!(lab.host(1).onemac(&["drain"])?.code == 0);
    lab.wait_settled()?;
    for client in of_h1 {
        let hosts = reached(client)?;
        ensure!(hosts.contains(&"h1"), "{client} has moved to {hosts:?}");
    }
    Ok(())
}

//! Tests active-active NAT. Each director translates for its own clients, and the real servers use
//! a single gateway address that all directors share.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{
    GATEWAY4, GATEWAY6, Host, Lab, PATIENCE, Plan, RealServer, Server, addr, client_v4, client_v6,
    connect_from, fetch_tcp, owned_slices, query_udp,
};

/// Example configuration with an IPv4 service named `web`.
const EXAMPLE: &str = include_str!("../../../../examples/all-active-nat.yaml");
const SERVERS: u8 = 2;
/// The first of four ports for servers that push data to their clients. One service uses two of the
/// ports. The other two belong to two services that forward to the same port, each on a different
/// server.
const PUSH_PORT: u16 = 5302;
/// MAC address of the shared gateway in a lab.
const GATEWAY_MAC: &str = "06:bf:c0:00:02:35";

/// Returns the config for a single-IP-version service whose real servers are behind the directors.
fn service(name: &str, port: u16, gateway: IpAddr, server: impl Fn(u8) -> String) -> String {
    // The push listeners would never accept health check connections, so check a different port.
    let (checked, ports) = match port {
        PUSH_PORT => (5300, format!("{PUSH_PORT}, {}", PUSH_PORT + 1)),
        _ => (port, port.to_string()),
    };
    let servers: String = (1..=SERVERS)
        .map(|n| format!("{{ address: \"{}\" }}, ", server(n)))
        .collect();
    format!(
        "  - {{ name: {name}, ports: [{ports}], protocols: [tcp, udp], backends: {{ method: nat, \
         gateway: {{ address: \"{gateway}\", interface: eth1 }}, check: {{ type: tcp, port: \
         {checked}, interval: 500ms, timeout: 500ms }}, servers: [{servers}] }} }}\n"
    )
}

fn wait_healthy(lab: &Lab, hosts: &[usize]) -> Result<()> {
    lab.wait_until("the servers to be healthy", PATIENCE, || {
        for host in hosts {
            let status = lab.host(*host).status()?;
            let services = status["services"].as_array().context("no services")?;
            let backends = services
                .iter()
                .filter_map(|service| service["backends"].as_array())
                .flatten();
            let ill: Vec<_> = backends
                .filter(|backend| backend["healthy"] != true)
                .collect();
            ensure!(ill.is_empty(), "h{host}: {ill:?}");
        }
        Ok(true)
    })
    .map(drop)
}

/// Waits until every director owns its share of the slices. A director regains its share with a
/// short delay if its servers were just unhealthy or it was not receiving client traffic.
fn wait_balanced(lab: &Lab) -> Result<()> {
    let share = u64::from(lab.config().slices) / lab.hosts().len() as u64;
    lab.wait_until("every director to have its share", PATIENCE, || {
        let owned = lab
            .hosts()
            .iter()
            .map(|host| owned_slices(&host.status()?))
            .collect::<Result<Vec<_>>>()?;
        ensure!(owned.iter().all(|owned| *owned >= share), "{owned:?}");
        Ok(true)
    })?;
    lab.wait_settled().map(drop)
}

/// Returns the number of connections to real servers that go through the given director.
fn connection_count(lab: &Lab, host: usize) -> Result<u64> {
    let status = lab.host(host).status()?;
    let services = status["services"].as_array().context("no services")?;
    let backends = services
        .iter()
        .filter_map(|service| service["backends"].as_array())
        .flatten();
    Ok(backends
        .filter_map(|backend| backend["connections"].as_u64())
        .sum())
}

#[test]
#[ignore = "needs root"]
fn active_active_nat_works_with_shared_gateway() -> Result<()> {
    let plan = shared_gateway_plan()?;
    let lab = Lab::build(&plan)?;
    lab.allow_ipv6_nat()?;
    let servers = (1..=SERVERS)
        .map(|n| RealServer::start_behind_directors(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    let echo =
        |server: &RealServer| Server::start(server.netns(), &server.name(), &[server.v4()], 5300);
    let _echoes = servers.iter().map(echo).collect::<Result<Vec<_>>>()?;
    let listen = |server: &RealServer, port| {
        server
            .netns()
            .within(|| Ok(TcpListener::bind((server.v4(), port))?))
    };
    let listen_at = |port| {
        servers
            .iter()
            .map(|server| listen(server, port))
            .collect::<Result<Vec<_>>>()
    };
    let listeners = (PUSH_PORT..PUSH_PORT + 3)
        .map(listen_at)
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_healthy(&lab, &[1, 2, 3])?;
    wait_balanced(&lab)?;

    let mut visitors = HttpClients::connect_from_addresses(lab.clients(), client_v4(60), 80)?;
    let mut visitors6 = HttpClients::connect_from_addresses(lab.clients(), client_v6(60), 8080)?;
    wait_until_all_directors_carry_connections(&lab)?;
    ensure_gateway_mac_is_unlearned(&lab)?;

    let vip = SocketAddr::new(addr::VIP4.into(), 5300);
    for client in client_v4(12) {
        query_udp(lab.clients(), client, vip, 100, PATIENCE)?;
        fetch_tcp(lab.clients(), client, vip, 200_000, PATIENCE)?;
    }

    // Check outbound requests made by the real servers themselves.
    let asked = client_v4(12);
    let _outside = Server::start(lab.clients(), "outside", &asked, 5301)?;
    ensure_servers_reach_out(&servers, &asked, vip)?;
    ensure_gateway_answers_ping_once(&servers)?;

    // A planned move leaves existing connections in place.
    let drained = lab.host(1).onemac(&["drain"])?;
    ensure!(drained.code == 0, "{drained:?}");
    lab.wait_settled()?;
    visitors.request()?;
    visitors6.request()?;
    ensure_servers_reach_out(&servers, &asked, vip)?;
    lab.host(1).onemac(&["resume"])?;
    lab.wait_settled()?;
    visitors.request()?;

    flush_rules_and_restart(&lab)?;
    visitors.request()?;
    ensure_servers_reach_out(&servers, &asked, vip)?;
    ensure_gateway_mac_is_unlearned(&lab)?;

    // A director fails. The others must map its connections to the same servers, whichever end
    // sends first.
    let come =
        |(port, listeners): (u16, &Vec<TcpListener>)| Readers::connect(&lab, port, listeners, 24);
    let mut readers = (PUSH_PORT..)
        .zip(listeners.iter().chain(listeners.last()))
        .map(come)
        .collect::<Result<Vec<_>>>()?;
    lab.host(2).power_off()?;
    lab.wait_settled()?;
    readers.iter_mut().try_for_each(Readers::read)?;
    visitors.request()?;
    visitors6.request()?;
    HttpClients::connect_from_addresses(lab.clients(), client_v4(30), 80)?;
    ensure_servers_reach_out(&servers, &asked, vip)?;

    kill_and_clean(&lab)?;
    Ok(())
}

fn shared_gateway_plan() -> Result<Plan> {
    let mut plan = Plan {
        gossip_network: true,
        ..Plan::hosts(3).lease("2s")
    };
    let v4 = |n: u8| format!("10.77.0.{}", 150 + n);
    let v6 = |n: u8| format!("2001:db8:77::2:{n}");
    let (_, web) = EXAMPLE.split_once("\nservices:\n").context("no services")?;
    plan.config.more = format!(
        "services:\n{web}{}{}{}",
        service("web6", 8080, GATEWAY6.into(), v6),
        service("echo", 5300, GATEWAY4.into(), v4),
        service("news", PUSH_PORT, GATEWAY4.into(), v4),
    );
    for (port, server) in [(PUSH_PORT + 2, 1), (PUSH_PORT + 3, 2)] {
        plan.config.more += &format!(
            "  - {{ name: news-{server}, ports: [{port}], backends: {{ method: nat, gateway: {{ \
             address: {GATEWAY4}, interface: eth1 }}, check: {{ type: tcp, port: 5300 }}, \
             servers: [{{ address: {}, port: {} }}] }} }}\n",
            v4(server),
            PUSH_PORT + 2
        );
    }
    Ok(plan)
}

fn wait_until_all_directors_carry_connections(lab: &Lab) -> Result<()> {
    lab.wait_until("all directors to carry connections", PATIENCE, || {
        let carried = (1..=3)
            .map(|host| connection_count(lab, host))
            .collect::<Result<Vec<_>>>()?;
        ensure!(
            carried.iter().all(|count| *count >= 15) && carried.iter().sum::<u64>() == 120,
            "{carried:?}"
        );
        Ok(true)
    })?;
    Ok(())
}

fn ensure_gateway_mac_is_unlearned(lab: &Lab) -> Result<()> {
    let learned = lab.switch().learned_port(GATEWAY_MAC)?;
    ensure!(
        learned.is_none(),
        "the switch has learned the gateway's MAC address: {learned:?}"
    );
    Ok(())
}

fn ensure_servers_reach_out(
    servers: &[RealServer],
    asked: &[IpAddr],
    vip: SocketAddr,
) -> Result<()> {
    for outside in asked {
        let outside = SocketAddr::new(*outside, 5301);
        fetch_tcp(
            servers[0].netns(),
            servers[0].v4(),
            outside,
            10_000,
            PATIENCE,
        )?;
        query_udp(servers[0].netns(), servers[0].v4(), outside, 100, PATIENCE)?;
    }
    // A real server can also connect to the service, and is then served by itself or by another
    // server.
    for server in servers {
        fetch_tcp(server.netns(), server.v4(), vip, 10_000, PATIENCE)?;
        query_udp(server.netns(), server.v4(), vip, 100, PATIENCE)?;
    }
    Ok(())
}

fn ensure_gateway_answers_ping_once(servers: &[RealServer]) -> Result<()> {
    for gateway in [GATEWAY4.to_string(), GATEWAY6.to_string()] {
        let pinged = servers[0]
            .netns()
            .run("ping", &["-c", "2", "-W", "5", &gateway])?;
        ensure!(
            pinged.contains(" 2 received") && !pinged.contains("DUP"),
            "{pinged}"
        );
    }
    Ok(())
}

/// Another program flushes the rules. The gateway interface must never be up without the rule
/// that masks its MAC address.
fn flush_rules_and_restart(lab: &Lab) -> Result<()> {
    lab.host(1).netns().run("nft", &["flush", "ruleset"])?;
    lab.wait_until("the rules to be back", PATIENCE, || {
        Ok(lab
            .host(1)
            .netns()
            .run("nft", &["list", "ruleset"])?
            .contains("gateway_mask"))
    })?;
    let restarted = lab.host(1).onemac(&["restart"])?;
    ensure!(restarted.code == 0, "{restarted:?}");
    lab.wait_settled()?;
    Ok(())
}

/// `clean` removes everything that a killed agent leaves behind.
fn kill_and_clean(lab: &Lab) -> Result<()> {
    lab.host(3).signal_agent(Signal::SIGKILL)?;
    lab.host(3).wait_agent_exit(PATIENCE)?;
    let cleaned = lab.host(3).onemac(&["clean"])?;
    ensure!(cleaned.code == 0, "{cleaned:?}");
    let left = lab.host(3).netns().run("ip", &["-br", "link"])?
        + &lab.host(3).netns().run("nft", &["list", "ruleset"])?;
    ensure!(!left.contains("onemac"), "left: {left}");
    Ok(())
}

/// The same servers reply first through the director's own address, then through the shared
/// gateway, and then through the director's address again.
#[test]
#[ignore = "needs root"]
fn reload_adds_and_removes_gateway() -> Result<()> {
    let mut plan = Plan {
        gossip_network: true,
        ..Plan::hosts(2).lease("2s")
    };
    let (_, web) = EXAMPLE.split_once("\nservices:\n").context("no services")?;
    let gateway = web
        .lines()
        .find(|line| line.contains("gateway:"))
        .context("no gateway")?;
    let mut with = plan.config.clone();
    with.more = format!("services:\n{web}");
    plan.config.more = with.more.replace(gateway, "      snat: true");
    let lab = Lab::build(&plan)?;
    let _servers = (1..=SERVERS)
        .map(|n| RealServer::start_behind_directors(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_healthy(&lab, &[1, 2])?;
    HttpClients::connect_from_addresses(lab.clients(), client_v4(20), 80)?;
    for (config, has_gateway) in [(&with, true), (&plan.config, false)] {
        lab.hosts()
            .iter()
            .try_for_each(|host| host.write_config(config))?;
        for host in lab.hosts() {
            let reloaded = host.onemac(&["reload"])?;
            ensure!(reloaded.code == 0, "{reloaded:?}");
        }
        lab.wait_until("the gateway to come or go", PATIENCE, || {
            let links = |host: &Host| host.netns().run("ip", &["-br", "link"]);
            let found = lab.hosts().iter().map(links).collect::<Result<Vec<_>>>()?;
            ensure!(
                found
                    .iter()
                    .all(|links| links.contains("onemac1") == has_gateway),
                "{found:?}"
            );
            Ok(true)
        })?;
        lab.wait_settled()?;
        let served = || {
            lab.wait_until("clients to be served", PATIENCE, || {
                HttpClients::connect_from_addresses(lab.clients(), client_v4(20), 80).map(|_| true)
            })
        };
        served()?;
        if has_gateway {
            // A host that cannot reach its real servers hands its clients over to the other host.
            let owned = || {
                lab.host(1)
                    .status()
                    .and_then(|status| owned_slices(&status))
            };
            lab.host(1).netns().ip("link set eth1 down")?;
            lab.wait_until("the host to give its slices up", PATIENCE, || {
                Ok(owned()? == 0)
            })?;
            served()?;
            lab.host(1).netns().ip("link set eth1 up")?;
            lab.wait_until("the host to be back", PATIENCE, || Ok(owned()? > 0))?;
            lab.wait_settled()?;
            served()?;
        }
    }
    Ok(())
}

/// Both ends of connections on which clients wait for the server to push data.
struct Readers(Vec<(TcpStream, TcpStream)>);

impl Readers {
    fn connect(lab: &Lab, port: u16, listeners: &[TcpListener], count: u16) -> Result<Self> {
        let vip = SocketAddr::new(addr::VIP4.into(), port);
        let connect = |client| connect_from(client, vip, PATIENCE);
        let mut clients: Vec<TcpStream> = lab
            .clients()
            .within(|| client_v4(count).into_iter().map(connect).collect())?;
        let mut ends = Vec::new();
        // A server accepts a connection shortly after the client sees it as established.
        lab.wait_until("all clients to be connected to a server", PATIENCE, || {
            for listener in listeners {
                listener.set_nonblocking(true)?;
                while let Ok((server, from)) = listener.accept() {
                    let client = clients
                        .iter()
                        .position(|client| client.local_addr().ok() == Some(from));
                    let client = client.with_context(|| format!("{from} is no client"))?;
                    ends.push((clients.swap_remove(client), server));
                }
            }
            ensure!(clients.is_empty(), "{} are not", clients.len());
            Ok(true)
        })?;
        Ok(Self(ends))
    }

    fn read(&mut self) -> Result<()> {
        for (_, server) in &mut self.0 {
            server.write_all(b"news")?;
        }
        for (client, _) in &mut self.0 {
            client.set_read_timeout(Some(PATIENCE))?;
            client
                .read_exact(&mut [0; 4])
                .with_context(|| format!("{:?} hears nothing", client.local_addr()))?;
        }
        Ok(())
    }
}

//! Tests director mode with nftables. The hosts forward client requests to real servers running
//! Debian's nginx.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::servers::web::{HttpClients, Identity, WebServer};
use onemac_test_env::{
    Lab, PATIENCE, Plan, RealServer, Server, addr, client_v4, client_v6, fetch_tcp,
    known_event_kind, query_udp,
};
use serde_json::Value;

/// Builds two directors with `servers` real servers behind them. `backends` holds the config keys
/// that precede the server list.
fn lab(
    servers: u8,
    backends: &str,
    server: impl Fn(&RealServer) -> String,
) -> Result<(Lab, Vec<RealServer>)> {
    let mut plan = Plan::hosts(2).lease("2s");
    let check = match backends.contains("check:") {
        true => "",
        false => "      check: { type: http, interval: 500ms, timeout: 500ms, fall: 3 }\n",
    };
    let more = |servers: &str| {
        format!(
            "services:\n  - name: web\n    ports: [80]\n    backends:\n      engine: nft\n{backends}{check}\
             \x20     servers:\n{servers}"
        )
    };
    plan.config.more = more("        - { address: local }\n");
    let lab = Lab::build(&plan)?;
    let started: Vec<RealServer> = (1..=servers)
        .map(|n| RealServer::start(&lab, n))
        .collect::<Result<_>>()?;
    let mut config = plan.config.clone();
    config.more = more(&started.iter().map(server).collect::<String>());
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))?;
    Ok((lab, started))
}

fn backends(lab: &Lab, host: usize) -> Result<Vec<Value>> {
    let status = lab.host(host).status()?;
    let services = status["services"].as_array().context("no services")?;
    let web = services
        .iter()
        .find(|service| service["name"] == "web")
        .context("no service web")?;
    Ok(web["backends"].as_array().context("no backends")?.clone())
}

/// Sums a value over all servers of both hosts.
fn sum_over_backends(lab: &Lab, value: impl Fn(&Value) -> Option<u64>) -> Result<u64> {
    let of = |host| Ok::<u64, anyhow::Error>(backends(lab, host)?.iter().filter_map(&value).sum());
    Ok(of(1)? + of(2)?)
}

/// Waits until each of the given hosts reports `healthy` servers as healthy.
fn wait_healthy(lab: &Lab, hosts: &[usize], healthy: usize) -> Result<()> {
    lab.wait_until(&format!("{healthy} healthy servers"), PATIENCE, || {
        for host in hosts {
            let backends = backends(lab, *host)?;
            let found = backends
                .iter()
                .filter(|backend| backend["healthy"] == true)
                .count();
            ensure!(found == healthy, "h{host} sees {backends:?}");
        }
        Ok(true)
    })
    .map(drop)
}

/// Opens new connections and returns how many each server handles.
fn connections_per_server(lab: &Lab, of_each: u16) -> Result<BTreeMap<String, usize>> {
    let visitors = HttpClients::connect(lab.clients(), of_each)?;
    Ok(["s1", "s2", "s3", "s4", "h1", "h2"]
        .iter()
        .map(|name| ((*name).to_owned(), visitors.connections_to(name)))
        .filter(|(_, count)| *count > 0)
        .collect())
}

/// Waits until exactly the given servers handle new connections. Polling is needed because a
/// director learns of a change before its kernel is updated.
fn wait_served_by(lab: &Lab, servers: &[&str]) -> Result<()> {
    lab.wait_until(
        &format!("new clients to come to {servers:?} alone"),
        PATIENCE,
        || {
            let served = connections_per_server(lab, 30)?;
            ensure!(names(&served) == servers, "{served:?} answer");
            Ok(true)
        },
    )
    .map(drop)
}

fn names(served: &BTreeMap<String, usize>) -> Vec<&str> {
    served.keys().map(String::as_str).collect()
}

#[test]
#[ignore = "needs root"]
fn direct_keeps_every_connection_when_a_director_dies() -> Result<()> {
    let (lab, mut servers) = lab(
        4,
        "      method: direct\n      sorry: { address: 192.0.2.154 }\n",
        |server| {
            let (v4, v6) = (server.v4(), server.v6());
            // The fourth is the sorry server.
            match server.name().as_str() {
                "s4" => String::new(),
                _ => format!("        - {{ address: {v4} }}\n        - {{ address: \"{v6}\" }}\n"),
            }
        },
    )?;
    servers.iter().try_for_each(RealServer::assign_vips)?;
    lab.start_agents()?;
    lab.wait_passing("web")?;
    wait_healthy(&lab, &[1, 2], 6)?;

    let mut visitors = HttpClients::connect(lab.clients(), 60)?;
    for server in ["s1", "s2", "s3"] {
        ensure!(
            visitors.connections_to(server) >= 15,
            "{server} has {} of 120 visitors",
            visitors.connections_to(server)
        );
    }
    ensure_traffic_is_counted(&lab)?;
    let seen = lab.switch().fdb()?;
    ensure!(
        !seen.iter().any(|entry| entry.mac == addr::CLUSTER_MAC),
        "the switch has learned the cluster MAC: {seen:?}"
    );

    ensure_servers_serve_themselves(&servers)?;
    remove_and_restore_vip(&lab, &servers)?;
    drain_and_resume_server(&lab, &servers, &mut visitors)?;
    remove_and_add_server_by_reload(&lab, &servers, &mut visitors)?;
    restart_director(&lab)?;

    // A director dies, and its clients' connections continue through the other one.
    visitors.request()?;
    lab.host(1).power_off()?;
    visitors.request()?;
    lab.wait_settled()?;
    visitors.request()?;

    fail_over_to_sorry_server(&lab, &mut servers)?;
    Ok(())
}

fn ensure_traffic_is_counted(lab: &Lab) -> Result<()> {
    lab.wait_until("what the servers got to be counted", PATIENCE, || {
        let all = sum_over_backends(lab, |backend| backend["traffic"]["connections"].as_u64())?;
        let packets = sum_over_backends(lab, |backend| backend["traffic"]["packets_in"].as_u64())?;
        let bytes = sum_over_backends(lab, |backend| backend["traffic"]["bytes_in"].as_u64())?;
        // Each client has sent at least three packets: the SYN, the request and an ACK.
        ensure!(
            all >= 120 && packets >= 360 && bytes > 40 * packets,
            "{all}, {packets}, {bytes}"
        );
        Ok(true)
    })?;
    let metrics = lab.host(1).onemac(&["metrics"])?.stdout;
    ensure!(
        metrics.contains(
            "onemac_forwarded_bytes_total{cluster=\"lab\",service=\"web\",direction=\"in\"}"
        ),
        "{metrics}"
    );
    Ok(())
}

/// A real server that connects to the service is served by itself.
fn ensure_servers_serve_themselves(servers: &[RealServer]) -> Result<()> {
    let vip = SocketAddr::new(addr::VIP4.into(), 80);
    for server in servers {
        let answered = server.netns().run(
            "curl",
            &["-sS", "--max-time", "5", &format!("http://{vip}/")],
        )?;
        ensure!(
            answered == server.name(),
            "{} asks, and {answered} answers",
            server.name()
        );
    }
    Ok(())
}

/// A server that lacks the VIP could not reply to its clients.
fn remove_and_restore_vip(lab: &Lab, servers: &[RealServer]) -> Result<()> {
    let held = format!("addr del {}/32 dev lo", addr::VIP4);
    servers[2].netns().ip(&held)?;
    wait_healthy(lab, &[1, 2], 5)?;
    let why = backends(lab, 1)?
        .iter()
        .filter_map(|b| b["why"].as_str().map(str::to_owned))
        .collect::<String>();
    ensure!(why.contains("connections to the VIP"), "{why}");
    servers[2].netns().ip(&held.replace("del", "add"))?;
    wait_healthy(lab, &[1, 2], 6)?;
    Ok(())
}

/// A drained server keeps its existing connections, and neither director sends it new ones.
fn drain_and_resume_server(
    lab: &Lab,
    servers: &[RealServer],
    visitors: &mut HttpClients,
) -> Result<()> {
    for address in [servers[0].v4(), servers[0].v6()] {
        let drained = lab
            .host(2)
            .onemac(&["backend", "drain", &address.to_string()])?;
        ensure!(drained.code == 0, "{drained:?}");
    }
    let refused = lab
        .host(1)
        .onemac(&["backend", "add", &addr::VIP4.to_string()])?;
    ensure!(
        refused.code == 2 && refused.stderr.contains("is a VIP"),
        "{refused:?}"
    );
    lab.wait_until("both directors to know it", PATIENCE, || {
        let drained = |host| {
            Ok::<_, anyhow::Error>(
                backends(lab, host)?
                    .iter()
                    .filter(|b| b["weight"] == 0)
                    .count(),
            )
        };
        Ok(drained(1)? == 2 && drained(2)? == 2)
    })?;
    visitors.request()?;
    wait_served_by(lab, &["s2", "s3"])?;
    for address in [servers[0].v4(), servers[0].v6()] {
        lab.host(1)
            .onemac(&["backend", "weight", &address.to_string(), "1"])?;
    }
    lab.wait_until("the server to be back", PATIENCE, || {
        Ok(connections_per_server(lab, 30)?.contains_key("s1"))
    })?;
    Ok(())
}

/// The same applies to a server that is removed by a reload. A second reload adds it back.
fn remove_and_add_server_by_reload(
    lab: &Lab,
    servers: &[RealServer],
    visitors: &mut HttpClients,
) -> Result<()> {
    let whole: Vec<String> = lab
        .hosts()
        .iter()
        .map(|host| Ok(std::fs::read_to_string(host.config_path())?))
        .collect::<Result<_>>()?;
    let gone = [servers[2].v4().to_string(), servers[2].v6().to_string()];
    let without = |text: &String| -> String {
        let kept = text
            .lines()
            .filter(|line| !gone.iter().any(|address| line.contains(address)));
        kept.flat_map(|line| [line, "\n"]).collect()
    };
    for (texts, serving) in [
        (whole.iter().map(without).collect(), &["s1", "s2"][..]),
        (whole.clone(), &["s1", "s2", "s3"]),
    ] {
        let texts: Vec<String> = texts;
        for (host, text) in lab.hosts().iter().zip(&texts) {
            std::fs::write(host.config_path(), text)?;
            let reloaded = host.onemac(&["reload"])?;
            ensure!(reloaded.code == 0, "{reloaded:?}");
        }
        wait_served_by(lab, serving)?;
        visitors.request()?;
    }
    Ok(())
}

/// A restarted agent keeps the server health state from the previous process.
fn restart_director(lab: &Lab) -> Result<()> {
    let ill = |host: usize| {
        lab.host(host)
            .agent_log(10_000)
            .matches("web is unhealthy on this host")
            .count()
    };
    let before = ill(2);
    let restarted = lab.host(2).onemac(&["restart"])?;
    ensure!(restarted.code == 0, "{restarted:?}");
    wait_healthy(lab, &[1, 2], 6)?;
    ensure!(
        ill(2) == before,
        "h2 gave its clients up when it restarted: {}",
        lab.host(2).agent_log(30)
    );
    Ok(())
}

/// Unhealthy servers get no clients. When all are unhealthy, the sorry server takes over.
fn fail_over_to_sorry_server(lab: &Lab, servers: &mut [RealServer]) -> Result<()> {
    servers[1].stop_web()?;
    wait_healthy(lab, &[2], 4)?;
    wait_served_by(lab, &["s1", "s3"])?;
    servers[0].stop_web()?;
    servers[2].stop_web()?;
    lab.wait_until("the sorry server", PATIENCE, || {
        let served = vip4_served(lab)?;
        ensure!(served == "s4", "{served} answers");
        Ok(true)
    })?;
    servers[1].start_web()?;
    lab.wait_until("a server that is well again", PATIENCE, || {
        Ok(vip4_served(lab)? == "s2")
    })?;
    let refused = lab
        .host(2)
        .onemac(&["backend", "drain", &servers[1].v4().to_string()])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("last healthy server of web"),
        "{refused:?}"
    );
    Ok(())
}

/// Some clients are served by the director itself. Those connections stay on that host.
#[test]
#[ignore = "needs root"]
fn direct_keeps_every_connection_when_slices_move() -> Result<()> {
    let (lab, servers) = lab(2, "      method: direct\n", |server| {
        let here = if server.name() == "s1" {
            "        - { address: local }\n"
        } else {
            ""
        };
        format!(
            "{here}        - {{ address: {} }}\n        - {{ address: \"{}\" }}\n",
            server.v4(),
            server.v6()
        )
    })?;
    servers.iter().try_for_each(RealServer::assign_vips)?;
    let made = rcgen::generate_simple_self_signed(["www.example.org".into()])?;
    let identity = Identity {
        certificate: made.cert.pem(),
        key: made.signing_key.serialize_pem(),
    };
    let _web = lab
        .hosts()
        .iter()
        .map(|host| WebServer::start(host, &identity))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_passing("web")?;
    wait_healthy(&lab, &[1, 2], 5)?;
    wait_served_by(&lab, &["h1", "h2", "s1", "s2"])?;

    let mut visitors = HttpClients::connect(lab.clients(), 90)?;
    for server in ["h1", "h2", "s1", "s2"] {
        ensure!(
            visitors.connections_to(server) >= 5,
            "{server} has {} of 180 visitors",
            visitors.connections_to(server)
        );
    }
    for host in [1, 2, 1] {
        let drained = lab.host(host).onemac(&["drain"])?;
        ensure!(drained.code == 0, "{drained:?}");
        let others = ["h2", "h1"][host - 1];
        wait_served_by(&lab, &[others, "s1", "s2"])?;
        visitors.request()?;
        let resumed = lab.host(host).onemac(&["resume"])?;
        ensure!(resumed.code == 0, "{resumed:?}");
        wait_served_by(&lab, &["h1", "h2", "s1", "s2"])?;
        visitors.request()?;
    }
    Ok(())
}

/// Returns the name of the server that handles a request from one IPv4 client.
fn vip4_served(lab: &Lab) -> Result<String> {
    let url = format!("http://{}/", addr::VIP4);
    lab.clients().run(
        "curl",
        &["-sS", "--max-time", "5", "--interface", "198.18.0.1", &url],
    )
}

#[test]
#[ignore = "needs root"]
fn nat_translates_ports_and_cleans_up() -> Result<()> {
    let (lab, servers) = lab(
        2,
        "      method: nat\n      scheduler: wrr\n      snat: true\n",
        |server| {
            let (v4, v6) = (server.v4(), server.v6());
            format!(
                "        - {{ address: {v4}, port: 8080 }}\n        - {{ address: \"{v6}\", port: \
                 8080, weight: 3 }}\n"
            )
        },
    )?;
    let forwarding = "/proc/sys/net/ipv4/conf/eth0/forwarding";
    let read = || {
        lab.host(1)
            .netns()
            .run("cat", &[forwarding])
            .map(|text| text.trim().to_owned())
    };
    let before = read()?;
    lab.allow_ipv6_nat()?;
    lab.start_agents()?;
    lab.wait_passing("web")?;
    wait_healthy(&lab, &[1, 2], 4)?;
    let events = lab.host(1).onemac(&["events", "--json"])?.stdout;
    ensure!(
        events.contains("started") && !events.contains(known_event_kind("service_ill")),
        "a start is no failure: {events}"
    );
    let mut visitors = HttpClients::connect(lab.clients(), 40)?;
    for server in ["s1", "s2"] {
        ensure!(
            visitors.connections_to(server) >= 15,
            "{server} has {} of 80 visitors",
            visitors.connections_to(server)
        );
    }
    lab.wait_until("the connections to be counted", PATIENCE, || {
        let living = sum_over_backends(&lab, |backend| backend["connections"].as_u64())?;
        let all = sum_over_backends(&lab, |backend| backend["traffic"]["connections"].as_u64())?;
        ensure!(
            living == 80 && all >= 80,
            "{living} living connections of {all}"
        );
        Ok(true)
    })?;
    // A real server can also be a client, and any server may handle its request.
    for server in &servers {
        for vip in [addr::VIP4.to_string(), format!("[{}]", addr::VIP6)] {
            server.netns().run(
                "curl",
                &["-sSf", "--max-time", "5", &format!("http://{vip}/")],
            )?;
        }
    }
    // A planned move does not break any connections.
    let drained = lab.host(1).onemac(&["drain"])?;
    ensure!(drained.code == 0, "{drained:?}");
    lab.wait_settled()?;
    visitors.request()?;
    lab.host(1).signal_agent(Signal::SIGKILL)?;
    lab.host(1).wait_agent_exit(PATIENCE)?;
    let cleaned = lab.host(1).onemac(&["clean"])?;
    ensure!(cleaned.code == 0, "{cleaned:?}");
    ensure!(read()? == before, "forwarding is still on");
    let rules = lab.host(1).netns().run("nft", &["list", "ruleset"])?;
    ensure!(!rules.contains("onemac"), "rules are left: {rules}");
    Ok(())
}

/// The directors also act as real servers on a different port, configured both by their own
/// addresses and as `local`.
#[test]
#[ignore = "needs root"]
fn directors_can_be_real_servers() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("2s");
    let service = |port: u16, servers: &str| {
        format!(
            "  - {{ name: to-{port}, ports: [{port}], protocols: [udp, tcp], backends: {{ engine: \
             nft, method: nat, snat: true, scheduler: wrr, check: {{ type: tcp, interval: 500ms, \
             timeout: 500ms }}, servers: [{servers}] }} }}\n"
        )
    };
    let each_other = "{ address: 192.0.2.11, port: 5300 }, { address: 192.0.2.12, port: 5300 }";
    let (named, local) = (
        service(5301, each_other),
        service(5302, "{ address: local, port: 5300 }"),
    );
    plan.config.more = format!("services:\n{named}{local}");
    let lab = Lab::build(&plan)?;
    let _servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(5300))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    for port in [5301, 5302] {
        let vip = SocketAddr::new(addr::VIP4.into(), port);
        let mut served = BTreeMap::<String, usize>::new();
        for client in client_v4(30) {
            lab.wait_until("an answer", PATIENCE, || {
                query_udp(lab.clients(), client, vip, 100, Duration::from_secs(2)).map(|_| true)
            })?;
            let who = fetch_tcp(lab.clients(), client, vip, 10_000, PATIENCE)?;
            *served.entry(who).or_default() += 1;
        }
        ensure!(names(&served) == ["h1", "h2"], "port {port}: {served:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn weight_follows_server_load_feedback() -> Result<()> {
    let (lab, servers) = lab(
        2,
        "      method: nat\n      scheduler: wrr\n      snat: true\n      check: { type: http, path: /load, \
         feedback: true, interval: 500ms, timeout: 500ms }\n",
        |server| {
            let (v4, v6) = (server.v4(), server.v6());
            format!(
                "        - {{ address: {v4}, weight: 100 }}\n        - {{ address: \"{v6}\", \
                 weight: 100 }}\n"
            )
        },
    )?;
    servers
        .iter()
        .try_for_each(|server| server.set_load("100"))?;
    lab.allow_ipv6_nat()?;
    lab.start_agents()?;
    lab.wait_passing("web")?;
    wait_healthy(&lab, &[1, 2], 4)?;
    let mut visitors = HttpClients::connect(lab.clients(), 60)?;
    ensure!(
        visitors.connections_to("s2") >= 30,
        "s2 has {} of 120 visitors",
        visitors.connections_to("s2")
    );

    // With a fifth of its weight, the server gets a sixth of the new clients.
    servers[1].set_load("20% idle\n")?;
    lab.wait_until("s2 to get a sixth", PATIENCE, || {
        let found = connections_per_server(&lab, 100)?;
        ensure!(
            found
                .get("s2")
                .is_some_and(|count| (10..60).contains(count)),
            "{found:?}"
        );
        Ok(true)
    })?;
    // The distribution may already look right before both directors have learned the new weight.
    lab.wait_until("the list to say so", PATIENCE, || {
        let told = lab.host(1).onemac(&["backend", "list"])?.stdout;
        ensure!(told.contains("100 (20 %)"), "{told}");
        Ok(true)
    })?;
    servers[1].set_load("0")?;
    wait_served_by(&lab, &["s1"])?;
    visitors.request()?;
    // If every server reports a weight of zero, all of them still get clients.
    servers[0].set_load("0")?;
    wait_served_by(&lab, &["s1", "s2"])?;
    servers[0].set_load("fine")?;
    wait_healthy(&lab, &[1, 2], 2)?;
    let ill = backends(&lab, 1)?;
    ensure!(
        ill.iter().any(|b| b["why"]
            .as_str()
            .is_some_and(|why| why.contains("percentage"))),
        "{ill:?}"
    );
    Ok(())
}

/// A real server's replies cross a low-MTU link behind the router, which sends its ICMP errors to
/// the VIP.
#[test]
#[ignore = "needs root"]
fn udp_and_large_responses_cross_low_mtu_link() -> Result<()> {
    let plan = low_mtu_plan();
    let lab = Lab::build(&plan)?;
    lab.allow_ipv6_nat()?;
    let (mut machines, mut servers) = (Vec::new(), Vec::new());
    for number in 1..=2 {
        let machine = RealServer::start(&lab, number)?;
        machine.assign_vips()?;
        let everywhere = [
            addr::VIP4.into(),
            addr::VIP6.into(),
            machine.v4(),
            machine.v6(),
        ];
        servers.push(Some(Server::start(
            machine.netns(),
            &machine.name(),
            &everywhere,
            5300,
        )?));
        servers.push(Some(Server::start(
            machine.netns(),
            &machine.name(),
            &everywhere[2..],
            5301,
        )?));
        machines.push(machine);
    }
    lab.start_agents()?;
    lab.wait_settled()?;
    for (port, method) in [(5300, "direct"), (5301, "nat")] {
        ensure_both_servers_answer(&lab, port, method)?;
    }
    ensure_udp_client_leaves_failed_server(&lab, &mut servers)?;
    Ok(())
}

fn low_mtu_plan() -> Plan {
    let mut plan = Plan {
        narrow_mtu: Some(1300),
        ..Plan::hosts(2).lease("2s")
    };
    let service = |name: &str, port: u16, method: &str| {
        let servers: String = (1..=2)
            .map(|n| {
                format!(
                    "{{ address: 192.0.2.{} }}, {{ address: \"2001:db8:0:1::2:{n}\" }}, ",
                    150 + n
                )
            })
            .collect();
        format!(
            "  - {{ name: {name}, ports: [{port}], protocols: [udp, tcp], backends: {{ engine: \
             nft, {method}, check: {{ type: tcp, interval: 500ms, timeout: 500ms }}, servers: \
             [{servers}] }} }}\n"
        )
    };
    let (direct, nat) = (
        service("direct", 5300, "method: direct"),
        service("nat", 5301, "method: nat, snat: true"),
    );
    plan.config.more = format!("services:\n{direct}{nat}");
    plan
}

fn ensure_both_servers_answer(lab: &Lab, port: u16, method: &str) -> Result<()> {
    let mut served = BTreeMap::<String, usize>::new();
    for client in client_v4(12).into_iter().chain(client_v6(12)) {
        let vip: IpAddr = if client.is_ipv4() {
            addr::VIP4.into()
        } else {
            addr::VIP6.into()
        };
        let at = SocketAddr::new(vip, port);
        let mut answer = None;
        lab.wait_until("an answer", PATIENCE, || {
            answer = Some(query_udp(
                lab.clients(),
                client,
                at,
                100,
                Duration::from_secs(2),
            )?);
            Ok(true)
        })?;
        let (who, length) = answer.context("no answer")?;
        ensure!(length == 100, "{method}: {length} of 100 bytes came");
        *served.entry(who).or_default() += 1;
    }
    ensure!(names(&served) == ["s1", "s2"], "{method}: {served:?}");
    for client in [client_v4(1)[0], client_v6(1)[0]] {
        let vip: IpAddr = if client.is_ipv4() {
            addr::VIP4.into()
        } else {
            addr::VIP6.into()
        };
        let fetched = fetch_tcp(
            lab.clients(),
            client,
            SocketAddr::new(vip, port),
            200_000,
            PATIENCE,
        );
        fetched.with_context(|| format!("{method}: a large answer to {client}"))?;
    }
    Ok(())
}

/// A client that keeps using the same source port is moved off a server that is down.
fn ensure_udp_client_leaves_failed_server(lab: &Lab, servers: &mut [Option<Server>]) -> Result<()> {
    let client = client_v4(1)[0];
    for port in [5300, 5301] {
        let socket = lab.clients().within(|| Ok(UdpSocket::bind((client, 0))?))?;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        let answered = || -> Result<String> {
            socket.send_to(b"q", (addr::VIP4, port))?;
            let mut buffer = [0; 64];
            let (length, _) = socket.recv_from(&mut buffer)?;
            Ok(String::from_utf8_lossy(&buffer[..length])
                .split(' ')
                .next()
                .unwrap_or_default()
                .to_owned())
        };
        let mut first = String::new();
        lab.wait_until("an answer", PATIENCE, || {
            first = answered()?;
            Ok(true)
        })?;
        // Each machine has two entries in `servers`, one per port.
        let gone = (if first == "s1" { 0 } else { 2 }) + usize::from(port == 5301);
        servers[gone] = None;
        lab.wait_until("the other server", PATIENCE, || Ok(answered()? != first))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rejects_invalid_backends_before_setup() -> Result<()> {
    let plan = Plan::hosts(1);
    let lab = Lab::build(&plan)?;
    let refused = |backends: &str, why: &str| -> Result<()> {
        let mut config = plan.config.clone();
        config.more =
            format!("services:\n  - {{ name: web, ports: [80], backends: {{ {backends} }} }}\n");
        lab.host(1).write_config(&config)?;
        let file = lab.host(1).config_path().display().to_string();
        let ended = lab
            .host(1)
            .onemac(&["run", "--config", &file, "--host", "h1"])?;
        // A missing route is a runtime failure rather than a config error, because the route may
        // appear later.
        let code = if why == "behind a router" { 1 } else { 2 };
        ensure!(
            ended.code == code && ended.stderr.contains(why),
            "{backends}: {ended:?}"
        );
        let links = lab.host(1).netns().run("ip", &["-br", "link"])?;
        ensure!(!links.contains("onemac0"), "{backends}: {links}");
        Ok(())
    };
    let servers = |address: &str| format!("servers: [{{ address: {address} }}]");
    refused(
        &format!("method: direct, engine: nft, {}", servers("198.51.100.1")),
        "behind a router",
    )?;
    refused(
        &format!("method: tunnel, engine: nft, {}", servers("192.0.2.151")),
        "tunnel",
    )?;
    refused(
        &format!(
            "method: nat, engine: nft, scheduler: wlc, {}",
            servers("192.0.2.151")
        ),
        "counts connections",
    )?;
    refused(
        "method: direct, servers: [{ address: 192.0.2.151, port: 81 }]",
        "port",
    )?;
    let host: SocketAddr = format!("{}:1", lab.host(1).v4()).parse()?;
    let own: IpAddr = host.ip();
    refused(
        &format!(
            "method: direct, engine: ipvs, {}",
            servers(&own.to_string())
        ),
        "address: local",
    )
}

#[test]
#[ignore = "needs root"]
fn preflight_checks_warn_about_unserved_clients() -> Result<()> {
    let mut plan = Plan::hosts(1);
    plan.config.more = "services:\n  - { name: web, ports: [80], backends: { method: direct, \
                        scheduler: wlc, servers: [{ address: 192.0.2.151 }] } }\n"
        .into();
    let lab = Lab::build(&plan)?;
    let file = lab.host(1).config_path().display().to_string();
    let checked = Command::new(lab.host(1).binary_path()?)
        .args(["check", &file])
        .output()?;
    let notes = String::from_utf8_lossy(&checked.stderr);
    ensure!(
        notes.contains(&format!("clients of {} will get no reply", addr::VIP6)),
        "{notes}"
    );
    let examined = lab.host(1).onemac(&["doctor", &file, "--host", "h1"])?;
    let misses_ipvs =
        examined.code == 1 && examined.stdout.contains("the kernel does not support IPVS");
    ensure!(
        misses_ipvs != std::fs::exists("/proc/net/ip_vs")?,
        "{examined:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn same_port_can_have_different_servers_per_vip() -> Result<()> {
    let third = Ipv4Addr::new(192, 0, 2, 99);
    let mut plan = Plan::hosts(2).lease("2s");
    plan.config.vips.push(third.into());
    let service = |name: &str, vip: Ipv4Addr, method: &str, server: u8| {
        format!(
            "  - {{ name: {name}, ports: [80], vips: [{vip}], backends: {{ engine: nft, {method}, \
             check: {{ type: http, interval: 500ms, timeout: 500ms }}, servers: [{{ address: \
             192.0.2.{server} }}] }} }}\n"
        )
    };
    let (direct, nat) = (
        service("one", addr::VIP4, "method: direct", 151),
        service("two", third, "method: nat, snat: true", 152),
    );
    plan.config.more = format!("services:\n{direct}{nat}");
    let lab = Lab::build(&plan)?;
    let servers = (1..=2)
        .map(|n| RealServer::start(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    servers[0].assign_vips()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    for (vip, server) in [(addr::VIP4, "s1"), (third, "s2")] {
        for client in client_v4(12) {
            let (client, url) = (client.to_string(), format!("http://{vip}/"));
            lab.wait_until("an answer", PATIENCE, || {
                let curl = ["-sS", "--max-time", "5", "--interface", &client, &url];
                let served = lab.clients().run("curl", &curl)?;
                ensure!(
                    served == server,
                    "{client} at {vip} is answered by {served}"
                );
                Ok(true)
            })?;
        }
    }
    Ok(())
}

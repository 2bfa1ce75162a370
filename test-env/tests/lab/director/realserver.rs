//! Tests `onemac realserver` on machines without an agent. The tests simulate a director by sending
//! frames to the server's MAC address or by translating the destination address.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::network::frames::{self, Injector, mac};
use onemac_test_env::{
    Capture, CommandOutput, Host, Lab, PATIENCE, Plan, addr, client_v4, client_v6, fetch_tcp,
    known_phrase, query_udp,
};

const SHORT: Duration = Duration::from_millis(500);
const PORT: u16 = 8053;

/// Builds a lab whose first host is a real server of the service `web`.
fn lab(backends: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(1);
    plan.config.more = format!(
        "services:\n  - name: web\n    ports: [{PORT}]\n    protocols: [tcp, udp]\n    backends: {{ {backends} }}\n"
    );
    build(&plan)
}

/// Builds a lab whose configuration lists other machines as the directors.
fn build(plan: &Plan) -> Result<Lab> {
    let lab = Lab::build(plan)?;
    let mut config = lab.config().clone();
    for (number, director) in (201..).zip(&mut config.hosts) {
        (director.address, director.interface) = ([192, 0, 2, number].into(), "clients0".into());
    }
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))?;
    Ok(lab)
}

fn realserver(host: &Host, action: &str) -> Result<CommandOutput> {
    let file = host.config_path().display().to_string();
    host.onemac(&["realserver", action, &file, "--service", "web"])
}

fn run_action(host: &Host, action: &str) -> Result<String> {
    let ended = realserver(host, action)?;
    ensure!(ended.code == 0, "{action}: {}", ended.stderr);
    Ok(ended.stdout)
}

/// Returns all state that the command could change.
fn state(host: &Host) -> Result<String> {
    let netns = host.netns();
    let mut all = netns.run("ip", &["-o", "address"])? + &netns.run("ip", &["rule"])?;
    all += &netns.run("ip", &["route", "show", "table", "all"])?;
    all += &netns.run(
        "sysctl",
        &[
            "net.ipv4.conf.all.arp_ignore",
            "net.ipv4.conf.all.arp_announce",
        ],
    )?;
    Ok(all)
}

fn ensure_state(host: &Host, before: &str) -> Result<()> {
    let after = state(host)?;
    ensure!(after == before, "before:\n{before}\nafter:\n{after}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn direct_serves_clients_without_advertising_vip() -> Result<()> {
    let lab = lab("method: direct, servers: [{ address: 192.0.2.11 }]")?;
    let host = lab.host(1);
    let before = state(host)?;
    let _server = host.start_server(PORT)?;
    // Static neighbour entries make the router send frames as a director would.
    let (vip4, vip6) = (addr::VIP4, addr::VIP6);
    let to = host.mac();
    lab.router().ip(&format!(
        "neigh replace {vip4} lladdr {to} dev eth0 nud permanent\n\
         neigh replace {vip6} lladdr {to} dev eth0 nud permanent"
    ))?;
    let ask = |client: IpAddr, patience| {
        let vip: IpAddr = if client.is_ipv4() {
            vip4.into()
        } else {
            vip6.into()
        };
        query_udp(lab.clients(), client, (vip, PORT).into(), 100, patience)
    };
    let clients = [client_v4(1)[0], client_v6(1)[0]];
    ensure!(
        clients.iter().all(|client| ask(*client, SHORT).is_err()),
        "answered before anything was done"
    );

    let plan = run_action(host, "plan")?;
    ensure!(state(host)? == before, "plan changed something");
    let applied = run_action(host, "apply")?;
    for command in plan.lines().filter(|line| line.starts_with("ip ")) {
        ensure!(
            applied.lines().any(|line| line == command),
            "{command} is planned and not done:\n{applied}"
        );
    }
    ensure!(run_action(host, "apply")?.contains("already configured"));
    for client in clients {
        let (who, _) = ask(client, PATIENCE)?;
        ensure!(who == "h1");
    }
    let vip = (IpAddr::from(vip4), PORT).into();
    ensure!(fetch_tcp(lab.clients(), clients[0], vip, 100_000, PATIENCE)? == "h1");

    // No machine may learn the VIP from the real server, either from its replies or from its own
    // ARP requests.
    let tap = Capture::start(lab.neighbour(), "eth0")?;
    let wire = Injector::open(lab.neighbour(), "eth0")?;
    let us = mac(addr::NEIGHBOUR_MAC);
    wire.send(&frames::arp_request(us, addr::NEIGHBOUR4, vip4))?;
    wire.send(&frames::neighbour_solicitation(us, addr::NEIGHBOUR6, vip6))?;
    host.netns().ip("neigh flush all")?;
    ask(clients[0], PATIENCE)?;
    lab.neighbour().run(
        "ping",
        &["-n", "-c", "1", "-W", "5", &host.v4().to_string()],
    )?;
    let heard = tap.stop()?;
    let arp: Vec<_> = heard
        .iter()
        .filter(|f| !f.outgoing)
        .filter_map(|f| frames::arp(&f.data))
        .collect();
    ensure!(
        arp.iter().any(|arp| arp.sender == host.v4()),
        "its own address it speaks of"
    );
    ensure!(
        arp.iter().all(|arp| arp.sender != vip4),
        "it spoke of the shared address"
    );
    let advertised = heard
        .iter()
        .filter(|f| !f.outgoing)
        .filter_map(|f| frames::neighbour_advert(&f.data));
    ensure!(
        advertised.into_iter().all(|told| told.1 != vip6),
        "it advertised the shared address"
    );

    let cleaned = run_action(host, "clean")?;
    ensure!(
        cleaned.contains(&vip4.to_string()) && state(host)? == before,
        "{cleaned}"
    );
    ensure!(run_action(host, "clean")?.contains("nothing to clean up"));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn nat_routes_only_replies_through_gateway() -> Result<()> {
    let gateway = addr::NEIGHBOUR4;
    let lab = lab(&format!(
        "method: nat, gateway: {{ address: {gateway}, interface: eth0 }}, servers: [{{ address: \
         192.0.2.11 }}]"
    ))?;
    let host = lab.host(1);
    let before = state(host)?;
    let _server = host.start_server(PORT)?;
    // The neighbour acts as the director.
    let director = lab.neighbour();
    director.sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv4.conf.eth0.send_redirects", "0"),
    ])?;
    director.ip(&format!("addr add {}/32 dev eth0", addr::VIP4))?;
    let rules = format!(
        "table ip nat {{ chain in {{ type nat hook prerouting priority -100; ip daddr {} dnat to \
         {}; }}; }}",
        addr::VIP4,
        host.v4()
    );
    director.run("nft", &[&rules])?;
    let client = client_v4(1)[0];
    let vip = (IpAddr::from(addr::VIP4), PORT).into();
    // Use TCP, because an unconnected UDP client accepts a reply from any address.
    ensure!(
        fetch_tcp(lab.clients(), client, vip, 100, SHORT).is_err(),
        "answered past the director"
    );

    run_action(host, "apply")?;
    ensure!(query_udp(lab.clients(), client, vip, 100, PATIENCE)?.0 == "h1");
    ensure!(fetch_tcp(lab.clients(), client, vip, 100_000, PATIENCE)? == "h1");
    // Packets other than the service's replies are routed as before.
    let by = |port: &str| -> Result<String> {
        let (to, from) = (client.to_string(), host.v4().to_string());
        host.netns().run(
            "ip",
            &[
                "route", "get", &to, "from", &from, "ipproto", "tcp", "sport", port,
            ],
        )
    };
    ensure!(by(&PORT.to_string())?.contains(&format!("via {gateway}")));
    ensure!(by("22")?.contains(&format!("via {}", addr::ROUTER4)));
    // A director that health-checks the server is on the same subnet, so it gets the reply
    // directly.
    let (to, from, port) = (
        addr::NEIGHBOUR4.to_string(),
        host.v4().to_string(),
        PORT.to_string(),
    );
    let direct = [
        "route", "get", &to, "from", &from, "ipproto", "tcp", "sport", &port,
    ];
    ensure!(!host.netns().run("ip", &direct)?.contains("via"));
    ensure!(run_action(host, "apply")?.contains("already configured"));
    run_action(host, "clean")?;
    ensure_state(host, &before)?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn existing_settings_are_preserved() -> Result<()> {
    let lab = lab("method: direct, servers: [{ address: 192.0.2.11 }]")?;
    let host = lab.host(1);
    host.netns()
        .ip(&format!("addr add {}/32 dev lo", addr::VIP4))?;
    host.netns()
        .sysctl(&[("net.ipv4.conf.all.arp_ignore", "2")])?;
    let before = state(host)?;
    let applied = run_action(host, "apply")?;
    let add_address = known_phrase("ip address add ");
    ensure!(
        !applied.contains(&format!("{add_address}{}", addr::VIP4))
            && !applied.contains("arp_ignore"),
        "{applied}"
    );
    run_action(host, "clean")?;
    ensure_state(host, &before)?;
    // If the VIP is on any interface other than loopback, the kernel would reply to ARP requests
    // for it.
    host.netns().ip(&format!(
        "addr del {0}/32 dev lo\naddr add {0}/32 dev eth0",
        addr::VIP4
    ))?;
    let refused = realserver(host, "apply")?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("eth0"),
        "{}",
        refused.stderr
    );
    let other = host.onemac(&[
        "realserver",
        "apply",
        &host.config_path().display().to_string(),
        "--service",
        "mail",
    ])?;
    let told = other.stderr.lines().next().context("nothing said")?;
    ensure!(
        other.code == 2 && told.contains("`mail`") && told.contains("web"),
        "{told}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn real_servers_sharing_a_run_dir_are_independent() -> Result<()> {
    let mut plan = Plan::hosts(2);
    let servers = "[{ address: 192.0.2.11 }, { address: 192.0.2.12 }]";
    plan.config.more = format!(
        "services:\n  - name: web\n    ports: [{PORT}]\n    backends: {{ method: direct, servers: {servers} }}\n"
    );
    let lab = build(&plan)?;
    let shared = lab.host(1).run_dir().display().to_string();
    let both = [lab.host(1), lab.host(2)];
    let before = [state(both[0])?, state(both[1])?];
    let each = |action: &str| -> Result<()> {
        for host in both {
            let (program, file) = (
                host.binary_path()?,
                host.config_path().display().to_string(),
            );
            let arguments = [
                "realserver",
                action,
                &file,
                "--service",
                "web",
                "--run-dir",
                &shared,
            ];
            host.netns()
                .run(&program.display().to_string(), &arguments)?;
        }
        Ok(())
    };
    each("apply")?;
    ensure!(
        state(both[0])? != before[0] && state(both[1])? != before[1],
        "nothing was done"
    );
    each("clean")?;
    ensure!([state(both[0])?, state(both[1])?] == before);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn failed_reapply_keeps_settings() -> Result<()> {
    let lab = lab("method: direct, servers: [{ address: 192.0.2.11 }]")?;
    let netns = lab.host(1).netns();
    // The operator has already added the addresses, so only the sysctls need to be set.
    netns.ip(&format!(
        "addr add {}/32 dev lo\naddr add {}/128 dev lo nodad",
        addr::VIP4,
        addr::VIP6
    ))?;
    netns.sysctl(&[("net.ipv4.conf.all.arp_ignore", "0")])?;
    run_action(lab.host(1), "apply")?;
    netns.ip(&format!("addr add {}/32 dev eth0", addr::VIP4))?;
    ensure!(
        realserver(lab.host(1), "apply")?.code == 1,
        "applied beside a foreign address"
    );
    let ignores = netns.run("sysctl", &["-n", "net.ipv4.conf.all.arp_ignore"])?;
    ensure!(ignores.trim() == "1", "arp_ignore is {ignores}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn two_clusters_can_share_a_service_name() -> Result<()> {
    let lab = lab("method: direct, servers: [{ address: 192.0.2.11 }]")?;
    let host = lab.host(1);
    let before = state(host)?;
    run_action(host, "apply")?;
    let first = state(host)?;
    let own = std::fs::read_to_string(host.config_path())?;
    let other = own
        .replace("cluster: lab", "cluster: other")
        .replace(&addr::VIP4.to_string(), "192.0.2.99");
    std::fs::write(host.config_path(), other)?;
    run_action(host, "apply")?;
    let both = state(host)?;
    ensure!(
        both.contains("192.0.2.99/32") && both.contains(&format!("{}/32", addr::VIP4)),
        "{both}"
    );
    run_action(host, "clean")?;
    ensure!(
        state(host)? == first,
        "the first cluster's part has changed"
    );
    std::fs::write(host.config_path(), own)?;
    run_action(host, "clean")?;
    ensure_state(host, &before)?;
    Ok(())
}

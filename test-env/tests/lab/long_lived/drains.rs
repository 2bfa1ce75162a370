//! Tests what `drain_timeout` closes, and what a host that is in service keeps.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::{PORT, Session};
use onemac_test_env::{LAB_LEASE, Lab, Netns, Plan, addr, client_v4, connect_from};
use socket2::{Domain, Socket, Type};

use super::{PATIENCE, ensure_alive, ensure_closed, open_sessions, plan, run, start};

const SHORT_TIMEOUT: Duration = Duration::from_secs(4);

fn plan_with_short_timeout(link: &str, services: &str) -> Plan {
    let timing = format!("drain_timeout: {}s", SHORT_TIMEOUT.as_secs());
    plan(2, link, &timing, services)
}

/// Starts h2 only after h1 has accepted connections in all slices, as during a reboot of h2.
pub(super) fn start_with_late_peer(plan: &Plan) -> Result<(Lab, Vec<Session>)> {
    let lab = Lab::build(plan)?;
    lab.start_echo_servers()?;
    lab.host(1).start_agent()?;
    lab.wait_settled()?;
    let (sessions, _) = open_sessions(&lab)?;

    lab.host(2).start_agent()?;
    lab.wait_settled()?;
    Ok((lab, sessions))
}

fn host_keeps_its_connections_until_it_is_drained(link: &str) -> Result<()> {
    let (lab, mut sessions) = start_with_late_peer(&plan_with_short_timeout(link, ""))?;
    let h1 = lab.host(1);
    sleep(SHORT_TIMEOUT + LAB_LEASE);
    ensure_alive(&mut sessions)?;

    for host in lab.hosts() {
        run(host, &["restart"])?;
    }
    sleep(SHORT_TIMEOUT + LAB_LEASE);
    ensure_alive(&mut sessions)?;

    // The timeout starts now for all of them, however long ago their slices have moved.
    let drained_at = Instant::now();
    run(h1, &["drain"])?;
    lab.wait_until("h1 to close a connection", PATIENCE, || {
        Ok(h1.echo_connections() < sessions.len())
    })?;
    let elapsed = drained_at.elapsed();
    ensure!(elapsed >= SHORT_TIMEOUT, "h1 waited for only {elapsed:?}");
    ensure_closed(&lab, &mut sessions)
}

#[test]
#[ignore = "needs root"]
fn connections_outlast_a_peers_return() -> Result<()> {
    host_keeps_its_connections_until_it_is_drained("unicast")
}

#[test]
#[ignore = "needs root"]
fn connections_outlast_a_peers_return_in_relay_mode() -> Result<()> {
    host_keeps_its_connections_until_it_is_drained("relay")
}

#[test]
#[ignore = "needs root"]
fn unhealthy_host_closes_connections_that_have_moved_earlier() -> Result<()> {
    let service = "{ name: echo, ports: [7008], protocols: [tcp], check: { type: tcp, port: 81 } }";
    let lab = Lab::build(&plan_with_short_timeout("unicast", service))?;
    let listen = |number| {
        let netns = lab.host(number).netns();
        netns.within(|| Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, 81))?))
    };
    let checked_port = listen(1)?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_until("h1 to have all slices", PATIENCE, || {
        Ok(lab
            .host(1)
            .status()
            .is_ok_and(|it| it["services"][0]["owned"] == it["slices"]))
    })?;
    let (mut sessions, _) = open_sessions(&lab)?;

    let _checked_port = listen(2)?;
    lab.wait_until("h2 to have slices", PATIENCE, || {
        Ok(lab.host(2).status()?["services"][0]["owned"] != 0)
    })?;
    sleep(SHORT_TIMEOUT + LAB_LEASE);
    ensure_alive(&mut sessions)?;

    drop(checked_port);
    ensure_closed(&lab, &mut sessions)
}

/// The new agent of h2 knows of no failure, and h1 has connections in all the slices concerned.
fn rebooted_host_resets_only_its_former_clients(link: &str) -> Result<()> {
    let (lab, mut kept) = start_with_late_peer(&plan(2, link, "", ""))?;
    let (_on_h1, mut lost) = open_sessions(&lab)?;
    ensure!(!lost.is_empty(), "h2 has no client");

    lab.host(2).power_off()?;
    lab.host(2).power_on()?;
    lab.wait_settled()?;

    lost.iter_mut().try_for_each(Session::send)?;
    for session in &mut lost {
        session.expect_reset()?;
    }
    ensure_alive(&mut kept)
}

#[test]
#[ignore = "needs root"]
fn rebooted_host_resets_its_clients_beside_old_connections() -> Result<()> {
    rebooted_host_resets_only_its_former_clients("unicast")
}

#[test]
#[ignore = "needs root"]
fn rebooted_host_resets_its_clients_beside_old_connections_in_relay_mode() -> Result<()> {
    rebooted_host_resets_only_its_former_clients("relay")
}

/// These connections are in no list, because h1 opens them after h2 has asked for one.
fn transfers_start_after_a_peers_return(services: &str, data_port: u16) -> Result<()> {
    let (lab, sessions) = start_with_late_peer(&plan(2, "unicast", "", services))?;
    let (h1, h2) = (lab.host(1).netns(), lab.host(2).netns());

    // A short list enters the set together with the state *successor*.
    lab.wait_until("h2 to use h1's list", PATIENCE, || {
        let listed = h2.run("nft", &["list set netdev onemac elsewhere4"])?;
        Ok(listed.contains("elements"))
    })?;

    for session in sessions.iter().filter(|it| it.client().is_ipv4()) {
        let listener = lab
            .clients()
            .within(|| Ok(TcpListener::bind((session.client().ip(), 0))?))?;
        let mut server = h1.within(|| Ok(Socket::new(Domain::IPV4, Type::STREAM, None)?))?;
        server.set_reuse_address(true)?;
        server.bind(&SocketAddr::from((addr::VIP4, data_port)).into())?;
        server.connect_timeout(&listener.local_addr()?.into(), PATIENCE)?;
        server.set_read_timeout(Some(PATIENCE))?;

        let (mut client, _) = listener.accept()?;
        client.set_read_timeout(Some(PATIENCE))?;
        client.write_all(b"?")?;
        server.read_exact(&mut [0])?;
        server.write_all(b"!")?;
        client.read_exact(&mut [0])?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn active_ftp_transfers_start_after_a_peers_return() -> Result<()> {
    let service = "{ name: ftp, ports: [20, 7008], protocols: [tcp] }";
    transfers_start_after_a_peers_return(service, 20)
}

#[test]
#[ignore = "needs root"]
fn active_ftps_transfers_of_the_default_service_start_after_a_peers_return() -> Result<()> {
    transfers_start_after_a_peers_return("", 989)
}

/// Drains h1 with a command on the host with the number `operator_at`.
fn expired_drain_closes_both_ends(hosts: u8, link: &str, operator_at: usize) -> Result<()> {
    let lab = start(&plan(hosts, link, "drain_timeout: 3s", ""))?;
    let h1 = lab.host(1);
    let (mut on_h1, mut others) = open_sessions(&lab)?;
    let drain = || run(lab.host(operator_at), &["drain", "--host", "h1", "--wait"]);

    let output = drain()?;
    let count = format!("closed {} connections", on_h1.len());
    ensure!(output.contains(&count), "expected {count}: {output}");
    ensure_closed(&lab, &mut on_h1)?;
    ensure_alive(&mut others)?;

    let events = run(h1, &["events", "--json"])?;
    ensure!(
        events.contains("connections_closed") && events.contains("timing.drain_timeout"),
        "{events}"
    );
    let entries = h1.netns().run("conntrack", &["-L"])?;
    ensure!(!entries.contains(&format!("dport={PORT} ")), "{entries}");

    run(h1, &["resume"])?;
    lab.wait_settled()?;
    let output = drain()?;
    ensure!(output.contains("h1 has no connections left"), "{output}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn local_drain_closes_both_ends() -> Result<()> {
    expired_drain_closes_both_ends(2, "unicast", 1)
}

#[test]
#[ignore = "needs root"]
fn remote_drain_closes_both_ends_in_relay_mode() -> Result<()> {
    expired_drain_closes_both_ends(4, "relay", 3)
}

#[test]
#[ignore = "needs root"]
fn guests_and_local_clients_stay_connected() -> Result<()> {
    let lab = start(&plan(2, "unicast", "drain_timeout: 0s", ""))?;
    let h1 = lab.host(1);
    let guest = Netns::create(&format!("{}-guest", lab.prefix()))?;
    h1.netns().ip(&format!(
        "link add guest type veth peer name eth0 netns {}\n\
         addr add 172.17.0.1/24 dev guest\nlink set guest up",
        guest.name()
    ))?;

    // With so many addresses, some are in h1's slices.
    guest.ip("link set eth0 up")?;
    let addresses: Vec<_> = (2..20)
        .map(|last| Ipv4Addr::new(172, 17, 0, last))
        .collect();
    for address in &addresses {
        guest.ip(&format!("addr add {address}/24 dev eth0"))?;
    }
    guest.ip("route add default via 172.17.0.1")?;

    let mut local = Vec::new();
    for address in addresses {
        local.push(Session::open(&guest, (address, 0).into())?);
    }
    for source in [IpAddr::V4(addr::VIP4), h1.v4().into(), h1.v6().into()] {
        local.push(Session::open(h1.netns(), (source, 0).into())?);
    }
    let (mut on_h1, _) = open_sessions(&lab)?;

    run(h1, &["drain", "--wait"])?;
    for session in &mut on_h1 {
        session.expect_reset()?;
    }
    ensure_alive(&mut local)
}

#[test]
#[ignore = "needs root"]
fn socket_without_a_conntrack_entry_is_closed_after_a_restart() -> Result<()> {
    let lab = start(&plan(2, "unicast", "drain_timeout: 4s", ""))?;
    let h1 = lab.host(1);
    let (mut on_h1, _) = open_sessions(&lab)?;
    h1.netns().run("conntrack", &["-F"])?;

    run(h1, &["drain"])?;
    run(h1, &["restart"])?;
    ensure_closed(&lab, &mut on_h1)
}

#[test]
#[ignore = "needs root"]
fn routes_stay_until_the_connections_are_closed() -> Result<()> {
    let service = format!(
        "{{ name: default, mode: single, hosts: [h1, h2], preempt: true, routes: [\
         {{ to: 198.18.0.0/22, via: {} }}, {{ to: '2001:db8:100::/64', via: '{}' }}] }}",
        addr::ROUTER4,
        addr::ROUTER6
    );
    let lab = start(&plan(2, "unicast", "drain_timeout: 15s", &service))?;
    let h1 = lab.host(1);
    h1.netns()
        .ip("route add blackhole 198.18.0.0/16\nroute add blackhole 2001:db8:100::/48")?;
    let (mut on_h1, _) = open_sessions(&lab)?;

    let output = run(h1, &["switchover", "h2"])?;
    let note = format!("h1 still has {} open connections", on_h1.len());
    ensure!(output.contains(&note), "{output}");
    ensure_alive(&mut on_h1)?;

    run(h1, &["restart"])?;
    ensure_alive(&mut on_h1)?;

    ensure_closed(&lab, &mut on_h1)?;
    lab.wait_until("the routes to be removed", PATIENCE, || {
        Ok(h1.netns().ip("route show table all proto 148")?.is_empty())
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn redirected_connection_is_closed_and_forwarded_one_is_only_counted() -> Result<()> {
    let service = "{ name: web, ports: [80, 81], mode: single, hosts: [h1, h2], preempt: true }";
    let lab = start(&plan(2, "unicast", "drain_timeout: 2s", service))?;
    let h1 = lab.host(1);
    let rules = format!(
        "table ip test {{ chain before {{ type nat hook prerouting priority -100; \
         tcp dport 80 dnat to :{PORT}; tcp dport 81 dnat to {}; }}; \
         chain after {{ type nat hook postrouting priority 100; tcp dport 81 masquerade; }}; }}",
        addr::NEIGHBOUR4
    );
    h1.netns().run("nft", &[&rules])?;
    h1.netns().run("sysctl", &["net.ipv4.ip_forward=1"])?;
    let _server = lab
        .neighbour()
        .within(|| Ok(TcpListener::bind((addr::NEIGHBOUR4, 81))?))?;

    let mut redirected = Vec::new();
    let connect = |client, port| {
        let server = (addr::VIP4, port).into();
        lab.clients()
            .within(|| connect_from(client, server, PATIENCE))
    };
    for client in client_v4(20) {
        redirected.push(connect(client, 80)?);
    }
    let _forwarded = connect(client_v4(1)[0], 81)?;

    // The port of the redirected sockets belongs to `default`, but their connections do not.
    let (direct, _) = open_sessions(&lab)?;
    let output = run(h1, &["drain", "--service", "default", "--wait"])?;
    ensure!(
        output.contains(&format!("closed {} connections", direct.len())),
        "{output}"
    );

    let output = run(h1, &["drain", "--service", "web", "--wait"])?;
    let counts = "closed 20 connections and stopped waiting for 1 connection";
    ensure!(output.contains(counts), "{output}");
    for mut stream in redirected {
        stream.set_read_timeout(Some(PATIENCE))?;
        let outcome = stream
            .read_to_end(&mut Vec::new())
            .map_err(|error| error.kind());
        ensure!(outcome == Err(ErrorKind::ConnectionReset), "{outcome:?}");
    }

    let entries = h1.netns().run("conntrack", &["-L"])?;
    ensure!(
        entries.contains("dport=81 ") && !entries.contains("dport=80 "),
        "{entries}"
    );
    Ok(())
}

//! Tests which hosts get a DNS NOTIFY, with plain sockets as the primary and the secondaries.

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Netns, PATIENCE, Plan, addr};

/// The check queries the lab's nameserver on port 53, so the sockets get only the test's messages.
const PORT: u16 = 5300;
pub const SERVICE: &str = "name: dns, ports: [5300], protocols: [udp]";
pub const CHECK: &str =
    "check: { type: dns, port: 53, query: example.org, record: TXT, timeout: 3s }";

const VIPS: [IpAddr; 2] = [IpAddr::V4(addr::VIP4), IpAddr::V6(addr::VIP6)];
const NOTIFY: [u8; 12] = [0x12, 0x34, 0x24, 0, 0, 1, 0, 0, 0, 0, 0, 0];
const QUERY: [u8; 12] = [0x12, 0x34, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];

#[test]
#[ignore = "needs root"]
fn every_host_gets_a_notify_with_flooding() -> Result<()> {
    let plan = with_dns_service(Plan::hosts(3));
    every_host_gets_a_notify(&Lab::build(&plan)?)
}

#[test]
#[ignore = "needs root"]
fn every_host_gets_a_notify_with_a_multicast_mac() -> Result<()> {
    let plan = with_dns_service(Plan::hosts(3).link("multicast"));
    every_host_gets_a_notify(&Lab::build(&plan)?)
}

#[test]
#[ignore = "needs root"]
fn every_host_gets_a_notify_in_relay_mode() -> Result<()> {
    let plan = with_dns_service(Plan::hosts(3).link("relay"));
    every_host_gets_a_notify(&Lab::build(&plan)?)
}

/// Adds a service whose queries only their owner gets, even while a busy machine delays heartbeats.
pub fn with_dns_service(mut plan: Plan) -> Plan {
    plan.config.more += &format!("services: [{{ {SERVICE}, early_takeover: false, {CHECK} }}]\n");
    plan
}

/// Starts a lab of three hosts, drains one, and notifies the VIPs from outside and from two hosts.
pub fn every_host_gets_a_notify(lab: &Lab) -> Result<()> {
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_passing("dns")?;

    let drained = lab.host(3);
    let output = drained.onemac(&["drain"])?;
    ensure!(output.code == 0, "{output:?}");
    lab.wait_settled()?;

    for vip in VIPS {
        let mut secondaries = listen(lab.hosts(), vip)?;
        for primary in [lab.neighbour(), lab.host(1).netns(), drained.netns()] {
            ensure_all_are_notified(primary, vip, &secondaries)?;
        }
        ensure_one_is_queried(lab, vip, &secondaries)?;

        // The hosts without a server must not make the primary fail.
        secondaries.truncate(1);
        ensure_all_are_notified(lab.neighbour(), vip, &secondaries)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn standbys_get_a_notify_once_a_reload_adds_the_check() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.more = format!("services: [{{ {SERVICE}, mode: single }}]\n");
    let lab = Lab::start(&plan)?;

    plan.config.more = format!("services: [{{ {SERVICE}, mode: single, {CHECK} }}]\n");
    let file = lab.dir().join("new.yaml");
    fs::write(&file, plan.config.to_string())?;
    let output = lab.host(1).onemac(&["apply", &file.to_string_lossy()])?;
    ensure!(output.code == 0, "{output:?}");
    lab.wait_settled()?;

    for vip in VIPS {
        let secondaries = listen(lab.hosts(), vip)?;
        ensure_all_are_notified(lab.neighbour(), vip, &secondaries)?;
        ensure_one_is_queried(&lab, vip, &secondaries)?;
    }
    Ok(())
}

fn listen(hosts: &[Host], vip: IpAddr) -> Result<Vec<UdpSocket>> {
    let bind = |host: &Host| host.netns().within(|| Ok(UdpSocket::bind((vip, PORT))?));
    hosts.iter().map(bind).collect()
}

/// Sends a message from a connected socket, which reports ICMP errors.
fn send(from: &Netns, vip: IpAddr, message: &[u8]) -> Result<UdpSocket> {
    let any = if vip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = from.within(|| Ok(UdpSocket::bind(any)?))?;
    socket.set_read_timeout(Some(PATIENCE))?;

    socket.connect(SocketAddr::new(vip, PORT))?;
    socket.send(message)?;
    Ok(socket)
}

/// Checks that each secondary gets the message once and from the primary's own address, and that
/// the primary gets each reply.
fn ensure_all_are_notified(from: &Netns, vip: IpAddr, secondaries: &[UdpSocket]) -> Result<()> {
    let primary = send(from, vip, &NOTIFY)?;
    let mut message = [0; NOTIFY.len()];

    for (index, secondary) in secondaries.iter().enumerate() {
        let what = format!("NOTIFY from {} to {vip}, secondary {index}", from.name());
        secondary.set_nonblocking(false)?;
        secondary.set_read_timeout(Some(PATIENCE))?;
        let received = secondary.recv_from(&mut message);
        let source = received.as_ref().map(|(_, source)| *source).ok();
        ensure!(
            source == Some(primary.local_addr()?),
            "{what}: {received:?}"
        );

        secondary.send_to(b"reply", primary.local_addr()?)?;
        let reply = primary.recv(&mut message);
        ensure!(reply.is_ok(), "{what}: the primary got {reply:?}");
    }

    ensure!(count_waiting(secondaries)? == 0, "a NOTIFY arrived twice");
    Ok(())
}

fn ensure_one_is_queried(lab: &Lab, vip: IpAddr, secondaries: &[UdpSocket]) -> Result<()> {
    send(lab.neighbour(), vip, &QUERY)?;
    lab.wait_until("the query to arrive", PATIENCE, || {
        Ok(count_waiting(secondaries)? == 1)
    })?;

    ensure!(count_waiting(secondaries)? == 0, "a query arrived twice");
    Ok(())
}

/// Reads the datagrams that are waiting in the sockets, and returns their number.
fn count_waiting(sockets: &[UdpSocket]) -> Result<usize> {
    let mut count = 0;
    for socket in sockets {
        socket.set_nonblocking(true)?;
        while socket.recv(&mut [0; 1]).is_ok() {
            count += 1;
        }
    }
    Ok(count)
}

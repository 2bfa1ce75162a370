//! Tests that daemons which use every interface, such as Avahi and DHCP servers, do not see the LAN
//! a second time on onemac0.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Capture, Lab, Netns, PATIENCE};
use socket2::SockRef;

use super::support::*;

/// How long to wait for a datagram that must not arrive.
const SILENCE: Duration = Duration::from_millis(300);

fn send(netns: &Netns, interface: &str, to: SocketAddr) -> Result<()> {
    let socket = netns.within(|| Ok(UdpSocket::bind((any_source(to.ip()), 0))?))?;
    SockRef::from(&socket).bind_device(Some(interface.as_bytes()))?;
    socket.set_broadcast(true)?;
    socket.send_to(format!("sent on {interface}").as_bytes(), to)?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn datagrams_for_all_machines_use_only_the_service_interface() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let _servers = serve(&lab)?;
    let host = lab.host(1).netns();
    for group in ["255.255.255.255", "224.0.0.1", "ff02::1"] {
        let group: IpAddr = group.parse()?;
        let daemon = host.within(|| Ok(UdpSocket::bind((any_source(group), 0))?))?;
        send(
            lab.neighbour(),
            "eth0",
            (group, daemon.local_addr()?.port()).into(),
        )?;
        daemon.set_read_timeout(Some(PATIENCE))?;
        daemon.recv(&mut [0; 100])?;
        daemon.set_read_timeout(Some(SILENCE))?;
        ensure!(
            daemon.recv(&mut [0; 100]).is_err(),
            "a datagram for {group} arrives twice"
        );
    }

    let capture = Capture::start(host, "eth0")?;
    for interface in ["onemac0", "eth0"] {
        send(host, interface, "224.0.0.251:5353".parse()?)?;
        send(host, interface, "[ff02::fb]:5353".parse()?)?;
    }
    let count = |text: &[u8]| capture.count(|frame| frame.data.ends_with(text));
    lab.wait_until("multicast DNS from eth0", PATIENCE, || {
        Ok(count(b"sent on eth0") == 2)
    })?;
    ensure!(count(b"sent on onemac0") == 0);
    Ok(())
}

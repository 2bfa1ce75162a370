//! Tests the warning about programs that connect from a VIP.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::libc::EINPROGRESS;
use onemac_test_env::{Host, addr, client_v4, client_v6, connect_from, has_warning, warning_says};
use socket2::{Domain, Socket, Type};

use super::{PATIENCE, Site, edit_config, owned_by, run, vip_for};

const CODE: &str = "connections-from-vip";
const SMTP: u16 = 25;
const FTP_DATA: u16 = 20;
const ANY_PORT: u16 = 0;
/// Covers the pause after a scan that has found nothing, and the three scans that raise a warning.
const DETECTION_TIME: Duration = Duration::from_secs(25);
const DROP_SMTP: &str = "table inet test { chain input { type filter hook input priority 0; \
                         tcp dport 25 drop; }; }";

#[test]
#[ignore = "needs root"]
fn pair_warns_until_the_address_is_active_standby() -> Result<()> {
    let site = Site::start(2)?;
    let lab = &site.lab;
    let _relay = lab
        .clients()
        .within(|| Ok(TcpListener::bind(("::", SMTP))?))?;
    let remote = owned_by(lab.host(2), "default", client_v4(20))?[0];
    let deliver = |host: &Host| {
        let connect = || connect_from(vip_for(remote), (remote, SMTP).into(), PATIENCE);
        host.netns().within(connect)
    };
    deliver(lab.host(2))?;

    let stuck = start_connecting(lab.host(1), (vip_for(remote), ANY_PORT), remote)?;
    lab.wait_until("h1 warns", PATIENCE, || warns(lab.host(1)))?;
    lab.wait_until("h2 shows it", PATIENCE, || {
        warns_of(lab.host(2), &format!("{remote}:{SMTP}"))
    })?;
    ensure!(stuck.peer_addr().is_err(), "the connection works");
    drop(stuck);

    edit_config(
        lab.host(1),
        "\n    check:",
        "\n    mode: single\n    check:",
    )?;
    let file = lab.host(1).config_path().display().to_string();
    run(lab.host(1), &["apply", &file])?;
    lab.wait_until("the warning ends", PATIENCE, || Ok(!warns(lab.host(1))?))?;
    lab.wait_settled()?;

    let (active, standby) = match owned_by(lab.host(1), "default", vec![remote]) {
        Ok(_) => (lab.host(1), lab.host(2)),
        Err(_) => (lab.host(2), lab.host(1)),
    };
    deliver(active)?;

    let _on_standby = start_connecting(standby, (vip_for(remote), ANY_PORT), remote)?;
    thread::sleep(DETECTION_TIME);
    ensure!(!warns(standby)?, "the standby warns");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn other_unanswered_connections_raise_no_warning() -> Result<()> {
    let site = Site::start(4)?;
    let lab = &site.lab;
    let host = lab.host(1);
    let vip = IpAddr::from(addr::VIP4);
    let own_client = owned_by(host, "default", client_v4(30))?[0];
    let peers_client = owned_by(lab.host(2), "default", client_v4(30))?[0];

    lab.clients().run("nft", &[DROP_SMTP])?;
    let mut sockets = vec![
        start_connecting(host, (vip, ANY_PORT), own_client)?,
        start_connecting(host, (vip, FTP_DATA), peers_client)?,
        start_connecting(host, (host.v4().into(), ANY_PORT), peers_client)?,
    ];
    // This is what the check of a hung server looks like. Only one host owns the VIP's own slice.
    for host in lab.hosts() {
        host.netns().run("nft", &[DROP_SMTP])?;
        sockets.push(start_connecting(host, (vip, ANY_PORT), vip)?);
    }

    thread::sleep(DETECTION_TIME);
    for host in lab.hosts() {
        ensure!(!warns(host)?, "{} warns", host.name());
    }

    // The control, over IPv6.
    let remote = owned_by(lab.host(3), "default", client_v6(30))?[0];
    sockets.push(start_connecting(host, (vip_for(remote), ANY_PORT), remote)?);
    lab.wait_until("h1 warns", PATIENCE, || warns_of(host, &remote.to_string()))?;
    Ok(())
}

fn start_connecting(host: &Host, from: (IpAddr, u16), to: IpAddr) -> Result<Socket> {
    let from = SocketAddr::from(from);
    let open = || Ok(Socket::new(Domain::for_address(from), Type::STREAM, None)?);
    let socket = host.netns().within(open)?;
    socket.set_nonblocking(true)?;
    socket.bind(&from.into())?;

    match socket.connect(&SocketAddr::new(to, SMTP).into()) {
        Err(error) if error.raw_os_error() != Some(EINPROGRESS) => Err(error.into()),
        _ => Ok(socket),
    }
}

fn warns(host: &Host) -> Result<bool> {
    Ok(has_warning(&host.status()?, CODE))
}

fn warns_of(host: &Host, peer: &str) -> Result<bool> {
    Ok(warning_says(&host.status()?, CODE, peer))
}

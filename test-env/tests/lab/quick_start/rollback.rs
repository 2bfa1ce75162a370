//! The last agent closes its connections when it removes the VIP, unless keepalived takes over.

use anyhow::{Result, ensure};
use onemac_test_env::servers::web::{HttpClients, WebServer};
use onemac_test_env::{Lab, Vrrp, addr, client_v4};

use super::{PATIENCE, init};
use crate::health::certificates::Authority;

#[test]
#[ignore = "needs root"]
fn idle_connections_survive_the_rollback_to_keepalived() -> Result<()> {
    let lab = init(2, "--service web --link relay")?;
    let (_server, mut clients) = stop_with_idle_connections(&lab)?;

    let _keepalived = Vrrp::every(1000).start_on(lab.hosts(), 0)?;
    wait_for_cleanup(&lab)?;
    lab.wait_until("keepalived to add the VIP", PATIENCE, || {
        let addresses = lab.host(1).netns().ip("address show dev eth0")?;
        Ok(addresses.contains(&addr::VIP4.to_string()))
    })?;
    clients.request()
}

#[test]
#[ignore = "needs root"]
fn idle_connections_are_closed_without_keepalived() -> Result<()> {
    let lab = init(2, "--service web --link relay")?;
    let _server_and_clients = stop_with_idle_connections(&lab)?;

    wait_for_cleanup(&lab)?;
    let sockets = lab
        .host(1)
        .netns()
        .run("ss", &["-Hnt", "state", "established"])?;
    ensure!(sockets.trim().is_empty(), "{sockets}");
    Ok(())
}

fn stop_with_idle_connections(lab: &Lab) -> Result<(WebServer, HttpClients)> {
    let identity = Authority::new()?.identity("www.example.org")?;
    let server = WebServer::start(lab.host(1), &identity)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    lab.host(2).stop_agent()?;
    lab.wait_settled()?;

    let clients = HttpClients::connect_from_addresses(lab.clients(), client_v4(5), 80)?;
    lab.host(1).stop_agent()?;
    Ok((server, clients))
}

fn wait_for_cleanup(lab: &Lab) -> Result<()> {
    lab.wait_until("the interface to be removed", PATIENCE, || {
        Ok(!lab.host(1).netns().ip("link show")?.contains("onemac0"))
    })?;
    Ok(())
}

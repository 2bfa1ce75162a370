//! Tests that NAT neither strands nor cuts clients.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{PATIENCE, addr, client_v4, has_warning};
use socket2::{Domain, Socket, Type};

use super::site::{self, DNS, Resolvers, SNAT, WEB, onemac, service};

#[test]
#[ignore = "needs root"]
fn failed_check_spares_other_services_on_the_machine() -> Result<()> {
    // The check of `web` tests the nameserver's port, so that it can fail while nginx runs.
    let web = service(WEB, &format!("{SNAT}, inhibit_on_failure: false"), 2)
        .replace("type: http, port: 80", "type: tcp, port: 53");
    let other = service("name: other, ports: [8080]", SNAT, 2);
    let (lab, mut machines) = site::start(&[web, other])?;
    let mut failing = site::connect(&lab, 40)?;
    let mut healthy = HttpClients::connect_from_addresses(lab.clients(), client_v4(40), 8080)?;
    ensure!(healthy.connections_to("s1") > 0);

    // After a drain, a connection that loses its entry cannot be hashed back to its server.
    onemac(&lab, 1, "backend drain s1 --service other")?;
    machines[0].nameserver = None;
    site::wait_for_entries(&lab, "s1", |entry| {
        entry["port"] != 80 || (entry["healthy"] == false && entry["connections"] == 0)
    })?;

    ensure!(failing.request().is_err());
    healthy.request()
}

#[test]
#[ignore = "needs root"]
fn udp_clients_move_to_the_sorry_server_and_back() -> Result<()> {
    let backends = format!("{SNAT}, sorry: {{ address: 192.0.2.153 }}");
    let (lab, mut machines) = site::start(&[service(DNS, &backends, 2)])?;
    let resolvers = Resolvers::open(&lab, 40)?;
    resolvers.wait_served_by(&lab, &["s1", "s2"])?;

    machines[0].stop()?;
    machines[1].stop()?;
    resolvers.wait_served_by(&lab, &["s3"])?;
    lab.wait_until("an event with the server's name", PATIENCE, || {
        Ok(onemac(&lab, 1, "events")?.contains("s1 at 192.0.2.151"))
    })?;

    machines[0].start(&lab)?;
    resolvers.wait_served_by(&lab, &["s1"])
}

#[test]
#[ignore = "needs root"]
fn udp_clients_that_predate_the_service_reach_it() -> Result<()> {
    let local = format!("  - {{ {DNS}, track: always }}\n");
    let (lab, _machines) = site::start(&[service(WEB, SNAT, 2), local.clone()])?;
    let resolvers = Resolvers::open(&lab, 40)?;
    ensure!(resolvers.query(Duration::from_secs(1)).is_err());

    for host in [1, 2] {
        let path = lab.host(host).config_path();
        let config = std::fs::read_to_string(&path)?;
        std::fs::write(&path, config.replace(&local, &service(DNS, SNAT, 2)))?;
        onemac(&lab, host, "reload")?;
    }
    resolvers.wait_served_by(&lab, &["s1", "s2"])
}

/// Clients with privileged ports share the smallest pool, which few datagrams can fill.
#[test]
#[ignore = "needs root"]
fn warns_while_snat_is_short_of_ports() -> Result<()> {
    let (lab, _machines) = site::start(&[service(DNS, SNAT, 1)])?;
    let is_warning = || {
        anyhow::Ok(
            lab.host(1)
                .status()?
                .to_string()
                .contains("snat-ports-exhausted"),
        )
    };
    ensure!(!is_warning()?);

    lab.clients().within(|| {
        for client in client_v4(100) {
            for port in 100..130 {
                UdpSocket::bind((client, port))?.send_to(b"?", (addr::VIP4, 53))?;
            }
        }
        Ok(())
    })?;
    lab.wait_until("the warning", PATIENCE, is_warning)?;
    lab.wait_until("the flows to expire", PATIENCE, || Ok(!is_warning()?))?;
    Ok(())
}

/// Linux 6.5 and later take the port of a closed connection when they need one. Older kernels run
/// out of ports, and the operator must be told.
#[test]
#[ignore = "needs root"]
fn closed_connections_free_their_snat_ports_or_raise_the_warning() -> Result<()> {
    let (lab, _machines) = site::start(&[service(WEB, SNAT, 1)])?;
    let vip = SocketAddr::from((addr::VIP4, 80));

    // Each director has 511 ports for these clients.
    let connections = lab.clients().within(|| {
        for client in client_v4(120) {
            for port in 100..110 {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
                socket.bind(&SocketAddr::new(client, port).into())?;
                socket.connect_timeout(&vip.into(), Duration::from_secs(10))?;
            }
        }
        Ok(())
    });

    let expects_warning = connections.is_err();
    lab.wait_until(
        &format!("the warning to suit {connections:?}"),
        PATIENCE,
        || {
            let mut has_warned = false;
            for host in lab.hosts() {
                has_warned |= has_warning(&host.status()?, "snat-ports-exhausted");
            }
            Ok(has_warned == expects_warning)
        },
    )?;
    Ok(())
}

//! Director mode: the owner of a slice forwards relayed packets to the real servers.

use anyhow::{Result, ensure};
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{GATEWAY4, Lab, Plan, RealServer, client_v4, client_v6};

use super::{PATIENCE, plan};

/// Starts two directors with two real servers. `method` holds the keys of `backends` that select
/// the forwarding method.
fn start(
    mut plan: Plan,
    method: &str,
    addresses: &[&str],
    plug: impl Fn(&Lab, u8) -> Result<RealServer>,
) -> Result<(Lab, Vec<RealServer>)> {
    let servers: String = addresses
        .iter()
        .map(|address| format!("{{ address: \"{address}\" }}, "))
        .collect();
    plan.config.more += &format!(
        "services: [{{ name: web, ports: [80], backends: {{ engine: nft, {method}, check: {{ \
         type: http, interval: 1s, timeout: 1s, fall: 10 }}, servers: [{servers}] }} }}]\n"
    );
    let lab = Lab::build(&plan)?;
    if method.contains("method: nat") {
        lab.allow_ipv6_nat()?;
    }
    let servers = vec![plug(&lab, 1)?, plug(&lab, 2)?];
    lab.start_agents()?;
    lab.wait_until(
        "both directors serve, with healthy servers",
        PATIENCE,
        || {
            for host in lab.hosts() {
                let status = host.status()?;
                let services = status["services"].as_array().into_iter().flatten();
                let backends = services
                    .filter_map(|service| service["backends"].as_array())
                    .flatten();
                ensure!(
                    backends
                        .filter(|backend| backend["healthy"] == true)
                        .count()
                        == addresses.len()
                );
                ensure!(
                    status["hosts"][0]["slices"]["web"] == 512
                        && status["hosts"][1]["slices"]["web"] == 512
                );
            }
            Ok(true)
        },
    )?;
    lab.wait_settled()?;
    Ok((lab, servers))
}

/// Drains and resumes each director, and uses the connections during and after each move.
fn ensure_connections_survive_drains(lab: &Lab, clients: &mut HttpClients) -> Result<()> {
    ensure!(clients.connections_to("s1") > 0 && clients.connections_to("s2") > 0);
    for host in lab.hosts() {
        for command in ["drain", "resume"] {
            let done = host.onemac(&[command])?;
            ensure!(done.code == 0, "{done:?}");
            clients.request()?;
            lab.wait_settled()?;
            clients.request()?;
        }
    }
    ensure!(!lab.switch().saw_spoofed_mac()?);
    Ok(())
}

fn connect_dual_stack(lab: &Lab) -> Result<HttpClients> {
    HttpClients::connect_from_addresses(lab.clients(), [client_v4(30), client_v6(30)].concat(), 80)
}

const ON_THE_SEGMENT: [&str; 4] = [
    "192.0.2.151",
    "192.0.2.152",
    "2001:db8:0:1::2:1",
    "2001:db8:0:1::2:2",
];

#[test]
#[ignore = "needs root"]
fn direct_routing_keeps_connections_through_drains_and_a_power_cut() -> Result<()> {
    let (lab, _servers) = start(plan(2), "method: direct", &ON_THE_SEGMENT, |lab, number| {
        let server = RealServer::start(lab, number)?;
        server.assign_vips().map(|()| server)
    })?;
    let mut clients = connect_dual_stack(&lab)?;
    ensure_connections_survive_drains(&lab, &mut clients)?;
    lab.host(1).power_off()?;
    lab.wait_settled()?;
    clients.request()
}

#[test]
#[ignore = "needs root"]
fn snat_keeps_connections_through_drains() -> Result<()> {
    let (lab, _servers) = start(
        plan(2),
        "method: nat, snat: true",
        &ON_THE_SEGMENT,
        RealServer::start,
    )?;
    ensure_connections_survive_drains(&lab, &mut connect_dual_stack(&lab)?)
}

/// The real servers' own network floods, which the shared gateway needs in every link mode.
#[test]
#[ignore = "needs root"]
fn shared_gateway_keeps_connections_through_drains() -> Result<()> {
    let method = format!("method: nat, gateway: {{ address: {GATEWAY4}, interface: eth1 }}");
    let addresses = ["10.77.0.151", "10.77.0.152"];
    let (lab, _servers) = start(
        plan(2).with_gossip_network(),
        &method,
        &addresses,
        RealServer::start_behind_directors,
    )?;
    let mut clients = HttpClients::connect_from_addresses(lab.clients(), client_v4(40), 80)?;
    ensure_connections_survive_drains(&lab, &mut clients)
}

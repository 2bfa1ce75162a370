//! Routers that use ECMP, and switches that flood after all.

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::{Host, Lab};

use super::{VIPS, plan, prober, wait_for_echoes};

#[test]
#[ignore = "needs root"]
fn ecmp_rehash_breaks_no_connection() -> Result<()> {
    let lab = Lab::start(&plan(3))?;
    lab.start_echo_servers()?;
    let route_via = |hosts: &[Host]| {
        let v4: String = hosts
            .iter()
            .map(|host| format!(" nexthop via {}", host.v4()))
            .collect();
        let v6: String = hosts
            .iter()
            .map(|host| format!(" nexthop via {}", host.v6()))
            .collect();
        lab.router().ip(&format!(
            "route replace {}{v4}\nroute replace {}{v6}",
            VIPS[0], VIPS[1]
        ))
    };
    route_via(lab.hosts())?;
    lab.wait_served("with ECMP", &["h1", "h2", "h3"])?;
    let pool = ConnectionPool::open_with(lab.clients(), Load::with_connections(60))?;
    wait_for_echoes(&lab, &pool)?;
    // The drained host keeps its connections, whichever host their packets arrive at.
    ensure!(lab.host(2).onemac(&["drain"])?.code == 0);
    lab.wait_settled()?;
    for hosts in [&lab.hosts()[..1], &lab.hosts()[1..], lab.hosts()] {
        route_via(hosts)?;
        wait_for_echoes(&lab, &pool)?;
    }
    pool.close()?.ensure_unbroken("after rehashing")
}

/// A switch floods frames for a MAC address that it has not learned.
#[test]
#[ignore = "needs root"]
fn flooded_frames_cause_no_duplicates() -> Result<()> {
    let lab = Lab::start(&plan(3))?;
    for host in lab.hosts() {
        lab.switch().netns().ip(&format!(
            "link set {} type bridge_slave flood on learning off fdb_flush",
            host.port()
        ))?;
    }
    ensure!(lab.switch().learned_port(&lab.host(1).mac())?.is_none());
    lab.wait_served("while the switch floods", &["h1", "h2", "h3"])?;
    prober(&lab)
        .udp()?
        .ensure_answered_once("while the switch floods")
}

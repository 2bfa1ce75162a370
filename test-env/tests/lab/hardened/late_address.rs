//! Tests a host whose network manager restores its IPv4 address only after the link has returned.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Plan, addr, has_warning};

use super::PATIENCE;

#[test]
#[ignore = "needs root"]
fn host_takes_no_clients_until_its_address_is_back() -> Result<()> {
    /// A host rejoins within a few heartbeats, and waits up to 10 s for its address.
    const DELAY: Duration = Duration::from_secs(3);

    let lab = Lab::start(&Plan::hosts(2))?;
    let (host, peer) = (lab.host(1), lab.host(2));
    let acquired = || anyhow::Ok(host.status()?["counters"]["slices_acquired"].as_u64());

    host.set_cable(false)?;
    lab.wait_until("the failover", PATIENCE, || {
        Ok(has_warning(&peer.status()?, "host-down"))
    })?;
    host.netns()
        .run("ip", &["-4", "address", "flush", "dev", "eth0"])?;
    let before = acquired()?;

    host.set_cable(true)?;
    sleep(DELAY);
    ensure!(
        acquired()? == before,
        "h1 has taken clients without an address"
    );

    let (own, router) = (host.v4(), addr::ROUTER4);
    host.netns().ip(&format!(
        "address add {own}/24 dev eth0\nroute add default via {router}"
    ))?;
    lab.wait_until("h1 to serve again", PATIENCE, || Ok(acquired()? > before))
        .map(drop)
}

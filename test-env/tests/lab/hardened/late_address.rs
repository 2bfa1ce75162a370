//! Tests a host whose network manager restores an address or a route only after the link has returned.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, Lab, Plan, addr, delivery_failures, ensure_on_time, has_warning};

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

/// Takes h1's interface down, as `nmcli networking off` does, and brings it up again with the `ip`
/// commands in `restore`, which leave something out.
fn ensure_incomplete_return_takes_no_clients(restore: impl Fn(&Host) -> String) -> Result<()> {
    /// `TICK_INTERVAL` of the delivery probes.
    const TICK: Duration = Duration::from_millis(200);

    // With a longer lease, a returning host waits for so long that it finds any fault in time.
    let lab = Lab::start(&Plan::hosts(2).default_timing())?;
    let (host, peer) = (lab.host(1), lab.host(2));
    let acquired = || anyhow::Ok(host.status()?["counters"]["slices_acquired"].as_u64());

    host.netns()
        .ip("address flush dev eth0\nlink set eth0 down")?;
    lab.wait_until("the failover", PATIENCE, || {
        Ok(has_warning(&peer.status()?, "host-down"))
    })?;
    let before = acquired()?.context("no counter")?;

    // Until its next tick, the peer still reports that it misses h1's probes. A host that returns
    // before then has no evidence that the peer receives traffic. It takes its clients, and releases
    // them within three heartbeats of the peer's next report.
    sleep(TICK * 2);

    host.netns().ip(&restore(host))?;
    lab.wait_until("h1 to rejoin with a delivery failure", PATIENCE, || {
        let status = host.status()?;
        Ok(status["state"] == "serving" && delivery_failures(&status) == ["h1"])
    })?;
    ensure_on_time!(
        acquired()? == Some(before),
        "h1 has taken clients that it cannot reply to:\n{}",
        host.agent_log(40)
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn interface_that_comes_up_without_an_address_takes_no_clients() -> Result<()> {
    retry_on_disturbance(|| {
        ensure_incomplete_return_takes_no_clients(|_| "link set eth0 up".into())
    })
}

#[test]
#[ignore = "needs root"]
fn interface_that_comes_up_without_its_routes_takes_no_clients() -> Result<()> {
    let restore = |host: &Host| format!("link set eth0 up\naddress add {}/24 dev eth0", host.v4());
    retry_on_disturbance(|| ensure_incomplete_return_takes_no_clients(restore))
}

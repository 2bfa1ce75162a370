//! Tests that the addresses move with the active host.

use std::fs;

use nix::sys::signal::Signal;
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};
use onemac_test_env::{connect_from, known_code};

use super::*;

#[test]
#[ignore = "needs root"]
fn hung_agent_stops_serving_its_addresses() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    pair.start(ADDRESSES)?;
    let (h1, h2) = (pair.lab.host(1), pair.lab.host(2));
    pair.wait_for_removal(h2)?;
    ensure!(pair.served_directly_by(h1)? == 2);
    pair.wait_for("h1")?;
    h1.signal_agent(Signal::SIGSTOP)?;
    pair.wait_for("h2")?;
    ensure!(assigned(h1)? == 2 && pair.served_directly_by(h1)? == 0);
    pair.wait_for("h2")?;
    h1.signal_agent(Signal::SIGCONT)?;
    pair.wait_for("h1")?;
    pair.wait_for_removal(h2)
}

#[test]
#[ignore = "needs root"]
fn recreated_interface_gets_its_addresses_and_its_fence() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    pair.start(ADDRESSES)?;
    let h1 = pair.lab.host(1);
    h1.netns().ip("link del eth1")?;
    pair.wait_for("h2")?;
    let doctor = h1.onemac(&["doctor"])?;
    ensure!(
        doctor.stdout.contains("there is no interface eth1"),
        "{doctor:?}"
    );
    // The rules must be repairable without the interface.
    h1.netns().run("nft", &["flush ruleset"])?;
    pair.lab
        .wait_until("the rules to be restored", PATIENCE, || {
            h1.has_chain("arrival")
        })?;
    plug(&pair.lab, "replaced", h1.netns())?;
    pair.wait_for("h1")?;
    h1.kill_agent();
    pair.wait_for("h2")?;
    ensure!(assigned(h1)? == 2 && pair.served_directly_by(h1)? == 0);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn addresses_return_after_a_split_brain() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    pair.start(ADDRESSES)?;
    pair.lab.switch().partition(&["h1"], &["h2"], "")?;
    let is_reported = || {
        Ok(pair
            .lab
            .host(2)
            .status()?
            .to_string()
            .contains("service-address-failed"))
    };
    pair.lab
        .wait_until("h2 to report the conflict", PATIENCE, is_reported)?;
    pair.lab.switch().heal_partition()?;
    pair.wait_for_removal(pair.lab.host(2))?;
    pair.wait_for("h1").map(drop)
}

/// The provider assigns a single address, so only the active router can have a default route.
#[test]
#[ignore = "needs root"]
fn router_without_an_own_upstream_address_switches_back_and_forth() -> Result<()> {
    let pair = TwoNetworks::build(true)?;
    let (lab, h1) = (&pair.lab, pair.lab.host(1));
    for host in lab.hosts() {
        host.netns()
            .ip("route del default\naddr flush dev eth1 scope global")?;
    }
    let route = format!("command: [/bin/ip, route, replace, default, via, {OUTSIDE4}]");
    pair.start(&format!(
        "{ADDRESSES}, role_hooks: [{{ when: [active], {route} }}]"
    ))?;
    let wait_for_route = |host: &Host| {
        lab.wait_until("the hook to add the route", PATIENCE, || {
            Ok(!host.netns().ip("route show default")?.is_empty())
        })
    };
    wait_for_route(h1)?;
    let _open = lab
        .neighbour()
        .within(|| connect_from(addr::NEIGHBOUR4.into(), (OUTSIDE4, PORT).into(), PATIENCE))?;

    run(h1, &["drain"])?;
    pair.wait_for("h2")?;
    wait_for_route(lab.host(2))?;
    let has_let_go = || Ok(h1.status()?["services"][0]["moving"] == 0);
    lab.wait_until(
        "h1 to give up the connection, whose replies go to h2",
        PATIENCE,
        has_let_go,
    )?;
    run(h1, &["resume"])?;
    pair.wait_for("h1")?;
    wait_for_route(h1)?;
    let log = fs::read_to_string(h1.agent_log_path())?;
    for code in ["return-path-lost", "service-address-failed"] {
        ensure!(!log.contains(known_code(code)), "{log}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn neighbour_that_missed_the_failover_follows_later() -> Result<()> {
    let pair = TwoNetworks::build(false)?;
    pair.start(ADDRESSES)?;
    let (h1, h2) = (pair.lab.host(1), pair.lab.host(2));

    drop_at_switch(&pair.lab, "oifname outside")?;
    h1.power_off()?;
    pair.lab
        .wait_until("h2 to add the addresses", PATIENCE, || {
            Ok(assigned(h2)? == 2)
        })?;
    // The announcements of a failover take eight seconds.
    std::thread::sleep(Duration::from_secs(10));

    repair_switch(&pair.lab)?;
    pair.wait_for("h2").map(drop)
}

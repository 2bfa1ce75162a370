//! Injects faults into real hosts while 500 clients each send a numbered request every 20 ms. No
//! request may ever get two replies, and every client must eventually be served. That load needs
//! the whole machine, so only `test-env/test --heavy` runs these tests.

use anyhow::{Context, Result};
use onemac_test_env::faults::under_load::FAULTS;
use parking_lot::Mutex;

/// Ensures that only one cluster runs at a time, because the client load uses all spare capacity of
/// two CPUs.
static ALONE: Mutex<()> = Mutex::new(());

fn survive(name: &str) -> Result<()> {
    let _alone = ALONE.lock();
    let fault = FAULTS
        .iter()
        .find(|fault| fault.name == name)
        .context("no such fault")?;
    eprintln!("{name}: {}", fault.run()?);
    Ok(())
}

macro_rules! faults {
    ($($test:ident: $name:literal,)*) => {
        $(#[test]
        #[ignore = "needs root"]
        fn $test() -> Result<()> {
            survive($name)
        })*

        #[test]
        fn every_fault_has_a_test() {
            let tested = [$($name),*];
            for fault in FAULTS {
                assert!(tested.contains(&fault.name), "no test for: {}", fault.name);
            }
        }
    };
}

faults! {
    survives_killed_agent: "an agent is killed",
    survives_short_stall: "an agent is stopped for less than its lease",
    survives_long_stall: "an agent is stopped for longer than its lease",
    survives_cable_replug: "a cable is unplugged and plugged back in",
    survives_outbound_loss: "30 % of one host's outgoing messages are lost",
    survives_inbound_loss: "30 % of one host's incoming messages are lost",
    survives_host_that_cannot_send_gossip: "one host cannot send gossip",
    survives_host_that_cannot_receive_gossip: "one host cannot receive gossip",
    survives_host_that_cannot_send: "one host cannot send any messages",
    survives_host_that_cannot_receive: "one host cannot receive any messages",
    survives_loss_on_all_hosts: "30 % of all messages are lost",
    survives_one_gossip_link_down: "one host loses its gossip link",
    survives_all_gossip_links_down: "all hosts lose their gossip links",
    survives_service_link_down: "one host loses its service link, but not gossip",
    survives_link_failure_with_carrier_up: "one host's service link fails with the carrier up",
    survives_cpu_overload: "all CPUs are busy for ten seconds",
    survives_host_failure_during_cpu_overload: "a host fails while all CPUs are busy",
    all_agents_killed: "all agents are killed at once and restarted",
    all_power_lost: "all hosts lose power at once",
    survives_join_during_failover: "a host joins during a failover",
    two_joins: "two hosts join at once",
    survives_leave_and_rejoin: "a host leaves gracefully and returns",
}

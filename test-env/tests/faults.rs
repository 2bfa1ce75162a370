//! Injects faults into real hosts while 500 clients each send a numbered request every 20 ms. No request may ever get
//! two replies, and every client must eventually be served.

use anyhow::{Context, Result};
use onemac_test_env::faults::FAULTS;
use parking_lot::Mutex;

/// Ensures that only one cluster runs at a time, because the client load uses all spare capacity of two CPUs.
static ALONE: Mutex<()> = Mutex::new(());

fn survive(name: &str) -> Result<()> {
    let _alone = ALONE.lock();
    let fault = FAULTS.iter().find(|fault| fault.name == name).context("no such fault")?;
    eprintln!("{name}: {}", fault.run()?);
    Ok(())
}

macro_rules! faults {
    ($($test:ident: $name:literal,)*) => {
        $(#[test]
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
    a_killed_agent: "an agent is killed",
    a_short_stop: "an agent is stopped for less than its lease",
    a_long_stop: "an agent is stopped for longer than its lease",
    a_cable: "a cable is unplugged and plugged back in",
    loss_on_the_way_out: "30 % of one host's outgoing messages are lost",
    loss_on_the_way_in: "30 % of one host's incoming messages are lost",
    gossip_goes_nowhere: "one host cannot send gossip",
    no_gossip_heard: "one host cannot receive gossip",
    a_mute_host: "one host cannot send any messages",
    a_deaf_host: "one host cannot receive any messages",
    loss_everywhere: "30 % of all messages are lost",
    gossip_cut_from_one: "one host loses its gossip link",
    gossip_cut_from_all: "all hosts lose their gossip links",
    wire_cut_gossip_intact: "one host loses its service link, but not gossip",
    wire_broken_beyond_the_port: "one host's service link fails with the carrier up",
    busy_processors: "all CPUs are busy for ten seconds",
    a_death_among_busy_processors: "a host fails while all CPUs are busy",
    all_agents_killed: "all agents are killed at once and restarted",
    all_power_lost: "all hosts lose power at once",
    a_join_in_a_death: "a host joins during a failover",
    two_joins: "two hosts join at once",
    a_leave_and_a_return: "a host leaves gracefully and returns",
}

//! Tests when a slow host returns because its retry is quicker than those of its peers.

use std::time::Duration;

use onemac_decisions::overload::{AFTERMATH, RETRY_MARGIN};
use onemac_sim::fault::AdminCommand;

use super::server::{Excess, State};
use super::site::{FALL, RISE, Site};

const PAGE_TIME: Duration = Duration::from_secs(1);
const QUEUE_TIME: Duration = Duration::from_secs(4);

/// Makes all servers slow, and restarts the second one.
fn restart_while_slow(mut site: Site) -> Site {
    site.set_load(50);
    for server in &mut site.servers {
        server.state = State::VerySlow;
        server.tcp_retry_time = Some(QUEUE_TIME);
    }

    site.servers[1].state = State::Stopped;
    site.run(FALL);
    assert!(!site.serves(1));

    site.servers[1].state = State::VerySlow;
    site.servers[1].tcp_retry_time = Some(PAGE_TIME);
    site
}

fn restarted(hosts: usize) -> Site {
    restart_while_slow(Site::start(hosts, Excess::Queued))
}

#[test]
fn restarted_host_returns_and_is_excused_again() {
    for hosts in [2, 4] {
        let mut site = restarted(hosts);
        site.run(1);
        assert!(site.all_serve());

        site.servers[1].tcp_retry_time = Some(QUEUE_TIME * 2);
        assert_eq!(site.run(3 * FALL).seconds_out, 0);
    }
}

#[test]
fn host_stays_out_unless_a_tcp_retry_passes_clearly_sooner() {
    for (state, retry_time) in [
        (State::VerySlow, Some(QUEUE_TIME - RETRY_MARGIN)),
        (State::VerySlow, None),
        (State::SlowErrors, Some(PAGE_TIME)),
    ] {
        let mut site = restarted(2);
        site.servers[1].state = state;
        site.servers[1].tcp_retry_time = retry_time;
        assert_eq!(site.run(5).seconds_out, 5, "{state:?}, {retry_time:?}");
    }
}

#[test]
fn hold_down_is_enforced_only_after_repeated_errors() {
    let mut site = restarted(2);
    site.run(1);
    assert!(site.all_serve());

    let second_hold_down = 4 * RISE;
    let mut site = restart_while_slow(site);
    assert_eq!(
        site.run(second_hold_down - 2).seconds_out,
        second_hold_down - 2
    );

    site.run(4);
    assert!(site.all_serve());
}

#[test]
fn host_stays_out_beside_a_peer_that_passes_its_check() {
    let mut site = restarted(3);
    site.servers[1].state = State::Stopped;
    site.servers[2].state = State::Running;
    site.run(10);

    site.servers[1].state = State::VerySlow;
    assert_eq!(site.run(5).seconds_out, 5);
}

#[test]
fn drained_host_is_not_excused() {
    let mut site = restarted(2);
    site.world.command(1, AdminCommand::Drain);
    site.run(5);
    assert!(!site.is_healthy(1));
}

#[test]
fn idle_hosts_stop_excusing_each_other() {
    let mut site = restarted(2);
    site.run(FALL);

    site.set_load(0);
    site.servers[0].tcp_retry_time = Some(PAGE_TIME);
    site.run(AFTERMATH.as_secs() / 2);
    assert!(site.is_healthy(0) && site.is_healthy(1));

    site.run(AFTERMATH.as_secs());
    assert!(!site.is_healthy(0) && !site.is_healthy(1));
}

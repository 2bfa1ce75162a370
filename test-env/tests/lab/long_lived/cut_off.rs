//! Tests which connections a host keeps while it is cut off, and that it tells the clients of the
//! others afterwards. No client here sends anything by itself.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};
use onemac_test_env::{LAB_LEASE, Lab, client_v4};

use super::waking::{CUTTING, ensure_one_event, ensure_reset, woken_events};
use super::{PATIENCE, ensure_alive, ensure_closed, open_sessions, plan, run, start};

/// The kernel keeps the resets for three seconds while it tries to resolve the router's address.
const RESOLUTION_TIME: Duration = Duration::from_secs(5);
/// How long an echo would take at most.
const ECHO_TIME: Duration = Duration::from_secs(1);

fn wait_until_resets_are_lost(lab: &Lab) -> Result<()> {
    lab.wait_until("h1 to close its connections", PATIENCE, || {
        Ok(lab.host(1).echo_connections() == 0)
    })?;

    sleep(RESOLUTION_TIME);
    Ok(())
}

/// Takes both links down for longer than it takes to declare a host down.
fn power_off_switch(lab: &Lab) -> Result<()> {
    // Without its link, h2 cannot take over and wake the clients itself.
    lab.host(2).set_cable(false)?;
    lab.host(1).set_cable(false)?;
    sleep(LAB_LEASE * 2);
    Ok(())
}

fn power_on_switch(lab: &Lab) -> Result<()> {
    lab.host(1).set_cable(true)?;
    lab.host(2).set_cable(true)
}

fn wait_until_active(lab: &Lab, number: u8) -> Result<()> {
    lab.wait_until(&format!("h{number} to serve"), PATIENCE, || {
        let session = Session::open(lab.clients(), (client_v4(1)[0], 0).into());
        Ok(session.is_ok_and(|session| session.host() == number))
    })?;
    Ok(())
}

fn switch_reboot_keeps_connections(link: &str) -> Result<()> {
    let lab = start(&plan(2, link, "", CUTTING))?;
    let h1 = lab.host(1);
    let (mut sessions, _) = open_sessions(&lab)?;
    let mut local = Session::open(h1.netns(), (h1.v4(), 0).into())?;

    power_off_switch(&lab)?;
    // h1 cannot know whether h2 serves, so not even its own programs may reach its server.
    local.send()?;
    sleep(ECHO_TIME);
    local.expect_silence()?;
    power_on_switch(&lab)?;

    lab.wait_settled()?;
    local.expect_echo()?;
    ensure_alive(&mut sessions)?;

    run(h1, &["drain"])?;
    ensure_closed(&lab, &mut sessions)
}

#[test]
#[ignore = "needs root"]
fn switch_reboot_cuts_no_connection() -> Result<()> {
    switch_reboot_keeps_connections("unicast")
}

#[test]
#[ignore = "needs root"]
fn switch_reboot_cuts_no_connection_in_relay_mode() -> Result<()> {
    switch_reboot_keeps_connections("relay")
}

#[test]
#[ignore = "needs root"]
fn loss_of_the_tracked_interface_on_both_hosts_cuts_no_connection() -> Result<()> {
    let keys = "track_interfaces: [uplink], all_failed: silent, preempt";
    let lab = Lab::build(&plan(2, "unicast", "", &CUTTING.replace("preempt", keys)))?;
    for host in lab.hosts() {
        host.netns()
            .ip("link add uplink up type veth peer name far\nlink set far up")?;
    }
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_until_active(&lab, 1)?;
    let (mut sessions, _) = open_sessions(&lab)?;

    for number in [2, 1] {
        lab.host(number).netns().ip("link set far down")?;
        sleep(LAB_LEASE);
    }
    sessions[0].send()?;
    sleep(ECHO_TIME);
    sessions[0].expect_silence()?;

    lab.host(1).netns().ip("link set far up")?;
    wait_until_active(&lab, 1)?;
    sessions[0].expect_echo()?;
    ensure_alive(&mut sessions)
}

/// Lets h2 serve while h1 is unplugged. `end_turn` must leave h2 without its claim, and plug h1 in.
fn unseen_turn_cuts_connections(link: &str, end_turn: impl Fn(&Lab) -> Result<()>) -> Result<()> {
    let lab = start(&plan(2, link, "", CUTTING))?;
    let h1 = lab.host(1);
    let (mut sessions, _) = open_sessions(&lab)?;

    h1.set_cable(false)?;
    wait_until_active(&lab, 2)?;
    ensure!(h1.echo_connections() == sessions.len(), "h1 has cut early");
    end_turn(&lab)?;

    wait_until_active(&lab, 1)?;
    ensure_closed(&lab, &mut sessions)
}

#[test]
#[ignore = "needs root"]
fn connections_are_cut_if_the_peer_has_served_and_lost_its_link() -> Result<()> {
    unseen_turn_cuts_connections("unicast", |lab| {
        power_off_switch(lab)?;
        power_on_switch(lab)
    })
}

#[test]
#[ignore = "needs root"]
fn connections_are_cut_if_the_peer_has_served_and_restarted_in_relay_mode() -> Result<()> {
    unseen_turn_cuts_connections("relay", |lab| {
        lab.host(2).kill_agent();
        power_off_switch(lab)?;
        power_on_switch(lab)?;
        lab.host(2).start_agent()
    })
}

#[test]
#[ignore = "needs root"]
fn connections_are_cut_if_the_peer_has_served_and_failed() -> Result<()> {
    unseen_turn_cuts_connections("unicast", |lab| {
        lab.host(2).power_off()?;
        lab.host(1).set_cable(true)
    })
}

#[test]
#[ignore = "needs root"]
fn next_agent_cuts_the_connections_that_a_crashed_one_has_kept() -> Result<()> {
    unseen_turn_cuts_connections("unicast", |lab| {
        lab.host(1).kill_agent();
        power_off_switch(lab)?;
        power_on_switch(lab)?;
        lab.host(1).start_agent()
    })
}

#[test]
#[ignore = "needs root"]
fn connections_cut_by_a_failed_check_during_a_switch_reboot_are_woken() -> Result<()> {
    const CHECKED_PORT: u16 = 7100;

    let keys = format!("check: {{ type: tcp, port: {CHECKED_PORT} }}, preempt");
    let lab = Lab::build(&plan(2, "unicast", "", &CUTTING.replace("preempt", &keys)))?;
    let checked_server = lab.host(1).start_server(CHECKED_PORT)?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_until_active(&lab, 1)?;
    let (mut sessions, _) = open_sessions(&lab)?;

    power_off_switch(&lab)?;
    drop(checked_server);
    wait_until_resets_are_lost(&lab)?;
    power_on_switch(&lab)?;

    ensure_reset(&mut sessions)?;
    ensure_one_event(lab.host(1), sessions.len())
}

#[test]
#[ignore = "needs root"]
fn connections_closed_at_drain_timeout_behind_a_dead_port_are_woken() -> Result<()> {
    let plan = plan(2, "unicast", "drain_timeout: 5s, reset_after: 10m", "");
    let lab = start(&plan.with_gossip_network())?;
    let (mut lost, mut kept) = open_sessions(&lab)?;

    drop_at_switch(&lab, "iifname h1")?;
    drop_at_switch(&lab, "oifname h1")?;
    wait_until_resets_are_lost(&lab)?;
    repair_switch(&lab)?;

    ensure_reset(&mut lost)?;
    ensure_alive(&mut kept)?;
    ensure_one_event(lab.host(1), lost.len())
}

#[test]
#[ignore = "needs root"]
fn drain_and_resume_wake_no_client() -> Result<()> {
    let lab = start(&plan(2, "unicast", "", CUTTING))?;
    let h1 = lab.host(1);
    let (mut sessions, _) = open_sessions(&lab)?;

    run(h1, &["drain"])?;
    ensure_closed(&lab, &mut sessions)?;
    run(h1, &["resume"])?;
    lab.wait_settled()?;

    let events = woken_events(h1)?;
    ensure!(events.is_empty(), "{events:?}");
    Ok(())
}

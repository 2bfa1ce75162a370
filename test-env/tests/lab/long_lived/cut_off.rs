//! Tests that a host which closes connections while it is cut off tells their clients afterwards.
//! No client here sends anything by itself.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::Lab;
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};

use super::waking::{CUTTING, ensure_one_event, ensure_reset, woken_events};
use super::{PATIENCE, ensure_alive, ensure_closed, open_sessions, plan, run, start};

/// The kernel keeps the resets for three seconds while it tries to resolve the router's address.
const RESOLUTION_TIME: Duration = Duration::from_secs(5);

fn wait_until_resets_are_lost(lab: &Lab) -> Result<()> {
    lab.wait_until("h1 to close its connections", PATIENCE, || {
        Ok(lab.host(1).echo_connections() == 0)
    })?;

    sleep(RESOLUTION_TIME);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn connections_cut_during_a_switch_reboot_are_woken() -> Result<()> {
    let lab = start(&plan(2, "unicast", "", CUTTING))?;
    let (mut sessions, _) = open_sessions(&lab)?;

    // Without its link, h2 cannot take over and wake the clients itself.
    lab.host(2).set_cable(false)?;
    lab.host(1).set_cable(false)?;
    wait_until_resets_are_lost(&lab)?;
    lab.host(1).set_cable(true)?;
    lab.host(2).set_cable(true)?;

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

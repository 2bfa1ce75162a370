//! No work of an operator, and no trouble of another host, breaks a connection on a living host; and clients of a lost host get
//! resets at once.
//!
//! The numbers are smaller than in `test-env/bench/connections`, one run of which proves more.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::dns::Counts;
use onemac_test_env::machine::undisturbed;
use onemac_test_env::moves::{Kind, Move, Script};
use onemac_test_env::tcp::trial::{self, Death, Traffic};
use onemac_test_env::tcp::{Crowd, Load};
use onemac_test_env::{Lab, Plan, addr};
use parking_lot::Mutex;

/// One cluster at a time: beside others, missing processor time would look like lost packets.
static ALONE: Mutex<()> = Mutex::new(());

const TRAFFIC: Traffic = Traffic { load: Load { connections: 300, ..Load::USUAL }, newcomers: 50, seed: 1 };

/// Returns a plan whose hosts survive a standstill of a second or two, as virtual machines have: with the default lease all would
/// begin anew. The bench has the default.
fn patient(hosts: u8) -> Plan {
    Plan::hosts(hosts).lease("3s")
}

#[test]
#[ignore = "needs root"]
fn moves_break_no_connection_and_turn_nobody_away() -> Result<()> {
    undisturbed(|| moves(&patient(4), 12))
}

#[test]
#[ignore = "needs root"]
fn nor_do_they_where_the_cluster_mac_is_a_groups() -> Result<()> {
    addr::GROUP_MODES.into_iter().try_for_each(|link| undisturbed(|| moves(&patient(4).link(link), 4)))
}

fn moves(plan: &Plan, count: usize) -> Result<()> {
    let _alone = ALONE.lock();
    // Covers each kind of move at least once.
    let script = Script::random(1, 4, count, &Kind::ALL);
    let report = trial::moves(plan, &script, TRAFFIC, |row| {
        eprintln!("{row}");
        row.ensure_unnoticed()
    })?;
    ensure!(report.lost() == 0 && report.alive == 0 && report.sent == report.answered, "{report}");
    Ok(())
}

/// Returns the number of late resets that are forgiven. On a machine that stands still at the wrong moment, survivors begin anew,
/// and slices move once more after healing: one client in ten may get its reset late here. The bench allows none.
fn nearly_all(death: &Death) -> usize {
    death.had / 10
}

#[test]
#[ignore = "needs root"]
fn a_dead_hosts_clients_are_told_at_once_and_nobody_elses() -> Result<()> {
    let _alone = ALONE.lock();
    let death = trial::death(&patient(4), &[], TRAFFIC)?;
    eprintln!("{death}");
    death.ensure_told(nearly_all(&death))
}

/// Two hosts are drained one after the other and keep their connections, so slices of the host that dies have connections on it,
/// on those two, or on all three. Its heirs do not reset connections that live elsewhere.
#[test]
#[ignore = "needs root"]
fn so_are_those_whose_slices_others_have_connections_of() -> Result<()> {
    let _alone = ALONE.lock();
    let load = Load { connections: 300, addresses: 150, ..Load::USUAL };
    let moves = [Move::Drain(3), Move::Drain(1), Move::Resume(3)];
    let death = trial::death(&patient(4), &moves, Traffic { load, ..TRAFFIC })?;
    eprintln!("{death}");
    ensure!(death.entangled > 50, "{death}");
    death.ensure_told(nearly_all(&death))
}

/// Every packet of a host pays for each chain on a hook.
#[test]
#[ignore = "needs root"]
fn the_chain_behind_conntrack_exists_only_while_connections_of_moved_slices_live() -> Result<()> {
    let _alone = ALONE.lock();
    let lab = Lab::start(&patient(2))?;
    let chains_exist = |what: &str, wanted: bool| {
        lab.wait_until(what, Duration::from_secs(60), || {
            let have: Result<Vec<bool>> =
                lab.hosts().iter().map(|host| host.has_chain("connections")).collect();
            Ok(have? == [wanted; 2])
        })
    };
    lab.start_echoes()?;
    chains_exist("no chain at rest", false)?;
    // Conntrack must get to know these connections without that chain.
    let crowd = Crowd::open_with(lab.clients(), Load::of(40))?;
    let answered = |each| crowd.connections().iter().all(|one| one.answered >= each);
    lab.wait_until("all have answers", Duration::from_secs(60), || Ok(answered(1)))?;
    ensure!(lab.host(1).onemac(&["drain"])?.code == 0);
    lab.wait_settled()?;
    chains_exist("the chain on both hosts", true)?;
    let so_far = crowd.connections().iter().map(|one| one.answered).max().unwrap_or(0);
    lab.wait_until("all have more answers", Duration::from_secs(60), || Ok(answered(so_far + 1)))?;
    crowd.close()?.ensure_unbroken("drained")?;
    chains_exist("no chain after the last connection", false).map(drop)
}

#[test]
#[ignore = "needs root"]
fn drain_resume_weight_and_reload_lose_no_query() -> Result<()> {
    let _alone = ALONE.lock();
    let script = Script::random(2, 3, 6, &[Kind::Drain, Kind::Resume, Kind::Weight, Kind::Reload]);
    let calm = |counts: Counts| {
        ensure!(counts.lost == 0, "without any move: {counts}");
        Ok(())
    };
    trial::queries(&patient(3), &script, 1000, calm, |row| {
        eprintln!("{}: {}", row.done.what, row.counts);
        ensure!(row.counts.lost == 0, "{}: {}", row.done.what, row.counts);
        Ok(())
    })
}

//! Tests what a router that steps down does with its conntrack entries.

use onemac_test_env::connect_from;

use super::*;

/// `conntrack -E` stands in for conntrackd, which would repeat a deletion on the new active host.
#[test]
#[ignore = "needs root"]
fn planned_move_deletes_entries_unless_they_are_replicated() -> Result<()> {
    let pair = TwoNetworks::build(true)?;
    let h1 = pair.lab.host(1);
    let mut listener = h1
        .netns()
        .command("conntrack")
        .args(["-E", "-p", "sctp"])
        .spawn()?;
    let with_listener = pair
        .start(ADDRESSES)
        .and_then(|()| entry_survives_drain(&pair));
    listener.kill()?;
    listener.wait()?;
    ensure!(with_listener?, "the entry was deleted");

    run(h1, &["resume"])?;
    pair.wait_for("h1")?;
    ensure!(!entry_survives_drain(&pair)?, "the entry was kept");
    Ok(())
}

fn entry_survives_drain(pair: &TwoNetworks) -> Result<bool> {
    let h1 = pair.lab.host(1);
    let connection = pair
        .lab
        .neighbour()
        .within(|| connect_from(addr::NEIGHBOUR4.into(), (OUTSIDE4, PORT).into(), PATIENCE))?;

    run(h1, &["drain"])?;
    pair.wait_for("h2")?;
    pair.lab.wait_until("the drain to finish", PATIENCE, || {
        Ok(h1.status()?["services"][0]["moving"] == 0)
    })?;

    let entries = h1.netns().run("conntrack", &["-L", "-p", "tcp"])?;
    Ok(entries.contains(&format!("sport={} ", connection.local_addr()?.port())))
}

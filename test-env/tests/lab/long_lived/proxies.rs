//! Tests a client with more connections in its slice than one message can list.

use std::fmt::Write;
use std::fs;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::tcp::PORT;
use onemac_test_env::{Host, addr};

use super::drains::start_with_late_peer;
use super::{ensure_alive, open_sessions, plan};

const KEPT: usize = 3200;

/// Adds idle connections without sockets. Their ports are below those that clients choose.
fn add_conntrack_entries(host: &Host, client: IpAddr) -> Result<()> {
    let mut entries = String::new();
    for port in 2000..2000 + KEPT {
        writeln!(
            entries,
            "-A -s {client} -d {} -p tcp --sport {port} --dport {PORT} --state ESTABLISHED \
             -u SEEN_REPLY,ASSURED -t 3600",
            addr::VIP4
        )?;
    }

    let file = host.dir().join("entries");
    fs::write(&file, entries)?;
    let arguments = ["-R", &file.display().to_string()];
    host.netns().run("conntrack", &arguments).map(drop)
}

#[test]
#[ignore = "needs root"]
fn lost_connection_is_reset_beside_thousands_of_kept_ones() -> Result<()> {
    let (lab, mut kept) = start_with_late_peer(&plan(2, "unicast", "", ""))?;
    let (h1, h2) = (lab.host(1), lab.host(2));

    let (_on_h1, on_h2) = open_sessions(&lab)?;
    let lost = on_h2.into_iter().find(|it| it.client().is_ipv4());
    let mut lost = lost.context("h2 has no IPv4 client")?;
    let proxy = lost.client().ip();
    add_conntrack_entries(h1, proxy)?;

    h2.power_off()?;
    h2.power_on()?;
    lab.wait_settled()?;

    lost.send()?;
    lost.expect_reset()?;
    ensure_alive(&mut kept)?;

    // One of the real connections on h1 is the proxy's too.
    let listed = h2
        .netns()
        .run("nft", &["list set netdev onemac elsewhere4"])?;
    let count = listed.matches(&format!("{proxy} . ")).count();
    ensure!(count > KEPT, "h2 knows of only {count} connections");
    Ok(())
}

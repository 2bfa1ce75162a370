//! Tests the dnsperf wrapper, an independent load generator that sends queries at a high rate from
//! many addresses and counts losses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Dnsperf;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::network::frames;
use onemac_test_env::{Capture, Lab, Plan, addr, ensure_on_time};

#[test]
#[ignore = "needs root"]
fn dnsperf_uses_many_addresses_and_counts_losses() -> Result<()> {
    retry_on_disturbance(counts_queries_and_losses)
}

fn counts_queries_and_losses() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    // No agent runs here. The VIPs are assigned to the host directly.
    let (v4, v6) = (addr::VIP4, addr::VIP6);
    host.netns().ip(&format!(
        "addr add {v4}/32 dev eth0\naddr add {v6}/128 dev eth0 nodad"
    ))?;
    lab.start_nameservers()?;
    // Warm up first, because the start of a burst is lost while the machines resolve each other's
    // addresses.
    Dnsperf::start(&lab, 1000)?.stop()?;

    let tap = Capture::start(host.netns(), "eth0")?;
    let perf = Dnsperf::start(&lab, 1000)?;
    sleep(Duration::from_secs(1));
    let calm = perf.stop()?;
    eprintln!("undisturbed: {calm}");
    ensure!(calm.good == calm.completed, "{calm}");
    ensure_on_time!(calm.lost == 0 && calm.completed > 500, "{calm}");
    let asked = tap.stop()?;
    let clients: BTreeSet<IpAddr> = asked
        .iter()
        // If a reply arrives after dnsperf has exited, the client machine sends an ICMP error from
        // its own address.
        .filter(|frame| !frame.outgoing && frames::icmp(&frame.data).is_none())
        .filter_map(|frame| frames::addresses(&frame.data))
        .filter(|(_, to)| *to == v4 || *to == v6)
        .map(|(from, _)| from)
        .collect();
    assert_eq!(
        clients.iter().filter(|client| client.is_ipv4()).count(),
        250
    );
    assert_eq!(
        clients.iter().filter(|client| client.is_ipv6()).count(),
        250
    );

    let perf = Dnsperf::start(&lab, 1000)?;
    host.set_cable(false)?;
    sleep(Duration::from_secs(2));
    host.set_cable(true)?;
    let cut = perf.stop()?;
    eprintln!("without a cable for 2 s: {cut}");
    ensure!(cut.lost > 500, "{cut}");
    Ok(())
}

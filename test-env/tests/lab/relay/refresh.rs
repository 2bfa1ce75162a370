//! The announcements that the receiver repeats while a host is down.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};
use onemac_test_env::{Lab, addr};

use super::{PATIENCE, VIPS, plan, router_uses};

/// The announcements of a failover take eight seconds.
const FAILOVER_ANNOUNCEMENTS: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs root"]
fn router_that_missed_the_failover_follows_later() -> Result<()> {
    let mut plan = plan(2);
    plan.config.more += "services: [{ name: default, mode: single, preempt: true }]\n";
    let lab = Lab::start(&plan)?;
    let (h1, h2) = (lab.host(1), lab.host(2));

    // It never checks an entry by itself, so only an announcement moves its traffic.
    lab.router().sysctl(&[
        ("net.ipv4.neigh.eth0.delay_first_probe_time", "600"),
        ("net.ipv6.neigh.eth0.delay_first_probe_time", "600"),
    ])?;
    lab.wait_served("before", &["h1"])?;

    // The router's replies to h2's probes still pass.
    let arp = format!("arp saddr ip {}", addr::VIP4);
    for announcement in [&arp, "icmpv6 type nd-neighbor-advert"] {
        drop_at_switch(&lab, &format!("oifname router {announcement}"))?;
    }
    h1.power_off()?;
    lab.wait_settled()?;
    std::thread::sleep(FAILOVER_ANNOUNCEMENTS);
    for vip in VIPS {
        ensure!(router_uses(&lab, vip, h1)?, "the router has moved {vip}");
    }

    repair_switch(&lab)?;
    for vip in VIPS {
        lab.wait_until("the router uses h2", PATIENCE, || {
            router_uses(&lab, vip, h2)
        })?;
    }
    lab.wait_served("afterwards", &["h2"]).map(drop)
}

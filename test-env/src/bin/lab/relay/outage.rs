//! Compares the outage after a power failure of the receiving host with the same failure in `unicast` mode.

use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::numbered::Load;
use onemac_test_env::{Lab, Plan, addr, median};
use onemac_testkit::{progress, say};

use crate::power_cut::{QUERY_LOAD, cut_power};

/// Target for how much longer the median outage may be in relay mode.
const MARGIN_MS: f64 = 100.0;
/// The default heartbeat interval. An outage depends on when in that interval the power fails.
const HEARTBEAT: Duration = Duration::from_millis(100);

/// A cluster size and an address family.
struct Setup {
    hosts: u8,
    vip: IpAddr,
}

/// Prints the outages of every setup, and returns the targets that were missed.
pub fn compare(runs: u32) -> Result<Vec<String>> {
    let mut missed = Vec::new();
    say!("{:<20}{:>32}{:>32}{:>14}", "outage in ms", "unicast", "relay", "difference");
    for hosts in [2, 4] {
        for vip in [addr::VIP4.into(), addr::VIP6.into()] {
            let setup = Setup { hosts, vip };
            let (name, mut unicast, mut relay) = (setup.name(), Vec::new(), Vec::new());
            for run in 0..runs {
                progress::set_stage(&format!("{name}, power failure"), run as usize + 1, runs as usize);
                for (link, outages) in [("unicast", &mut unicast), ("relay", &mut relay)] {
                    let outage = setup.cut(link, HEARTBEAT * run / runs);
                    outages.push(outage.with_context(|| format!("{name}, link: {link}"))?);
                }
            }
            let difference = median(relay.clone()) - median(unicast.clone());
            say!("{name:<20}{:>32}{:>32}{difference:>+14.0}", summary(&unicast), summary(&relay));
            if difference > MARGIN_MS {
                missed.push(format!("{name}: failover takes {difference:.0} ms longer (target {MARGIN_MS})"));
            }
        }
    }
    Ok(missed)
}

impl Setup {
    fn name(&self) -> String {
        format!("{} hosts, {}", self.hosts, if self.vip.is_ipv4() { "IPv4" } else { "IPv6" })
    }

    /// Starts a cluster, waits for `delay`, and cuts the power of the host that receives the VIP's traffic in relay
    /// mode. Returns the longest outage of any client in milliseconds.
    fn cut(&self, link: &str, delay: Duration) -> Result<f64> {
        let lab = Lab::build(&Plan::hosts(self.hosts).link(link))?;
        lab.start_responders()?;
        lab.start_agents()?;
        lab.wait_settled()?;
        let (victim, load) = match self.vip {
            IpAddr::V4(_) => (lab.host(1), QUERY_LOAD),
            IpAddr::V6(_) => (lab.host(2), Load { v4: 0, v6: QUERY_LOAD.v4, ..QUERY_LOAD }),
        };
        let outage = cut_power(&lab, victim, load, || {
            sleep(delay);
            let entry = lab.router().ip(&format!("neigh show {}", self.vip))?;
            let next_hop = if link == "relay" { victim.mac() } else { addr::CLUSTER_MAC.into() };
            ensure!(entry.contains(&next_hop), "the router does not send to {next_hop}: {entry}");
            Ok(())
        })?;
        Ok(outage.as_secs_f64() * 1e3)
    }
}

fn summary(outages: &[f64]) -> String {
    let least = outages.iter().copied().fold(f64::INFINITY, f64::min);
    let most = outages.iter().copied().fold(0.0, f64::max);
    format!("median {:.0} ({least:.0} to {most:.0})", median(outages.to_vec()))
}

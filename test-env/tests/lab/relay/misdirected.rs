//! In the link modes that flood, a host relays the packets that a router sends to its own MAC
//! address.

use anyhow::{Result, ensure};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Lab, Plan};

use super::{EVERY, PATIENCE, VIPS, prober};

const ALL: [&str; 3] = ["h1", "h2", "h3"];

/// Waits until all hosts relay misdirected packets, which they do just after they have settled.
pub fn wait_until_relaying(lab: &Lab) -> Result<()> {
    lab.wait_until("every host knows the relaying hosts", PATIENCE, || {
        for host in lab.hosts() {
            let set = host
                .netns()
                .run("nft", &["list set netdev onemac relaying_hosts"])?;
            ensure!(
                lab.hosts().iter().all(|other| set.contains(&other.mac())),
                "{set}"
            );
        }
        Ok(true)
    })
    .map(drop)
}

/// Starts three hosts, with a router that sends all VIP traffic to h1.
fn start(plan: &Plan) -> Result<Lab> {
    let lab = Lab::start(plan)?;
    wait_until_relaying(&lab)?;
    for vip in VIPS {
        lab.router().ip(&format!(
            "neigh replace {vip} lladdr {} dev eth0 nud permanent",
            lab.host(1).mac()
        ))?;
    }
    Ok(lab)
}

fn plan() -> Plan {
    Plan::hosts(3).lease("3s")
}

#[test]
#[ignore = "needs root"]
fn no_query_is_lost_while_slices_move() -> Result<()> {
    retry_on_disturbance(|| {
        let lab = start(&plan())?;
        lab.wait_served("through h1", &ALL)?;
        let watch = prober(&lab).watch(EVERY)?;
        for (host, others) in [(1, ["h2", "h3"]), (2, ["h1", "h3"])] {
            for (command, serving) in [("drain", &others[..]), ("resume", &ALL)] {
                ensure!(lab.host(host).onemac(&[command])?.code == 0);
                lab.wait_served(command, serving)?;
            }
        }
        watch.stop()?.ensure_answered_once("while slices moved")
    })
}

#[test]
#[ignore = "needs root"]
fn multicast_mode_and_xdp_relay_too() -> Result<()> {
    let mut plan = plan().link("multicast");
    plan.config.more += "xdp: generic\n";
    start(&plan)?.wait_served("through h1", &ALL).map(drop)
}

/// Every host receives the frames for h1, as on a hub or a promiscuous virtual switch.
#[test]
#[ignore = "needs root"]
fn flooded_frames_for_another_host_cause_no_duplicates() -> Result<()> {
    let lab = start(&plan())?;
    let port = lab.host(1).port();
    lab.switch().netns().ip(&format!(
        "link set {port} type bridge_slave learning off fdb_flush"
    ))?;
    ensure!(lab.switch().learned_port(&lab.host(1).mac())?.is_none());
    lab.wait_served("while the switch floods", &ALL).map(drop)
}

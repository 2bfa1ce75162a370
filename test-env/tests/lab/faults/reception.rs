//! Tests how an agent detects received frames and kernel lease renewals, using a recording of the
//! inputs to its core.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::network::frames::{Injector, mac};
use onemac_test_env::{
    Host, Lab, PATIENCE, PausedThread, Plan, addr, generation, owned_slices, settled_slices,
};

use crate::recorded::Recorded;

const EVERY: Duration = Duration::from_millis(100);
/// Default heartbeat interval of lab hosts, in seconds.
const HEARTBEAT: f64 = 0.1;
/// The second IEEE 802 local experimental EtherType, which no lab host uses.
const TEST_ETHERTYPE: [u8; 2] = [0x88, 0xb6];

const FRAMES: &str = "the VIP interface received frames";
const RENEWED: &str = "the kernel applied the lease renewal";
const HEARTBEATS: &str = "heartbeat sent";

/// Makes the switch drop all frames to a host except the test frames. The host can still send
/// normally.
fn block_reception(lab: &Lab, host: &Host) -> Result<()> {
    let [a, b] = TEST_ETHERTYPE;
    let rules = format!(
        "add table netdev deaf; add chain netdev deaf out {{ type filter hook egress device {} \
         priority 0; }}; add rule netdev deaf out ether type != {{ 0x{a:02x}{b:02x}, 8021q }} drop",
        host.port()
    );
    lab.switch().netns().run("nft", &[&rules]).map(drop)
}

fn restore_reception(lab: &Lab) -> Result<()> {
    lab.switch()
        .netns()
        .run("nft", &["delete table netdev deaf"])
        .map(drop)
}

fn test_frame(from: &str, vlan: Option<u8>) -> Vec<u8> {
    let mut frame = vec![0xff; 6];
    frame.extend(mac(from));
    frame.extend(vlan.into_iter().flat_map(|vlan| [0x81, 0, 0, vlan]));
    frame.extend(TEST_ETHERTYPE);
    frame.resize(60, 0);
    frame
}

fn ensure_once_a_heartbeat(told: &[f64]) -> Result<()> {
    let span =
        told.last().context("nothing was told")? - told.first().context("nothing was told")?;
    let most = 2.0 + span / HEARTBEAT;
    ensure!(
        told.len() as f64 <= most,
        "{} times in {span} s: {told:?}",
        told.len()
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn reports_only_foreign_frames_once_per_heartbeat() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    block_reception(&lab, host)?;
    let agent = Recorded::start(host)?;
    agent.wait_for(&lab, HEARTBEATS, 30)?;
    ensure!(
        agent.input_times(FRAMES)?.is_empty(),
        "the agent was notified of frames although it receives nothing"
    );

    // Neither the host's own frames reflected by the switch nor frames from another VLAN count as
    // received traffic.
    let port = Injector::open(lab.switch().netns(), &host.port())?;
    for frame in [
        test_frame(&host.mac(), None),
        test_frame(addr::NEIGHBOUR_MAC, Some(7)),
    ] {
        for _ in 0..100 {
            port.send(&frame)?;
            sleep(Duration::from_millis(10));
        }
    }
    agent.wait_for(&lab, HEARTBEATS, 5)?;
    ensure!(
        agent.input_times(FRAMES)?.is_empty(),
        "frames that are not of others' hosts were told"
    );

    // No other agent is running, but any frame from another machine on the segment counts. An
    // 802.1p priority tag alone does not put a frame in another VLAN.
    for vlan in [None, Some(0)] {
        let before = agent.input_times(FRAMES)?.len();
        lab.wait_until("frames of a stranger", PATIENCE, || {
            (0..20).try_for_each(|_| port.send(&test_frame(addr::NEIGHBOUR_MAC, vlan)))?;
            Ok(agent.input_times(FRAMES)?.len() > before + 10)
        })?;
    }
    ensure_once_a_heartbeat(&agent.input_times(FRAMES)?)?;

    // Now the peer is up and sends only heartbeats.
    restore_reception(&lab)?;
    lab.host(2).start_agent()?;
    lab.wait_settled()?;
    ensure_once_a_heartbeat(&agent.wait_for(&lab, FRAMES, 20)?)?;
    block_reception(&lab, host)?;
    agent.wait_for(&lab, HEARTBEATS, 5)?;
    let before = agent.input_times(FRAMES)?.len();
    agent.wait_for(&lab, HEARTBEATS, 20)?;
    ensure!(
        agent.input_times(FRAMES)?.len() == before,
        "the agent was notified of frames during the second outage"
    );
    Ok(())
}

fn owned_by(lab: &Lab, hosts: &[usize]) -> Result<u64> {
    hosts
        .iter()
        .map(|host| settled_slices(&lab.host(*host).status()?))
        .sum()
}

/// The link fails in one direction. A host that cannot receive must not conclude that all its peers
/// are down and take all slices.
#[test]
#[ignore = "needs root"]
fn isolated_host_releases_slices_and_warns() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let watch = Prober::new(lab.clients(), 100, 100).watch(EVERY)?;
    let host = lab.host(1);
    block_reception(&lab, host)?;
    lab.wait_until("the other hosts own all slices", PATIENCE, || {
        let (others, own) = (owned_by(&lab, &[2, 3])?, owned_slices(&host.status()?)?);
        ensure!(
            others == 1024 && own == 0,
            "the others own {others} slices, and it {own}"
        );
        Ok(true)
    })?;
    let lives = [lab.host(2).incarnation()?, lab.host(3).incarnation()?];
    let words = [
        "! this host is not serving: eth0 has received no traffic from any other machine for",
        "-> check the cable, switch port and VLAN",
    ];
    lab.wait_until("the status names the fault", PATIENCE, || {
        let text = host.onemac(&["status"])?.stdout;
        ensure!(words.iter().all(|words| text.contains(words)), "{text}");
        Ok(true)
    })?;
    Prober::new(lab.clients(), 100, 100)
        .udp()?
        .ensure_answered_once("while one host cannot receive")?;
    restore_reception(&lab)?;
    lab.wait_settled()?;
    for (number, life) in [2, 3].into_iter().zip(lives) {
        let other = lab.host(number);
        ensure!(
            other.incarnation()? == life,
            "{} has had to rejoin:\n{}",
            other.name(),
            other.agent_log(30)
        );
    }
    watch
        .stop_after_rounds(5)?
        .ensure_no_duplicates("after one host could not receive")
}

#[test]
#[ignore = "needs root"]
fn reports_only_renewals_applied_by_kernel() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    lab.host(2).start_agent()?;
    let host = lab.host(1);
    let agent = Recorded::start(host)?;
    lab.wait_settled()?;
    agent.wait_for(&lab, RENEWED, 10)?;

    // When a rule drops the frames that renew the lease, the agent falls back to transactions and
    // the core gets the same input.
    let strict = format!(
        "add table netdev strict; add chain netdev strict out {{ type filter hook egress device \
         eth0 priority 0; }}; add rule netdev strict out ether daddr {} drop",
        host.mac()
    );
    host.netns().run("nft", &[&strict])?;
    let before = generation(host.netns())?;
    lab.wait_until("renewals by transactions", PATIENCE, || {
        Ok(generation(host.netns())? >= before + 10)
    })?;
    agent.wait_for(&lab, RENEWED, 10)?;

    // With the lease thread suspended, neither method works. The core sees no renewals, and the
    // event loop does not block.
    let stopped = PausedThread::new(host.agent_pid().context("no agent")?, "lease")?;
    agent.wait_for(&lab, "report from h2", 2)?;
    let before = agent.input_times(RENEWED)?.len();
    agent.wait_for(&lab, "report from h2", 50)?;
    ensure!(
        agent.input_times(RENEWED)?.len() == before,
        "renewals were confirmed although the thread is paused"
    );
    drop(stopped);
    host.netns().run("nft", &["delete table netdev strict"])?;
    agent.wait_for(&lab, RENEWED, 10)?;
    lab.wait_settled().map(drop)
}

#[test]
#[ignore = "needs root"]
fn stuck_lease_renewal_affects_only_own_slices() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let watch = Prober::new(lab.clients(), 100, 100).watch(EVERY)?;
    let host = lab.host(1);
    let stopped = PausedThread::new(host.agent_pid().context("no agent")?, "lease")?;
    lab.wait_until("the other hosts own all slices", PATIENCE, || {
        let others = owned_by(&lab, &[2, 3])?;
        ensure!(others == 1024, "the others own {others} slices");
        Ok(true)
    })?;
    Prober::new(lab.clients(), 100, 100)
        .udp()?
        .ensure_answered_once("while one kernel gets no renewals")?;
    drop(stopped);
    lab.wait_settled()?;
    watch
        .stop_after_rounds(5)?
        .ensure_no_duplicates("after one host's renewals had stopped")
}

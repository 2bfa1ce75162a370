//! Tests that a faulty link to one host, or between two switches, affects only the clients of the
//! hosts behind it.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    Delay, Direction, LAB_LEASE, Lab, PATIENCE, Plan, SlowLink, TrafficClass, addr, ensure_on_time,
    owned_slices, warning_says,
};
use serde_json::Value;

const EVERY: Duration = Duration::from_millis(100);
/// Time after which the router has answered every host's probes.
const PROBING: Duration = Duration::from_secs(2);

fn wait_all_owned_by(lab: &Lab, hosts: &[usize]) -> Result<()> {
    let all = u64::from(lab.config().slices);
    lab.wait_until("the others have its share", PATIENCE, || {
        let owned = |host: &usize| owned_slices(&lab.host(*host).status()?);
        let (inside, outside) =
            (1..=lab.hosts().len()).partition::<Vec<_>, _>(|host| hosts.contains(host));
        let sum = |hosts: Vec<usize>| hosts.iter().map(owned).sum::<Result<u64>>();
        let (inside, outside) = (sum(inside)?, sum(outside)?);
        ensure!(
            inside == all && outside == 0,
            "{inside} of {all} are owned, and {outside} elsewhere"
        );
        Ok(true)
    })?;
    Ok(())
}

/// Drops the frames that match any of the nft expressions in a four-host cluster. The hosts in
/// `spared` must take over all clients and keep their incarnations.
fn spared_hosts_take_over(frames: &[&str], spared: &[usize]) -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4))?;
    sleep(PROBING);
    let watch = Prober::new(lab.clients(), 30, 30).watch(EVERY)?;
    let incarnations = || {
        spared
            .iter()
            .map(|host| lab.host(*host).incarnation())
            .collect::<Result<Vec<_>>>()
    };
    let before = incarnations()?;
    frames
        .iter()
        .try_for_each(|frames| drop_at_switch(&lab, frames))?;
    wait_all_owned_by(&lab, spared)?;
    // A host that wrongly considers itself healthy would settle for one lease, listen for a little
    // more than two, and rejoin.
    sleep(LAB_LEASE * 4);
    wait_all_owned_by(&lab, spared)?;
    Prober::new(lab.clients(), 100, 100)
        .udp()?
        .ensure_answered_once("while the wire is bad")?;
    ensure_on_time!(
        incarnations()? == before,
        "it cost others their leases:\n{}",
        lab.host(spared[0]).agent_log(30)
    );
    repair_switch(&lab)?;
    lab.wait_settled()?;
    watch
        .stop_after_rounds(5)?
        .ensure_no_duplicates("through the trouble")
}

#[test]
#[ignore = "needs root"]
fn host_with_heavy_inbound_loss_is_held_down() -> Result<()> {
    // Two lucky replies among four router probes cause a known outage, whose frequency the
    // simulator measures. Rule that out.
    let frames = [
        "oifname h2 iifname router arp operation reply numgen inc mod 4 != 3",
        "oifname h2 iifname router icmpv6 type nd-neighbor-advert numgen inc mod 4 != 3",
        "oifname h2 numgen random mod 100 >= 3",
    ];
    retry_on_disturbance(|| spared_hosts_take_over(&frames, &[1, 3, 4]))
}

/// No frames pass from the router's half of the network to the other half, whose hosts can receive
/// only from each other.
#[test]
#[ignore = "needs root"]
fn unreachable_partition_yields_even_with_first_host() -> Result<()> {
    let frames = "iifname { router, lan, h3, h4 } oifname { h1, h2 }";
    retry_on_disturbance(|| spared_hosts_take_over(&[frames], &[3, 4]))
}

/// Injects a fault on h2 in a four-host cluster. h2 may either keep serving or be held down. The
/// other hosts must keep their leases and clients, and no client may get duplicate replies. Fault
/// timings are the critical values for the default lease, scaled by 3 s / 800 ms.
fn ensure_other_hosts_unaffected(
    lab: &Lab,
    trouble: impl FnOnce() -> Result<()>,
    repair: impl FnOnce() -> Result<()>,
) -> Result<()> {
    lab.wait_settled()?;
    sleep(PROBING);
    let v6 = if lab.config().vips.contains(&addr::VIP6.into()) {
        30
    } else {
        0
    };
    let all = Prober::new(lab.clients(), 60 - v6, v6);
    let (first, incarnations) = (all.udp()?, || {
        [1, 3, 4].map(|host| lab.host(host).incarnation().ok())
    });
    let innocent = all
        .clients()
        .iter()
        .filter(|client| first.server_of(**client).is_some_and(|host| host != "h2"));
    let innocent = Prober::with_clients(lab.clients(), innocent.copied().collect());
    ensure!(innocent.clients().len() > 20, "{:?}", first.shares());
    let (before, watch) = (incarnations(), all.watch(EVERY * 2)?);
    trouble()?;
    lab.wait_until("the others' clients are answered", PATIENCE, || {
        innocent.udp()?.ensure_answered_once("").map(|()| true)
    })?;
    ensure_on_time!(
        incarnations() == before,
        "it cost others their leases:\n{}",
        lab.host(1).agent_log(30)
    );
    repair()?;
    lab.settles_within(PATIENCE * 2)?;
    watch.stop()?.ensure_no_duplicates("through the trouble")
}

/// For faults whose code depends on which symptom a host sees first.
fn has_warning_about_h2(status: &Value) -> bool {
    let warnings = status["warnings"].as_array().into_iter().flatten();
    warnings
        .filter_map(|warning| warning["what"].as_str())
        .any(|what| what.contains("h2"))
}

/// Delays h2's frames for several leases. The status of every other host must then satisfy
/// `is_reported`.
fn slow(lab: &Lab, into: Delay, out: Delay, is_reported: fn(&Value) -> bool) -> Result<()> {
    let cable = SlowLink::insert(lab.switch().netns(), &lab.host(2).port())?;
    let trouble = || {
        cable.set(into, out);
        sleep(LAB_LEASE * 5);
        let warns = |host| {
            lab.host(host)
                .status()
                .is_ok_and(|status| is_reported(&status))
        };
        lab.wait_until("the others name it", PATIENCE, || {
            Ok([1, 3, 4].into_iter().all(warns))
        })
        .map(drop)
    };
    let repair = || {
        cable.set(Delay::default(), Delay::default());
        Ok(())
    };
    ensure_other_hosts_unaffected(lab, trouble, repair)
}

#[test]
#[ignore = "needs root"]
fn high_latency_host_is_reported() -> Result<()> {
    let late = Delay {
        latency: Duration::from_millis(1125),
        ..Delay::default()
    };
    retry_on_disturbance(|| {
        slow(&Lab::start(&Plan::hosts(4))?, late, late, |status| {
            let parts = ["h2 (", " ms) is responding to heartbeats too slowly"];
            parts
                .iter()
                .all(|part| warning_says(status, "host-slow", part))
        })
    })
}

/// The gaps between the bursts are longer than a lease, so h2 takes all its peers for dead in each
/// one. Lost router probes would keep it out of the view, but whether they are lost depends on when
/// the bursts come. This router answers no host, so they prove nothing.
fn deliver_in_bursts(link: &str) -> Result<()> {
    let mut plan = Plan::hosts(4).link(link);
    plan.config.vips = vec![addr::VIP4.into()];
    plan.config.heartbeat = Some(format!("{:?}", LAB_LEASE / 8));
    let lab = Lab::build(&plan)?;
    let router = format!(
        "neigh replace {} lladdr {} dev eth0 nud permanent",
        addr::ROUTER4,
        addr::ROUTER_MAC
    );
    for host in lab.hosts() {
        host.netns().ip(&router)?;
    }
    drop_at_switch(
        &lab,
        &format!("arp operation request arp daddr ip {}", addr::ROUTER4),
    )?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    slow(
        &lab,
        Delay {
            burst: LAB_LEASE * 5 / 4,
            ..Delay::default()
        },
        Delay::default(),
        has_warning_about_h2,
    )
}

#[test]
#[ignore = "needs root"]
fn bursty_delivery_does_not_affect_other_hosts() -> Result<()> {
    retry_on_disturbance(|| deliver_in_bursts("unicast"))
}

#[test]
#[ignore = "needs root"]
fn relay_bursty_delivery_does_not_affect_other_hosts() -> Result<()> {
    retry_on_disturbance(|| deliver_in_bursts("relay"))
}

#[test]
#[ignore = "needs root"]
fn intermittent_isolation_does_not_affect_other_hosts() -> Result<()> {
    retry_on_disturbance(isolates_intermittently)
}

fn isolates_intermittently() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4))?;
    let trouble = || {
        for ms in [1700, 2400, 3200, 2800] {
            lab.switch().inject_loss(
                &lab.host(2).port(),
                Direction::To,
                TrafficClass::Frames,
                100,
            )?;
            sleep(Duration::from_millis(ms));
            lab.switch().clear_loss()?;
            sleep(Duration::from_secs(1));
        }
        Ok(())
    };
    ensure_other_hosts_unaffected(&lab, trouble, || Ok(()))
}

/// Reports are large during a drain.
#[test]
#[ignore = "needs root"]
fn low_mtu_port_does_not_block_drain() -> Result<()> {
    retry_on_disturbance(drains_beside_low_mtu_port)
}

fn drains_beside_low_mtu_port() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4))?;
    let trouble = || {
        drop_at_switch(&lab, "oifname h2 meta length > 600")?;
        ensure!(lab.host(3).onemac(&["drain"])?.code == 0);
        wait_all_owned_by(&lab, &[1, 2, 4])?;
        let warns = |host| {
            lab.host(host)
                .status()
                .is_ok_and(|status| has_warning_about_h2(&status))
        };
        lab.wait_until("the others name it", PATIENCE, || {
            Ok([1, 3, 4].into_iter().all(warns))
        })
        .map(drop)
    };
    ensure_other_hosts_unaffected(&lab, trouble, || {
        ensure!(lab.host(3).onemac(&["resume"])?.code == 0);
        repair_switch(&lab)
    })
}

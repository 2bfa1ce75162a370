//! Tests that a faulty link to one host, or between two switches, affects only the clients of the hosts behind it.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::dns::{Log, Prober};
use onemac_test_env::machine::retry_on_disturbance;
use onemac_test_env::pair::drop_at_switch;
use onemac_test_env::{
    Delay, Direction, Lab, Plan, SlowLink, TrafficClass, ensure_on_time, has_warning, owned_slices,
};

const EVERY: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(60);
/// Time by which every agent has discovered the machines that respond to it. The third survey ends 7.2 s after startup.
const SURVEY_TIME: Duration = Duration::from_secs(8);

fn wait_all_owned_by(lab: &Lab, hosts: &[usize]) -> Result<()> {
    let all = u64::from(lab.config().slices);
    lab.wait_until("the others have its share", PATIENCE, || {
        let owned = |host: &usize| owned_slices(&lab.host(*host).status()?);
        let (inside, outside) = (1..=lab.hosts().len()).partition::<Vec<_>, _>(|host| hosts.contains(host));
        let sum = |hosts: Vec<usize>| hosts.iter().map(owned).sum::<Result<u64>>();
        let (inside, outside) = (sum(inside)?, sum(outside)?);
        ensure!(inside == all && outside == 0, "{inside} of {all} are owned, and {outside} elsewhere");
        Ok(true)
    })?;
    Ok(())
}

/// Drops frames on the switch using the given nft rules. The hosts in `spared` must take over all clients and keep
/// their incarnations.
fn ensure_spared_hosts_take_over(hosts: u8, rules: impl Fn(&Lab) -> String, spared: &[usize]) -> Result<()> {
    retry_on_disturbance(|| spared_hosts_take_over(hosts, &rules, spared))
}

fn spared_hosts_take_over(hosts: u8, rules: impl Fn(&Lab) -> String, spared: &[usize]) -> Result<()> {
    // A long lease, since the test machine may pause for a second or two.
    let lab = Lab::build(&Plan::hosts(hosts).lease("3s"))?;
    // Peers that are already in the neighbour cache when an agent starts must not be mistaken for machines outside the
    // cluster.
    for host in lab.hosts() {
        let others = lab.hosts().iter().filter(|other| other.name() != host.name());
        let known = others
            .map(|other| format!("neigh replace {} lladdr {} dev eth0 nud stale\n", other.v4(), other.mac()));
        host.netns().ip(&known.collect::<String>())?;
    }
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    sleep(SURVEY_TIME);
    let watch = Prober::new(lab.clients(), 100, 100).watch(EVERY)?;
    let incarnations = || spared.iter().map(|host| lab.host(*host).incarnation()).collect::<Result<Vec<_>>>();
    let before = incarnations()?;
    let rules = format!(
        "table bridge poor {{ chain forward {{ type filter hook forward priority 0; {}; }}; }}",
        rules(&lab)
    );
    lab.switch().netns().run("nft", &[&rules])?;
    wait_all_owned_by(&lab, spared)?;
    // Wait several leases, which is long enough for a host that wrongly considers itself healthy to rejoin.
    sleep(Duration::from_secs(8));
    wait_all_owned_by(&lab, spared)?;
    Prober::new(lab.clients(), 100, 100).udp()?.ensure_answered_once("while the wire is bad")?;
    ensure_on_time!(
        incarnations()? == before,
        "it cost others their leases:\n{}",
        lab.host(spared[0]).agent_log(30)
    );
    lab.switch().netns().run("nft", &["delete table bridge poor"])?;
    lab.wait_settled()?;
    sleep(EVERY * 5);
    watch.stop()?.ensure_no_duplicates("through the trouble")
}

#[test]
#[ignore = "needs root"]
fn host_with_heavy_inbound_loss_is_held_down() -> Result<()> {
    let rules = |lab: &Lab| format!("oifname {} numgen random mod 100 >= 3 drop", lab.host(2).port());
    ensure_spared_hosts_take_over(4, rules, &[1, 3, 4])
}

#[test]
#[ignore = "needs root"]
fn host_that_receives_only_arp_is_held_down() -> Result<()> {
    let rules = |lab: &Lab| format!("oifname {} ether type != arp drop", lab.host(2).port());
    ensure_spared_hosts_take_over(4, rules, &[1, 3, 4])
}

#[test]
#[ignore = "needs root"]
fn isolated_host_yields_in_two_host_cluster() -> Result<()> {
    let rules = |lab: &Lab| format!("oifname {} drop", lab.host(2).port());
    ensure_spared_hosts_take_over(2, rules, &[1])
}

/// No frames pass from the router's half of the network to the other half, whose hosts can receive only from each
/// other.
#[test]
#[ignore = "needs root"]
fn partition_reachable_from_router_serves() -> Result<()> {
    let rules = |lab: &Lab| {
        let [a, b, c, d] = [1, 2, 3, 4].map(|host| lab.host(host).port());
        format!("iifname {{ router, lan, {a}, {b} }} oifname {{ {c}, {d} }} drop")
    };
    ensure_spared_hosts_take_over(4, rules, &[1, 2])
}

/// The same scenario, with the first host in the half that is cut off.
#[test]
#[ignore = "needs root"]
fn unreachable_partition_yields_even_with_first_host() -> Result<()> {
    let rules = |_: &Lab| "iifname { router, lan, h3, h4 } oifname { h1, h2 } drop".into();
    ensure_spared_hosts_take_over(4, rules, &[3, 4])
}

/// The hosts that are cut off are a quorum and acknowledge each other, so only the silence of the router and the clients shows
/// that they must yield. h1 loses its lease in the meantime.
#[test]
#[ignore = "needs root"]
fn unreachable_partition_yields_even_with_a_quorum() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let clients = Prober::new(lab.clients(), 20, 20);
    let watch = clients.watch(EVERY)?;
    drop_at_switch(&lab, "iifname { router, lan, h1 } oifname { h2, h3 }")?;
    wait_all_owned_by(&lab, &[1])?;
    lab.wait_until("h1 serves all clients", PATIENCE, || Ok(clients.udp()?.lost() == 0))?;
    watch.stop()?.ensure_no_duplicates("while the uplink is down")
}

/// Injects a fault on h2 in a four-host cluster. h2 may either keep serving or be held down. The other hosts must keep
/// their leases and clients, and no client may get duplicate replies. Fault timings are the critical values for the
/// default lease, scaled by 3 s / 800 ms.
fn ensure_other_hosts_unaffected(
    lab: &Lab,
    trouble: impl FnOnce() -> Result<()>,
    repair: impl FnOnce() -> Result<()>,
) -> Result<()> {
    queries_during_fault(lab, trouble, repair)?.ensure_no_duplicates("through the trouble")
}

/// Like [`ensure_other_hosts_unaffected`], but leaves the check for duplicates to the caller.
fn queries_during_fault(
    lab: &Lab,
    trouble: impl FnOnce() -> Result<()>,
    repair: impl FnOnce() -> Result<()>,
) -> Result<Log> {
    lab.wait_settled()?;
    sleep(SURVEY_TIME);
    let all = Prober::new(lab.clients(), 30, 30);
    let (first, incarnations) = (all.udp()?, || [1, 3, 4].map(|host| lab.host(host).incarnation().ok()));
    let innocent =
        all.clients().iter().filter(|client| first.server_of(**client).is_some_and(|host| host != "h2"));
    let innocent = Prober::with_clients(lab.clients(), innocent.copied().collect());
    ensure!(innocent.clients().len() > 20, "{:?}", first.shares());
    let (before, watch) = (incarnations(), all.watch(EVERY * 2)?);
    trouble()?;
    lab.wait_until("the others' clients are answered", PATIENCE, || {
        innocent.udp()?.ensure_answered_once("").map(|()| true)
    })?;
    ensure_on_time!(incarnations() == before, "it cost others their leases:\n{}", lab.host(1).agent_log(30));
    repair()?;
    lab.settles_within(PATIENCE * 2)?;
    watch.stop()
}

/// Delays h2's frames for several leases. Every other host must then show warnings that contain the given strings.
fn slow(into: Delay, out: Delay, words: &[&str]) -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4).lease("3s"))?;
    let cable = SlowLink::insert(lab.switch().netns(), &lab.host(2).port())?;
    let trouble = || {
        cable.set(into, out);
        sleep(Duration::from_secs(10));
        let warns = |host| {
            lab.host(host).status().is_ok_and(|status| words.iter().all(|word| has_warning(&status, word)))
        };
        lab.wait_until("the others name it", PATIENCE, || Ok([1, 3, 4].into_iter().all(warns))).map(drop)
    };
    let repair = || {
        cable.set(Delay::default(), Delay::default());
        Ok(())
    };
    let mut log = queries_during_fault(&lab, trouble, repair)?;
    // If h2's link reorders frames, a query that is delayed during a handover can be answered twice. docs/internals/safety.md lists this
    // limit. The test still fails on a duplicate for another host's client, and if two of the other hosts answer the same query.
    if !into.jitter.is_zero() {
        log.discard_handover_duplicates("h2");
    }
    log.ensure_no_duplicates("through the trouble")
}

#[test]
#[ignore = "needs root"]
fn high_latency_host_is_reported() -> Result<()> {
    let late = Delay { latency: Duration::from_millis(1125), ..Delay::default() };
    retry_on_disturbance(|| slow(late, late, &["h2 (", " ms) is responding to heartbeats too slowly"]))
}

#[test]
#[ignore = "needs root"]
fn bursty_delivery_does_not_affect_other_hosts() -> Result<()> {
    let bursts = Delay { burst: Duration::from_millis(3750), ..Delay::default() };
    retry_on_disturbance(|| slow(bursts, Delay::default(), &["h2"]))
}

#[test]
#[ignore = "needs root"]
fn reordering_does_not_affect_other_hosts() -> Result<()> {
    let jitter = Delay { jitter: Duration::from_millis(1500), ..Delay::default() };
    retry_on_disturbance(|| slow(jitter, jitter, &[]))
}

#[test]
#[ignore = "needs root"]
fn intermittent_isolation_does_not_affect_other_hosts() -> Result<()> {
    retry_on_disturbance(isolates_intermittently)
}

fn isolates_intermittently() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4).lease("3s"))?;
    let trouble = || {
        for ms in [1700, 2400, 3200, 2800] {
            lab.switch().inject_loss(&lab.host(2).port(), Direction::To, TrafficClass::Frames, 100)?;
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
    let lab = Lab::start(&Plan::hosts(4).lease("3s"))?;
    let nft = |rules: &str| lab.switch().netns().run("nft", &[rules]).map(drop);
    let trouble = || {
        nft(
            "table bridge poor { chain forward { type filter hook forward priority 0; oifname h2 meta length > 600 drop; }; }",
        )?;
        ensure!(lab.host(3).onemac(&["drain"])?.code == 0);
        wait_all_owned_by(&lab, &[1, 2, 4])?;
        let warns = |host| lab.host(host).status().is_ok_and(|status| has_warning(&status, "h2"));
        lab.wait_until("the others name it", PATIENCE, || Ok([1, 3, 4].into_iter().all(warns))).map(drop)
    };
    ensure_other_hosts_unaffected(&lab, trouble, || {
        ensure!(lab.host(3).onemac(&["resume"])?.code == 0);
        nft("delete table bridge poor")
    })
}

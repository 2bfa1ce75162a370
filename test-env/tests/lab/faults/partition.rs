//! Tests network partitions between healthy hosts: which side keeps serving, and that no client
//! gets duplicate replies.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};
use onemac_test_env::{LAB_LEASE, Lab, PATIENCE, Plan, known_code, owned_slices};

const EVERY: Duration = Duration::from_millis(100);

fn prober(lab: &Lab) -> Prober {
    Prober::new(lab.clients(), 100, 100)
}

/// Waits until the given hosts together own all slices, and the remaining hosts together own `rest`
/// slices.
fn wait_owned(lab: &Lab, what: &str, hosts: &[usize], rest: u64) -> Result<()> {
    let all = u64::from(lab.config().slices);
    lab.wait_until(what, PATIENCE, || {
        let (mut inside, mut outside) = (0, 0);
        for (index, host) in lab.hosts().iter().enumerate() {
            let owned = owned_slices(&host.status()?)?;
            if hosts.contains(&(index + 1)) {
                inside += owned
            } else {
                outside += owned
            }
        }
        ensure!(
            inside == all && outside == rest,
            "{inside} of {all} are owned, and {outside} elsewhere"
        );
        Ok(true)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn unplugged_host_releases_slices_and_rejoins() -> Result<()> {
    unplug_first_host("unicast")
}

#[test]
#[ignore = "needs root"]
fn unplugged_host_releases_slices_and_rejoins_in_relay_mode() -> Result<()> {
    unplug_first_host("relay")
}

fn unplug_first_host(link: &str) -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3).link(link))?;
    let watch = prober(&lab).watch(EVERY)?;
    lab.host(1).set_cable(false)?;
    wait_owned(
        &lab,
        "the others have divided its share, and it has none",
        &[2, 3],
        0,
    )?;
    lab.wait_served("while the cable is out", &["h2", "h3"])?;
    lab.host(1).set_cable(true)?;
    lab.wait_settled()?;
    watch
        .stop_after_rounds(5)?
        .ensure_no_duplicates("through the cut")?;
    lab.wait_served("at the end", &["h1", "h2", "h3"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn one_way_link_leaves_one_owner() -> Result<()> {
    fail_each_direction("unicast")
}

#[test]
#[ignore = "needs root"]
fn one_way_link_leaves_one_owner_in_relay_mode() -> Result<()> {
    fail_each_direction("relay")
}

/// In relay mode, h1 receives the IPv4 traffic, and h2 the IPv6 traffic.
fn fail_each_direction(link: &str) -> Result<()> {
    for frames in ["oifname h1", "iifname h1"] {
        let lab = Lab::start(&Plan::hosts(2).link(link))?;
        // Each host must know that the other one hears the router.
        sleep(LAB_LEASE);
        let watch = Prober::new(lab.clients(), 20, 20).watch(EVERY)?;

        drop_at_switch(&lab, frames)?;
        wait_owned(&lab, "only h2 owns slices", &[2], 0)?;
        lab.wait_served(&format!("while `{frames}` is dropped"), &["h2"])?;

        repair_switch(&lab)?;
        lab.wait_served("after the repair", &["h1", "h2"])?;
        watch.stop()?.ensure_no_duplicates(frames)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn minority_stops_serving_in_majority_mode() -> Result<()> {
    let mut plan = Plan::hosts(3);
    plan.config.more = "partition: majority\n".to_owned();
    let lab = Lab::start(&plan)?;
    let watch = prober(&lab).watch(EVERY)?;
    // The clients still reach all three.
    lab.switch().partition(&["h1"], &["h2", "h3"], "")?;
    wait_owned(&lab, "the larger side serves all", &[2, 3], 0)?;
    lab.wait_served("while parted", &["h2", "h3"])?;
    lab.switch().heal_partition()?;
    lab.wait_settled()?;
    watch
        .stop_after_rounds(5)?
        .ensure_no_duplicates("through the partition")?;
    lab.wait_served("at the end", &["h1", "h2", "h3"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn both_partitions_serve_their_own_clients() -> Result<()> {
    // The router and its clients are on the same side as h2 and h3. The neighbour is on h1's side.
    let lab = Lab::start(&Plan::hosts(3))?;
    let watch = prober(&lab).watch(EVERY)?;
    lab.switch()
        .partition(&["h1", "lan"], &["h2", "h3", "router"], "")?;
    let all = u64::from(lab.config().slices);
    // Generate client traffic on h1's side too, because a host that receives nothing stops serving.
    let neighbours = onemac_test_env::neighbour_v4(20)
        .into_iter()
        .map(Into::into);
    let near = Prober::with_clients(lab.neighbour(), neighbours.collect());
    let asking = near.watch(EVERY)?;
    wait_owned(&lab, "each side owns everything", &[2, 3], all)?;
    asking.stop()?.ensure_no_duplicates("on h1's side")?;
    for host in lab.hosts() {
        let text = host.onemac(&["status"])?.stdout;
        ensure!(
            text.contains("the network is partitioned"),
            "{} does not say so:\n{text}",
            host.name()
        );
    }
    lab.wait_served("on the router's side", &["h2", "h3"])?;
    near.udp()?.ensure_answered_once("on h1's side")?;
    let back = Instant::now();
    lab.switch().heal_partition()?;
    lab.wait_settled()?;
    let settled = Instant::now();
    let log = watch.stop_after_rounds(5)?;
    // After the partition heals, clients briefly reach both sides until the hosts reconnect.
    // Duplicate replies are not allowed at any other time.
    let elsewhen: Vec<_> = log
        .clients
        .iter()
        .flat_map(|client| {
            client
                .queries
                .iter()
                .map(move |query| (client.client, query))
        })
        .filter(|(_, query)| query.replies.len() > 1 && !(back..settled).contains(&query.sent))
        .collect();
    ensure!(elsewhen.is_empty(), "answered twice: {elsewhen:?}");
    lab.wait_served("at the end", &["h1", "h2", "h3"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn gossip_failure_does_not_split_cluster() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3).lease("3s"))?;
    let before = lab.wait_served("before", &["h1", "h2", "h3"])?;
    let watch = prober(&lab).watch(EVERY)?;
    // Drop h1's gossip in both directions and pass all other frames, as if a separate gossip
    // network had failed.
    lab.switch().partition(
        &["h1"],
        &["h2", "h3"],
        "ip daddr != 192.0.2.53 udp dport 7946",
    )?;
    // Wait several times the expiry, which is long enough for a split brain to show.
    sleep(Duration::from_secs(12));
    lab.wait_settled()?;
    let log = watch.stop()?;
    log.ensure_no_duplicates("without gossip")?;
    // If slices had moved even once, each affected client would have lost several queries.
    ensure!(
        log.lost() * 100 <= log.queries(),
        "{} of {} queries were lost",
        log.lost(),
        log.queries()
    );
    let after = lab.wait_served("without gossip", &["h1", "h2", "h3"])?;
    assert_eq!(before.shares(), after.shares());
    Ok(())
}

/// The status warns in advance if stopping a host would cause an outage, and the warning is logged
/// before the host leaves.
#[test]
#[ignore = "needs root"]
fn warns_before_leave_that_loses_quorum() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.more = "partition: majority\n".to_owned();
    let lab = Lab::start(&plan)?;
    let (first, second) = (lab.host(1), lab.host(2));
    let says = "stopping h1 would cause an outage";
    let status = first.status()?;
    ensure!(
        status["notes"][0]["what"]
            .as_str()
            .is_some_and(|what| what.starts_with(says)),
        "{status}"
    );
    ensure!(
        status["warnings"].as_array().is_some_and(Vec::is_empty),
        "a note is no warning: {status}"
    );
    let text = first.onemac(&["status"])?.stdout;
    ensure!(
        text.contains(&format!("note: {says}")) && text.contains("-> add a host"),
        "{text}"
    );
    let other = second.status()?;
    ensure!(
        !other["notes"]
            .to_string()
            .contains(known_code("leaving-loses-quorum")),
        "h1 alone may serve: {other}"
    );

    first.stop_agent()?;
    let log = first.agent_log(1000);
    let (warned, left) = (log.find(says), log.find("this host is leaving the cluster"));
    ensure!(warned.is_some() && warned < left, "{log}");
    lab.wait_until("h2 to fall silent", PATIENCE, || {
        Ok(owned_slices(&second.status()?)? == 0)
    })?;
    Ok(())
}

/// A host that knows the secret but runs with a different configuration is not a member of this
/// cluster.
#[test]
#[ignore = "needs root"]
fn unconfigured_host_is_ignored() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3).lease("3s"))?;
    let mut without = lab.config().clone();
    without.hosts.pop();
    let ours = [lab.host(1), lab.host(2)];
    for host in ours {
        host.write_config(&without)?;
        host.start_agent()?;
    }
    let serve = || -> Result<bool> {
        for host in ours {
            let status = host.status()?;
            ensure!(
                status["view"]["agreed"] == true && owned_slices(&status)? == 512,
                "{status}"
            );
        }
        Ok(true)
    };
    lab.wait_until("two hosts to serve", PATIENCE, serve)?;
    let lives = [ours[0].incarnation()?, ours[1].incarnation()?];
    lab.host(3).start_agent()?;
    let told = "h3 is running with a different configuration";
    for host in ours {
        lab.wait_until(told, PATIENCE, || {
            Ok(host.status()?["problems"].to_string().contains(told))
        })?;
    }
    // Keep checking for longer than a lease.
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        serve()?;
        sleep(EVERY);
    }
    ensure!(
        lives == [ours[0].incarnation()?, ours[1].incarnation()?],
        "one began anew"
    );
    Ok(())
}

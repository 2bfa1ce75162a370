//! Tests that activating a configuration changes only what differs, and does not hold up the lease.

use std::fs;
use std::thread::{scope, sleep};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    CommandOutput, Host, Lab, PausedThread, Plan, ensure_on_time, has_event, known_phrase,
};
use serde_json::Value;

const LEASE: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_mins(1);

/// Returns a pair with a DNS service, and another service that has this many separate ports.
fn plan(ports: u16) -> Plan {
    let ports: Vec<String> = (0..ports).map(|n| (9001 + 2 * n).to_string()).collect();

    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!(
        "services:\n  - {{ name: dns, ports: [53], protocols: [udp, tcp] }}\n  - {{ name: other, ports: [{}] }}\n",
        ports.join(", ")
    );
    plan
}

/// Adds a service through the second host.
fn add_service(lab: &Lab) -> Result<CommandOutput> {
    let file = lab.dir().join("new.yaml");
    fs::write(
        &file,
        format!("{}  - {{ name: new, ports: [8000] }}\n", lab.config()),
    )?;
    lab.host(2).onemac(&["apply", &file.to_string_lossy()])
}

/// Returns the kernel's handles of the table and of a map. They change when the object is created
/// again.
fn handles(host: &Host, map: &str) -> Result<(u64, u64)> {
    let listed: Value = serde_json::from_str(
        &host
            .netns()
            .run("nft", &["-j", "-t", "list", "ruleset", "netdev"])?,
    )?;
    let objects = listed["nftables"].as_array().context("no objects")?;
    let handle = |kind: &str, name: &str| {
        let found = objects.iter().find(|object| object[kind]["name"] == name);
        found
            .and_then(|object| object[kind]["handle"].as_u64())
            .with_context(|| format!("no {kind} {name}"))
    };
    Ok((handle("table", "onemac")?, handle("map", map)?))
}

fn wait_until_shared(lab: &Lab, service: &str) -> Result<()> {
    let owns_half = |host: &Host| {
        let status = host.status()?;
        let mut services = status["services"].as_array().into_iter().flatten();
        Ok(services.any(|it| it["name"] == service && it["owned"] == 512))
    };
    lab.hosts().iter().try_for_each(|host| {
        lab.wait_until("an equal share", TIMEOUT, || owns_half(host))
            .map(drop)
    })
}

/// The 33rd port does not fit into the map of ports, whose size cannot be changed in place.
#[test]
#[ignore = "needs root"]
fn adding_a_service_keeps_the_rules_of_the_others() -> Result<()> {
    let lab = Lab::start(&plan(31))?;
    let host = lab.host(1);
    let (unchanged, ports) = (handles(host, "settled_dns")?, handles(host, "ports")?);
    let applied = add_service(&lab)?;
    ensure!(applied.code == 0, "{applied:?}");
    wait_until_shared(&lab, "new")?;
    assert_eq!(handles(host, "settled_dns")?, unchanged);
    assert_ne!(handles(host, "ports")?, ports);

    // Another program's commit makes the agent compare the kernel's rules with the desired ones.
    host.netns().run("nft", &["add table inet unrelated"])?;
    sleep(Duration::from_millis(1500));
    let events = host.events()?;
    ensure!(!has_event(&events, "repaired"), "{events:?}");
    let log = host.agent_log(1000);
    ensure!(
        !log.contains(known_phrase("reinstalling the nftables rules")),
        "{log}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn changing_a_large_range_does_not_disturb_other_services() -> Result<()> {
    retry_on_disturbance(|| {
        let lab = Lab::start(&plan(1))?;
        let host = lab.host(1);
        let unchanged = handles(host, "settled_dns")?;
        let watch = Prober::new(lab.clients(), 20, 20).watch(Duration::from_millis(100))?;

        let file = lab.dir().join("new.yaml");
        for ports in ["30000-31000", "20000-65535", "10000-19999", "9001"] {
            let config = lab
                .config()
                .to_string()
                .replace("[9001]", &format!("[{ports}]"));
            fs::write(&file, config)?;
            let applied = lab.host(2).onemac(&["apply", &file.to_string_lossy()])?;
            ensure!(applied.code == 0, "{applied:?}");
            wait_until_shared(&lab, "other")?;

            let rules = host.netns().run("nft", &["list ruleset netdev"])?;
            let has_range = rules.contains(&format!("{ports} : jump"));
            assert_eq!(has_range, ports.contains('-'), "{ports}");
        }

        assert_eq!(handles(host, "settled_dns")?, unchanged);
        let log = watch.stop()?;
        log.ensure_no_duplicates("while the range changed")?;
        ensure_on_time!(
            log.lost() == 0,
            "{} of {} queries were lost",
            log.lost(),
            log.queries()
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn slow_installation_does_not_delay_lease_renewal() -> Result<()> {
    retry_on_disturbance(|| {
        let lab = Lab::start(&plan(1))?;
        let slow = lab.host(1);
        let incarnation = slow.status()?["incarnation"].clone();
        let watch = Prober::new(lab.clients(), 20, 20).watch(Duration::from_millis(100))?;
        let paused = PausedThread::new(slow.agent_pid().context("no agent")?, "netfilter")?;
        scope(|threads| {
            let apply = threads.spawn(|| add_service(&lab));
            sleep(LEASE + Duration::from_secs(2));
            let has_waited = !apply.is_finished();
            drop(paused);
            let applied = apply.join().expect("the thread does not panic")?;
            ensure!(
                applied.code == 0 && has_waited,
                "waited for the slow host: {has_waited}; {applied:?}"
            );
            Ok(())
        })?;
        wait_until_shared(&lab, "new")?;
        let log = watch.stop()?;
        log.ensure_no_duplicates("during the installation")?;
        ensure_on_time!(
            slow.status()?["incarnation"] == incarnation,
            "the slow host lost its lease"
        );
        ensure_on_time!(
            log.lost() == 0,
            "{} of {} queries were lost",
            log.lost(),
            log.queries()
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn peer_takes_over_when_an_installation_hangs() -> Result<()> {
    let lab = Lab::start(&plan(1))?;
    let paused = PausedThread::new(lab.host(1).agent_pid().context("no agent")?, "netfilter")?;
    let applied = add_service(&lab)?;
    ensure!(applied.code == 0, "{applied:?}");
    lab.wait_until("h2 owns every slice", TIMEOUT, || {
        Ok(lab.host(2).status()?["services"][0]["owned"] == 1024)
    })?;
    drop(paused);
    wait_until_shared(&lab, "new")
}

//! Tests services with health checks. A host loses only those services that are unhealthy on it.

pub mod certificates;
mod check_load;
mod cluster;
mod commands;
mod comparison;
mod dashboard;
mod flapping;
mod measuring;
mod overload;
mod restart;
mod server_faults;
mod slow_checks;
mod tcp_checks;

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::clients::tcp::ConnectionPool;
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{Host, Lab, PATIENCE};

use cluster::{
    DNS, ECHO, WEB, build, owned_per_host, reported_service_states, start, start_web_servers,
    wait_owned, wait_service_moved_off,
};

#[test]
#[ignore = "needs root"]
fn nameserver_failure_moves_only_dns_service() -> Result<()> {
    let lab = build(4, &format!("{DNS}{WEB}{ECHO}"))?;
    let (_authority, webs) = start_web_servers(&lab)?;
    lab.start_agents()?;
    for service in ["dns", "web", "echo"] {
        wait_owned(&lab, service, &[256; 4])?;
    }
    let crowd = ConnectionPool::open(&lab, 60)?;
    let mut visitors = HttpClients::connect(lab.clients(), 30)?;
    ensure!(visitors.connections_to("h2") > 0, "no visitor is on h2");
    let prober = Prober::new(lab.clients(), 60, 60);
    prober.udp()?.ensure_answered_once("before")?;

    let here = lab.host(2);
    here.kill_nameserver();
    wait_service_moved_off(&lab, here, "dns", ":53")?;
    for service in ["web", "echo"] {
        wait_owned(&lab, service, &[256; 4])?;
    }
    visitors.request()?;
    prober
        .udp()?
        .ensure_answered_once("without h2's nameserver, by UDP")?;
    prober
        .tcp()?
        .ensure_answered_once("without h2's nameserver, by TCP")?;
    let checked = here.onemac(&["status", "--check", "--service", "dns"])?;
    ensure!(
        checked.code == 1 && checked.stdout.contains("unhealthy"),
        "{checked:?}"
    );
    for (host, service) in [(2, "echo"), (1, "dns")] {
        let checked = lab
            .host(host)
            .onemac(&["status", "--check", "--service", service])?;
        ensure!(
            checked.code == 0 && checked.stdout.contains(service),
            "{checked:?}"
        );
    }
    let text = lab.host(1).onemac(&["status"])?.stdout;
    ensure!(
        text.contains("! service dns is unhealthy on h2: "),
        "{text}"
    );

    here.start_nameserver()?;
    wait_owned(&lab, "dns", &[256; 4])?;
    prober.udp()?.ensure_answered_once("after the return")?;
    visitors.request()?;
    crowd.wait_unbroken("an illness of another service", PATIENCE)?;
    drop(webs);
    ensure!(
        visitors.request().is_err(),
        "visitors do not notice that their servers are gone"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn all_failed_policy_applies_when_no_host_is_healthy() -> Result<()> {
    for (all_failed, wanted) in [("serve", 512), ("silent", 0)] {
        let dns = DNS.replace(
            "    check:",
            &format!("    all_failed: {all_failed}\n    check:"),
        );
        let lab = start(2, &dns)?;
        wait_owned(&lab, "dns", &[512; 2])?;
        lab.hosts().iter().for_each(Host::kill_nameserver);
        lab.wait_until("both to be ill", PATIENCE, || {
            for host in ["h1", "h2"] {
                ensure!(
                    reported_service_states(&lab, host, "dns")?
                        .iter()
                        .all(|s| s["healthy"] == false),
                    "{host} is well"
                );
            }
            Ok(true)
        })?;
        wait_owned(&lab, "dns", &[wanted; 2])?;
        lab.start_nameservers()?;
        wait_owned(&lab, "dns", &[512; 2])?;
        Prober::new(lab.clients(), 20, 20)
            .udp()?
            .ensure_answered_once(all_failed)?;
    }
    Ok(())
}

/// One host serves while the others are on standby. A preferred host that returns takes over again
/// only if `preempt` is set.
#[test]
#[ignore = "needs root"]
fn single_mode_follows_host_preference() -> Result<()> {
    for preempt in [false, true] {
        let more = format!("    mode: single\n    hosts: [h2, h3, h1]\n    preempt: {preempt}\n");
        let lab = build(3, &format!("{DNS}{more}{ECHO}"))?;
        // Keep the other nameservers down at first. On a busy machine, another host could become
        // healthy first and keep the service.
        lab.host(1).kill_nameserver();
        lab.host(3).kill_nameserver();
        lab.start_agents()?;
        wait_owned(&lab, "dns", &[0, 1024, 0])?;
        lab.host(1).start_nameserver()?;
        lab.host(3).start_nameserver()?;
        lab.wait_until("the others to stand by", PATIENCE, || {
            let told = [
                reported_service_states(&lab, "h1", "dns")?,
                reported_service_states(&lab, "h3", "dns")?,
            ]
            .concat();
            let all = told
                .iter()
                .all(|s| s["why"].as_str().is_some_and(|why| why.contains("standby")));
            ensure!(all, "{told:?}");
            Ok(true)
        })?;
        wait_owned(&lab, "dns", &[0, 1024, 0])?;
        let prober = Prober::new(lab.clients(), 30, 30);
        let served_by = |when: &str, who: &str| -> Result<()> {
            let log = prober.udp()?;
            log.ensure_answered_once(when)?;
            let shares: BTreeMap<_, _> = log.shares();
            ensure!(shares.keys().eq([who]), "{when}: {shares:?}");
            Ok(())
        };
        served_by("at first", "h2")?;

        lab.host(2).power_off()?;
        wait_until_owner(&lab, 3)?;
        served_by("without h2", "h3")?;
        lab.host(2).power_on()?;
        let after = if preempt { [0, 1024, 0] } else { [0, 0, 1024] };
        wait_owned(&lab, "dns", &after)?;
        // Check that this state is stable.
        sleep(Duration::from_secs(2));
        ensure!(
            owned_per_host(&lab, "dns")? == after,
            "{:?}",
            owned_per_host(&lab, "dns")?
        );

        lab.host(3).kill_nameserver();
        wait_owned(&lab, "dns", &[0, 1024, 0])?;
        served_by("with h3 ill", "h2")?;
    }
    Ok(())
}

/// With `preempt_delay`, a preferred host that returns lets the other host keep serving for a
/// while. The delay does not apply at startup, when no other host is serving.
#[test]
#[ignore = "needs root"]
fn preempt_delay_postpones_takeover() -> Result<()> {
    let more = "    mode: single\n    hosts: [h2, h1]\n    preempt: true\n    preempt_delay: 15s\n";
    let lab = start(2, &format!("{DNS}{more}"))?;
    wait_owned(&lab, "dns", &[0, 1024])?;
    let prober = Prober::new(lab.clients(), 30, 30);
    lab.host(2).power_off()?;
    wait_until_owner(&lab, 1)?;
    lab.host(2).power_on()?;
    lab.wait_until("h2 to wait", PATIENCE, || {
        let told = reported_service_states(&lab, "h2", "dns")?;
        ensure!(
            told.iter().any(|s| s["why"]
                .as_str()
                .is_some_and(|why| why.contains("preempt_delay"))),
            "{told:?}"
        );
        Ok(true)
    })?;
    prober.udp()?.ensure_answered_once("while h2 waits")?;
    wait_owned(&lab, "dns", &[0, 1024])?;
    Ok(())
}

/// Waits until the given host owns all DNS slices. It queries only that host, because failed hosts
/// have no status.
fn wait_until_owner(lab: &Lab, number: usize) -> Result<()> {
    lab.wait_until("the next host serves", PATIENCE, || {
        let status = lab.host(number).status()?;
        let services = status["services"].as_array().context("no services")?;
        Ok(services
            .iter()
            .any(|s| s["name"] == "dns" && s["owned"] == 1024))
    })
    .map(drop)
}

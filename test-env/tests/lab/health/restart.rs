//! Tests that service health state survives an agent restart and follows configuration changes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, Lab, PATIENCE, ensure_on_time};
use serde_json::Value;

use super::cluster::{
    DNS, ECHO, block_health_checks, owned_per_host, service_status, start, unblock_health_checks,
    wait_owned, wait_service_moved_off,
};

#[test]
#[ignore = "needs root"]
fn restart_preserves_health_state() -> Result<()> {
    retry_on_disturbance(restarts_every_agent)
}

fn restarts_every_agent() -> Result<()> {
    // The check must take longer to declare a service unhealthy than a restart takes.
    let dns = DNS.replace("400ms", "200ms").replace("fall: 4", "fall: 25");
    let lab = start(3, &format!("{dns}{ECHO}"))?;
    lab.wait_settled()?;
    lab.host(2).kill_nameserver();
    wait_service_moved_off(&lab, lab.host(2), "dns", ":53")?;
    let (dns, echo) = (owned_per_host(&lab, "dns")?, owned_per_host(&lab, "echo")?);

    // If a slice moved even briefly, a client would get a reply from another host or no reply at
    // all.
    let watch = Prober::new(lab.clients(), 60, 60).watch(Duration::from_millis(200))?;
    for host in lab.hosts() {
        let before = host.status()?;
        // The service was healthy, but its next checks will fail.
        block_health_checks(host)?;
        let ended = host.onemac(&["restart"])?;
        ensure!(ended.code == 0, "{ended:?}");
        lab.wait_settled()?;
        let after = host.status()?;
        ensure!(before["run"] != after["run"], "{after}");
        ensure_on_time!(before["incarnation"] == after["incarnation"], "{after}");
        ensure!(owned_per_host(&lab, "dns")? == dns, "slices have moved");
        unblock_health_checks(host)?;
        wait_service_moved_off(&lab, lab.host(2), "dns", "unhealthy: ")?;
    }
    let log = watch.stop()?;
    log.ensure_no_duplicates("through the restarts")?;
    ensure_on_time!(
        log.lost() == 0,
        "{} of {} queries were lost",
        log.lost(),
        log.queries()
    );
    for client in &log.clients {
        let answers = client.queries.iter().flat_map(|query| &query.replies);
        let hosts: BTreeSet<_> = answers.map(|answer| &answer.host).collect();
        ensure!(
            hosts.len() == 1,
            "{} was served by {hosts:?}",
            client.client
        );
    }
    ensure!(
        owned_per_host(&lab, "dns")? == dns && owned_per_host(&lab, "echo")? == echo,
        "slices moved"
    );

    lab.host(2).start_nameserver()?;
    lab.wait_until("h2 to serve again", PATIENCE, || {
        Ok(owned_per_host(&lab, "dns")?[1] > 300)
    })
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn reload_adds_changes_and_removes_checks() -> Result<()> {
    let lab = start(2, DNS)?;
    wait_owned(&lab, "dns", &[512, 512])?;
    lab.host(2).set_nameserver_answer("fresh")?;
    let _server = lab.host(1).start_server(9001)?;

    // Add a service that only h1 runs, and require a DNS answer that h2 does not give.
    let added = "  - name: mirror\n    ports: [9001]\n    check: { type: tcp, interval: 300ms, timeout: 300ms }\n";
    let changed = DNS.replace("record: TXT", "record: TXT, answer: served");
    reload(&lab, &format!("{changed}{added}"))?;
    wait_service_moved_off(&lab, lab.host(2), "dns", "returned fresh instead of served")?;
    wait_service_moved_off(&lab, lab.host(2), "mirror", "connection refused")?;

    // A measurement can outlast its service, so there must be one when the service is removed.
    lab.wait_until("a packet rate of the new service", PATIENCE, || {
        let status = lab.host(1).status()?;
        Ok(status["hosts"][0]["packets_per_second"]["mirror"].is_number())
    })?;

    // With its check removed, the DNS service counts as healthy. The removed service no longer
    // appears in any host's status.
    let unchecked: String = DNS
        .lines()
        .filter(|line| !line.contains("check:"))
        .map(|l| format!("{l}\n"))
        .collect();
    reload(&lab, &unchecked)?;
    wait_owned(&lab, "dns", &[512, 512])?;
    let told = service_status(lab.host(2), "dns")?;
    ensure!(
        told["healthy"] == true && told["why"] == Value::Null,
        "{told}"
    );
    for host in lab.hosts() {
        let status = host.status()?;
        ensure!(!status.to_string().contains("mirror"), "{status}");
    }
    Ok(())
}

/// Reloads every host with the given services.
fn reload(lab: &Lab, services: &str) -> Result<()> {
    let mut config = lab.config().clone();
    config.more = format!("services:\n{services}");
    let reload = |host: &Host| {
        host.write_config(&config)?;
        let ended = host.onemac(&["reload"])?;
        ensure!(ended.code == 0, "{ended:?}");
        Ok(())
    };
    lab.hosts().iter().try_for_each(reload)
}

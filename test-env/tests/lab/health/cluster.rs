//! Helpers that build a lab with health-checked services and read its hosts' status.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::servers::web::WebServer;
use onemac_test_env::{Host, Lab, PATIENCE, Plan};
use serde_json::Value;

use super::certificates::Authority;

/// Name in the web servers' certificates.
pub const NAME: &str = "www.example.org";

/// The DNS service, provided by Knot on every host. To tolerate a busy machine, a server is
/// unhealthy only after it fails four consecutive 400 ms checks. Only a slice's owner may answer,
/// so that the clients show when slices move, and whether one has two owners.
pub const DNS: &str = "  - name: dns
    ports: [53]
    protocols: [udp, tcp]
    early_takeover: false
    check: { type: dns, query: example.org, record: TXT, interval: 400ms, timeout: 400ms, fall: 4, rise: 2 }
";
/// The web service, provided by nginx on every host. See [`start_web_servers`].
pub const WEB: &str = "  - name: web
    ports: [80, 443]
    check: { type: https, port: 443, host: www.example.org, ca: ca.pem, interval: 400ms, timeout: 400ms, fall: 4, rise: 2 }
";
/// A service without a health check.
pub const ECHO: &str = "  - { name: echo, ports: [7000-7010] }\n";

/// Builds a lab with the given services and starts nameservers and echo servers, but no agents. The
/// lease tolerates machine stalls of a second or two.
pub fn build(hosts: u8, services: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(hosts).lease("3s");
    plan.config.more = format!("services:\n{services}");
    let lab = Lab::build(&plan)?;
    lab.start_nameservers()?;
    lab.start_echo_servers()?;
    Ok(lab)
}

/// Builds a lab with the given services and starts its agents.
pub fn start(hosts: u8, services: &str) -> Result<Lab> {
    let lab = build(hosts, services)?;
    lab.start_agents()?;
    Ok(lab)
}

/// Starts a web server on every host, with a certificate from a CA that every host trusts.
pub fn start_web_servers(lab: &Lab) -> Result<(Authority, Vec<WebServer>)> {
    let authority = Authority::new()?;
    let start = |host: &Host| {
        fs::write(host.dir().join("ca.pem"), &authority.certificate)?;
        WebServer::start(host, &authority.identity(NAME)?)
    };
    let webs = lab.hosts().iter().map(start).collect::<Result<_>>()?;
    Ok((authority, webs))
}

/// Returns the entry of a service in a host's own status.
pub fn service_status(host: &Host, service: &str) -> Result<Value> {
    let status = host.status()?;
    let services = status["services"].as_array().context("no services")?;
    services
        .iter()
        .find(|s| s["name"] == service)
        .cloned()
        .context("no such service")
}

/// Returns how many of a service's slices each host owns, according to its own status.
pub fn owned_per_host(lab: &Lab, service: &str) -> Result<Vec<u64>> {
    let of = |host: &Host| -> Result<u64> {
        let status = host.status()?;
        let services = status["services"].as_array().context("no services")?;
        let found = services
            .iter()
            .find(|s| s["name"] == service)
            .context("no such service")?;
        ensure!(
            status["view"]["agreed"] == true,
            "{} has not agreed",
            host.name()
        );
        ensure!(found["unsettled"] == 0, "{} is moving slices", host.name());
        found["owned"].as_u64().context("no number")
    };
    lab.hosts().iter().map(of).collect()
}

pub fn wait_owned(lab: &Lab, service: &str, wanted: &[u64]) -> Result<Duration> {
    lab.wait_until(
        &format!("{service} is owned like {wanted:?}"),
        PATIENCE,
        || {
            let owned = owned_per_host(lab, service)?;
            ensure!(owned == wanted, "{owned:?}");
            Ok(true)
        },
    )
}

/// Returns the state of `service` on host `who`, as reported by each host.
pub fn reported_service_states(lab: &Lab, who: &str, service: &str) -> Result<Vec<Value>> {
    let of = |host: &Host| {
        let status = host.status()?;
        let hosts = status["hosts"].as_array().context("no hosts")?;
        let told = hosts
            .iter()
            .find(|h| h["name"] == who)
            .context("no such host")?;
        Ok(told["services"][service].clone())
    };
    lab.hosts().iter().map(of).collect()
}

/// Waits until every host reports the service as unhealthy on `who` with the given reason. Then
/// waits until `who` owns none of the service's slices and every other host owns some.
pub fn wait_service_moved_off(lab: &Lab, who: &Host, service: &str, why: &str) -> Result<()> {
    lab.wait_until(
        &format!("all to tell that {service} is ill on {}: {why}", who.name()),
        PATIENCE,
        || {
            for told in reported_service_states(lab, &who.name(), service)? {
                ensure!(
                    told["eligible"] == true && told["healthy"] == false,
                    "{told}"
                );
                let said = told["why"].as_str().unwrap_or_default();
                ensure!(
                    said.starts_with("unhealthy: ") && said.contains(why),
                    "{told}"
                );
            }
            Ok(true)
        },
    )?;
    lab.wait_until(
        &format!("{} to have lost {service}", who.name()),
        PATIENCE,
        || {
            let owned = owned_per_host(lab, service)?;
            let all = u64::from(lab.config().slices);
            let lost = lab
                .hosts()
                .iter()
                .zip(&owned)
                .all(|(host, owned)| (host.name() == who.name()) == (*owned == 0));
            ensure!(lost && owned.iter().sum::<u64>() == all, "{owned:?}");
            Ok(true)
        },
    )
    .map(drop)
}

/// Adds a firewall rule that drops the host's own queries over UDP, but not its clients'.
pub fn block_health_checks(host: &Host) -> Result<()> {
    let chain = "chain in { type filter hook input priority 0; udp dport 53 iif lo drop; }";
    host.netns()
        .run("nft", &[&format!("table inet foreign {{ {chain}; }}")])
        .map(drop)
}

pub fn unblock_health_checks(host: &Host) -> Result<()> {
    host.netns()
        .run("nft", &["delete table inet foreign"])
        .map(drop)
}

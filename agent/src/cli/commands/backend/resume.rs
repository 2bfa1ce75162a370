//! `onemac backend resume --wait`: resumes a server only after it has passed a fresh check.
//!
//! A server that has just been restarted counts as healthy until `fall` checks have failed. If it
//! is still healthy after that time, one of them has passed.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_config::{Check, ClusterConfig, Service};
use onemac_director::client_probe::{is_probed, rules};

use super::wait::{POLL, is_called, is_selected};
use crate::cli::commands::progress::Progress;
use crate::cli::commands::{admin, inspect};
use crate::control::config_drift;
use crate::control::messages::{BackendRequest, Status};
use crate::director::{changes, client_probe, pool};
use crate::observe::conditions::Unhealthy;
use crate::util::error::Result;
use crate::util::runtime::runtime;

/// Allowance for the random variation of the checks' intervals.
const JITTER_FACTOR: f64 = 1.1;

/// What the status says about the entries of the server.
#[derive(Default)]
struct Health {
    /// Why one of them is not known to be healthy.
    obstacle: Option<String>,
    detection_time: Duration,
    /// The services that do not check it at all.
    unchecked: Vec<String>,
}

/// Waits until the server is healthy, and then resumes it. After a timeout it stays drained.
pub fn resume_when_healthy(
    run_dir: &Path,
    request: &BackendRequest,
    timeout: Option<Duration>,
) -> Result<()> {
    let server = &request.server;
    let config = runtime()?.block_on(config_drift::active_config(run_dir))?;

    // The agent refuses an ambiguous request, which should not have to wait.
    let health = if is_ambiguous(&config, request) {
        Health::default()
    } else {
        wait_until_healthy(run_dir, &config, request, timeout)?
    };

    admin::post(run_dir, "/backend", request)?;
    // The next command may run on another director, which must know of this one by then.
    sleep(POLL);

    println!("{server} is healthy");
    for service in health.unchecked {
        println!("note: service {service} has no health check, so {server} was not tested for it");
    }
    Ok(())
}

fn is_ambiguous(config: &ClusterConfig, request: &BackendRequest) -> bool {
    let forwarded = config
        .services
        .iter()
        .filter(|service| service.backends.is_some());
    let is_address = changes::parse(&request.server).is_some();
    is_address && request.service.is_none() && forwarded.count() > 1
}

fn wait_until_healthy(
    run_dir: &Path,
    config: &ClusterConfig,
    request: &BackendRequest,
    timeout: Option<Duration>,
) -> Result<Health> {
    let server = &request.server;
    let started_at = Instant::now();
    let mut progress = Progress::new();

    loop {
        let elapsed = started_at.elapsed();
        let status: Status = inspect::query(run_dir, "/status")?;
        let health = Health::of(&status, config, request);

        let text = match &health.obstacle {
            Some(why) => format!("{server} is not healthy yet ({why})"),
            None if elapsed < health.detection_time => {
                let seconds = health.detection_time.as_secs_f64().ceil();
                format!("checking the health of {server}, which takes {seconds} s")
            }
            None => return Ok(health),
        };
        if timeout.is_some_and(|limit| elapsed >= limit) {
            return Err(failed!(
                "timed out: {text}; it has not been resumed, so repeat with a longer --timeout"
            ));
        }

        progress.update(text);
        sleep(POLL);
    }
}

impl Health {
    fn of(status: &Status, config: &ClusterConfig, request: &BackendRequest) -> Self {
        let mut health = Health::default();
        for listed in status
            .services
            .iter()
            .filter(|service| is_selected(service, request))
        {
            let Some(service) = config.service(&listed.name) else {
                continue;
            };
            if service.backends.is_some() && listed.backends.is_empty() {
                health.obstacle = Some("the agent has not listed its real servers yet".into());
            }

            for backend in listed
                .backends
                .iter()
                .filter(|backend| is_called(backend, &request.server))
            {
                if let Some(why) = &backend.why {
                    health.obstacle = Some(Unhealthy::decode(why).to_string());
                }
                match detection_time(config, service, &backend.address) {
                    Some(time) => health.detection_time = health.detection_time.max(time),
                    None => health.unchecked.push(service.name.clone()),
                }
            }
        }

        health.unchecked.dedup();
        health
    }
}

/// Returns for how long the server at `address` can count as healthy after it has failed, or `None`
/// if nothing checks it.
fn detection_time(config: &ClusterConfig, service: &Service, address: &str) -> Option<Duration> {
    let backends = service.backends.as_ref()?;
    let (address, _) = changes::parse(address)?;

    // A server that was added at run time has no entry, and uses the shared check.
    let entries = backends
        .servers
        .iter()
        .filter(|server| server.address == address);
    let ports = entries.map(|server| server.port).chain([None]);
    let slowest = ports
        .filter_map(|port| pool::health_check_for(service, (address, port)))
        .map(time_to_fail_check)
        .max();

    if slowest.is_none() && is_probed(service, backends) && pool::ip(address).is_some() {
        let round = client_probe::INTERVAL + probe_timeout(config);
        return Some(time_to_fall(round, rules(None).fall));
    }
    slowest
}

/// A round of forwarding checks waits as long as the slowest health check of any real server.
fn probe_timeout(config: &ClusterConfig) -> Duration {
    let mut longest = client_probe::MIN_TIMEOUT;
    for service in &config.services {
        for server in service.backends.iter().flat_map(|pool| &pool.servers) {
            if let Some(check) = pool::health_check_for(service, (server.address, server.port)) {
                longest = longest.max(check.timeout);
            }
        }
    }
    longest.min(client_probe::MAX_TIMEOUT)
}

fn time_to_fail_check(check: &Check) -> Duration {
    let pause = check.healthy_interval.unwrap_or_default();
    pause.mul_f64(JITTER_FACTOR) + time_to_fall(check.interval.max(check.timeout), check.fall)
}

fn time_to_fall(interval: Duration, fall: u8) -> Duration {
    // One more attempt than `fall` allows for the one that is under way.
    let attempts = u32::from(fall) + 1;
    (interval * attempts).mul_f64(JITTER_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::example;

    fn seconds(service_keys: &str, method: &str, server_keys: &str) -> Option<u64> {
        let config = example::config(&format!(
            "ports: [80], {service_keys} backends: {{ method: {method}, \
             servers: [{{ {server_keys} address: 192.0.2.21 }}] }}"
        ));
        detection_time(&config, &config.services[0], "192.0.2.21").map(|time| time.as_secs())
    }

    #[test]
    fn waits_for_whichever_check_applies() {
        let check = "check: { type: tcp, interval: 10s, fall: 3 },";
        assert_eq!(seconds(check, "direct", ""), Some(44));
        assert_eq!(seconds("", "direct", check), Some(44));
        assert_eq!(seconds("", "direct", ""), Some(6));
        assert_eq!(seconds("", "nat, snat: true", ""), None);
    }

    #[test]
    fn waits_for_the_next_run_of_a_passing_check() {
        let check = "check: { type: tcp, healthy_interval: 1m, fall: 1 },";
        assert_eq!(seconds(check, "direct", ""), Some(68));
    }
}

//! Converts between the selector's servers and the jobs of the health check runner.

use std::net::IpAddr;
use std::path::Path;

use onemac_checks::{Job, Outcome, Target};
use onemac_config::{Check, Engine, Protocol, ServerAddress, Service};
use onemac_core::time::Time;
use onemac_director::selector::Selector;

use super::pool::Server;

/// Returns the jobs for the selector's current servers. Relative paths in health checks start at
/// `config_dir`.
pub fn jobs(selector: &mut Selector, vips: &[IpAddr], config_dir: &Path, now: Time) -> Vec<Job> {
    let own_address = selector.hosts.own;

    let mut jobs = Vec::new();
    for (service, server, check) in selector.checks(now) {
        let target = Target {
            addresses: addresses_to_check(service, &server, vips, own_address),
            remote: server.address != ServerAddress::Local,
            port: port_to_check(service, &server, check),
            protocols: match &service.protocols[..] {
                [] => vec![Protocol::Tcp, Protocol::Udp],
                listed => listed.to_vec(),
            },
            timeout: check.timeout,
            base: config_dir.to_owned(),
        };

        jobs.push(Job {
            service: format!("{} {}", service.name, server.text()),
            index: 0,
            check: check.clone(),
            target,
            own_addresses: None,
            watched: None,
        });
    }
    jobs
}

fn addresses_to_check(
    service: &Service,
    server: &Server,
    cluster_vips: &[IpAddr],
    own_address: Option<IpAddr>,
) -> Vec<IpAddr> {
    let uses_ipvs = service
        .backends
        .as_ref()
        .is_some_and(|backends| backends.effective_engine() == Engine::Ipvs);

    match server.address {
        ServerAddress::Ip(address) => vec![address],
        // IPVS would forward a connection to the VIP to an arbitrary server, so use this host's own
        // address.
        ServerAddress::Local if uses_ipvs => own_address.into_iter().collect(),
        ServerAddress::Local => service.vips_among(cluster_vips).to_vec(),
    }
}

fn port_to_check(service: &Service, server: &Server, check: &Check) -> u16 {
    let explicit = check.port.or(server.port);
    explicit.or(service.probe_port(None)).unwrap_or(0)
}

/// Passes the result of one of the [`jobs`] to the selector.
pub fn record(selector: &mut Selector, outcome: Outcome) {
    // A job is named after its service and its server.
    if let Some((service, server)) = outcome.service.split_once(' ') {
        let key = (service.to_owned(), server.to_owned());
        if outcome.is_refused && selector.keep_healthy(&key, outcome.at) {
            return;
        }

        if let Err(error) = &outcome.result
            && outcome.is_refused
            && selector.record_refusal(&key, error, outcome.at)
        {
            return;
        }

        match outcome.result {
            Err(error) if outcome.is_unexamined => {
                selector.record_unexamined(&key, &error, outcome.at);
            }
            result => selector.record_check(&key, result, outcome.percentage, outcome.at),
        }
        selector.record_ending(&key, outcome.attempt.ending, outcome.at);
    }
}

//! Converts between the selector's servers and the jobs of the health check runner.

use std::net::IpAddr;
use std::path::Path;

use onemac_checks::{Job, Outcome, Target};
use onemac_config::{Check, Engine, Protocol, ServerAddress, Service};
use onemac_core::time::Time;
use onemac_director::selector::Selector;

use super::pool::Server;

/// Returns the jobs for the selector's current servers. `base` is the directory for relative paths
/// in health checks.
pub fn jobs(selector: &mut Selector, vips: &[IpAddr], base: &Path, now: Time) -> Vec<Job> {
    let own = selector.hosts.own;
    let job = |(service, server, check): (&Service, Server, &Check)| {
        let vips = if service.vips.is_empty() {
            vips
        } else {
            &service.vips
        };
        let by_ipvs = service
            .backends
            .as_ref()
            .is_some_and(|b| b.effective_engine() == Engine::Ipvs);
        let target = Target {
            addresses: match server.address {
                ServerAddress::Ip(address) => vec![address],
                // IPVS would forward a connection to the VIP to an arbitrary server, so use this
                // host's own address.
                ServerAddress::Local if by_ipvs => own.into_iter().collect(),
                ServerAddress::Local => vips.to_vec(),
            },
            remote: server.address != ServerAddress::Local,
            port: check
                .port
                .or(server.port)
                .or(service.probe_port(None))
                .unwrap_or(0),
            protocols: match &service.protocols[..] {
                [] => vec![Protocol::Tcp, Protocol::Udp],
                some => some.to_vec(),
            },
            timeout: check.timeout,
            base: base.to_owned(),
        };
        Job {
            service: format!("{} {}", service.name, server.text()),
            index: 0,
            check: check.clone(),
            target,
        }
    };
    selector.checks(now).into_iter().map(job).collect()
}

/// Passes the result of one of those jobs to the selector.
pub fn record(
    selector: &mut Selector,
    Outcome {
        service: job,
        result,
        at,
        percentage,
        ..
    }: Outcome,
) {
    if let Some((service, server)) = job.split_once(' ') {
        selector.record_check(
            &(service.to_owned(), server.to_owned()),
            result,
            percentage,
            at,
        );
    }
}

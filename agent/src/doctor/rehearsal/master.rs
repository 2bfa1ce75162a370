//! Verifies that the cutover leaves the VIPs on keepalived's master. A new cluster starts on each
//! service's first host.

use std::net::IpAddr;

use onemac_config::{ClusterConfig, Mode, Service};

use crate::doctor::{Report, Site};

/// `local` has this host's addresses, which include the VIPs for which it is the master.
pub fn check(report: &mut Report, site: &Site<'_>, local: &[IpAddr]) {
    for service in &site.config.services {
        if starts_on_first_host(service) {
            check_service(report, site, service, local);
        }
    }
}

fn starts_on_first_host(service: &Service) -> bool {
    service.mode == Mode::Single && service.follows.is_none() && !service.has_role_check()
}

fn check_service(report: &mut Report, site: &Site<'_>, service: &Service, local: &[IpAddr]) {
    let vips = moving_vips(site.config, service);
    if vips.is_empty() {
        return;
    }

    let service_hosts = service.hosts.iter().map(|host| &host.name);
    let cluster_hosts = site.config.hosts.iter().map(|host| &host.name);
    let Some(first) = service_hosts.chain(cluster_hosts).next() else {
        return;
    };
    let becomes_active = *first == site.host.name;
    let moving_vip = vips
        .iter()
        .find(|vip| local.contains(vip) != becomes_active);

    let why = "the first host of a service becomes active, and runs its `active` hooks, which may \
               promote a replica";
    let name = &service.name;
    match moving_vip {
        None => report.good(
            format!("the cutover keeps this host's role in service {name}"),
            why,
        ),
        Some(vip) => {
            let from = if becomes_active {
                "keepalived's current master"
            } else {
                &site.host.name
            };
            report.bad(
                format!("the cutover would move {vip} from {from} to {first}"),
                why,
                format!("list {from} first in the `hosts` of service {name}, on every host"),
            );
        }
    }
}

/// Returns the VIPs and floating addresses whose clients move with this service.
fn moving_vips(config: &ClusterConfig, service: &Service) -> Vec<IpAddr> {
    let mut vips = config.vips_of(service).to_vec();

    // Beside services for each VIP, `default` only gets what is left, such as ping.
    if service.ports.is_empty() && service.role_hooks.is_empty() {
        for other in &config.services {
            if starts_on_first_host(other) {
                vips.retain(|vip| !other.vips.contains(vip));
            }
        }
    }

    let floating = config.floating_addresses();
    let linked = floating.filter(|(owner, _)| owner.leader_name() == service.name);
    vips.extend(linked.map(|(_, entry)| entry.address));
    vips
}

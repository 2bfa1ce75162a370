//! Verifies that the cutover leaves the VIPs on keepalived's master. A new cluster starts on each
//! service's first host.

use std::net::IpAddr;

use onemac_config::{Mode, Service};

use crate::doctor::{Report, Site};

/// `local` has this host's addresses, which include the VIPs for which it is the master.
pub fn check(report: &mut Report, site: &Site<'_>, local: &[IpAddr]) {
    let (config, me) = (site.config, &site.host.name);
    let is_ordered =
        |it: &&Service| it.mode == Mode::Single && it.follows.is_none() && !it.has_role_check();
    for service in config.services.iter().filter(is_ordered) {
        let mut vips = if service.vips.is_empty() {
            config.vips.clone()
        } else {
            service.vips.clone()
        };
        // Beside services for each VIP, `default` only gets what is left, such as ping.
        if service.ports.is_empty() && service.role_hooks.is_empty() {
            vips.retain(|vip| {
                !config
                    .services
                    .iter()
                    .filter(is_ordered)
                    .any(|other| other.vips.contains(vip))
            });
        }
        let mut hosts = service
            .hosts
            .iter()
            .map(|it| &it.name)
            .chain(config.hosts.iter().map(|it| &it.name));
        let Some(first) = hosts.next().filter(|_| !vips.is_empty()) else {
            continue;
        };
        let why = "the first host of a service becomes active, and runs its `active` hooks, which \
                   may promote a replica";
        let name = &service.name;
        match vips.iter().find(|vip| local.contains(vip) != (first == me)) {
            None => report.good(
                format!("the cutover keeps this host's role in service {name}"),
                why,
            ),
            Some(vip) => {
                let from = if first == me {
                    "keepalived's current master"
                } else {
                    me
                };
                report.bad(
                    format!("the cutover would move {vip} from {from} to {first}"),
                    why,
                    format!("list {from} first in the `hosts` of service {name}, on every host"),
                );
            }
        }
    }
}

//! Checks that this host could take over the services' `addresses` and `routes`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_config::ServiceRoute;
use onemac_rules::{DesiredState, ServiceAddress};

use super::{Report, Site};
use crate::config::instance::names;
use crate::config::keepalived::running as keepalived;
use crate::kernel::interfaces::link::Links;
use crate::kernel::routing::service_routes::{Route, find_competing};
use crate::kernel::service_addresses::conflicts;
use crate::kernel::sysctl;
use crate::observe::conditions::{AddressFault, Text};
use crate::util::error::Result;

pub async fn check(report: &mut Report, site: &Site<'_>, links: &Links, wanted: &DesiredState) {
    for entry in &wanted.addresses {
        let service = site.config.service(&entry.service);
        if service.is_some_and(|service| service.allows_host(&site.host.name)) {
            check_interface(report, links, entry).await;
        }
    }

    let services = site.config.services.iter();
    let routes: Vec<&ServiceRoute> = services
        .filter(|service| service.allows_host(&site.host.name))
        .flat_map(|service| &service.routes)
        .collect();
    check_route_interfaces(report, &routes, links).await;
    check_route_metrics(report, &routes).await;

    // A running agent reports conflicts itself.
    if site.agent.is_none() {
        check_conflicts(report, links, wanted).await;
    }
}

/// A standby does not try to add the routes, so it would otherwise find a typo only at a failover.
async fn check_route_interfaces(report: &mut Report, routes: &[&ServiceRoute], links: &Links) {
    let names: BTreeSet<&String> = routes
        .iter()
        .filter_map(|route| route.interface.as_ref())
        .collect();

    for name in names {
        if matches!(links.exists(name).await, Ok(false)) {
            report.note(
                format!("`routes` names the missing interface {name}"),
                "this host cannot add those routes when it is active",
                "create the interface or correct `routes`, unless a role hook creates it",
            );
        }
    }
}

async fn check_route_metrics(report: &mut Report, routes: &[&ServiceRoute]) {
    let routes: Vec<Route> = routes.iter().copied().map(Route::from).collect();
    report_competing(report, find_competing(&routes).await);
}

fn report_competing(report: &mut Report, competing: Result<BTreeSet<&Route>>) {
    let competing = match competing {
        Ok(competing) => competing,
        Err(error) => {
            report.note(
                "the metrics of the services' `routes` were not compared with this host's own",
                error.to_string(),
                "run `onemac doctor` again, or compare them with `ip route show table all`",
            );
            return;
        }
    };

    for route in competing {
        report.note(
            format!("this host has its own route with the destination and metric of {route}"),
            "the kernel may use either route while this host is active",
            "give the host's own route a higher metric",
        );
    }
}

/// Floating addresses are checked together with the VIPs instead.
async fn check_conflicts(report: &mut Report, links: &Links, wanted: &DesiredState) {
    let elsewhere = wanted.addresses.iter().filter(|it| !wanted.is_floating(it));
    let addresses: Vec<IpAddr> = elsewhere.map(|entry| entry.address).collect();
    if addresses.is_empty() {
        return;
    }
    let why = "the agent does not start while something else uses one of them";

    match find_conflicts(links, wanted, &addresses).await {
        Ok(found) if found.is_empty() => {
            report.good("no conflict was found for the services' `addresses`", why);
        }
        Ok(_) if keepalived::manages(&addresses) => {
            report.good(
                "the services' `addresses` are in use, as is expected while keepalived runs",
                why,
            );
        }
        Ok(found) => {
            for Text { what, advice } in found.iter().map(AddressFault::text) {
                report.bad(what, why, advice);
            }
        }
        Err(error) => report.note(
            "the services' `addresses` were not checked for conflicts",
            error.to_string(),
            "run `onemac doctor` as root",
        ),
    }
}

async fn find_conflicts(
    links: &Links,
    wanted: &DesiredState,
    addresses: &[IpAddr],
) -> Result<Vec<AddressFault>> {
    let mut found = conflicts::on_this_host(addresses).await?;
    // If this host serves the VIPs, nobody replies for them, although a peer may be active for the
    // addresses.
    if !links.exists(&names().vip_interface).await? {
        found.extend(conflicts::before_start(wanted).await?);
    }
    Ok(found)
}

/// Reports whether the interface that `entry` names is ready for its address.
async fn check_interface(report: &mut Report, links: &Links, entry: &ServiceAddress) {
    let ServiceAddress {
        service,
        interface: name,
        address,
        ..
    } = entry;
    let why = format!("the active host of service {service} needs {entry}");

    match links.by_name(name).await {
        Err(error) => report.note(
            format!("{name} was not checked"),
            error.to_string(),
            "check `ip link`",
        ),
        Ok(None) => report.bad(
            format!("there is no interface {name} on this host"),
            why,
            "create it, or correct `addresses`; the interface must have the same name on every \
             host",
        ),
        Ok(Some(interface)) if !interface.up => report.bad(
            format!("{name} is down"),
            why,
            format!("run `ip link set {name} up`"),
        ),
        Ok(Some(interface)) if !interface.carrier => report.bad(
            format!("{name} has no carrier"),
            why,
            "check the cable and the switch port",
        ),
        Ok(Some(_)) if address.is_ipv6() && !is_ipv6_enabled(name) => {
            let fault = AddressFault::Ipv6Disabled {
                address: *address,
                interface: name.clone(),
            };
            let Text { what, advice } = fault.text();
            report.bad(what, why, advice);
        }
        Ok(Some(_)) => report.good(format!("{name} is ready for the address {address}"), why),
    }
}

fn is_ipv6_enabled(name: &str) -> bool {
    let disabled = sysctl::read(&format!("net/ipv6/conf/{name}/disable_ipv6"));
    matches!(disabled, Ok(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_to_list_the_routes_is_reported() {
        let mut report = Report::default();
        report_competing(&mut report, Err(failed!("cannot list the routes")));

        assert!(!report.findings[0].is_ok());
        assert_eq!(report.findings[0].why, "cannot list the routes");
    }
}

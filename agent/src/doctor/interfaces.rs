//! Checks what other software does with the agent's interfaces: whether it leaves room for a
//! macvlan, and whether it makes a bridge filter.

use onemac_config::Link;

use super::{Report, Site};
use crate::config::keepalived::running as keepalived;
use crate::config::setup;
use crate::kernel::interfaces::bridge_filter::{BridgeFilter, Obstacle};
use crate::kernel::interfaces::link::{Links, ServiceInterface};
use crate::kernel::interfaces::occupant::Occupant;

pub async fn check(
    report: &mut Report,
    site: &Site<'_>,
    links: &Links,
    service: &ServiceInterface,
) {
    let config = site.config;

    if site.agent.is_none() {
        check_macvlan_parent(report, links, &service.name).await;
        if let Some(gateway) = setup::gateway(config) {
            check_macvlan_parent(report, links, &gateway.interface).await;
        }
    }

    if config.link == Link::Relay {
        let filter = links.bridge_filter(service, &config.vips, Obstacle::in_config(config));
        match filter.await {
            Ok(Some(filter)) if !filter.is_on => note_filter_risk(report, &filter),
            // A running agent reports this itself.
            Ok(Some(filter)) if site.agent.is_none() => report_filter(report, &filter),
            _ => {}
        }
    }
}

async fn check_macvlan_parent(report: &mut Report, links: &Links, name: &str) {
    let Ok(Some(parent)) = links.by_name(name).await else {
        return;
    };
    if !links.refuses_macvlan(parent.index).await {
        return;
    }

    match links.occupant(parent.index).await {
        Ok(Occupant::Ipvlans(names)) if names.iter().all(|it| keepalived::owns_ipvlan(it)) => {
            report.note(
                format!("keepalived's `use_ipvlan` hides whether containers use ipvlan on {name}"),
                "keepalived removes its own interface when it stops, but any other ipvlan \
                 interface would keep the agent from starting",
                "look for ipvlan networks with `docker network ls` or `podman network ls`, or \
                 repeat this command on the backup once its keepalived has stopped",
            );
        }
        Ok(occupant) => report.bad(
            format!("the agent cannot create its macvlan interface on {name}: {occupant}"),
            "the agent does not start without that interface",
            occupant.advice(),
        ),
        Err(error) => report.bad(
            format!("the agent cannot create its macvlan interface on {name}"),
            error.to_string(),
            "check `ip -details link`",
        ),
    }
}

fn note_filter_risk(report: &mut Report, filter: &BridgeFilter) {
    let Some(obstacle) = filter.obstacle else {
        return;
    };

    report.note(
        format!(
            "this host stops serving on the bridge {} if {} is turned on, as Docker, Kubernetes \
             and the Proxmox firewall do",
            filter.interface, filter.setting
        ),
        format!(
            "`link: relay` cannot be used with that setting, because {}",
            obstacle.reason()
        ),
        format!("leave the setting off, or {}", obstacle.remedy()),
    );
}

fn report_filter(report: &mut Report, filter: &BridgeFilter) {
    match filter.check() {
        Ok(None) => {}
        Ok(Some(warning)) => {
            let text = warning.text();
            let why = "the agent serves all the same, and shows this as a warning";
            report.note(text.what, why, text.advice);
        }
        Err(error) => report.bad(
            format!(
                "the agent would not serve on the bridge {}",
                filter.interface
            ),
            error.to_string(),
            "set `link: unicast` on every host, if the network floods",
        ),
    }
}

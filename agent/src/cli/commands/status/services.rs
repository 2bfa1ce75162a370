//! Renders each service with its ports, and each host's role, share, traffic and health.

use std::net::IpAddr;

use super::join_sections;
use crate::cli::commands::backend_table::{self, column_widths};
use crate::config::setup::DEFAULT_SERVICE;
use crate::control::messages::{Host, Service, ServiceMode, Status};
use crate::observe::overview::{Standing, active_hosts, group_by, main_services, packet_rate};
use crate::util::names::{join_abbreviated, join_with_and};

/// With more services than this, those that are in the same state on every host share one table.
const MAX_SEPARATE_SERVICES: usize = 3;
/// With more hosts than this, those that are in the same state share one row.
const MAX_SEPARATE_HOSTS: usize = 8;
/// Maximum number of services that are listed above one table.
const MAX_LISTED_SERVICES: usize = 8;

/// Hosts that share a row, and their state.
type Row<'a> = (Standing, Vec<&'a Host>);

/// The state of one or more services on each host, as text.
struct Table {
    heading: String,
    rows: Vec<[String; 5]>,
}

/// Returns the lines that say which host serves what. `verbose` turns all grouping off.
pub fn lines(status: &Status, verbose: bool) -> Vec<String> {
    let tables = tables(status, verbose);
    let header = ["HOST", "ROLE", "CLIENTS", "PACKETS/S", "HEALTH"].map(String::from);
    let all_rows = tables.iter().flat_map(|table| &table.rows);
    let widths = column_widths(all_rows.chain([&header]));

    let mut sections = Vec::new();
    for table in tables {
        let mut lines = vec![table.heading];
        if sections.is_empty() {
            lines.push(format_row(&header, widths));
        }
        lines.extend(table.rows.iter().map(|row| format_row(row, widths)));
        sections.push(lines);
    }

    sections.push(addresses(status));
    sections.push(remaining_traffic(status));
    sections.push(real_servers(status));
    join_sections(sections)
}

fn tables(status: &Status, verbose: bool) -> Vec<Table> {
    let is_grouped = !verbose && main_services(status).count() > MAX_SEPARATE_SERVICES;
    let keyed_services = main_services(status).map(|service| {
        // With its name in the key, a service gets a table of its own.
        let name = (!is_grouped).then_some(&service.name);
        let key = (name, service.mode, rows(status, service, verbose));
        (key, service)
    });

    let mut tables = Vec::new();
    for ((_, _, rows), services) in group_by(keyed_services) {
        let rows = rows.iter().map(|row| cells(status, row, &services));
        tables.push(Table {
            heading: heading(status, &services),
            rows: rows.collect(),
        });
    }
    tables
}

fn format_row(row: &[String; 5], widths: [usize; 5]) -> String {
    let [host, role, share, rate, health] = row;
    let [host_width, role_width, ..] = widths;
    format!("  {host:host_width$}  {role:role_width$}  {share:>7}  {rate:>9}  {health}")
}

/// Describes the ports and the mode of services that share a table.
pub fn heading(status: &Status, services: &[&Service]) -> String {
    let mode = if services[0].mode == ServiceMode::Single {
        "active/standby"
    } else {
        "active/active"
    };
    if status.services.len() == 1 && services[0].name == DEFAULT_SERVICE {
        return format!("all ports: {mode}");
    }

    let mut listed: Vec<String> = services
        .iter()
        .take(MAX_LISTED_SERVICES)
        .map(|service| name_with_ports(service))
        .collect();
    if services.len() > MAX_LISTED_SERVICES {
        listed.truncate(MAX_SEPARATE_SERVICES);
        listed.push(format!("and {} others", services.len() - listed.len()));
    }

    match services {
        [_] => format!("service {}: {mode}", listed[0]),
        _ => format!("services {}: {mode}", listed.join(", ")),
    }
}

fn name_with_ports(service: &Service) -> String {
    let vips: Vec<String> = service.vips.iter().map(ToString::to_string).collect();
    let vips = if vips.is_empty() {
        String::new()
    } else {
        format!(" on {}", join_abbreviated(&vips))
    };

    let checked = crate::observe::overview::checked_ports_remark(service);

    match &service.ports[..] {
        [] if service.name == DEFAULT_SERVICE => {
            format!("{} (all other traffic)", service.name)
        }
        // The agent lists no ports for a service that is not in its configuration.
        [] => service.name.clone(),
        ports => format!(
            "{} ({}{vips}{checked})",
            service.name,
            join_abbreviated(ports)
        ),
    }
}

fn rows<'a>(status: &'a Status, service: &Service, verbose: bool) -> Vec<Row<'a>> {
    let is_grouped = !verbose && status.hosts.len() > MAX_SEPARATE_HOSTS;
    let standings = status.hosts.iter().filter_map(|host| {
        // With its name in the key, a host gets a row of its own.
        let has_own_row = !is_grouped || host.name == status.host;
        let name = has_own_row.then_some(&host.name);
        let key = (name, Standing::of(status, service, host)?);
        Some((key, host))
    });

    group_by(standings)
        .into_iter()
        .map(|((_, standing), hosts)| (standing, hosts))
        .collect()
}

fn cells(status: &Status, (standing, hosts): &Row<'_>, services: &[&Service]) -> [String; 5] {
    let names = match hosts[..] {
        [host] if host.name == status.host => format!("{} (this host)", host.name),
        _ => join_abbreviated(&hosts.iter().map(|host| &host.name).collect::<Vec<_>>()),
    };
    let share = if standing.percent > 0 {
        format!("{} %", standing.percent)
    } else {
        "-".into()
    };

    [
        names,
        standing.role.to_string(),
        share,
        packet_rate(hosts, services),
        standing.health_with_remark(),
    ]
}

/// Lists the services' `addresses`.
fn addresses(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    for service in &status.services {
        let all: Vec<String> = service.addresses.iter().map(ToString::to_string).collect();
        if !all.is_empty() {
            lines.push(format!(
                "Addresses that move with service {}: {}",
                service.name,
                join_abbreviated(&all)
            ));
        }
    }
    lines
}

/// Says where the traffic goes that the tables do not cover.
fn remaining_traffic(status: &Status) -> Vec<String> {
    let mut lines = ping_of_whole_vips(status);

    let catch_all = status
        .services
        .iter()
        .find(|service| service.incidental && service.mode != ServiceMode::Off);
    lines.extend(catch_all.and_then(|default| other_ports(status, default)));

    let off: Vec<&String> = status
        .services
        .iter()
        .filter(|service| service.mode == ServiceMode::Off)
        .map(|service| &service.name)
        .collect();
    if !off.is_empty() {
        lines.push(format!(
            "Disabled with `mode: off`: {}.",
            join_with_and(&off)
        ));
    }
    lines
}

/// Says which hosts answer ping for the VIPs that leave nothing to `default`.
fn ping_of_whole_vips(status: &Status) -> Vec<String> {
    let served_vips = status.vips.iter().filter_map(|vip| {
        let hosts = active_hosts(status, service_with_all_traffic(status, vip)?);
        (!hosts.is_empty()).then(|| (hosts, vip.to_string()))
    });

    let mut lines = Vec::new();
    for (hosts, vips) in group_by(served_vips) {
        let vips = join_abbreviated(&vips);
        lines.push(format!(
            "Ping for {vips} goes to {}.",
            join_with_and(&hosts)
        ));
    }
    lines
}

fn service_with_all_traffic<'a>(status: &'a Status, vip: &IpAddr) -> Option<&'a Service> {
    status.service_with_address(*vip).or_else(|| {
        status.services.iter().find(|service| {
            service.all_traffic && (service.vips.is_empty() || service.vips.contains(vip))
        })
    })
}

/// Names the traffic of `default`, or returns `None` if the other services leave it none.
fn default_traffic(status: &Status) -> Option<String> {
    let vips: Vec<String> = status
        .vips
        .iter()
        .filter(|vip| service_with_all_traffic(status, vip).is_none())
        .map(ToString::to_string)
        .collect();

    if vips.is_empty() {
        None
    } else if vips.len() == status.vips.len() {
        Some("Ping and all other ports".into())
    } else {
        let vips = join_abbreviated(&vips);
        Some(format!("Ping and all other ports of {vips}"))
    }
}

/// Says which hosts get the traffic of `default`, and what makes it move.
fn other_ports(status: &Status, default: &Service) -> Option<String> {
    let traffic = default_traffic(status)?;
    let hosts = active_hosts(status, default);
    if hosts.is_empty() {
        return None;
    }
    let hosts = join_with_and(&hosts);

    let linked: Vec<&String> = main_services(status)
        .filter(|service| leader(service) == leader(default))
        .map(|service| &service.name)
        .collect();
    if linked.is_empty() {
        return Some(format!("{traffic} go to {hosts}, without a health check."));
    }

    let linked = join_with_and(&linked);
    Some(format!(
        "{traffic} go to {hosts}, and fail over together with {linked}."
    ))
}

fn leader(service: &Service) -> &str {
    service.follows.as_ref().unwrap_or(&service.name)
}

/// Renders the table of real servers for services in director mode.
pub fn real_servers(status: &Status) -> Vec<String> {
    let forwarded: Vec<_> = status
        .services
        .iter()
        .filter(|service| !service.backends.is_empty())
        .collect();
    if forwarded.is_empty() {
        return Vec::new();
    }

    let mut lines = vec!["real servers".to_owned()];
    lines.extend(backend_table::table(&forwarded).lines().map(str::to_owned));
    for service in forwarded {
        if let Some(engine) = &service.forwarded_by {
            lines.push(format!("  {} is forwarded by {engine}", service.name));
        }
    }
    lines
}

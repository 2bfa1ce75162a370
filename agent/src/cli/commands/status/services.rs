//! Renders each service with its ports, and each host's role, share, traffic and health.

use crate::cli::commands::backend_table;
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

/// Returns the lines that say which host serves what. `verbose` turns all grouping off.
pub fn lines(status: &Status, verbose: bool) -> Vec<String> {
    let services: Vec<&Service> = main_services(status).collect();
    let is_grouped = !verbose && services.len() > MAX_SEPARATE_SERVICES;
    let tables = services.iter().map(|service| {
        let identity = (!is_grouped).then_some(&service.name);
        (
            (identity, &service.mode, rows(status, service, verbose)),
            *service,
        )
    });
    let render = |((.., rows), services): ((_, _, Vec<Row<'_>>), Vec<&Service>)| {
        (
            heading(status, &services),
            rows.iter()
                .map(|row| cells(status, row, &services))
                .collect(),
        )
    };
    let tables: Vec<(String, Vec<_>)> = group_by(tables).into_iter().map(render).collect();
    let header = ["HOST", "ROLE", "CLIENTS", "PACKETS/S", "HEALTH"].map(String::from);
    let all_rows = || tables.iter().flat_map(|(_, rows)| rows).chain([&header]);
    let [host, role] =
        [0, 1].map(|column| all_rows().map(|row| row[column].len()).max().unwrap_or(0));
    let line = |row: &[String; 5]| {
        format!(
            "  {:host$}  {:role$}  {:>7}  {:>9}  {}",
            row[0], row[1], row[2], row[3], row[4]
        )
    };

    let mut parts: Vec<Vec<String>> = Vec::new();
    for (heading, rows) in &tables {
        let header = parts.is_empty().then_some(&header);
        parts.push(
            [heading.clone()]
                .into_iter()
                .chain(header.into_iter().chain(rows).map(line))
                .collect(),
        );
    }
    parts.extend(
        [
            addresses(status),
            remaining_traffic(status),
            real_servers(status),
        ]
        .into_iter()
        .filter(|lines| !lines.is_empty()),
    );
    parts.join(&String::new())
}

/// Describes the ports and the mode of services that share a table.
pub fn heading(status: &Status, services: &[&Service]) -> String {
    let mode = if services[0].mode == ServiceMode::Single {
        "active/standby"
    } else {
        "active/active"
    };
    let describe = |service: &&Service| {
        let vips: Vec<String> = service.vips.iter().map(ToString::to_string).collect();
        let vips = if vips.is_empty() {
            String::new()
        } else {
            format!(" on {}", join_abbreviated(&vips))
        };
        let checked: Vec<String> = service
            .checked_ports
            .iter()
            .map(ToString::to_string)
            .collect();
        let checked = match &checked[..] {
            [] => String::new(),
            [port] => format!("; only port {port} is checked"),
            ports => format!("; only ports {} are checked", join_with_and(ports)),
        };
        match &service.ports[..] {
            [] if service.name == DEFAULT_SERVICE => {
                format!("{} (all other traffic)", service.name)
            }
            // An older agent does not list the ports.
            [] => service.name.clone(),
            ports => format!(
                "{} ({}{vips}{checked})",
                service.name,
                join_abbreviated(ports)
            ),
        }
    };
    let mut listed: Vec<String> = services
        .iter()
        .take(MAX_LISTED_SERVICES)
        .map(describe)
        .collect();
    if services.len() > MAX_LISTED_SERVICES {
        listed.truncate(MAX_SEPARATE_SERVICES);
        listed.push(format!("and {} others", services.len() - listed.len()));
    }
    match services {
        _ if status.services.len() == 1 && services[0].name == DEFAULT_SERVICE => {
            format!("all ports: {mode}")
        }
        [_] => format!("service {}: {mode}", listed[0]),
        _ => format!("services {}: {mode}", listed.join(", ")),
    }
}

fn rows<'a>(status: &'a Status, service: &Service, verbose: bool) -> Vec<Row<'a>> {
    let is_grouped = !verbose && status.hosts.len() > MAX_SEPARATE_HOSTS;
    let standings = status.hosts.iter().filter_map(|host| {
        let identity = (!is_grouped || host.name == status.host).then_some(&host.name);
        Some(((identity, Standing::of(status, service, host)?), host))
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

/// Lists the addresses that services have on other interfaces.
fn addresses(status: &Status) -> Vec<String> {
    let line = |service: &Service| {
        let all: Vec<String> = service.addresses.iter().map(ToString::to_string).collect();
        format!(
            "Addresses that move with service {}: {}",
            service.name,
            join_abbreviated(&all)
        )
    };
    status
        .services
        .iter()
        .filter(|service| !service.addresses.is_empty())
        .map(line)
        .collect()
}

/// Says where the traffic goes that the tables do not cover.
fn remaining_traffic(status: &Status) -> Vec<String> {
    let off: Vec<&String> = status
        .services
        .iter()
        .filter(|it| it.mode == ServiceMode::Off)
        .map(|it| &it.name)
        .collect();
    let off =
        (!off.is_empty()).then(|| format!("Disabled with `mode: off`: {}.", join_with_and(&off)));
    let rest = status
        .services
        .iter()
        .find(|service| service.incidental && service.mode != ServiceMode::Off);
    let rest = rest
        .map(|service| active_hosts(status, service))
        .filter(|hosts| !hosts.is_empty());
    let rest = rest.map(|hosts| {
        format!(
            "Ping and all other ports go to {}, without a health check.",
            join_with_and(&hosts)
        )
    });
    rest.into_iter().chain(off).collect()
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
    let engines = forwarded.iter().filter_map(|it| {
        Some(format!(
            "  {} is forwarded by {}",
            it.name,
            it.forwarded_by.as_ref()?
        ))
    });
    let table = backend_table::table(&forwarded);
    ["real servers"]
        .into_iter()
        .chain(table.lines())
        .map(str::to_owned)
        .chain(engines)
        .collect()
}

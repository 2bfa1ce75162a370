//! The tables of the services and of their real servers.

use onemac_director::names;

use super::{escaped, escaped_message};
use crate::observe::conditions::Unhealthy;
use crate::observe::overview::{self, Standing};
use crate::observe::status::{Backend, CheckState, Host, Service, Status};
use crate::util::names::join_abbreviated;

/// Renders each service's share of the clients and its health, on each running host.
pub fn services(status: &Status) -> String {
    let mut rows = String::new();
    for service in overview::main_services(status) {
        let mut remark =
            join_abbreviated(&service.ports) + &overview::checked_ports_remark(service);
        if overview::active_hosts(status, service).is_empty() {
            remark += " (not served)";
        }
        rows += &group_heading(service, &remark);

        for host in status.hosts.iter().filter(|host| host.alive) {
            rows.extend(host_row(status, service, host));
        }
    }
    table("Services", "<th>Host<th>Clients<th>Health<th>", &rows)
}

/// Renders the real servers, or nothing if no service has any.
pub fn real_servers(status: &Status) -> String {
    let mut rows = String::new();
    for service in status
        .services
        .iter()
        .filter(|service| !service.backends.is_empty())
    {
        let remark = match &service.last_resort {
            Some(fallback) => format!("new connections go to {fallback}"),
            None => String::new(),
        };
        rows += &group_heading(service, &remark);
        rows.extend(service.backends.iter().map(server_row));
    }
    table(
        "Real servers",
        "<th>Server<th>State<th>Weight<th>Connections",
        &rows,
    )
}

fn table(title: &str, header: &str, rows: &str) -> String {
    if rows.is_empty() {
        return String::new();
    }
    format!(
        "<section>\n<h2>{title}</h2>\n<table>\n<thead><tr>{header}</thead>\n{rows}</table>\n</section>\n"
    )
}

fn group_heading(service: &Service, remark: &str) -> String {
    format!(
        "<tbody><tr><th colspan=\"4\" scope=\"rowgroup\">{} <small>{}</small>\n",
        escaped(&service.name),
        escaped(remark)
    )
}

/// Leaves out what the traffic section and the warnings already show.
fn host_row(status: &Status, service: &Service, host: &Host) -> Option<String> {
    let standing = Standing::of(status, service, host)?;
    let class = match standing.check {
        Some(CheckState::Failing) => "bad",
        _ => "",
    };

    let mut details = Vec::new();
    if standing.role != overview::host_role(status, host) {
        details.push(standing.role.to_string());
    }
    if overview::main_services(status).nth(1).is_some()
        && let Some(rate) = overview::host_packet_rate(host, &[service])
    {
        details.push(format!("{} packets/s", overview::format_rate(rate)));
    }
    details.extend(standing.remark.clone());

    Some(format!(
        "<tr><td>{}<td>{} %<td class=\"{class}\">{}<td>{}\n",
        escaped(&host.name),
        standing.percent,
        standing.health(),
        escaped_message(details.join("; "))
    ))
}

fn server_row(server: &Backend) -> String {
    let (class, state) = match (server.healthy, server.weight) {
        (true, 0) => ("warn", "▼ drained"),
        (false, 0) => ("warn", "▼ drained, unhealthy"),
        (true, _) => ("", "● healthy"),
        (false, _) => ("bad", "✕ unhealthy"),
    };
    let reason = match &server.why {
        Some(why) => format!(
            "<br><small>{}</small>",
            escaped_message(Unhealthy::decode(why))
        ),
        None => String::new(),
    };

    let mut connections = Vec::new();
    if let Some(count) = server.cluster.connections.or(server.connections) {
        connections.push(format!("{count} open"));
    }
    if let Some(rate) = server.cluster.per_second.connections {
        connections.push(format!("{rate} new/s"));
    }

    format!(
        "<tr class=\"server\"><td>{}<td class=\"{class}\">{state}{reason}<td>{}<td>{}\n",
        escaped(names::label(
            server.name.as_deref(),
            &overview::endpoint(server)
        )),
        server.weight,
        connections.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::status::example;

    #[test]
    fn real_server_has_its_name_and_state() {
        let mut status = example();
        assert_eq!(real_servers(&status), "");

        status.services[0].backends.push(Backend {
            name: Some("<web1>".into()),
            address: "192.0.2.21".into(),
            why: Some("<refused>".into()),
            ..Backend::default()
        });
        let html = real_servers(&status);
        for text in [
            "&lt;web1&gt; at 192.0.2.21",
            "drained, unhealthy",
            "&lt;refused&gt;",
        ] {
            assert!(html.contains(text), "{html}");
        }
    }
}

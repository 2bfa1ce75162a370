//! The part of the status that only `--verbose` shows: the protocol's state and the kernel's
//! counters.

use crate::control::messages::{Host, State, Status, format_slice_count};

/// Returns the table of hosts, followed by this host's own state.
pub fn lines(status: &Status) -> Vec<String> {
    let membership = match (&status.view.id, status.view.agreed) {
        (None, _) => "none yet".into(),
        (Some(id), true) => format!("agreed (view {id})"),
        (Some(id), false) => format!("NOT agreed (view {id})"),
    };

    let mut lines = host_table(status);
    lines.extend([
        String::new(),
        format!(
            "interface: {}, {}",
            status.interface,
            status.describe_link()
        ),
        format!("configuration: {}", status.config),
        format!("membership: {membership}"),
        format!("lease: valid for another {} ms", status.lease_ms),
    ]);

    for service in &status.services {
        if service.unsettled > 0 && status.state != State::Joining {
            let slices = format_slice_count(service.unsettled);
            lines.push(format!("handover: {slices} of {}", service.name));
        }
    }

    if let Some(table) = status.conntrack {
        lines.push(format!(
            "conntrack: {} of {} entries in use on this host",
            table.count, table.max
        ));
    }
    if let Some(dropped) = status.xdp_dropped {
        lines.push(format!(
            "XDP {}: dropped {dropped} packets that belong to other hosts",
            status.xdp
        ));
    }
    lines
}

fn host_table(status: &Status) -> Vec<String> {
    let longest_name = status.hosts.iter().map(|host| host.name.len()).max();
    let width = longest_name.unwrap_or(0).max("HOST".len());
    let header = format!(
        "  {:width$}  STATE     WEIGHT  LAST SEEN  SLICES (of {})",
        "HOST", status.slices
    );

    let mut lines = vec![header];
    for host in &status.hosts {
        let slices: Vec<String> = host
            .slices
            .iter()
            .map(|(service, count)| format!("{service} {count}"))
            .collect();
        lines.push(format!(
            "  {:width$}  {:8}  {:>6}  {:>9}  {}",
            host.name,
            host.state,
            host.weight,
            format_last_seen(host, &status.host),
            slices.join(", ")
        ));
    }
    lines
}

/// Formats the time since the last heartbeat from a host.
pub fn format_last_seen(host: &Host, me: &str) -> String {
    match host.heard_ms {
        _ if host.name == me => "-".into(),
        None => "never".into(),
        Some(ms) if ms < 10_000 => format!("{ms} ms"),
        Some(ms) => format!("{} s", ms / 1000),
    }
}

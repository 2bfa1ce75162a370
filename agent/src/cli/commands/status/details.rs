//! The part of the status that only `--verbose` shows: the protocol's state and the kernel's
//! counters.

use crate::control::messages::{Host, State, Status, format_slice_count};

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
    let moving = status
        .services
        .iter()
        .filter(|service| service.unsettled > 0 && status.state != State::Joining);
    lines.extend(moving.map(|it| {
        format!(
            "handover: {} of {}",
            format_slice_count(it.unsettled),
            it.name
        )
    }));
    lines.extend(status.conntrack.map(|table| {
        format!(
            "conntrack: {} of {} entries in use on this host",
            table.count, table.max
        )
    }));
    lines.extend(status.xdp_dropped.map(|n| {
        format!(
            "XDP {}: dropped {n} packets that belong to other hosts",
            status.xdp
        )
    }));
    lines
}

fn host_table(status: &Status) -> Vec<String> {
    let width = status
        .hosts
        .iter()
        .map(|host| host.name.len())
        .max()
        .unwrap_or(0)
        .max(4);
    let row = |host: &Host| {
        let slices: Vec<String> = host
            .slices
            .iter()
            .map(|(service, count)| format!("{service} {count}"))
            .collect();
        format!(
            "  {:width$}  {:8}  {:>6}  {:>9}  {}",
            host.name,
            host.state,
            host.weight,
            format_last_seen(host, &status.host),
            slices.join(", ")
        )
    };
    let header = format!(
        "  {:width$}  STATE     WEIGHT  LAST SEEN  SLICES (of {})",
        "HOST", status.slices
    );
    [header]
        .into_iter()
        .chain(status.hosts.iter().map(row))
        .collect()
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

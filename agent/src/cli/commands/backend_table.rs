//! Formats the real servers of director mode as a table.

use crate::control::messages::{self, Service};
use crate::observe::conditions::Unhealthy;

/// Formats the real servers of these services as a human-readable table.
pub fn table(services: &[&Service]) -> String {
    let rows: Vec<[String; COLUMNS]> = services
        .iter()
        .flat_map(|service| {
            service
                .backends
                .iter()
                .map(|backend| row(&service.name, backend))
        })
        .collect();
    let head = [
        "SERVICE",
        "SERVER",
        "WEIGHT",
        "HEALTH",
        "CONNECTIONS",
        "NEW/S",
        "BYTES IN/S",
        "OUT/S",
        "",
    ];
    let head = head.map(str::to_owned);
    let width = |column: usize| {
        rows.iter()
            .chain([&head])
            .map(|row| row[column].len())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let line = |row: &[String; COLUMNS]| {
        let cells: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        format!("  {}\n", cells.join("  ").trim_end())
    };
    let rows = [&head].into_iter().chain(&rows).map(line);
    rows.chain(services.iter().flat_map(|service| remarks(service)))
        .collect()
}

/// Returns the notes shown below the table, about last-resort servers and changes made by
/// operators.
fn remarks(service: &Service) -> Vec<String> {
    let resort = service.last_resort.as_ref();
    let resort = resort.map(|who| {
        format!(
            "! too few real servers of {} are healthy: new connections go to {who}\n",
            service.name
        )
    });
    let by_command = service.deviations.iter().map(|deviation| {
        format!(
            "  {}: {deviation}; undo with `onemac backend reset`\n",
            service.name
        )
    });
    let uncounted = Some(service.uncounted.join(", ")).filter(|hosts| !hosts.is_empty());
    let uncounted = uncounted.map(|hosts| {
        format!(
            "  {}: the totals exclude {hosts} (older release, or the agent has just started)\n",
            service.name
        )
    });
    resort
        .into_iter()
        .chain(uncounted)
        .chain(by_command)
        .collect()
}

const COLUMNS: usize = 9;

/// Formats a number compactly, with a suffix such as `k`.
fn short(number: Option<u64>) -> String {
    let Some(number) = number else {
        return "-".into();
    };
    let units = [(1_000_000_000, "G"), (1_000_000, "M"), (1_000, "k")];
    match units.into_iter().find(|(unit, _)| number >= *unit) {
        Some((unit, letter)) => format!("{}.{}{letter}", number / unit, number % unit * 10 / unit),
        None => number.to_string(),
    }
}

fn row(service: &str, backend: &messages::Backend) -> [String; COLUMNS] {
    let server = match backend.port {
        Some(port) if backend.address.contains(':') => format!("[{}]:{port}", backend.address),
        Some(port) => format!("{}:{port}", backend.address),
        None => backend.address.clone(),
    };
    let all = &backend.cluster;
    let health = match (backend.healthy, backend.weight) {
        (false, _) => "unhealthy",
        (true, 0) => "drained",
        (true, _) => "healthy",
    };
    [
        service.to_owned(),
        server,
        match backend.wants_percent {
            Some(wants) => format!("{} ({wants} %)", backend.weight),
            None => backend.weight.to_string(),
        },
        health.to_owned(),
        all.connections
            .or(backend.connections)
            .map_or("-".into(), |n| n.to_string()),
        short(all.per_second.connections),
        short(all.per_second.bytes_in),
        short(all.per_second.bytes_out),
        backend
            .why
            .as_deref()
            .map(|why| Unhealthy::decode(why).to_string())
            .unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abbreviates_large_numbers() {
        let shown = [
            None,
            Some(0),
            Some(999),
            Some(1_250),
            Some(12_345_678),
            Some(9_999_999_999),
        ]
        .map(short);
        assert_eq!(shown, ["-", "0", "999", "1.2k", "12.3M", "9.9G"]);
    }
}

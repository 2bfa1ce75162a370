//! Formats the real servers of director mode as a table.

use onemac_director::names;

use crate::control::messages::{self, Service};
use crate::observe::conditions::Unhealthy;
pub use crate::observe::overview::endpoint;

const COLUMNS: usize = 9;
const HEADER: [&str; COLUMNS] = [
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

/// Formats the real servers of these services as a human-readable table.
pub fn table(services: &[&Service]) -> String {
    let mut rows = vec![HEADER.map(str::to_owned)];
    for service in services {
        for backend in &service.backends {
            rows.push(row(&service.name, backend));
        }
    }

    let widths = column_widths(&rows);
    let mut text = String::new();
    for row in &rows {
        let cells: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        text += &format!("  {}\n", cells.join("  ").trim_end());
    }

    text.extend(services.iter().flat_map(|service| remarks(service)));
    text
}

/// Returns the length of the longest cell in each column.
pub fn column_widths<'a, const N: usize>(
    rows: impl IntoIterator<Item = &'a [String; N]>,
) -> [usize; N] {
    let mut widths = [0; N];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.len().max(*width);
        }
    }
    widths
}

/// Returns the notes shown below the table, about last-resort servers and changes made by
/// operators.
fn remarks(service: &Service) -> Vec<String> {
    let name = &service.name;
    let mut lines = Vec::new();

    if let Some(fallback) = &service.last_resort {
        lines.push(format!(
            "! too few real servers of {name} are healthy: new connections go to {fallback}\n"
        ));
    }

    let hosts = service.uncounted.join(", ");
    if !hosts.is_empty() {
        lines.push(format!(
            "  {name}: the totals exclude {hosts} (the agent has just started)\n"
        ));
    }

    for deviation in &service.deviations {
        lines.push(format!("  {name}: {deviation}\n"));
    }
    if !service.deviations.is_empty() {
        lines.push(format!(
            "  {name}: undo a drain with `onemac backend resume`, or all changes with `onemac \
             backend reset`\n"
        ));
    }
    lines
}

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
    let weight = match backend.wants_percent {
        Some(wants) => format!("{} ({wants} %)", backend.weight),
        None => backend.weight.to_string(),
    };
    let health = match (backend.healthy, backend.weight) {
        (false, _) => "unhealthy",
        (true, 0) => "drained",
        (true, _) => "healthy",
    };
    let reason = backend.why.as_deref().map(Unhealthy::decode);
    let connections = backend.cluster.connections.or(backend.connections);
    let rates = &backend.cluster.per_second;

    [
        service.to_owned(),
        names::label(backend.name.as_deref(), &endpoint(backend)),
        weight,
        health.to_owned(),
        connections.map_or("-".into(), |count| count.to_string()),
        short(rates.connections),
        short(rates.bytes_in),
        short(rates.bytes_out),
        reason.map_or(String::new(), |reason| reason.to_string()),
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

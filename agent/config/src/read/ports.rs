//! Parses the ports of a service.

use crate::model::PortRange;
use crate::problem::Sink;
use crate::slot::{Located, Slot};

/// Reads `ports`, a list of port numbers and ranges. Invalid entries are skipped.
pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Vec<Located<PortRange>> {
    let entries = slot.list(
        "a port from {min} to {max}, or a range such as `8000-8010`",
        sink,
    );
    let mut ports: Vec<Located<PortRange>> = Vec::new();
    for entry in entries.unwrap_or_default() {
        let Some(text) = entry.text(sink) else {
            continue;
        };
        let Some(range) = range(text) else {
            let draft = entry.report_invalid_text(sink, text);
            if let Some(right) = reversed(text) {
                draft.did_you_mean(right);
            } else if let Some(port) = text.split_once('/').and_then(|(port, _)| number(port)) {
                draft.hint(format!(
                    "write `{port}` here and the protocol under `protocols`"
                ));
            }
            continue;
        };
        if let Some(other) = ports.iter().find(|other| other.value.overlaps(range)) {
            let (held, holder) = (print(range), print(other.value));
            entry
                .report_invalid(
                    sink,
                    format_args!(
                        "is `{held}`, which overlaps `{holder}` on line {}",
                        other.at.line
                    ),
                )
                .expected("each port only once");
            continue;
        }
        ports.push(entry.with_position(range));
    }
    ports
}

/// Formats a range as it is written in the config file.
pub(crate) fn print(range: PortRange) -> String {
    if range.first == range.last {
        range.first.to_string()
    } else {
        format!("{}-{}", range.first, range.last)
    }
}

fn range(text: &str) -> Option<PortRange> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = PortRange {
        first: number(first)?,
        last: number(last)?,
    };
    (range.first <= range.last).then_some(range)
}

fn reversed(text: &str) -> Option<String> {
    let (first, last) = text.split_once('-')?;
    let (first, last) = (number(first.trim())?, number(last.trim())?);
    Some(print(PortRange {
        first: first.min(last),
        last: first.max(last),
    }))
}

fn number(text: &str) -> Option<u16> {
    let decimal = text.bytes().all(|b| b.is_ascii_digit()) && !text.starts_with('0');
    decimal.then(|| text.parse().ok()).flatten()
}

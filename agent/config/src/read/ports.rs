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
        let Some(range) = read_range(&entry, sink) else {
            continue;
        };

        if let Some(other) = ports.iter().find(|other| other.value.overlaps(range)) {
            let ours = print(range);
            let theirs = print(other.value);
            entry
                .report_invalid(
                    sink,
                    format_args!(
                        "is `{ours}`, which overlaps `{theirs}` on line {}",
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

fn read_range(entry: &Slot<'_>, sink: &mut Sink) -> Option<PortRange> {
    let text = entry.text(sink)?;
    if let Some(range) = range(text) {
        return Some(range);
    }

    let draft = entry.report_invalid_text(sink, text);
    if let Some(suggestion) = reversed(text) {
        draft.did_you_mean(suggestion);
    } else if let Some(port) = text.split_once('/').and_then(|(port, _)| number(port)) {
        draft.hint(format!(
            "write `{port}` here and the protocol under `protocols`"
        ));
    }
    None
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

/// Corrects a range that is written backwards or with spaces.
fn reversed(text: &str) -> Option<String> {
    let (first, last) = text.split_once('-')?;
    let first = number(first.trim())?;
    let last = number(last.trim())?;
    Some(print(PortRange {
        first: first.min(last),
        last: first.max(last),
    }))
}

fn number(text: &str) -> Option<u16> {
    let decimal = text.bytes().all(|b| b.is_ascii_digit()) && !text.starts_with('0');
    if !decimal {
        return None;
    }
    text.parse().ok()
}

//! Parses commands, which consist of an executable and its arguments and are run without a shell.

use crate::problem::Sink;
use crate::slot::Slot;
use crate::tree::Value;

/// Reads a command. `PATH` is not searched, because the same config must refer to the same binary
/// on every host.
pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Option<Vec<String>> {
    if let Value::Scalar { text, .. } = &slot.node.value
        && text.starts_with('/')
    {
        slot.report_invalid_text(sink, text).hint(list_hint(text));
        return None;
    }

    let entries = slot.list("a command argument", sink)?;
    let mut words = Vec::new();
    for (i, entry) in entries.iter().enumerate() {
        let Some(text) = entry.text(sink) else {
            continue;
        };

        if text.contains(|c: char| c.is_control() && !matches!(c, '\n' | '\t')) {
            entry
                .report_invalid_text(sink, text)
                .expected("a string without control characters");
        } else if i == 0 && (!text.starts_with('/') || text.ends_with('/')) {
            entry
                .report_invalid_text(sink, text)
                .expected("the absolute path of an executable as the first entry");
        } else {
            words.push(text.to_owned());
        }
    }
    (words.len() == entries.len()).then_some(words)
}

/// Returns the advice for a command that is written as a single string.
fn list_hint(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    if words.iter().all(|word| is_plain(word)) {
        format!("write it as a list: `[{}]`", words.join(", "))
    } else {
        "write it as a list of arguments, because it is not run by a shell".to_owned()
    }
}

/// Whether the word can appear unquoted in a YAML flow sequence.
fn is_plain(word: &str) -> bool {
    !word.starts_with('=')
        && word
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/' | '='))
}

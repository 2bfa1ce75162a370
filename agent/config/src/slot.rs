//! A YAML value with its position, and methods that convert it to a typed value or report an error.

use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::address;
use crate::duration::{self, ParseDurationError};
use crate::keywords::Keyword;
use crate::nearest::nearest;
use crate::problem::{Draft, Pos, Sink, quote_value};
use crate::schema::{Key, Type};
use crate::tree::{Node, Value};

/// A YAML value, with the context needed to report an error about it.
#[derive(Clone, Debug)]
pub(crate) struct Slot<'n> {
    /// How error messages refer to the value, such as "`weight`" or "an entry of `vips`".
    pub(crate) label: String,
    /// Description of valid values.
    pub(crate) expected: String,
    /// The declared type, which has the limits of the value.
    pub(crate) declared: &'static Type,
    /// The position to report: that of the value, or that of the key if there is no value.
    pub(crate) at: Pos,
    pub(crate) node: &'n Node,
}

/// A value with its position, for rules that relate several values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Located<T> {
    pub(crate) value: T,
    pub(crate) at: Pos,
}

impl<'n> Slot<'n> {
    /// Creates a slot for the value of `key`.
    pub(crate) fn for_key(key: &'static Key, key_at: Pos, node: &'n Node) -> Self {
        let at = if matches!(node.value, Value::Null) {
            key_at
        } else {
            node.at
        };
        Self {
            label: format!("`{}`", key.name),
            expected: key.expected(),
            declared: &key.value,
            at,
            node,
        }
    }

    /// Reports an invalid value. The message is the label followed by `what`.
    pub(crate) fn report_invalid<'s>(
        &self,
        sink: &'s mut Sink,
        what: impl Display,
    ) -> &'s mut Draft {
        sink.report(self.at, format!("{} {what}", self.label))
            .expected(&self.expected)
    }

    /// Reports a value that is valid by itself but conflicts with another, so that listing the
    /// valid values would not help.
    pub(crate) fn conflict<'s>(&self, sink: &'s mut Sink, what: impl Display) -> &'s mut Draft {
        sink.report(self.at, format!("{} {what}", self.label))
    }

    /// Reports an invalid scalar, quoting its text.
    pub(crate) fn report_invalid_text<'s>(&self, sink: &'s mut Sink, text: &str) -> &'s mut Draft {
        self.report_invalid(sink, format_args!("is {}", quote_value(text)))
    }

    /// Attaches this slot's position to a value.
    pub(crate) fn with_position<T>(&self, value: T) -> Located<T> {
        Located { value, at: self.at }
    }

    /// Reads the text of a scalar, whether quoted or not.
    pub(crate) fn text(&self, sink: &mut Sink) -> Option<&'n str> {
        self.scalar(sink).map(|(text, _)| text)
    }

    /// Reads the text of a scalar, and whether it is quoted.
    fn scalar(&self, sink: &mut Sink) -> Option<(&'n str, bool)> {
        match &self.node.value {
            Value::Scalar { text, quoted } => return Some((text, *quoted)),
            Value::Null => self.report_invalid(sink, "has no value"),
            Value::List(_) => self.report_invalid(sink, "is a list"),
            Value::Mapping(entries) => {
                let draft = self.report_invalid(sink, "is a mapping");
                if let Some(address) = address_with_final_colon(entries) {
                    draft.hint(format!("put quotes around it: `\"{address}\"`"));
                }
                draft
            }
        };
        None
    }

    /// Reads a decimal integer within the declared range.
    pub(crate) fn number(&self, sink: &mut Sink) -> Option<u32> {
        debug_assert!(
            self.declared.integers().is_some(),
            "{} is not declared as an integer",
            self.label
        );
        self.number_within(self.declared.integers()?, sink)
    }

    /// Reads a decimal integer whose range depends on another value.
    pub(crate) fn number_within(&self, range: RangeInclusive<u32>, sink: &mut Sink) -> Option<u32> {
        let (text, quoted) = self.scalar(sink)?;
        let decimal = !text.is_empty()
            && text.bytes().all(|b| b.is_ascii_digit())
            && (text == "0" || !text.starts_with('0'));

        if quoted {
            let draft =
                self.report_invalid(sink, format_args!("is the string {}", quote_value(text)));
            if decimal {
                draft.hint("remove the quotes");
            }
            return None;
        }

        if decimal
            && let Ok(number) = text.parse()
            && range.contains(&number)
        {
            return Some(number);
        }
        self.report_invalid_text(sink, text);
        None
    }

    /// Reads `true` or `false`. As in YAML, spellings such as `True` and `TRUE` are accepted too.
    pub(crate) fn boolean(&self, sink: &mut Sink) -> Option<bool> {
        let (text, quoted) = self.scalar(sink)?;
        let text = match text {
            "True" | "TRUE" => "true",
            "False" | "FALSE" => "false",
            other => other,
        };

        if let Ok(value) = text.parse::<bool>() {
            if !quoted {
                return Some(value);
            }
            self.report_invalid(sink, format_args!("is the string {}", quote_value(text)))
                .hint("remove the quotes");
            return None;
        }

        let suggestion = match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Some(true),
            "false" | "no" | "off" => Some(false),
            _ => None,
        };
        let draft = self.report_invalid_text(sink, text);
        if let Some(suggestion) = suggestion {
            draft.did_you_mean(suggestion);
        }
        None
    }

    /// Reads a port number.
    pub(crate) fn port(&self, sink: &mut Sink) -> Option<u16> {
        self.number(sink).and_then(|port| u16::try_from(port).ok())
    }

    /// Reads one of the keywords of `W`.
    pub(crate) fn keyword<W: Keyword>(&self, sink: &mut Sink) -> Option<W> {
        let text = self.text(sink)?;
        if let Some(word) = W::ALL.iter().find(|word| word.as_str() == text) {
            return Some(*word);
        }

        let draft = self.report_invalid_text(sink, text);
        if let Some(suggestion) = nearest(text, W::ALL.iter().map(|word| word.as_str())) {
            draft.did_you_mean(suggestion);
        }
        None
    }

    /// Reads a duration that must be a whole number of seconds, which is the unit that the kernel
    /// uses.
    pub(crate) fn seconds(&self, sink: &mut Sink) -> Option<Duration> {
        let duration = self.duration(sink)?;
        if duration.subsec_nanos() != 0 {
            self.report_invalid(sink, format_args!("is {}", duration::print(duration)));
            return None;
        }
        Some(duration)
    }

    /// Reads a duration within the declared range.
    pub(crate) fn duration(&self, sink: &mut Sink) -> Option<Duration> {
        debug_assert!(
            self.declared.durations().is_some(),
            "{} is not declared as a duration",
            self.label
        );
        let range = self.declared.durations()?;
        let text = self.text(sink)?;

        match duration::parse(text) {
            Ok(duration) if range.contains(&duration) => return Some(duration),
            Ok(_) => {
                self.report_invalid_text(sink, text);
            }
            Err(error) => self.report_malformed_duration(text, error, &range, sink),
        }
        None
    }

    /// Reports why `text` is not a duration. `range` only selects the units to suggest for a bare
    /// number.
    fn report_malformed_duration(
        &self,
        text: &str,
        error: ParseDurationError,
        range: &RangeInclusive<Duration>,
        sink: &mut Sink,
    ) {
        match error {
            ParseDurationError::Malformed { right: suggestion } => {
                let draft = self.report_invalid_text(sink, text);
                if let Some(suggestion) = suggestion {
                    draft.did_you_mean(suggestion);
                }
            }
            ParseDurationError::NoUnit => {
                let fits = duration::with_units(text, |duration| range.contains(&duration));
                let draft = self.report_invalid(
                    sink,
                    format_args!("is {} without a unit", quote_value(text)),
                );
                if fits.is_empty() {
                    draft.hint("add `ms`, `s`, `m` or `h`");
                } else {
                    draft.hint(format!("did you mean `{}`?", fits.join("` or `")));
                }
            }
            ParseDurationError::TooFine => {
                self.report_invalid(
                    sink,
                    format_args!(
                        "is {}, not a whole number of milliseconds",
                        quote_value(text)
                    ),
                );
            }
            ParseDurationError::Unit { right: suggestion } => {
                let draft = self.report_invalid(
                    sink,
                    format_args!(
                        "is {}, whose unit is not `ms`, `s`, `m` or `h`",
                        quote_value(text)
                    ),
                );
                if let Some(suggestion) = suggestion {
                    draft.did_you_mean(suggestion);
                }
            }
        }
    }

    /// Reads an IP address without a prefix length, port or zone.
    pub(crate) fn address(&self, sink: &mut Sink) -> Option<IpAddr> {
        self.address_before("", sink)
    }

    /// Reads an IP address. A suggested correction keeps `suffix`, such as a prefix length.
    pub(crate) fn address_before(&self, suffix: &str, sink: &mut Sink) -> Option<IpAddr> {
        let text = self.text(sink)?;
        if let Ok(address) = text.parse::<IpAddr>() {
            return Some(address);
        }

        let draft = self.report_invalid_text(sink, text);
        if let Some(suggestion) = bare_address(text) {
            match address::unreachable_reason(suggestion) {
                None => draft.did_you_mean(format_args!("{suggestion}{suffix}")),
                Some(fault) => draft.hint(format!(
                    "`{suggestion}` cannot be used either, because it is {fault}"
                )),
            };
        } else if looks_like_a_name(text) {
            draft.hint("host names are not resolved, so use the IP address");
        }
        None
    }

    /// Reads a non-empty list and returns its entries as slots labelled "an entry of …". No more
    /// than the declared number are returned, because callers may compare every pair of entries.
    pub(crate) fn list(
        &self,
        entry_expected: &'static str,
        sink: &mut Sink,
    ) -> Option<Vec<Slot<'n>>> {
        debug_assert!(
            self.declared.entries().is_some(),
            "{} is not declared as a list",
            self.label
        );
        let (declared, limit) = self.declared.entries()?;

        let items = self.list_items(sink)?;
        if items.is_empty() {
            self.report_invalid(sink, "is an empty list");
            return None;
        }
        if items.len() > limit {
            self.report_invalid(
                sink,
                format_args!("has {} entries, but the limit is {limit}", items.len()),
            );
        }

        let slots = items.iter().take(limit).map(|node| Slot {
            label: format!("an entry of {}", self.label),
            expected: declared.describe(entry_expected),
            declared,
            at: node.at,
            node,
        });
        Some(slots.collect())
    }

    /// Returns the nodes of a list, or reports that the value is something else.
    fn list_items(&self, sink: &mut Sink) -> Option<&'n [Node]> {
        match &self.node.value {
            Value::List(items) => return Some(items),
            Value::Null => {
                self.report_invalid(sink, "has no value");
            }
            Value::Scalar { text, .. } => {
                let draft = self.report_invalid_text(sink, text);
                let is_one_word = text
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | ':' | '/'));
                if text.len() < 64 && is_one_word {
                    let quotes = if text.contains(':') { "\"" } else { "" };
                    draft.hint(format!("write it as a list: `[{quotes}{text}{quotes}]`"));
                }
            }
            Value::Mapping(_) => {
                self.report_invalid(sink, "is a mapping")
                    .hint("start each list entry with `- `");
            }
        }
        None
    }
}

/// Whether the text looks like a host name.
pub(crate) fn looks_like_a_name(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_alphabetic())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.'))
}

/// Detects an unquoted address such as `fe80::`, which YAML parses as a key without a value.
fn address_with_final_colon(entries: &[(Node, Node)]) -> Option<String> {
    let [(key, value)] = entries else { return None };
    let (Value::Scalar { text, .. }, Value::Null) = (&key.value, &value.value) else {
        return None;
    };

    let address = format!("{text}:");
    address.parse::<IpAddr>().is_ok().then_some(address)
}

/// Extracts the address from text that has a prefix length, port, brackets, zone or leading zeros.
fn bare_address(text: &str) -> Option<IpAddr> {
    let text = text.split_once('/').map_or(text, |(address, _)| address);
    let text = text.split_once('%').map_or(text, |(address, _)| address);
    if let Ok(socket) = text.parse::<std::net::SocketAddr>() {
        return Some(socket.ip());
    }

    let text = text.trim_matches(['[', ']', ' ']);
    let octets: Vec<&str> = text.split('.').collect();
    if octets.len() == 4 {
        let bare = octets
            .iter()
            .map(|octet| octet.parse::<u8>().ok())
            .collect::<Option<Vec<u8>>>()?;
        return <[u8; 4]>::try_from(bare).ok().map(IpAddr::from);
    }
    text.parse().ok()
}

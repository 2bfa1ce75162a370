//! Checks a mapping against its section of the schema: unknown, misplaced, repeated and missing
//! keys.

use std::collections::HashMap;
use std::time::Duration;

use crate::foreign_keys;
use crate::keywords::Keyword;
use crate::limits::MAX_PROBLEMS;
use crate::nearest::{find_normalized, find_synonym, find_within_distance};
use crate::problem::{Pos, Sink, quote_value};
use crate::schema::{self, Key, Section};
use crate::slot::Slot;
use crate::tree::{Node, Value};

/// The YAML 1.1 merge key, which copies in another mapping. If it is present, missing keys are not
/// reported.
const MERGE_KEY: &str = "<<";

/// An entry of a mapping whose key is not in the schema.
struct UnknownKey<'n> {
    name: &'n str,
    at: Pos,
    value: &'n Node,
}

/// The known keys of a mapping.
///
/// The methods that read a value return `None` if it is invalid, after the error has been reported.
pub(crate) struct Fields<'n> {
    /// Position where the mapping starts.
    pub(crate) at: Pos,
    section: &'static Section,
    slots: HashMap<&'static str, Slot<'n>>,
}

impl<'n> Fields<'n> {
    /// Opens a mapping and reports any problems with its keys. Returns `None` if the value is not a
    /// mapping.
    pub(crate) fn open(
        slot: &Slot<'n>,
        section: &'static Section,
        sink: &mut Sink,
    ) -> Option<Self> {
        let entries = match &slot.node.value {
            Value::Mapping(entries) => entries,
            Value::Null => {
                slot.report_invalid(sink, "has no value");
                return None;
            }
            Value::Scalar { text, .. } => {
                slot.report_invalid_text(sink, text);
                return None;
            }
            Value::List(_) => {
                slot.report_invalid(sink, "is a list");
                return None;
            }
        };

        let mut fields = Self {
            at: slot.node.at,
            section,
            slots: HashMap::new(),
        };
        let unknown = fields.take_known(entries, sink);
        for key in &unknown {
            fields.report_unknown(key, sink);
        }

        let has_merge_key = unknown.iter().any(|key| key.name == MERGE_KEY);
        for key in section.keys {
            if key.required && !has_merge_key && !fields.slots.contains_key(key.name) {
                fields.report_missing(key.name, sink);
            }
        }
        Some(fields)
    }

    /// Returns the value of a key, if present.
    pub(crate) fn get(&self, name: &str) -> Option<&Slot<'n>> {
        debug_assert!(
            self.section.names().any(|known| known == name),
            "{name} is not in the schema"
        );
        self.slots.get(name)
    }

    /// Reads a required key. If it is absent, [`Self::open`] has reported that.
    pub(crate) fn required<T>(
        &self,
        name: &str,
        read: impl FnOnce(&Slot<'n>) -> Option<T>,
    ) -> Option<T> {
        read(self.get(name)?)
    }

    /// Reads a key that has no default. Returns `Some(None)` if it is absent.
    pub(crate) fn optional<T>(
        &self,
        name: &str,
        read: impl FnOnce(&Slot<'n>) -> Option<T>,
    ) -> Option<Option<T>> {
        self.read_or(name, None, |slot| read(slot).map(Some))
    }

    /// Reads a key, or returns `default` if it is absent.
    pub(crate) fn read_or<T>(
        &self,
        name: &str,
        default: T,
        read: impl FnOnce(&Slot<'n>) -> Option<T>,
    ) -> Option<T> {
        match self.get(name) {
            Some(slot) => read(slot),
            None => Some(default),
        }
    }

    pub(crate) fn keyword_or<W: Keyword>(
        &self,
        name: &str,
        default: W,
        sink: &mut Sink,
    ) -> Option<W> {
        self.read_or(name, default, |slot| slot.keyword(sink))
    }

    pub(crate) fn boolean_or(&self, name: &str, default: bool, sink: &mut Sink) -> Option<bool> {
        self.read_or(name, default, |slot| slot.boolean(sink))
    }

    pub(crate) fn duration_or(
        &self,
        name: &str,
        default: Duration,
        sink: &mut Sink,
    ) -> Option<Duration> {
        self.read_or(name, default, |slot| slot.duration(sink))
    }

    /// The key's declared range must fit in `N`.
    pub(crate) fn number_or<N: TryFrom<u32>>(
        &self,
        name: &str,
        default: N,
        sink: &mut Sink,
    ) -> Option<N> {
        self.read_or(name, default, |slot| N::try_from(slot.number(sink)?).ok())
    }

    /// Reports a required key that is missing.
    pub(crate) fn report_missing(&self, name: &str, sink: &mut Sink) {
        let Some(key) = self.key(name) else { return };
        sink.report(
            self.at,
            format!("the key `{}` is missing {}", key.name, self.section.place),
        )
        .expected(key.expected());
    }

    /// Returns the schema entry for a key.
    fn key(&self, name: &str) -> Option<&'static Key> {
        self.section.keys.iter().find(|key| key.name == name)
    }

    /// Stores the entries whose keys are in the schema, and returns the others.
    fn take_known(&mut self, entries: &'n [(Node, Node)], sink: &mut Sink) -> Vec<UnknownKey<'n>> {
        let mut seen: HashMap<&str, Pos> = HashMap::new();
        let mut unknown = Vec::new();
        for (key, node) in entries {
            let Value::Scalar { text, .. } = &key.value else {
                sink.report(key.at, "a key must be a plain string")
                    .expected(format!("one of {}", self.quoted_key_names()));
                continue;
            };

            if let Some(first) = seen.get(text.as_str()) {
                sink.report(
                    key.at,
                    format!("the key {} appears twice", quote_value(text)),
                )
                .expected("each key only once")
                .hint(format!("the first one is on line {}", first.line));
                continue;
            }
            seen.insert(text, key.at);

            match self.key(text) {
                Some(known) => self.put(known, key.at, node),
                None => unknown.push(UnknownKey {
                    name: text,
                    at: key.at,
                    value: node,
                }),
            }
        }
        unknown
    }

    fn put(&mut self, key: &'static Key, key_at: Pos, node: &'n Node) {
        self.slots
            .insert(key.name, Slot::for_key(key, key_at, node));
    }

    /// Reports an unknown key. An obvious misspelling of a known key is then treated as that key,
    /// so that its value is validated in the same run and the intended key is not reported as
    /// missing.
    fn report_unknown(&mut self, unknown: &UnknownKey<'n>, sink: &mut Sink) {
        let UnknownKey { name, at, value } = *unknown;

        // Suggestions are expensive, and only the first errors are listed.
        if sink.len() > MAX_PROBLEMS {
            sink.report(at, format!("unknown key {}", quote_value(name)));
            return;
        }

        let here = self.section;
        let elsewhere = places_with_key(name, here);
        let draft = sink.report(
            at,
            format!("unknown key {} {}", quote_value(name), here.place),
        );

        if let Some(advice) = foreign_keys::advice(name, here) {
            draft.hint(advice);
        } else if let Some(suggestion) = self.intended_key(name, &elsewhere) {
            draft.did_you_mean(suggestion);
            if let Some(key) = self.key(suggestion) {
                self.put(key, at, value);
            }
        } else if !elsewhere.is_empty() {
            draft.hint(format!("it belongs {}", elsewhere.join(" or ")));
        } else if name == MERGE_KEY {
            draft.hint("YAML merge keys are not supported; list the keys explicitly");
        } else if let Some((suggestion, place)) = near_elsewhere(name, here) {
            draft.hint(format!(
                "did you mean `{suggestion}`, which belongs {place}?"
            ));
        } else {
            draft.expected(format!("one of {}", self.quoted_key_names()));
        }
    }

    /// Returns the absent key of which `name` is probably a misspelling. If `name` is valid in the
    /// sections `elsewhere`, it is more likely misplaced, so only a close match counts.
    fn intended_key(&self, name: &str, elsewhere: &[&str]) -> Option<&'static str> {
        let absent = self
            .section
            .names()
            .filter(|known| !self.slots.contains_key(known));
        let max_distance = if elsewhere.is_empty() { usize::MAX } else { 1 };

        find_normalized(name, absent.clone())
            .or_else(|| find_synonym(name, self.section.synonyms, absent.clone()))
            .or_else(|| find_within_distance(name, max_distance, absent))
    }

    fn quoted_key_names(&self) -> String {
        self.section
            .names()
            .map(|name| format!("`{name}`"))
            .collect::<Vec<_>>()
            .join(", ")
    }
}

/// Returns the other sections that have a key with this name.
fn places_with_key(name: &str, here: &Section) -> Vec<&'static str> {
    other_sections(here)
        .filter(|section| section.names().any(|known| known == name))
        .map(|section| section.place)
        .collect()
}

/// Among the keys of all sections, one is often similar by chance, so only a close match counts.
fn near_elsewhere(name: &str, here: &Section) -> Option<(&'static str, &'static str)> {
    other_sections(here).find_map(|section| {
        let suggestion = find_normalized(name, section.names())
            .or_else(|| find_within_distance(name, 1, section.names()))?;
        Some((suggestion, section.place))
    })
}

fn other_sections(here: &Section) -> impl Iterator<Item = &'static Section> {
    schema::ALL
        .into_iter()
        .filter(move |section| section.place != here.place)
}

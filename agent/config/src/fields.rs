//! Checks a mapping against its section of the schema: unknown, misplaced, repeated and missing
//! keys.

use std::collections::HashMap;

use crate::limits::MAX_PROBLEMS;
use crate::nearest::{find_normalized, find_synonym, find_within_distance};
use crate::problem::{Pos, Sink, quote_value};
use crate::schema::{self, Key, Section};
use crate::slot::Slot;
use crate::tree::{Node, Value};

/// The YAML 1.1 merge key, which copies in another mapping. If it is present, missing keys are not
/// reported.
const MERGE_KEY: &str = "<<";

/// The known keys of a mapping.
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
        let merges = unknown.iter().any(|(name, ..)| *name == MERGE_KEY);
        for (name, key_at, node) in unknown {
            // Suggestions are expensive, and only the first errors are listed.
            if sink.len() > MAX_PROBLEMS {
                sink.report(key_at, format!("unknown key {}", quote_value(name)));
                continue;
            }
            fields.unknown(name, key_at, node, sink);
        }
        for key in section.keys {
            if key.required && !merges && !fields.slots.contains_key(key.name) {
                fields.missing(key, sink);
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

    /// Reports a required key that is missing.
    pub(crate) fn missing(&self, key: &Key, sink: &mut Sink) {
        sink.report(
            self.at,
            format!("the key `{}` is missing {}", key.name, self.section.place),
        )
        .expected(key.expected());
    }

    /// Returns the schema entry for a key.
    pub(crate) fn key(&self, name: &str) -> Option<&'static Key> {
        self.section.keys.iter().find(|key| key.name == name)
    }

    fn take_known(
        &mut self,
        entries: &'n [(Node, Node)],
        sink: &mut Sink,
    ) -> Vec<(&'n str, Pos, &'n Node)> {
        let mut seen: HashMap<&str, Pos> = HashMap::new();
        let mut unknown = Vec::new();
        for (key, node) in entries {
            let Value::Scalar { text, .. } = &key.value else {
                sink.report(key.at, "a key must be a plain string")
                    .expected(format!("one of {}", self.list()));
                continue;
            };
            if let Some(first) = seen.insert(text, key.at) {
                sink.report(
                    key.at,
                    format!("the key {} appears twice", quote_value(text)),
                )
                .expected("each key only once")
                .hint(format!("the first one is on line {}", first.line));
                seen.insert(text, first);
                continue;
            }
            match self.key(text) {
                Some(known) => self.put(known, key.at, node),
                None => unknown.push((text.as_str(), key.at, node)),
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
    fn unknown(&mut self, name: &str, at: Pos, node: &'n Node, sink: &mut Sink) {
        let here = self.section;
        let absent: Vec<&'static str> = here
            .names()
            .filter(|known| !self.slots.contains_key(known))
            .collect();
        let absent = absent.iter().copied();
        let slip = find_normalized(name, absent.clone())
            .or_else(|| find_synonym(name, here.synonyms, absent.clone()))
            .or_else(|| find_within_distance(name, 1, absent.clone()));
        let elsewhere = places(name, here);
        let near = match slip {
            Some(slip) => Some(slip),
            None if elsewhere.is_empty() => find_within_distance(name, usize::MAX, absent),
            None => None,
        };
        let draft = sink.report(
            at,
            format!("unknown key {} {}", quote_value(name), here.place),
        );
        if let Some(right) = near {
            draft.did_you_mean(right);
            if let Some(key) = self.key(right) {
                self.put(key, at, node);
            }
        } else if !elsewhere.is_empty() {
            draft.hint(format!("it belongs {}", elsewhere.join(" or ")));
        } else if name == MERGE_KEY {
            draft.hint("YAML merge keys are not supported; list the keys explicitly");
        } else if let Some((right, place)) = near_elsewhere(name, here) {
            draft.hint(format!("did you mean `{right}`, which belongs {place}?"));
        } else {
            draft.expected(format!("one of {}", self.list()));
        }
    }

    fn list(&self) -> String {
        self.section
            .names()
            .map(|name| format!("`{name}`"))
            .collect::<Vec<_>>()
            .join(", ")
    }
}

/// Returns the other sections that have a key with this name.
fn places(name: &str, here: &Section) -> Vec<&'static str> {
    others(here)
        .filter(|section| section.names().any(|known| known == name))
        .map(|section| section.place)
        .collect()
}

fn near_elsewhere(name: &str, here: &Section) -> Option<(&'static str, &'static str)> {
    others(here).find_map(|section| {
        let right = find_normalized(name, section.names())
            .or_else(|| find_within_distance(name, usize::MAX, section.names()))?;
        Some((right, section.place))
    })
}

fn others(here: &Section) -> impl Iterator<Item = &'static Section> {
    schema::ALL
        .into_iter()
        .filter(move |section| section.place != here.place)
}

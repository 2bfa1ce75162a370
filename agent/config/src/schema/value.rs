//! The types and ranges of values. The parser, its error messages and the JSON Schema all take them
//! from here.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::Section;
use crate::duration;
use crate::keywords::Keyword;

/// The values that a key accepts, apart from rules that relate it to other keys.
#[derive(Debug)]
pub(crate) enum Type {
    Text,
    /// The name of a cluster or a service.
    Label,
    Boolean,
    /// An integer between these limits, inclusive.
    Integer(u32, u32),
    PowerOfTwo(u32, u32),
    /// A duration between these limits, inclusive, in milliseconds.
    Millis(u64, u64),
    /// Text such as `200-299`.
    Span,
    Keywords(fn() -> Vec<&'static str>),
    /// A list of at most this many entries.
    List(&'static Type, usize),
    Mapping(&'static Section),
    /// A health check, whose keys depend on its `type`.
    Check,
    AnyOf(&'static [Type]),
}

impl Type {
    /// Returns the alternatives of this type, which are the type itself unless it is
    /// [`Self::AnyOf`].
    fn alternatives(&self) -> impl Iterator<Item = &Type> {
        match self {
            Self::AnyOf(types) => types.iter(),
            only => std::slice::from_ref(only).iter(),
        }
    }

    pub(crate) fn integers(&self) -> Option<RangeInclusive<u32>> {
        self.alternatives().find_map(|declared| match declared {
            Self::Integer(min, max) | Self::PowerOfTwo(min, max) => Some(*min..=*max),
            _ => None,
        })
    }

    pub(crate) fn durations(&self) -> Option<RangeInclusive<Duration>> {
        let Self::Millis(min, max) = self else {
            return None;
        };
        Some(Duration::from_millis(*min)..=Duration::from_millis(*max))
    }

    /// Returns the type of a list's entries, and their maximum number.
    pub(crate) fn entries(&self) -> Option<(&'static Type, usize)> {
        self.alternatives().find_map(|declared| match declared {
            Self::List(entry, max) => Some((*entry, *max)),
            _ => None,
        })
    }

    /// Replaces `{min}` and `{max}` in a description with the limits of this type.
    pub(crate) fn describe(&self, description: &str) -> String {
        let (min, max) = if let Some(range) = self.integers() {
            (range.start().to_string(), range.end().to_string())
        } else if let Some(range) = self.durations() {
            (
                duration::print(*range.start()),
                duration::print(*range.end()),
            )
        } else if let Some((_, max)) = self.entries() {
            ("1".into(), max.to_string())
        } else {
            return description.into();
        };

        description.replace("{min}", &min).replace("{max}", &max)
    }
}

pub(crate) fn words<W: Keyword>() -> Vec<&'static str> {
    W::ALL.iter().map(|word| word.as_str()).collect()
}

//! The table of condition codes. A code never changes once it has been released, but its text may.
//!
//! After changing an entry, regenerate the reference page using the command at the top of that
//! page.

/// Declares a constant for each entry, and `ALL`. An entry is
/// `NAME "code" ["kind", ...] { policy } "title" "meaning" "action";`. The policy has the fields of
/// the same names in [`Code`], and none has a default.
macro_rules! codes {
    ($(
        $name:ident $id:literal [$($kind:literal),*]
        {
            delay: $delay:ident, effect: $effect:ident,
            nature: $nature:ident, detection: $detection:ident
        }
        $title:literal $meaning:literal $action:literal;
    )*) => {
        $(pub const $name: super::Code = super::Code {
            id: $id,
            kinds: &[$($kind),*],
            delay: super::Delay::$delay,
            effect: super::Effect::$effect,
            nature: super::Nature::$nature,
            detection: super::Detection::$detection,
            title: $title,
            meaning: $meaning,
            action: $action,
        };)*

        pub(super) const ALL: &[&super::Code] = &[$(&$name),*];
    };
}

pub mod cluster;
pub mod config;
pub mod host;
pub mod network;
mod policy;
pub mod service;

pub use self::policy::{Delay, Detection, Effect, Nature};

/// The `kind` of every condition that keeps this host from serving.
pub const HELD_KIND: &str = "holds back";

/// All codes, grouped by the headings of the reference page.
pub const SECTIONS: &[(&str, &[&Code])] = &[
    ("Cluster membership", cluster::ALL),
    ("Services and real servers", service::ALL),
    ("Network", network::ALL),
    ("Configuration, secret and versions", config::ALL),
    ("Local host and kernel", host::ALL),
];

/// A class of conditions, with its policy and its documentation.
#[derive(Debug, PartialEq, Eq)]
pub struct Code {
    /// The stable name, such as `gateway-unreachable`.
    pub id: &'static str,
    /// The `kind` values under which conditions with this code are reported. The first is the
    /// usual one.
    pub kinds: &'static [&'static str],
    pub delay: Delay,
    pub effect: Effect,
    pub nature: Nature,
    pub detection: Detection,
    pub title: &'static str,
    /// What has happened, and what it means for clients.
    pub meaning: &'static str,
    /// Each further line is an item of a list.
    pub action: &'static str,
}

impl Code {
    pub fn all() -> impl Iterator<Item = &'static Code> {
        SECTIONS.iter().flat_map(|(_, codes)| codes.iter().copied())
    }

    pub fn find(id: &str) -> Option<&'static Code> {
        Code::all().find(|code| code.id == id)
    }

    pub fn usual_kind(&self) -> &'static str {
        self.kinds.first().copied().unwrap_or_default()
    }
}

//! The table of condition codes. A code never changes once it has been released, but its text may.
//!
//! After changing an entry, regenerate the reference page using the command at the top of that
//! page.

/// Declares a constant for each entry, and `ALL`. An entry is
/// `NAME "code" ["kind", ...] "title" "meaning" "action";`.
macro_rules! codes {
    ($(
        $name:ident $id:literal [$($kind:literal),*]
        $title:literal $meaning:literal $action:literal;
    )*) => {
        $(pub const $name: super::Code = super::Code {
            id: $id,
            kinds: &[$($kind),*],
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
pub mod service;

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

/// A class of conditions, with its documentation.
#[derive(Debug, PartialEq, Eq)]
pub struct Code {
    /// The stable name, such as `gateway-unreachable`.
    pub id: &'static str,
    /// The `kind` values under which conditions with this code are reported. See [`super::WarningSlot`].
    pub kinds: &'static [&'static str],
    pub title: &'static str,
    /// What has happened, and what it means for clients.
    pub meaning: &'static str,
    pub action: &'static str,
}

impl Code {
    pub fn all() -> impl Iterator<Item = &'static Code> {
        SECTIONS.iter().flat_map(|(_, codes)| codes.iter().copied())
    }

    pub fn find(id: &str) -> Option<&'static Code> {
        Code::all().find(|code| code.id == id)
    }
}

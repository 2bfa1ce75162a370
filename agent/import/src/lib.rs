//! Cluster definitions from other load balancers' files: the saved table of ipvsadm, the configuration of keepalived.
//!
//! [`ipvsadm()`] and [`keepalived()`] turn a text into an [`Imported`]: a definition that `onemac check` accepts, and notes
//! on settings that the source lacks (placeholders) and on settings that the definition cannot have (lost). Both readers
//! produce the same virtual services, as in LVS; `assemble` turns them into onemac's. The crate is pure: text in, text out.

mod assemble;
mod general;
mod ipvsadm;
mod keepalived;
mod lvs;
mod notes;
mod ports;
#[cfg(test)]
mod tests;
mod words;

pub use ipvsadm::ipvsadm;
pub use keepalived::{keepalived, keepalived_on};
pub use notes::{Faults, Note};

/// A definition that was made from another program's file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The cluster definition in YAML, with comments that name its placeholders.
    pub yaml: String,
    /// Settings that the source lacks, for the operator to fill in.
    pub placeholders: Vec<Note>,
    /// Settings of the source that the definition lacks.
    pub lost: Vec<Note>,
}

//! Preparation of a real server without an agent: the shared addresses on its loopback device, which ARP must not answer for, the
//! end of a tunnel, or the route back to the translating director.
//!
//! `plan` is a pure description, printed as commands that an operator can type; `apply` carries out the same plan over netlink
//! and /proc, and records its changes.

pub mod apply;
mod plan;
mod record;
mod routes;

pub use plan::{example, plan};

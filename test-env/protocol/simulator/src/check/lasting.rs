//! Checks that a host gives up no connection because its slice has moved, unless `drain_timeout`
//! has passed. For most services, that time runs only while the host is out of service.
//!
//! The world has already excused the connections whose timeout has passed, those of a host without
//! a lease, and those that a stop has waited for long enough.

use crate::clock::SimTime;
use crate::mask::Mask;
use crate::name::name;
use crate::world::{Severity, Violation};

pub(super) fn check(host: usize, given_up: &Mask, now: SimTime) -> Option<Violation> {
    (!given_up.is_empty()).then(|| Violation {
        at: now,
        severity: Severity::Safety,
        property: "no connection is given up on a host that is in service",
        text: format!("{} drops its connections in {given_up:?}", name(host)),
    })
}

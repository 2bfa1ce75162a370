//! The layout of [`Details`] on the wire. Each release has appended its fields, so that earlier
//! ones can ignore them.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::Capability;
use crate::delivery::PerVersion;
use crate::generation::Generation;
use crate::grade::Grade;
use crate::load::{Loads, RetryTimes};
use crate::probe_results::{DefaultRouter, ProbeResults};
use crate::report::{Details, EncodedFault};

/// All fields, in their order on the wire. A sender omits those that are newer than its release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Layout {
    /// Since protocol 8.
    pub v8: V8Fields,
    /// Since protocol 9.
    pub v9: V9Fields,
    /// Since protocol 9, which omits an empty list.
    pub faults: Vec<EncodedFault>,
    /// Since protocol 10.
    pub grade: Grade,
    /// Since protocol 12.
    pub loads: Loads,
    /// Since protocol 14.
    pub retry_times: RetryTimes,
    /// Since protocol 14.
    pub default_routers: PerVersion<DefaultRouter>,
}

/// The fields that protocol 8 added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct V8Fields {
    protocol: u8,
    config_keys: Vec<u32>,
    probe_results: ProbeResults,
}

/// The fields that protocol 9 added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct V9Fields {
    pub(super) generation: Option<Generation>,
    /// Whether all router probes fail. The grade has replaced this.
    self_check_failed: bool,
    /// Only protocol 9 sets or reads this.
    router_is_rate_limited: PerVersion<bool>,
}

impl From<Details> for Layout {
    fn from(details: Details) -> Self {
        let Details {
            protocol,
            config_keys,
            generation,
            probe_results,
            grade,
            faults,
            loads,
            retry_times,
            default_routers,
        } = details;

        let v9 = V9Fields {
            generation,
            self_check_failed: grade.has_failed(),
            ..V9Fields::default()
        };

        Layout {
            v8: V8Fields {
                protocol,
                config_keys,
                probe_results,
            },
            v9,
            faults,
            grade,
            loads,
            retry_times,
            default_routers,
        }
    }
}

impl From<Layout> for Details {
    fn from(layout: Layout) -> Self {
        let Layout {
            v8:
                V8Fields {
                    protocol,
                    config_keys,
                    probe_results,
                },
            v9,
            faults,
            grade,
            mut loads,
            mut retry_times,
            mut default_routers,
        } = layout;

        let grade = if Capability::Grades.is_in(protocol) {
            grade
        } else {
            derive_grade(&probe_results, v9)
        };
        if !Capability::Load.is_in(protocol) {
            loads.clear();
        }
        if !Capability::RetryTimes.is_in(protocol) {
            retry_times.clear();
        }
        if !Capability::DefaultRouters.is_in(protocol) {
            default_routers = PerVersion::default();
        }

        Details {
            protocol,
            config_keys,
            generation: v9.generation,
            probe_results,
            grade,
            faults,
            loads,
            retry_times,
            default_routers,
        }
    }
}

/// Derives the grade of a host that sends none from its result for each router.
fn derive_grade(results: &ProbeResults, v9: V9Fields) -> Grade {
    let [v4, v6] = [false, true].map(|is_ipv6| {
        let routers = results
            .routers
            .iter()
            .filter(|(address, _)| address.contains(':') == is_ipv6);
        routers
            .map(|(_, replies)| *replies && !v9.self_check_failed)
            .max()
    });

    Grade {
        probes: PerVersion { v4, v6 },
        ..Grade::default()
    }
}

impl Details {
    /// Returns what is left of these details between hosts of which one has only this protocol
    /// version.
    pub fn limited_to(self, protocol: u8) -> Self {
        let protocol = self.protocol.min(protocol);
        let on_the_wire = Layout::from(Details { protocol, ..self });
        Details::from(on_the_wire)
    }
}

//! The layout of [`Details`] on the wire. New fields are appended, so that the previous release can
//! ignore them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::delivery::PerVersion;
use crate::generation::Generation;
use crate::grade::Grade;
use crate::load::{Loads, RetryTimes};
use crate::probe_results::{DefaultRouter, ProbeResults};
use crate::report::{Details, EncodedFault, LastActive, NameserverState, Stamp};

/// All fields, in their order on the wire.
///
/// A field that the previous release lacks goes last, and needs
/// `#[serde(default, deserialize_with = "crate::recording::appended")]`. Otherwise the details of
/// that release do not decode, and its hosts are refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub(crate) v8: V8Fields,
    pub(crate) v9: V9Fields,
    faults: Vec<EncodedFault>,
    pub(crate) grade: Grade,
    loads: Loads,
    retry_times: RetryTimes,
    default_routers: PerVersion<DefaultRouter>,
    unclaimed_since: BTreeMap<String, Stamp>,
    staying: BTreeSet<String>,
    barred: BTreeSet<String>,
    pending_hooks: BTreeMap<String, u32>,
    #[serde(default, deserialize_with = "crate::recording::appended")]
    last_active: BTreeMap<String, LastActive>,
    #[serde(default, deserialize_with = "crate::recording::appended")]
    awaited_hosts: BTreeMap<String, Vec<String>>,
    #[serde(default, deserialize_with = "crate::recording::appended")]
    nameservers: BTreeMap<String, NameserverState>,
}

/// The first group of fields. Old [recordings](crate::recording) store it as an input of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct V8Fields {
    protocol: u8,
    config_keys: Vec<u32>,
    probe_results: ProbeResults,
}

/// The second group of fields. Old [recordings](crate::recording) store it as an input of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct V9Fields {
    pub(crate) generation: Option<Generation>,
    /// Whether all router probes fail. No host reads this, because the grade has it too.
    self_check_failed: bool,
    /// No host sets or reads this. It only keeps its place.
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
            unclaimed_since,
            staying,
            barred,
            pending_hooks,
            last_active,
            awaited_hosts,
            nameservers,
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
            unclaimed_since,
            staying,
            barred,
            pending_hooks,
            last_active,
            awaited_hosts,
            nameservers,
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
            loads,
            retry_times,
            default_routers,
            unclaimed_since,
            staying,
            barred,
            pending_hooks,
            last_active,
            awaited_hosts,
            nameservers,
        } = layout;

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
            unclaimed_since,
            staying,
            barred,
            pending_hooks,
            last_active,
            awaited_hosts,
            nameservers,
        }
    }
}

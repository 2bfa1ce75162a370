//! Chooses the ID by which a config is known to other hosts. Hosts serve together only if their config IDs are equal.
//!
//! A host with protocol version 7 derives the ID from the full text. Newer hosts exclude host-local keys as soon as
//! their configs differ in them, and go back to the full text if a version 7 host remains in the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{Definition, Host};
use onemac_core::node::Node;
use onemac_core::time::Time;
use onemac_core::view::DefinitionId;

use super::keys;
use crate::message::VERSION;

/// Time after which a host that has not announced a later protocol version is assumed to use version 7. A host's
/// version is only learned after its first report.
const STAYS: Duration = Duration::from_secs(5);
/// Interval between evaluations in [`Naming::follow`].
const EVERY: Duration = Duration::from_millis(500);

/// Tracks how this host derives config IDs.
#[derive(Debug, Default)]
pub struct Naming {
    /// Whether host-local keys are excluded from the ID.
    common: bool,
    /// Whether a host with protocol version 7 is alive.
    has_earlier: bool,
    /// The time since which such a host has had a different active or staged config.
    waits: Option<Time>,
    due: Time,
}

/// A config with its digests. The digests cover the seed of the client hash, because hosts with different seeds would
/// disagree about slices.
#[derive(Clone, Debug)]
pub struct Named {
    /// The parsed config.
    pub definition: Arc<Definition>,
    /// Names of the hosts in the config.
    pub hosts: BTreeSet<String>,
    /// The ID of the full text, as computed by hosts with protocol version 7.
    pub whole: DefinitionId,
    /// The ID computed without host-local keys.
    pub common: DefinitionId,
    /// The per-key digests, which are sent in reports.
    pub keys: Vec<u32>,
}

impl Named {
    /// Computes the digests using `hash_key`, whose first bytes are the seed.
    pub fn new(definition: Definition, hash_key: &[u8; 32]) -> Self {
        let name = |text: &str| {
            let digest = blake3::keyed_hash(hash_key, text.as_bytes());
            DefinitionId(std::array::from_fn(|i| digest.as_bytes()[i]))
        };
        let text = definition.to_yaml();
        let common = Definition { metrics: None, on_event: Vec::new(), ..definition.clone() }.to_yaml();
        let keys = keys::digests(&text, hash_key);
        let hosts = definition.hosts.iter().map(|host| host.name.clone()).collect();
        Named { definition: Arc::new(definition), hosts, whole: name(&text), common: name(&common), keys }
    }
}

impl Naming {
    /// Derives IDs in the same way as a previous agent whose active config had the ID `last`.
    pub fn continued(last: Option<DefinitionId>, named: &Named) -> Self {
        Naming { common: last != Some(named.whole) && last == Some(named.common), ..Naming::default() }
    }

    /// Returns the ID of a config.
    pub fn name(&self, named: &Named) -> DefinitionId {
        if self.common { named.common } else { named.whole }
    }

    /// Starts excluding host-local keys, unless a host with protocol version 7 is alive. Returns whether they are
    /// excluded.
    pub fn leave_out_own_keys(&mut self) -> bool {
        self.common |= !self.has_earlier;
        self.due = Time::default();
        self.common
    }

    /// Updates the ID scheme to match the other hosts in the active config. Returns whether it is time to compare IDs.
    pub fn follow(&mut self, now: Time, node: &Node, in_force: &Named) -> bool {
        if now < self.due {
            return false;
        }
        self.due = now + EVERY;
        let other = |host: &Host| {
            let (report, more) = (node.living(&host.name)?, node.more_of(&host.name));
            Some(Other {
                speaks: more.speaks,
                keys: &more.keys,
                names: [Some(report.definition), report.staged],
            })
        };
        let others: Vec<Other<'_>> = in_force.definition.hosts.iter().filter_map(other).collect();
        let short = Some(in_force.common).filter(|name| *name != in_force.whole);
        self.decide(now, node.definition(), short, &in_force.keys, &others);
        true
    }

    /// Decides whether to exclude host-local keys. `short` is the ID without them, if that differs from the full ID.
    fn decide(
        &mut self,
        now: Time,
        in_force: DefinitionId,
        short: Option<DefinitionId>,
        keys: &[u32],
        others: &[Other<'_>],
    ) {
        let agrees = |other: &Other<'_>| other.names == [Some(in_force), None];
        let earlier = || others.iter().filter(|other| other.speaks <= VERSION);
        self.has_earlier = earlier().next().is_some();
        self.waits = self.waits.or(Some(now)).filter(|_| !earlier().all(agrees));
        if self.common {
            self.common = self.waits.is_none_or(|since| now.since(since) < STAYS);
        } else if !self.has_earlier {
            let differs = others.iter().any(|other| keys::differ_in_own_keys(keys, other.keys));
            let has_short =
                short.is_some_and(|name| others.iter().any(|other| other.names.contains(&Some(name))));
            self.common = differs || !others.iter().all(agrees) && has_short;
        }
    }
}

/// A live peer.
#[derive(Clone, Copy)]
struct Other<'a> {
    /// The latest protocol version that it supports.
    speaks: u8,
    /// The per-key digests of its config.
    keys: &'a [u32],
    /// The IDs of its active and staged configs.
    names: [Option<DefinitionId>; 2],
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excludes_differing_local_keys_unless_v7_host_needs_them() {
        let [whole, short, strange] = [1, 2, 3].map(|n| DefinitionId([n; 16]));
        // Digests are in protocol order, in which `hosts` is the tenth and `metrics` the eleventh.
        let ours = [7; 16];
        let with = |at: usize| {
            let mut keys = ours;
            keys[at] = 8;
            keys
        };
        let (metrics, hosts) = (with(10), with(9));
        let is_common = |common: bool, seconds: u64, speaks: u8, keys: &[u32], name: DefinitionId| {
            let mut naming = Naming { common, ..Naming::default() };
            let other = Other { speaks, keys, names: [Some(name), None] };
            let in_force = if common { short } else { whole };
            for second in 0..=seconds {
                naming.decide(Time::from_millis(second * 1000), in_force, Some(short), &ours, &[other]);
            }
            naming.common
        };
        assert!(!is_common(false, 9, 8, &ours, whole), "nothing differs");
        assert!(is_common(false, 0, 8, &metrics, strange), "another `metrics`");
        assert!(!is_common(false, 9, 8, &hosts, strange), "other `hosts`");
        assert!(is_common(false, 0, 8, &ours, short), "the others have left them out");
        assert!(!is_common(false, 9, 7, &[], strange), "a host of protocol 7");
        assert!(is_common(true, 9, 7, &[], short), "one whose file has none of these keys");
        assert!(is_common(true, 4, 7, &[], whole), "it may turn out to speak a later one");
        assert!(!is_common(true, 5, 7, &[], whole), "it has come to stay");
    }
}

//! Names of definitions among the hosts: hosts serve together if theirs are equal.
//!
//! A host of protocol 7 names the whole text. Hosts of later ones leave out the keys that concern one host alone as soon as their
//! definitions differ in them, and return to the whole text for a host of protocol 7 that has come to stay.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{Definition, Host};
use onemac_core::node::Node;
use onemac_core::time::Time;
use onemac_core::view::DefinitionId;

use super::keys;
use crate::message::VERSION;

/// Time after which a host that has told of no later protocol counts as one of protocol 7: what a host speaks arrives after its
/// first report.
const STAYS: Duration = Duration::from_secs(5);
/// Interval of [`Naming::follow`].
const EVERY: Duration = Duration::from_millis(500);

/// How this host names definitions.
#[derive(Debug, Default)]
pub struct Naming {
    /// Whether keys of one host alone are left out.
    common: bool,
    /// Whether a host of protocol 7 lives.
    has_earlier: bool,
    /// Time since which one has another definition, or waits for one.
    waits: Option<Time>,
    due: Time,
}

/// A definition with its digests. These cover the seed of the client hash: hosts with different seeds would disagree about slices.
#[derive(Clone, Debug)]
pub struct Named {
    /// The definition.
    pub definition: Arc<Definition>,
    /// Names of its hosts.
    pub hosts: BTreeSet<String>,
    /// Name of the whole text, as hosts of protocol 7 compute it.
    pub whole: DefinitionId,
    /// Name without the keys that concern one host alone.
    pub common: DefinitionId,
    /// Digests of the keys, which reports carry.
    pub keys: Vec<u32>,
}

impl Named {
    /// Computes the digests, with the key whose beginning is the seed.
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
    /// Names definitions as an agent did by which `last` was in force.
    pub fn continued(last: Option<DefinitionId>, named: &Named) -> Self {
        Naming { common: last != Some(named.whole) && last == Some(named.common), ..Naming::default() }
    }

    /// Returns the name of a definition.
    pub fn name(&self, named: &Named) -> DefinitionId {
        if self.common { named.common } else { named.whole }
    }

    /// Leaves keys of one host alone out, unless a host of protocol 7 lives. Returns whether they are left out.
    pub fn leave_out_own_keys(&mut self) -> bool {
        self.common |= !self.has_earlier;
        self.due = Time::default();
        self.common
    }

    /// Follows the other hosts of the definition in force. Returns whether it is time to compare names.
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

    /// Decides whether keys of one host alone are left out. `short` is the name without them, if it is another one.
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

/// Another living host.
#[derive(Clone, Copy)]
struct Other<'a> {
    /// Latest protocol that it speaks.
    speaks: u8,
    /// Digests of its definition's keys.
    keys: &'a [u32],
    /// Names of its definition in force, and of one that waits.
    names: [Option<DefinitionId>; 2],
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_keys_are_left_out_where_they_differ_and_no_host_of_protocol_7_needs_them() {
        let [whole, short, strange] = [1, 2, 3].map(|n| DefinitionId([n; 16]));
        // Digests in the order of the protocol: the eleventh is that of `metrics`, the tenth that of `hosts`.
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

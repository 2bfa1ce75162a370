//! Chooses the ID by which a config is known to other hosts. Hosts serve together only if their
//! config IDs are equal.
//!
//! A host with protocol version 7 derives the ID from the full text. Newer hosts exclude host-local
//! keys as soon as their configs differ in them, and go back to the full text if a version 7 host
//! remains in the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{ClusterConfig, Host};
use onemac_core::compat::Capability;
use onemac_core::node::Node;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;

use super::keys;

/// Time after which a host that has not announced a later protocol version is assumed to use
/// version 7. A host's version is only learned after its first report.
const LEGACY_PEER_GRACE: Duration = Duration::from_secs(5);
/// Interval between evaluations in [`IdScheme::update`].
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// Tracks how this host derives config IDs.
#[derive(Debug, Default)]
pub struct IdScheme {
    /// Whether host-local keys are excluded from the ID.
    common: bool,
    /// Whether a host with protocol version 7 is alive.
    has_legacy_peer: bool,
    /// The time since which such a host has had a different active or staged config.
    legacy_differs_since: Option<Time>,
    due: Time,
}

/// A config with its digests. The digests cover the seed of the client hash, because hosts with
/// different seeds would disagree about slices.
#[derive(Clone, Debug)]
pub struct HashedConfig {
    /// The parsed config.
    pub config: Arc<ClusterConfig>,
    /// Names of the hosts in the config.
    pub hosts: BTreeSet<String>,
    /// The ID of the full text, as computed by hosts with protocol version 7.
    pub full_id: ConfigId,
    /// The ID computed without host-local keys.
    pub common: ConfigId,
    /// The per-key digests, which are sent in reports.
    pub keys: Vec<u32>,
}

impl HashedConfig {
    /// Computes the digests using `hash_key`, whose first bytes are the seed.
    pub fn new(config: ClusterConfig, hash_key: &[u8; 32]) -> Self {
        let text = config.to_yaml();
        let without_local_keys = ClusterConfig {
            metrics: None,
            on_event: Vec::new(),
            ..config.clone()
        };

        HashedConfig {
            hosts: config.hosts.iter().map(|host| host.name.clone()).collect(),
            full_id: id_of(&text, hash_key),
            common: id_of(&without_local_keys.to_yaml(), hash_key),
            keys: keys::digests(&text, hash_key),
            config: Arc::new(config),
        }
    }
}

fn id_of(text: &str, hash_key: &[u8; 32]) -> ConfigId {
    let digest = blake3::keyed_hash(hash_key, text.as_bytes());
    ConfigId(std::array::from_fn(|i| digest.as_bytes()[i]))
}

impl IdScheme {
    /// Derives IDs in the same way as a previous agent whose active config had the ID `last`.
    pub fn resume(last: Option<ConfigId>, config: &HashedConfig) -> Self {
        IdScheme {
            common: last != Some(config.full_id) && last == Some(config.common),
            ..IdScheme::default()
        }
    }

    /// Returns the ID of a config.
    pub fn config_id(&self, config: &HashedConfig) -> ConfigId {
        if self.common {
            config.common
        } else {
            config.full_id
        }
    }

    /// Starts excluding host-local keys, unless a host with protocol version 7 is alive. Returns
    /// whether they are excluded.
    pub fn exclude_local_keys(&mut self) -> bool {
        self.common |= !self.has_legacy_peer;
        self.due = Time::default();
        self.common
    }

    /// Updates the ID scheme to match the other hosts in the active config. Returns whether it is
    /// time to compare IDs.
    pub fn update(&mut self, now: Time, node: &Node, active: &HashedConfig) -> bool {
        if now < self.due {
            return false;
        }
        self.due = now + UPDATE_INTERVAL;

        let hosts = active.config.hosts.iter();
        let others: Vec<_> = hosts
            .filter_map(|host| PeerConfig::of(node, host))
            .collect();
        let short = Some(active.common).filter(|name| *name != active.full_id);
        self.decide(now, node.config(), short, &active.keys, &others);
        true
    }

    /// Decides whether to exclude host-local keys. `short` is the ID without them, if that differs
    /// from the full ID.
    fn decide(
        &mut self,
        now: Time,
        active: ConfigId,
        short: Option<ConfigId>,
        keys: &[u32],
        others: &[PeerConfig<'_>],
    ) {
        self.has_legacy_peer = others.iter().any(PeerConfig::is_legacy);
        let legacy_peer_differs = others
            .iter()
            .any(|other| other.is_legacy() && !other.has_only(active));
        if legacy_peer_differs {
            self.legacy_differs_since.get_or_insert(now);
        } else {
            self.legacy_differs_since = None;
        }

        if self.common {
            self.common = self
                .legacy_differs_since
                .is_none_or(|since| now.since(since) < LEGACY_PEER_GRACE);
        } else if !self.has_legacy_peer {
            let local_keys_differ = others
                .iter()
                .any(|other| keys::differ_only_in_local_keys(keys, other.keys));
            let has_short = short
                .is_some_and(|name| others.iter().any(|other| other.names.contains(&Some(name))));
            let all_agree = others.iter().all(|other| other.has_only(active));
            self.common = local_keys_differ || (has_short && !all_agree);
        }
    }
}

/// A live peer.
#[derive(Clone, Copy)]
struct PeerConfig<'a> {
    /// The latest protocol version that it supports.
    protocol_version: u8,
    /// The per-key digests of its config.
    keys: &'a [u32],
    /// The IDs of its active and staged configs.
    names: [Option<ConfigId>; 2],
}

impl<'a> PeerConfig<'a> {
    fn of(node: &'a Node, host: &Host) -> Option<Self> {
        let report = node.live_report(&host.name)?;
        let details = node.details_of(&host.name);
        Some(PeerConfig {
            protocol_version: details.protocol,
            keys: &details.config_keys,
            names: [Some(report.config), report.staged],
        })
    }

    /// Returns whether the peer can only derive IDs from the full text.
    fn is_legacy(&self) -> bool {
        !Capability::ConfigKeys.is_in(self.protocol_version)
    }

    /// Returns whether this config is active on the peer, and none is staged.
    fn has_only(&self, config: ConfigId) -> bool {
        self.names == [Some(config), None]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excludes_differing_local_keys_unless_v7_host_needs_them() {
        let [whole, short, strange] = [1, 2, 3].map(|n| ConfigId([n; 16]));
        // Digests are in protocol order, in which `hosts` is the tenth and `metrics` the eleventh.
        let ours = [7; 16];
        let with = |at: usize| {
            let mut keys = ours;
            keys[at] = 8;
            keys
        };
        let (metrics, hosts) = (with(10), with(9));
        let is_common =
            |common: bool, seconds: u64, protocol_version: u8, keys: &[u32], name: ConfigId| {
                let mut naming = IdScheme {
                    common,
                    ..IdScheme::default()
                };
                let other = PeerConfig {
                    protocol_version,
                    keys,
                    names: [Some(name), None],
                };
                let in_force = if common { short } else { whole };
                for second in 0..=seconds {
                    naming.decide(
                        Time::from_millis(second * 1000),
                        in_force,
                        Some(short),
                        &ours,
                        &[other],
                    );
                }
                naming.common
            };
        assert!(!is_common(false, 9, 8, &ours, whole), "nothing differs");
        assert!(
            is_common(false, 0, 8, &metrics, strange),
            "another `metrics`"
        );
        assert!(!is_common(false, 9, 8, &hosts, strange), "other `hosts`");
        assert!(
            is_common(false, 0, 8, &ours, short),
            "the others have left them out"
        );
        assert!(
            !is_common(false, 9, 7, &[], strange),
            "a host of protocol 7"
        );
        assert!(
            is_common(true, 9, 7, &[], short),
            "one whose file has none of these keys"
        );
        assert!(
            is_common(true, 4, 7, &[], whole),
            "it may turn out to speak a later one"
        );
        assert!(!is_common(true, 5, 7, &[], whole), "it has come to stay");
    }
}

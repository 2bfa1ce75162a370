//! Chooses the ID by which a config is known to other hosts. Hosts serve together only if their
//! config IDs are equal.
//!
//! A host derives the ID from the full text, and excludes host-local keys as soon as the hosts'
//! configs differ in them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{ClusterConfig, Host};
use onemac_core::node::Node;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;

use super::keys;

/// Interval between evaluations in [`IdScheme::update`].
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// Tracks how this host derives config IDs.
#[derive(Debug, Default)]
pub struct IdScheme {
    /// Whether host-local keys are excluded from the ID.
    common: bool,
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
    /// The ID of the full text.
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

    /// Starts excluding host-local keys.
    pub fn exclude_local_keys(&mut self) {
        self.common = true;
        self.due = Time::default();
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
        self.common |= needs_common_id(node.config(), short, &active.keys, &others);
        true
    }
}

/// Returns whether host-local keys must be excluded. `short` is the ID without them, if that differs
/// from the full ID.
fn needs_common_id(
    active: ConfigId,
    short: Option<ConfigId>,
    keys: &[u32],
    others: &[PeerConfig<'_>],
) -> bool {
    let local_keys_differ = others
        .iter()
        .any(|other| keys::differ_only_in_local_keys(keys, other.keys));
    let has_short =
        short.is_some_and(|name| others.iter().any(|other| other.names.contains(&Some(name))));
    let all_agree = others.iter().all(|other| other.has_only(active));
    local_keys_differ || (has_short && !all_agree)
}

/// A live peer.
#[derive(Clone, Copy)]
struct PeerConfig<'a> {
    /// The per-key digests of its config, which are empty until it has been heard.
    keys: &'a [u32],
    /// The IDs of its active and staged configs.
    names: [Option<ConfigId>; 2],
}

impl<'a> PeerConfig<'a> {
    fn of(node: &'a Node, host: &Host) -> Option<Self> {
        let report = node.live_report(&host.name)?;
        Some(PeerConfig {
            keys: &node.details_of(&host.name).config_keys,
            names: [Some(report.config), report.staged],
        })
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
    fn excludes_local_keys_once_they_differ() {
        let [whole, short, strange] = [1, 2, 3].map(|n| ConfigId([n; 16]));
        // Digests are in protocol order, in which `hosts` is the tenth and `metrics` the eleventh.
        let ours = [7; 16];
        let with = |at: usize| {
            let mut keys = ours;
            keys[at] = 8;
            keys
        };
        let (metrics, hosts) = (with(10), with(9));
        let peer = |keys, name| PeerConfig {
            keys,
            names: [Some(name), None],
        };
        let is_common =
            |others: &[PeerConfig<'_>]| needs_common_id(whole, Some(short), &ours, others);

        assert!(!is_common(&[peer(&ours, whole)]), "nothing differs");
        assert!(is_common(&[peer(&metrics, strange)]), "another `metrics`");
        assert!(!is_common(&[peer(&hosts, strange)]), "other `hosts`");
        assert!(
            is_common(&[peer(&ours, short)]),
            "the others have left them out"
        );

        let unheard = peer(&[], whole);
        assert!(!is_common(&[unheard]), "an unheard peer is no reason");
        assert!(
            is_common(&[unheard, peer(&metrics, strange)]),
            "an unheard peer is no obstacle"
        );
    }
}

//! The variants of a run: details of the site and the config that few tests care about.
//!
//! Consecutive seeds take turns at them, so a scenario that is repeated with several seeds also
//! covers several variants. A test that depends on a variant sets it in [`Config::variants`].

use std::ops::Range;
use std::time::Duration;

use onemac_core::report::{PREVIOUS_PROTOCOL, PROTOCOL_VERSION};

use super::{Config, RunKind};
use crate::fault::HostSet;

/// The round has a prime length, so that the previous release meets all the other settings.
const WITH_PREVIOUS_RELEASE: Turns = Turns::new(4..5, 7);

/// The round has a prime length too.
const WITH_SHORT_DRAIN_TIMEOUT: Turns = Turns::new(0..2, 5);

const WITH_RESET_WAIT: Turns = Turns::new(6..8, 8);
const WITH_SESSIONS: Turns = Turns::new(0..1, 3);
const WITH_SPANNING_TREE: Turns = Turns::new(2..3, 3);
const WITH_UNSOLICITED_ARP: Turns = Turns::new(0..1, 2);
const WITH_NOISY_NEIGHBOUR: Turns = Turns::new(1..2, 2);

/// The variants that a test has chosen. The seed decides those that are `None`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Variants {
    /// The releases that the hosts run.
    pub releases: Option<Releases>,
    /// Whether `timing.reset_after` has its default. Otherwise it is zero, which keeps runs short.
    pub reset_wait: Option<bool>,
    /// The value of `timing.drain_timeout` in the first file.
    pub drain_timeout: Option<Duration>,
    /// Whether the services other than `default` have `track: sessions`.
    pub sessions: Option<bool>,
    /// Whether the switch sends spanning tree frames.
    pub spanning_tree: Option<bool>,
    /// Whether joining hosts receive the unsolicited ARP replies of serving hosts.
    pub unsolicited_arp: Option<bool>,
    /// Whether a neighbour that is not a client keeps sending frames behind a failed uplink.
    pub noisy_neighbour: Option<bool>,
}

/// Which hosts have an earlier protocol version. They run today's code, but exchange only the
/// report fields of their version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Releases {
    /// All hosts have the current version.
    Current,
    /// The hosts in this set have this version.
    Hosts(HostSet, u8),
}

impl Config {
    /// Returns the same run with these releases.
    pub fn with_releases(mut self, releases: Releases) -> Self {
        self.variants.releases = Some(releases);
        self
    }

    /// Returns the releases that the hosts run.
    pub fn releases(&self) -> Releases {
        if let Some(releases) = self.variants.releases {
            return releases;
        }
        let fits_in_a_set = self.hosts <= HostSet::BITS as usize;
        if !WITH_PREVIOUS_RELEASE.includes(self.seed) || !fits_in_a_set {
            return Releases::Current;
        }

        // The even and the odd hosts have it in alternate rounds.
        let first = (WITH_PREVIOUS_RELEASE.round(self.seed) % 2) as usize;
        let hosts = (first..self.hosts).step_by(2).map(|host| 1 << host);
        Releases::Hosts(hosts.sum(), PREVIOUS_PROTOCOL)
    }

    /// Returns a host's protocol version.
    pub fn protocol(&self, host: usize) -> u8 {
        match self.releases() {
            Releases::Hosts(hosts, protocol) if hosts & (1 << host) != 0 => protocol,
            _ => PROTOCOL_VERSION,
        }
    }

    /// Returns `timing.reset_after`.
    pub fn reset_after(&self) -> Duration {
        let by_default =
            matches!(self.kind, RunKind::Pauses(_)) || WITH_RESET_WAIT.includes(self.seed);
        if self.variants.reset_wait.unwrap_or(by_default) {
            onemac_config::Timing::default().reset_after
        } else {
            Duration::ZERO
        }
    }

    /// Returns `timing.drain_timeout` for the first file. The default is longer than any random run.
    ///
    /// Only runs with a stop timeout of their own get a short one, because it would end a stop too.
    pub(crate) fn drain_timeout(&self) -> Duration {
        let is_short = self.local.has_checks
            && self.local.stop_timeout.is_some()
            && WITH_SHORT_DRAIN_TIMEOUT.includes(self.seed);
        let by_default = if is_short {
            self.timing.lease * 6 / 5
        } else {
            onemac_config::Timing::default().drain_timeout
        };
        self.variants.drain_timeout.unwrap_or(by_default)
    }

    pub(crate) fn has_sessions(&self) -> bool {
        let by_default = WITH_SESSIONS.includes(self.seed);
        self.variants.sessions.unwrap_or(by_default)
    }

    pub(crate) fn has_spanning_tree(&self) -> bool {
        let by_default = WITH_SPANNING_TREE.includes(self.seed);
        self.variants.spanning_tree.unwrap_or(by_default)
    }

    /// Safety must not depend on these replies, so they are simulated only beside persistent
    /// faults, where they might prolong an outage.
    pub(crate) fn has_unsolicited_arp(&self) -> bool {
        let by_default =
            self.kind == RunKind::Persistent && WITH_UNSOLICITED_ARP.includes(self.seed);
        self.variants.unsolicited_arp.unwrap_or(by_default)
    }

    pub(crate) fn has_noisy_neighbour(&self) -> bool {
        let by_default = WITH_NOISY_NEIGHBOUR.includes(self.seed);
        self.variants.noisy_neighbour.unwrap_or(by_default)
    }
}

/// The seeds that have a setting: those at certain places in every round of consecutive seeds.
pub(super) struct Turns {
    places: Range<u64>,
    round_length: u64,
}

impl Turns {
    pub(super) const fn new(places: Range<u64>, round_length: u64) -> Self {
        Turns {
            places,
            round_length,
        }
    }

    pub(super) fn includes(&self, seed: u64) -> bool {
        self.places.contains(&(seed % self.round_length))
    }

    fn round(&self, seed: u64) -> u64 {
        seed / self.round_length
    }
}

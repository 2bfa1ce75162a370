//! The history of one zone on this host, and what the peers have reported about it.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use super::{MAX_LAG, NewerPeer, Version, ZoneId, ZoneReport, is_newer};

/// Number of former versions that are kept. A version that a peer still has is dropped last.
pub(super) const MAX_FORMER: usize = 64;
/// Maximum length of [`ZoneReport::had`].
pub(super) const MAX_HAD: usize = 8;
/// Number of checks in a row without a version, after which this host no longer serves the zone.
const MAX_MISSES: u8 = 3;
/// How long a peer's last report counts. That bridges a restart of either agent or either server.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Zone {
    current: Option<Version>,
    /// When a check last received the current version.
    checked_at: Time,
    misses: u8,
    /// Oldest first.
    former: Vec<Version>,
    peers: BTreeMap<String, Peer>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Peer {
    version: Version,
    reported_at: Time,
    /// Whether it is known to have had this host's current version. It forgets that in a reboot.
    has_had_ours: bool,
    /// Since when its serial has been newer than this host's current one.
    newer_since: Option<Time>,
}

impl Zone {
    pub fn record_check(&mut self, at: Time, version: Option<Version>) {
        let Some(version) = version else {
            self.misses = self.misses.saturating_add(1);
            return;
        };
        self.misses = 0;
        self.checked_at = at;

        match &mut self.current {
            Some(current) if *current == version => {}
            Some(current) if current.serial == version.serial => current.digest = None,
            _ => self.change_to(version),
        }
    }

    fn change_to(&mut self, version: Version) {
        if let Some(old) = self.current.replace(version) {
            self.remember(old);
        }
        for peer in self.peers.values_mut() {
            peer.has_had_ours = peer.version.matches(version);
            peer.newer_since = None;
        }
    }

    fn remember(&mut self, version: Version) {
        self.former.retain(|other| *other != version);

        if self.former.len() >= MAX_FORMER {
            let unused = self.former.iter().position(|it| !self.is_on_a_peer(*it));
            self.former.remove(unused.unwrap_or(0));
        }
        self.former.push(version);
    }

    fn is_on_a_peer(&self, version: Version) -> bool {
        self.peers
            .values()
            .any(|peer| peer.version.matches(version))
    }

    pub fn retain_peers(&mut self, is_configured: impl Fn(&str) -> bool) {
        self.peers.retain(|host, _| is_configured(host));
    }

    pub fn record_peer(&mut self, now: Time, host: &str, report: &ZoneReport) {
        // A server that returns from a long outage gets the full time to catch up.
        let Some(ours) = self.served_version() else {
            return;
        };
        let old = self.peers.get(host);

        let has_had_ours = report.version.matches(ours)
            || report.had.iter().any(|version| version.matches(ours))
            || old.is_some_and(|old| old.has_had_ours);
        let newer_since = match old {
            _ if !is_newer(report.version.serial, ours.serial) => None,
            Some(old) if old.is_present(now) => old.newer_since.or(Some(now)),
            _ => Some(now),
        };

        let peer = Peer {
            version: report.version,
            reported_at: now,
            has_had_ours,
            newer_since,
        };
        self.peers.insert(host.to_owned(), peer);
    }

    pub fn report(&self, now: Time, id: &ZoneId) -> Option<ZoneReport> {
        Some(ZoneReport {
            id: id.clone(),
            version: self.served_version()?,
            had: self.former_versions_of_peers(now),
            behind: self.newer_peer(now),
        })
    }

    fn served_version(&self) -> Option<Version> {
        self.current.filter(|_| self.misses < MAX_MISSES)
    }

    fn former_versions_of_peers(&self, now: Time) -> Vec<Version> {
        let is_in_use = |version: &Version| {
            let mut peers = self.peers.values();
            peers.any(|peer| peer.version.matches(*version) && peer.is_present(now))
        };

        let former = self.former.iter().copied();
        former.filter(is_in_use).take(MAX_HAD).collect()
    }

    /// The lag ends at the last check, because the zone may have changed since then.
    fn newer_peer(&self, now: Time) -> Option<NewerPeer> {
        let (host, peer) = self.peers.iter().find(|(_, peer)| {
            let lag = peer.newer_since.map(|since| self.checked_at.since(since));
            peer.has_had_ours && peer.is_present(now) && lag.is_some_and(|lag| lag >= MAX_LAG)
        })?;

        Some(NewerPeer {
            host: host.clone(),
            serial: peer.version.serial,
        })
    }
}

impl Peer {
    fn is_present(&self, now: Time) -> bool {
        now.since(self.reported_at) < REPORT_LIFETIME
    }
}

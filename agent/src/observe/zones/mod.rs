//! Finds out whether this host serves an old version of a DNS zone. Like the decision code, it
//! takes the time as an argument. Nothing here moves clients.
//!
//! A host is behind if its serial has not changed for [`MAX_LAG`], while a peer that once had the
//! same version has had a newer serial for as long. Each host judges only itself, so no time is
//! ever sent, and every status shows the same result.
//!
//! The same version means the same SOA record with the same DNSSEC signatures. A host is missed if
//! no peer's check has received its version, or if it and those peers have all rebooted since.

#[cfg(test)]
mod tests;
mod zone;

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use self::zone::Zone;

/// How long a host may keep a version that a peer has replaced.
pub const MAX_LAG: Duration = Duration::from_mins(5);

/// Maximum number of zones that are followed. It keeps the reports within one chitchat value.
pub const MAX_ZONES: usize = 32;

/// A zone as one service serves it. Another service may reach another server or view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneId {
    pub service: String,
    pub zone: String,
}

/// See [`onemac_checks::ZoneVersion`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub serial: u32,
    /// `None` if it has varied under this serial, as it does on a server that signs each response.
    pub digest: Option<u32>,
}

impl Version {
    fn matches(self, other: Version) -> bool {
        match (self.digest, other.digest) {
            (Some(ours), Some(theirs)) if ours != theirs => false,
            _ => self.serial == other.serial,
        }
    }
}

/// What a host tells its peers about one zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneReport {
    #[serde(flatten)]
    pub id: ZoneId,
    pub version: Version,
    /// The versions that peers have now, and that this host had before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub had: Vec<Version>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<NewerPeer>,
}

/// The peer that shows a host to be behind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewerPeer {
    pub host: String,
    pub serial: u32,
}

/// The reports of each other configured host. They are empty for one that is down, or that runs a
/// release without them.
pub type PeerReports = BTreeMap<String, Vec<ZoneReport>>;

/// The history of the zones that this host checks. It is saved for the next agent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ZoneTracker {
    zones: Vec<(ZoneId, Zone)>,
}

impl ZoneTracker {
    /// Follows these zones from now on. A zone keeps its history if its service is renamed.
    pub fn reconfigure(&mut self, ids: impl IntoIterator<Item = ZoneId>) {
        let old = std::mem::take(&mut self.zones);

        for id in ids.into_iter().take(MAX_ZONES) {
            let same = old.iter().find(|(other, _)| *other == id);
            let renamed = old.iter().find(|(other, _)| other.zone == id.zone);
            let zone = same.or(renamed).map(|(_, zone)| zone.clone());
            self.zones.push((id, zone.unwrap_or_default()));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.zones.is_empty()
    }

    /// Records the result of an SOA check, which has no version if it failed.
    pub fn record_check(&mut self, at: Time, id: &ZoneId, version: Option<Version>) {
        if let Some((_, zone)) = self.zones.iter_mut().find(|(other, _)| other == id) {
            zone.record_check(at, version);
        }
    }

    /// Records what the peers report now. Call this about once per second.
    pub fn record_peers(&mut self, now: Time, peers: &PeerReports) {
        for (id, zone) in &mut self.zones {
            zone.retain_peers(|host| peers.contains_key(host));

            for (host, reports) in peers {
                if let Some(report) = reports.iter().find(|report| report.id == *id) {
                    zone.record_peer(now, host, report);
                }
            }
        }
    }

    /// Returns a report for each zone that this host's server has.
    pub fn reports(&self, now: Time) -> Vec<ZoneReport> {
        let zones = self.zones.iter();
        zones
            .filter_map(|(id, zone)| zone.report(now, id))
            .collect()
    }
}

/// Compares serials as RFC 1982 does. Of two that are 2^31 apart, neither is newer.
fn is_newer(serial: u32, than: u32) -> bool {
    (1..1 << 31).contains(&serial.wrapping_sub(than))
}

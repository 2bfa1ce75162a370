//! Decides from the counts of one port whether a host fails its clients.
//!
//! Owners are assigned by a keyed hash, so on a healthy cluster every slice is equally likely to be
//! served. The rule asks how likely it is that a host has fallen behind its peers by accident:
//!
//! 1. The windows are examined from the shortest up to the first in which the host does well.
//! 2. If the host falls behind with a chance under `SUSPICIOUS`, it is suspected, and the hosts
//!    begin to record attempts.
//! 3. It is reported if the chance is under `CERTAIN`, and a window with recorded attempts confirms
//!    the fault. At least half of the missing successes must show up there as extra failures.
//!
//! Other failures must not stand in for the missing clients. To exclude scanners, the hosts are
//! also compared by their unserved slices alone. During a flood, attempts say nothing, so the peers
//! must serve nearly all of their slices instead. A drop in the host's own rate is no evidence,
//! because a rolling restart of the servers causes one too.

use super::chance::{self, Part};
use super::ledger::RETENTION;
use super::tally::Evidence;

/// A host falls behind if its served part is below this fraction of its peers'.
const BEHIND: f64 = 0.25;
/// A host does well if it reaches this fraction of its peers' part, in enough slices.
const WELL: f64 = 0.5;
const MIN_SLICES_TO_DO_WELL: u32 = 8;

/// The greatest chance of an accident at which a port is watched, and at which a host is reported.
const SUSPICIOUS: f64 = 1e-4;
const CERTAIN: f64 = 1e-9;
/// The same for the shortfall and for the failures in the time in which attempts were recorded.
const CONFIRMING_SHORTFALL: f64 = 1e-3;
const CONFIRMING_FAILURES: f64 = 1e-4;

/// It is a flood if, within this time, attempts fail in this part of the peers' unserved slices.
const FLOOD_WINDOW_S: u16 = 20;
const FLOOD_PART: f64 = 0.25;
/// Peers that serve this part of their slices leave too few to show how often scanners try.
const BUSY_PART: f64 = 0.9;

/// The counts of one host, or of all its peers, in one window. None exceeds `slices`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Side {
    pub slices: u32,
    pub served: u32,
    /// `None` unless the port was watched throughout.
    pub tried: Option<u32>,
}

impl Side {
    fn served_part(self) -> Part {
        Part {
            hits: self.served,
            slices: self.slices,
        }
    }

    /// Returns the slices that were tried in vain, out of all slices.
    fn failed_part(self) -> Option<Part> {
        Some(Part {
            hits: self.tried?.saturating_sub(self.served),
            slices: self.slices,
        })
    }

    /// Returns the same out of the slices that were not served, because a success hides a failure
    /// in the same slice.
    fn failed_part_of_unserved(self) -> Option<Part> {
        Some(Part {
            slices: self.slices - self.served,
            ..self.failed_part()?
        })
    }
}

/// A host and its peers in one window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub seconds: u16,
    /// Its `served` is counted with a margin, so that it covers the windows of all peers.
    pub host: Side,
    pub served_without_margin: u32,
    pub peers: Side,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Assessment {
    /// There are too few clients to tell.
    Unknown,
    Well,
    /// The host serves few clients, but perhaps only few have tried.
    Suspect,
    Failing(Evidence),
}

/// Assesses a host from its samples, which begin with the shortest window.
pub(super) fn assess(samples: &[Sample]) -> Assessment {
    // Whatever happened before the host last did well is over.
    let recovery = samples.iter().position(Sample::does_well);
    let recent = &samples[..recovery.unwrap_or(samples.len())];

    let chances = recent.iter().map(Sample::chance_of_shortfall);
    let least_chance = chances.fold(1.0, f64::min);

    if least_chance < CERTAIN
        && let Some(evidence) = recent.iter().rev().find_map(Sample::evidence)
    {
        Assessment::Failing(evidence)
    } else if least_chance < SUSPICIOUS {
        Assessment::Suspect
    } else if recovery.is_some() {
        Assessment::Well
    } else {
        Assessment::Unknown
    }
}

impl Sample {
    /// Returns the counts if the missing successes show up as failures. They do not if the peers'
    /// clients have merely reconnected all at once.
    fn evidence(&self) -> Option<Evidence> {
        // A flood renews all records of attempts together, so a shorter window can miss them all.
        if u64::from(self.seconds) <= RETENTION.as_secs() {
            return None;
        }

        let Sample { host, peers, .. } = *self;
        let missing = peers.served_part().fraction() - host.served_part().fraction();
        let extra_failures = host.failed_part()?.fraction() - peers.failed_part()?.fraction();

        if self.chance_of_shortfall() >= CONFIRMING_SHORTFALL || extra_failures < missing / 2.0 {
            return None;
        }

        // A flood drowns out the clients' attempts, so that a failing host looks like an idle one.
        let is_confirmed = if self.is_flood()? {
            self.are_peers_busy()
        } else {
            self.exceeds_scanners()?
        };

        is_confirmed.then_some(Evidence {
            seconds: self.seconds,
            slices: host.slices,
            tried: host.tried?,
            served: host.served,
            peer_slices: peers.slices,
            peer_tried: peers.tried?,
            peer_served: peers.served,
        })
    }

    /// Returns whether the host has more failures than the attempts that fail everywhere explain.
    fn exceeds_scanners(&self) -> Option<bool> {
        let failed = self.host.failed_part_of_unserved()?;
        let failed_on_peers = self.peers.failed_part_of_unserved()?;

        // Scanners alone would fail as often as on the peers. With a fault, every attempt would.
        let tried_on_peers = f64::from(self.peers.tried?) / f64::from(self.peers.slices);
        let halfway = f64::midpoint(failed_on_peers.fraction(), tried_on_peers);

        let chance = chance::of_so_few(failed_on_peers, failed);
        Some(chance < CONFIRMING_FAILURES && failed.fraction() >= halfway)
    }

    fn is_flood(&self) -> Option<bool> {
        let Part { hits, slices } = self.peers.failed_part_of_unserved()?;
        Some(self.seconds <= FLOOD_WINDOW_S && f64::from(hits) >= f64::from(slices) * FLOOD_PART)
    }

    fn are_peers_busy(&self) -> bool {
        self.peers.served_part().fraction() >= BUSY_PART
    }

    fn does_well(&self) -> bool {
        let served = Part {
            hits: self.served_without_margin,
            slices: self.host.slices,
        };
        let enough = MIN_SLICES_TO_DO_WELL.min(served.slices.div_ceil(2));
        served.hits >= enough && served.fraction() >= self.peers.served_part().fraction() * WELL
    }

    /// Returns the chance that a healthy host falls so far behind, or 1 if it has not.
    fn chance_of_shortfall(&self) -> f64 {
        let served = self.host.served_part();
        let served_on_peers = self.peers.served_part();
        if served.fraction() >= served_on_peers.fraction() * BEHIND {
            return 1.0;
        }

        chance::of_so_few(served, served_on_peers)
    }
}

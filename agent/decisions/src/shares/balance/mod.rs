//! The rule for `balance: load`: shed clients quickly while another host has room, and take them
//! back slowly.
//!
//! The signal shows whether a server keeps up, but not how much room it has. A host finds that out
//! by raising its percentage, and waits twice as long after every rise that overloads it again.
//!
//! The samples that a step needs let a host shed about every 4 s, and rise about every 6 s. A host
//! whose signal is missing or invalid returns to 100 % in steps.

mod brake;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use onemac_core::load::OVERLOADED_PER_MILLE;
use onemac_core::time::Time;

use self::brake::Brake;

const MIN_PERCENT: u8 = 5;

/// Number of recent samples that a decision looks at. A rise needs all of them to be good.
const WINDOW: usize = 5;
/// Number of those samples that must show an overload. One short stall can spoil two.
const CONFIRMATIONS: usize = 3;

/// A peer's average overload covers about this many samples.
const AVERAGED_SAMPLES: u32 = 8;
/// A peer has room only if this host's overload exceeds the peer's average by this factor. Hosts
/// that are all at their limit take turns at keeping up.
const ROOM_FACTOR: u32 = 4;

/// A step down sheds the part of the requests that is lost and this margin, in thousandths.
const SHED_MARGIN_PER_MILLE: u32 = 50;
const MAX_SHED_PER_MILLE: u32 = 250;

/// A step up adds a tenth of the percentage, or a quarter while another host needs the room.
const RISE_DIVISOR: u8 = 10;
const NEEDED_RISE_DIVISOR: u8 = 4;
/// The smallest step up, in percentage points.
const MIN_RISE: u8 = 2;

/// The wait between a step down and the next rise, before any rise has failed.
const FIRST_BACKOFF: Duration = Duration::from_secs(20);
const MAX_BACKOFF: Duration = Duration::from_secs(320);
/// The wait is shorter by this factor while this host has room that another one needs.
const NEEDED_BACKOFF_DIVISOR: u32 = 4;
/// A rise has failed if the host must shed again within its back-off plus this time.
const PROBATION: Duration = Duration::from_mins(1);

/// Another host that serves the service, and whose load is known.
#[derive(Clone, Debug)]
pub struct Peer {
    pub name: String,
    pub percent: u8,
    pub overload_per_mille: u16,
}

/// What one sample says, in the light of the peers' samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sample {
    Missing,
    KeepsUp,
    /// This host keeps up, and a peer does not.
    Needed,
    /// This host is overloaded, but moving clients would only move the loss.
    NoRoomElsewhere,
    /// This host is overloaded, and a peer has room.
    Excess {
        per_mille: u16,
    },
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Down {
        at: Time,
    },
    /// `relieved_per_mille` is the worst overload among the peers before the rise.
    Up {
        at: Time,
        relieved_per_mille: u16,
    },
}

/// One host's percentage for one service.
#[derive(Debug)]
pub struct Balancer {
    percent: u8,
    /// The latest samples since the last step, oldest first.
    samples: VecDeque<Sample>,
    /// Whether the next sample began before the last step.
    skips_next_sample: bool,
    /// Each peer's average overload in thousandths, times [`AVERAGED_SAMPLES`].
    peer_averages: BTreeMap<String, u32>,
    /// The peers in the latest sample.
    peers: Vec<Peer>,
    brake: Brake,
    last_step: Step,
    backoff: Duration,
}

impl Balancer {
    pub fn new(now: Time, percent: u8) -> Self {
        Balancer {
            percent: percent.clamp(MIN_PERCENT, 100),
            samples: VecDeque::new(),
            skips_next_sample: false,
            peer_averages: BTreeMap::new(),
            peers: Vec::new(),
            brake: Brake::default(),
            last_step: Step::Down { at: now },
            backoff: FIRST_BACKOFF,
        }
    }

    pub fn percent(&self) -> u8 {
        self.percent
    }

    /// Returns whether shedding has stopped, because it only moves the overload.
    pub fn is_stopped(&self) -> bool {
        self.brake.is_stopped()
    }

    /// Stops shedding for a while.
    pub fn stop(&mut self) {
        self.brake.stop();
    }

    /// Records whether this host gets far more than its share of the packets.
    pub fn set_heavy_client(&mut self, has_heavy_client: bool) {
        self.brake.set_heavy_client(has_heavy_client);
    }

    /// Records this host's sample, which is `None` if the signal is missing.
    pub fn record(&mut self, overload_per_mille: Option<u16>, peers: &[Peer]) {
        self.record_peers(peers);
        self.brake.record_sample(overload_per_mille, peers);
        if std::mem::take(&mut self.skips_next_sample) {
            return;
        }

        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        let sample = overload_per_mille.map_or(Sample::Missing, |own| self.compare(own, peers));
        self.samples.push_back(sample);
    }

    /// Takes a step if the samples call for one. `may_step` is asked only then.
    pub fn update(&mut self, now: Time, may_step: impl Fn() -> bool) {
        self.brake
            .undo_percent
            .take_if(|percent| *percent <= self.percent);
        let wanted = self.brake.undo_percent.or_else(|| self.lower_percent(now));
        let Some(percent) = wanted.or_else(|| self.higher_percent(now)) else {
            return;
        };
        if percent == self.percent || !may_step() {
            return;
        }

        if percent < self.percent
            && let Some(per_mille) = self.excess()
        {
            self.brake
                .record_step_down(self.percent, per_mille, &self.peers);
            self.backoff = self.next_backoff(now);
            self.last_step = Step::Down { at: now };
        } else {
            let overloads = self.peers.iter().map(|peer| peer.overload_per_mille);
            self.last_step = Step::Up {
                at: now,
                relieved_per_mille: overloads.max().unwrap_or(0),
            };
        }

        self.percent = percent;
        self.samples.clear();
        self.skips_next_sample = true;
    }

    fn record_peers(&mut self, peers: &[Peer]) {
        let before = std::mem::take(&mut self.peer_averages);
        self.peers = peers.to_vec();

        for peer in peers {
            let old = before.get(&peer.name).copied().unwrap_or(0);
            let new = old - old / AVERAGED_SAMPLES + u32::from(peer.overload_per_mille);
            self.peer_averages.insert(peer.name.clone(), new);
        }
    }

    fn compare(&self, own: u16, peers: &[Peer]) -> Sample {
        if own < OVERLOADED_PER_MILLE {
            let all_keep_up = peers.iter().all(Peer::keeps_up);
            return if all_keep_up {
                Sample::KeepsUp
            } else {
                Sample::Needed
            };
        }

        // A peer with a lower percentage has to rise instead. The highest percentage therefore
        // never falls, and the hosts cannot drift down together.
        let has_room = peers.iter().any(|peer| {
            let average = self.peer_averages[&peer.name] / AVERAGED_SAMPLES;
            peer.keeps_up()
                && peer.percent >= self.percent
                && u32::from(own - OVERLOADED_PER_MILLE) >= average * ROOM_FACTOR
        });
        if has_room {
            Sample::Excess { per_mille: own }
        } else {
            Sample::NoRoomElsewhere
        }
    }

    /// Returns the overload in the latest sample, if a peer has room for it.
    fn excess(&self) -> Option<u16> {
        match self.samples.back()? {
            Sample::Excess { per_mille } => Some(*per_mille),
            _ => None,
        }
    }

    fn lower_percent(&self, now: Time) -> Option<u8> {
        let per_mille = self.excess()?;
        if !self.brake.allows_shedding(per_mille) {
            return None;
        }
        if self.count(|sample| matches!(sample, Sample::Excess { .. })) < CONFIRMATIONS {
            return None;
        }

        // A client that is too large for any host does the least harm on one with a small share.
        if let Step::Up {
            at,
            relieved_per_mille,
        } = self.last_step
            && per_mille < relieved_per_mille
            && now.since(at) < self.backoff
        {
            return None;
        }

        let shed = (u32::from(per_mille) + SHED_MARGIN_PER_MILLE).min(MAX_SHED_PER_MILLE);
        let percent = u32::from(self.percent) * (1000 - shed) / 1000;
        Some((percent as u8).max(MIN_PERCENT))
    }

    fn higher_percent(&self, now: Time) -> Option<u8> {
        let missing = self.count(|sample| sample == Sample::Missing);
        let needed = self.count(|sample| sample == Sample::Needed);
        let keeps_up = self.count(|sample| sample == Sample::KeepsUp);
        if missing + needed + keeps_up < WINDOW {
            return None;
        }

        let is_needed = needed >= CONFIRMATIONS;
        let wait = if missing == WINDOW {
            Duration::ZERO
        } else if is_needed {
            self.backoff / NEEDED_BACKOFF_DIVISOR
        } else {
            self.backoff
        };
        if matches!(self.last_step, Step::Down { at } if now.since(at) < wait) {
            return None;
        }

        let divisor = if is_needed {
            NEEDED_RISE_DIVISOR
        } else {
            RISE_DIVISOR
        };
        let rise = (self.percent / divisor).max(MIN_RISE);
        Some((self.percent + rise).min(100))
    }

    /// Returns the wait that follows a step down at `now`.
    fn next_backoff(&self, now: Time) -> Duration {
        match self.last_step {
            Step::Up { at, .. } if now.since(at) < self.backoff + PROBATION => {
                (self.backoff * 2).min(MAX_BACKOFF)
            }
            Step::Up { .. } => FIRST_BACKOFF,
            Step::Down { .. } => self.backoff,
        }
    }

    fn count(&self, matches: impl Fn(Sample) -> bool) -> usize {
        self.samples
            .iter()
            .filter(|sample| matches(**sample))
            .count()
    }
}

impl Peer {
    fn keeps_up(&self) -> bool {
        self.overload_per_mille < OVERLOADED_PER_MILLE
    }
}

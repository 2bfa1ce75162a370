//! Stops the shedding when it has only moved the overload to another host.
//!
//! A client that is too large for any host would otherwise be passed around, and hurt the clients
//! of each host in turn. Clients that merely fit badly also move an overload, but then further steps
//! find them a place. So one move is enough only if it points to a single client.
//!
//! Times are counted in samples, of which there is one per second.

use std::collections::BTreeMap;

use onemac_core::load::OVERLOADED_PER_MILLE;

use super::Peer;

/// For how long a peer's overload is put down to a step.
const EFFECT_SAMPLES: u32 = 10;
/// Number of those samples that must show the overload on the peer.
const CONFIRMATIONS: u32 = 2;

/// Number of moves after which the shedding stops even if nothing points to a single client.
const MAX_MOVES: u32 = 4;

/// Smaller overloads come and go when all hosts are near their limit, and do not count as moves.
const MIN_MOVED_PER_MILLE: u16 = 200;
/// If one step ends a larger loss than this, it has moved more than the host can handle.
const SINGLE_CLIENT_PER_MILLE: u16 = 500;

/// The length of the first stop. It doubles with each further one.
pub(super) const FIRST_STOP_SAMPLES: u32 = 300;
const MAX_STOP_SAMPLES: u32 = 3600;

/// Everything is forgotten once all hosts have kept up for this long.
pub(super) const CALM_SAMPLES: u32 = 15;

/// Two overloads count as the same one unless they differ by more than this factor.
const SIMILARITY_FACTOR: u16 = 2;

/// Watches what this host's steps down do to its peers.
#[derive(Debug, Default)]
pub(super) struct Brake {
    /// Whether this host gets far more than its share of the packets.
    has_heavy_client: bool,
    /// The percentage to return to, because the step from it has only moved the overload.
    pub(super) undo_percent: Option<u8>,
    /// For each peer, the latest step before which it still kept up.
    steps: BTreeMap<String, StepDown>,
    /// This host's overload before its latest step.
    shed_per_mille: u16,
    moves: u32,
    calm_samples: u32,
    stop_samples: u32,
    stop_samples_left: u32,
}

#[derive(Debug)]
struct StepDown {
    from_percent: u8,
    age_samples: u32,
    confirmations: u32,
}

impl Brake {
    pub(super) fn is_stopped(&self) -> bool {
        self.stop_samples_left > 0
    }

    /// Returns whether this overload may be shed. One that has become much worse has a new cause.
    pub(super) fn allows_shedding(&self, per_mille: u16) -> bool {
        !self.is_stopped() || per_mille / SIMILARITY_FACTOR > self.shed_per_mille
    }

    /// Records whether this host gets far more than its share of the packets. Once it no longer
    /// does, shedding may help again.
    pub(super) fn set_heavy_client(&mut self, has_heavy_client: bool) {
        if self.has_heavy_client && !has_heavy_client {
            self.stop_samples_left = 0;
        }
        self.has_heavy_client = has_heavy_client;
    }

    pub(super) fn stop(&mut self) {
        self.stop_samples = (self.stop_samples * 2).clamp(FIRST_STOP_SAMPLES, MAX_STOP_SAMPLES);
        self.stop_samples_left = self.stop_samples;
        self.steps.clear();
    }

    pub(super) fn record_step_down(&mut self, from_percent: u8, per_mille: u16, peers: &[Peer]) {
        self.shed_per_mille = per_mille;
        self.stop_samples_left = 0;

        for peer in peers.iter().filter(|peer| peer.keeps_up()) {
            let step = StepDown {
                from_percent,
                age_samples: 0,
                confirmations: 0,
            };
            self.steps.insert(peer.name.clone(), step);
        }
    }

    pub(super) fn record_sample(&mut self, own_per_mille: Option<u16>, peers: &[Peer]) {
        let keeps_up = own_per_mille < Some(OVERLOADED_PER_MILLE);
        self.advance(keeps_up, peers);

        let was_significant = self.has_heavy_client || self.shed_per_mille >= MIN_MOVED_PER_MILLE;
        if !keeps_up || !was_significant {
            return;
        }
        let Some(from_percent) = self.confirm_move(peers) else {
            return;
        };
        self.moves += 1;
        self.steps.clear();

        let is_single_client =
            self.has_heavy_client || self.shed_per_mille > SINGLE_CLIENT_PER_MILLE;
        if is_single_client || self.moves >= MAX_MOVES {
            self.undo_percent = Some(from_percent);
            self.stop();
        }
    }

    /// Lets the time of one sample pass.
    fn advance(&mut self, keeps_up: bool, peers: &[Peer]) {
        self.stop_samples_left = self.stop_samples_left.saturating_sub(1);

        // A client may leave a long queue behind, so a step is kept while its peer is overloaded.
        self.steps.retain(|name, step| {
            let Some(peer) = peers.iter().find(|peer| peer.name == *name) else {
                return false;
            };
            step.age_samples += u32::from(peer.keeps_up());
            step.age_samples <= EFFECT_SAMPLES
        });

        let is_calm = keeps_up && peers.iter().all(Peer::keeps_up);
        self.calm_samples = if is_calm { self.calm_samples + 1 } else { 0 };
        if self.calm_samples >= CALM_SAMPLES {
            *self = Brake::default();
        }
    }

    /// Returns the percentage before the step that has moved the overload to a peer, if one has.
    fn confirm_move(&mut self, peers: &[Peer]) -> Option<u8> {
        let similar = self.shed_per_mille / SIMILARITY_FACTOR;
        for peer in peers {
            if !peer.keeps_up()
                && peer.overload_per_mille >= similar
                && let Some(step) = self.steps.get_mut(&peer.name)
            {
                step.confirmations += 1;
                if step.confirmations >= CONFIRMATIONS {
                    return Some(step.from_percent);
                }
            }
        }
        None
    }
}

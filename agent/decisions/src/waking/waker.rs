//! Keeps the peers' lists, and decides when their clients are tickled.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use onemac_core::time::Time;

use super::closed::{Closed, Untold};
use super::hosts::{Hosts, Presence};
use super::list::{BootId, Page};
use super::wave::{Pass, Source, Timing, Wave, WaveId};

/// The most rounds that are kept while none arrives whole.
const MAX_ROUNDS: usize = 3;

/// The lists of the peers, by host and boot, and the connections that this host has closed.
#[derive(Debug, Default)]
pub struct Waker {
    lists: BTreeMap<(String, BootId), KeptList>,
    untold: Untold,
    is_serving: bool,
}

#[derive(Debug, Default)]
struct KeptList {
    /// The latest rounds, oldest first. A complete one replaces those before it.
    rounds: VecDeque<Round>,
    state: HostState,
    /// The waves that have begun, by `is_cut`.
    waves: BTreeMap<bool, Wave>,
    /// The values of `is_cut` that have had a pass since the host was last known to have its
    /// connections. This outlasts the waves, because a host that is back may have rebooted.
    woken: BTreeSet<bool>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum HostState {
    #[default]
    Live,
    /// The time is that since which this host has been serving without the other one.
    Failed(Time),
    Rebooted,
}

#[derive(Debug)]
struct Round {
    id: u64,
    pages: BTreeMap<u16, Arc<Page>>,
}

impl Waker {
    /// Stores a page. A new boot ID shows that the host has lost the connections of its earlier ones.
    pub fn record(&mut self, host: &str, page: Page) {
        for ((other, boot), list) in &mut self.lists {
            if other == host && *boot != page.boot && list.state != HostState::Rebooted {
                list.state = HostState::Rebooted;
                list.waves.clear();
            }
        }

        // A host that is cut off only from its clients keeps sending lists. They lack the
        // connections that it has closed without being able to tell the clients.
        let list = self.lists.entry((host.into(), page.boot)).or_default();
        if matches!(list.state, HostState::Failed(_)) {
            return;
        }

        list.state = HostState::Live;
        list.woken.clear();
        list.add(page);
    }

    /// Stores connections that this host has closed, if their resets may have been lost. Call
    /// [`Self::update`] first.
    pub fn record_closed(&mut self, closed: Closed) {
        self.untold.record(closed);
    }

    /// Follows the state of the cluster. A host that is not serving may be the one that is cut off,
    /// so that time does not count towards a wait.
    pub fn update(&mut self, now: Time, hosts: &Hosts<'_>) {
        let is_serving = hosts.state.is_serving();
        self.is_serving = is_serving;
        self.untold.update(now, hosts.reach());

        self.lists.retain(|(host, _), list| {
            list.state = match (list.state, hosts.presence(host)) {
                (HostState::Rebooted, _) => HostState::Rebooted,
                (_, Presence::Gone) => return false,
                (HostState::Failed(since), Presence::Failed) if is_serving => {
                    HostState::Failed(since)
                }
                (_, Presence::Failed) => HostState::Failed(now),
                (_, Presence::Live) => HostState::Live,
            };

            if list.state == HostState::Live {
                list.waves.clear();
            }

            // A failed host's entry stays, so that its further pages start no new waves.
            if list.are_waves_over() {
                list.rounds.clear();
                return list.state != HostState::Rebooted;
            }
            true
        });
    }

    /// Returns a pass that is due. Call [`Self::finish_pass`] before asking for the next one.
    pub fn next_pass(&mut self, now: Time, timing: Timing) -> Option<Pass> {
        if !self.is_serving {
            return None;
        }

        let mut due = Vec::from_iter(self.untold.next_pass(now, timing));
        for ((host, boot), list) in &mut self.lists {
            for is_cut in [true, false] {
                if !list.is_given_up(now, is_cut, timing) {
                    continue;
                }

                let wave = list.wave(now, is_cut, timing);
                let Some(due_at) = wave.due_since(now) else {
                    continue;
                };

                let pass = Pass {
                    wave: WaveId::Peer {
                        host: host.clone(),
                        boot: *boot,
                        is_cut,
                    },
                    is_first: !list.woken.contains(&is_cut),
                    has_rebooted: list.state == HostState::Rebooted,
                    source: Source::Pages {
                        pages: pages(&list.rounds).cloned().collect(),
                        is_cut,
                    },
                };
                due.push((due_at, pass));
            }
        }

        // Clients that have not been tickled at all come first.
        let next = due
            .into_iter()
            .min_by_key(|(at, pass)| (!pass.is_first, *at));
        next.map(|(_, pass)| pass)
    }

    /// Returns whether a pass that has begun should go on.
    pub fn is_wanted(&self, id: &WaveId) -> bool {
        let WaveId::Peer { host, boot, .. } = id else {
            return self.untold.is_wave_running();
        };

        let list = self.lists.get(&(host.clone(), *boot));
        self.is_serving && list.is_some_and(|list| list.state != HostState::Live)
    }

    /// Schedules the pass after one that has ended.
    pub fn finish_pass(&mut self, now: Time, id: &WaveId) {
        let WaveId::Peer { host, boot, is_cut } = id else {
            self.untold.finish_pass(now);
            return;
        };
        let Some(list) = self.lists.get_mut(&(host.clone(), *boot)) else {
            return;
        };

        list.woken.insert(*is_cut);
        if let Some(wave) = list.waves.get_mut(is_cut) {
            wave.finish_pass(now);
        }
    }
}

impl KeptList {
    fn add(&mut self, page: Page) {
        let is_new_round = self.rounds.back().is_none_or(|last| last.id != page.round);
        if is_new_round {
            if self.rounds.len() == MAX_ROUNDS {
                self.rounds.pop_front();
            }
            self.rounds.push_back(Round {
                id: page.round,
                pages: BTreeMap::new(),
            });
        }

        let Some(round) = self.rounds.back_mut() else {
            return;
        };
        let count = usize::from(page.count);
        round.pages.insert(page.index, Arc::new(page));

        if round.pages.len() >= count {
            self.rounds.drain(..self.rounds.len() - 1);
        }
    }

    /// Returns whether the host has been waited for long enough.
    fn is_given_up(&self, now: Time, is_cut: bool, timing: Timing) -> bool {
        match self.state {
            HostState::Live => false,
            HostState::Failed(since) => is_cut || now.since(since) >= timing.wait,
            HostState::Rebooted => true,
        }
    }

    /// Returns a wave, and begins it if necessary.
    fn wave(&mut self, now: Time, is_cut: bool, timing: Timing) -> &Wave {
        self.waves.entry(is_cut).or_insert_with(|| {
            let mut groups = pages(&self.rounds).flat_map(|page| &page.groups);
            let has_connections = groups.any(|group| group.is_cut == is_cut);

            if has_connections {
                Wave::begin(now, timing)
            } else {
                Wave::skipped(now)
            }
        })
    }

    fn are_waves_over(&self) -> bool {
        let is_over = |is_cut| {
            let wave = self.waves.get(&is_cut);
            wave.is_some_and(Wave::is_over)
        };
        is_over(true) && is_over(false)
    }
}

fn pages(rounds: &VecDeque<Round>) -> impl Iterator<Item = &Arc<Page>> {
    rounds.iter().flat_map(|round| round.pages.values())
}

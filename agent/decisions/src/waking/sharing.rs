//! Sends this host's list to the peers that keep it.
//!
//! Any host can send a tickle, because the client's answer finds the owner of its slice by itself.
//! The *keepers* are therefore simply the next two hosts in the config, so that the list survives
//! if one of them fails together with this host. Every round has the whole list, which repairs a
//! lost page as well as a keeper's restart.
//!
//! The keepers hold the list only in memory. It is lost if both of them, or the only peer in a
//! pair, fail or restart their agents after the last round has arrived.

use std::collections::BTreeMap;

use onemac_core::time::Time;

use super::list::{BootId, List, Page};

const KEEPERS: usize = 2;
/// The most pages that one call sends to a peer, so that heartbeats never queue behind a list.
const PAGES_PER_STEP: usize = 32;
/// How often a peer is told that it has nothing to keep. After that, an idle host sends nothing.
pub const EMPTY_ROUNDS: u8 = 3;

/// A live peer that understands lists.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    /// The peer's name.
    pub name: &'a str,
    /// Whether it serves, without which it would wake no client.
    pub is_serving: bool,
}

/// Decides which pages to send, and to which peers.
#[derive(Debug)]
pub struct Sharing {
    boot: BootId,
    /// `None` until the first scan has ended.
    list: Option<List>,
    is_list_new: bool,
    /// The peers at the start of the last round, beginning with its keepers.
    peers: Vec<String>,
    round: Option<Round>,
    /// For each peer, the empty rounds since the last one with connections.
    empty_rounds: BTreeMap<String, u8>,
}

/// A round that has pages left to send.
#[derive(Debug)]
struct Round {
    id: u64,
    next_page: usize,
}

impl Sharing {
    /// Creates the state of an agent that has sent nothing yet.
    pub fn new(boot: BootId) -> Self {
        Sharing {
            boot,
            list: None,
            is_list_new: false,
            peers: Vec::new(),
            round: None,
            empty_rounds: BTreeMap::new(),
        }
    }

    /// Returns whether a round is in progress. A new list would abort it.
    pub fn is_sending(&self) -> bool {
        self.round.is_some()
    }

    /// Sets the result of a scan, which the next step begins to send.
    pub fn set_list(&mut self, list: List) {
        self.list = Some(list);
        self.is_list_new = true;
        self.round = None;
    }

    /// Returns the next pages with their recipients. `peers` begins with the host that follows this
    /// one in the config.
    pub fn step(&mut self, now: Time, mut peers: Vec<Peer<'_>>) -> Vec<(String, Page)> {
        peers.sort_by_key(|peer| !peer.is_serving);
        let names = peers.iter().map(|peer| peer.name);
        let have_peers_changed = !names.clone().eq(&self.peers);

        let mut messages = Vec::new();
        let is_round_due = self.list.is_some() && (self.is_list_new || have_peers_changed);
        if is_round_due && self.round.is_none() {
            self.peers = names.map(String::from).collect();
            messages = self.start_round(now.0);
        }

        messages.extend(self.continue_round());
        messages
    }

    /// Returns the empty pages for the peers that are to keep nothing. They also announce the boot.
    fn start_round(&mut self, id: u64) -> Vec<(String, Page)> {
        let has_connections = self
            .list
            .as_ref()
            .is_some_and(|list| !list.pages.is_empty());
        self.is_list_new = false;
        self.round = has_connections.then_some(Round { id, next_page: 0 });

        // A peer that has been away may have missed the empty rounds.
        self.empty_rounds
            .retain(|peer, _| self.peers.contains(peer));

        let mut messages = Vec::new();
        for (position, peer) in self.peers.iter().enumerate() {
            let empty_rounds = self.empty_rounds.entry(peer.clone()).or_default();
            if has_connections && position < KEEPERS {
                *empty_rounds = 0;
            } else if *empty_rounds < EMPTY_ROUNDS {
                *empty_rounds += 1;
                let page = Page {
                    boot: self.boot,
                    round: id,
                    index: 0,
                    count: 1,
                    groups: Vec::new(),
                };
                messages.push((peer.clone(), page));
            }
        }
        messages
    }

    fn continue_round(&mut self) -> Vec<(String, Page)> {
        let (Some(round), Some(list)) = (&mut self.round, &self.list) else {
            return Vec::new();
        };

        let mut messages = Vec::new();
        let remaining = list.pages.iter().enumerate().skip(round.next_page);
        for (index, groups) in remaining.take(PAGES_PER_STEP) {
            let page = Page {
                boot: self.boot,
                round: round.id,
                index: index as u16,
                count: list.pages.len() as u16,
                groups: groups.clone(),
            };
            let keepers = self.peers.iter().take(KEEPERS);
            messages.extend(keepers.map(|keeper| (keeper.clone(), page.clone())));
        }

        round.next_page += PAGES_PER_STEP;
        if round.next_page >= list.pages.len() {
            self.round = None;
        }
        messages
    }
}

//! Relay mode: finds a machine that shows that this host's link works, while its router is silent.
//!
//! Clients send to the receiver's MAC address, so none of their frames reach the survivor if the
//! receiver fails together with the router. The frames of any machine outside the cluster count
//! instead, and the host asks the neighbours that it knows for one.
//!
//! These frames do not count:
//!
//! - Those of cluster hosts and real servers. They are recognised by their configured addresses,
//!   and a peer also by the MAC address that it reports.
//! - Those of this host's own interfaces, macvlans and bridged guests, even if the switch reflects
//!   them.
//! - Frames with a VLAN ID, broadcasts from another subnet, and frames from an IPv6 link-local
//!   address unless they answer this host's request. A port in the wrong VLAN receives these too.
//!
//! A host watches for neighbours only while it loses probes. It knows them from their own requests
//! and from the kernel's neighbour table. If a neighbour's replies are confirmed before the probes
//! fail, the grade is unknown for as long as the peer is unresponsive, and the host takes over
//! after one expiry, as in any failover. Otherwise the host leaves the view first, and has to
//! listen again. It also leaves the view if a peer's report or a frame from the router has arrived
//! since it began to watch, because its link may be lossy.
//!
//! Only clients count with `role_hooks`, a `gateway`, or `addresses` on another interface, where a
//! wrong takeover would do more harm. The same applies on Open vSwitch, where the kernel cannot
//! tell a guest from a neighbour.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use onemac_core::time::Time;

use super::Probe;
use crate::arp_budget::{ArpBudget, BACKGROUND};

/// Interval between two rounds of requests.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of neighbours in each of the first rounds, since some may have failed with the router.
/// Later rounds have one, because a host may be cut off for days.
const ROUND_SIZE: usize = 3;
const FULL_ROUNDS: u32 = 10;
/// Number of replies in a row that a link which loses most frames is unlikely to pass.
const CONFIRMATIONS: u32 = 2;
/// Maximum number of neighbours that are asked in turn.
const KNOWN_MAX: usize = 64;

/// Another machine on the service network. It is none of this host's guests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// Its MAC address.
    pub mac: [u8; 6],
    /// Its IP address, if this host can ask for it.
    pub address: Option<IpAddr>,
}

/// A neighbour from which ARP, NDP or IP frames have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard {
    /// Their sender.
    pub neighbour: Neighbour,
    /// Whether one was an ARP reply or a neighbour advertisement for this host.
    pub has_replied: bool,
}

/// What a host has learned about its neighbours since the last reading.
#[derive(Clone, Debug, Default)]
pub struct Neighbourhood {
    /// Those that it has heard.
    pub heard: Vec<Heard>,
    /// Those that it knew before it began to watch, the most recently heard first. They are
    /// reported once.
    pub known: Vec<Neighbour>,
}

/// One period in which a host looks for a neighbour.
#[derive(Debug, Default)]
pub(crate) struct NeighbourSearch {
    /// The requests for the known neighbours, with the next one first.
    requests: VecDeque<Probe>,
    /// The requests of this round that have not been answered.
    outstanding: Vec<Probe>,
    /// The only neighbour that is asked, until it misses a reply.
    responsive: Option<Responsive>,
    rounds: u32,
    next_round_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Responsive {
    request: Probe,
    replies: u32,
}

impl NeighbourSearch {
    /// Creates a search that begins with a request which has been answered before.
    pub fn starting_with(request: Option<Probe>) -> Self {
        NeighbourSearch {
            requests: request.into_iter().collect(),
            ..NeighbourSearch::default()
        }
    }

    /// Returns the request of the neighbour that is replying.
    pub fn last_answered(&self) -> Option<Probe> {
        self.responsive.map(|it| it.request)
    }

    pub fn learn(&mut self, now: Time, news: Neighbourhood) {
        for neighbour in news.known {
            self.add(neighbour);
        }
        for heard in news.heard {
            self.handle_frame(now, heard);
        }
    }

    /// Adds a neighbour, which is asked after the others.
    fn add(&mut self, neighbour: Neighbour) {
        let Some(request) = request_for(neighbour) else {
            return;
        };

        let is_known = self.requests.iter().any(|it| is_duplicate(*it, request));
        if !is_known && self.requests.len() < KNOWN_MAX {
            self.requests.push_back(request);
        }
    }

    /// Makes a neighbour that has just been heard the next one to ask. A reply introduces nobody,
    /// because the router of another VLAN may have the same link-local address as this host's.
    fn handle_frame(&mut self, now: Time, heard: Heard) {
        if !heard.has_replied {
            if let Some(request) = request_for(heard.neighbour) {
                self.ask_next(request);
            }
            return;
        }

        let mac = Some(heard.neighbour.mac);
        if let Some(&request) = self.outstanding.iter().find(|it| it.mac == mac) {
            self.ask_next(request);
            self.record_reply(now, request);
        }
    }

    fn ask_next(&mut self, request: Probe) {
        self.requests.retain(|it| !is_duplicate(*it, request));
        self.requests.push_front(request);
        self.requests.truncate(KNOWN_MAX);
    }

    fn record_reply(&mut self, now: Time, request: Probe) {
        let earlier = self.responsive.map_or(0, |it| it.replies);
        let replies = CONFIRMATIONS.min(earlier + 1);
        self.responsive = Some(Responsive { request, replies });
        self.outstanding.clear();

        if replies < CONFIRMATIONS {
            self.next_round_at = now;
        }
    }

    /// Returns whether a neighbour has answered the latest requests, so that the link works in both
    /// directions.
    pub fn is_confirmed(&self) -> bool {
        self.responsive
            .is_some_and(|it| it.replies >= CONFIRMATIONS)
    }

    /// Returns the requests to send now.
    pub fn poll(&mut self, now: Time, budget: &mut ArpBudget) -> Vec<Probe> {
        let is_due = now >= self.next_round_at && now >= budget.available_at(BACKGROUND);
        if !is_due || self.requests.is_empty() {
            return Vec::new();
        }

        if !self.outstanding.is_empty() {
            self.responsive = None;
        }
        self.outstanding = self.next_round();
        self.outstanding
            .retain(|request| request.target.is_ipv6() || budget.spend(now, BACKGROUND));

        self.rounds = self.rounds.saturating_add(1);
        self.next_round_at = now + INTERVAL;
        self.outstanding.clone()
    }

    fn next_round(&mut self) -> Vec<Probe> {
        if let Some(responsive) = self.responsive {
            return vec![responsive.request];
        }

        let size = if self.rounds < FULL_ROUNDS {
            ROUND_SIZE.min(self.requests.len())
        } else {
            1
        };
        let round = self.requests.iter().take(size).copied().collect();
        self.requests.rotate_left(size);
        round
    }
}

/// Returns whether two requests ask the same machine in the same IP version.
fn is_duplicate(a: Probe, b: Probe) -> bool {
    a.mac == b.mac && a.target.is_ipv4() == b.target.is_ipv4()
}

fn request_for(neighbour: Neighbour) -> Option<Probe> {
    Some(Probe {
        target: neighbour.address?,
        mac: Some(neighbour.mac),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn neighbour(number: u8) -> Neighbour {
        Neighbour {
            mac: [number; 6],
            address: Some([192, 0, 2, number].into()),
        }
    }

    fn search_among_five() -> NeighbourSearch {
        let mut search = NeighbourSearch::default();
        for number in [1, 2, 1, 3, 4, 5] {
            search.add(neighbour(number));
        }
        search
    }

    /// Returns the numbers of the neighbours that are asked at this time.
    fn asked(search: &mut NeighbourSearch, ms: u64) -> Vec<u8> {
        let requests = search.poll(Time::from_millis(ms), &mut ArpBudget::new());
        requests.iter().map(|it| it.mac.unwrap()[0]).collect()
    }

    fn reply(number: u8) -> Heard {
        Heard {
            neighbour: neighbour(number),
            has_replied: true,
        }
    }

    #[test]
    fn neighbours_are_asked_in_turn_and_later_one_at_a_time() {
        let mut search = search_among_five();
        assert_eq!(asked(&mut search, 0), [1, 2, 3]);
        assert!(asked(&mut search, 999).is_empty());
        assert_eq!(asked(&mut search, 1000), [4, 5, 1]);

        let sizes = Vec::from_iter((2..12).map(|second| asked(&mut search, second * 1000).len()));
        assert_eq!(sizes, [3, 3, 3, 3, 3, 3, 3, 3, 1, 1]);
    }

    #[test]
    fn link_is_confirmed_while_one_neighbour_keeps_replying() {
        let mut search = search_among_five();
        asked(&mut search, 0);
        search.handle_frame(Time::from_millis(10), reply(2));
        search.handle_frame(Time::from_millis(10), reply(3));
        assert!(!search.is_confirmed());

        assert_eq!(asked(&mut search, 10), [2]);
        search.handle_frame(Time::from_millis(20), reply(2));
        assert!(search.is_confirmed());

        assert_eq!(asked(&mut search, 1010), [2]);
        assert_eq!(asked(&mut search, 2010).len(), ROUND_SIZE);
        assert!(!search.is_confirmed());
    }

    #[test]
    fn neighbour_is_asked_in_each_ip_version() {
        let mut search = NeighbourSearch::default();
        for address in ["2001:db8::1", "fe80::1", "192.0.2.1"] {
            search.add(Neighbour {
                address: address.parse().ok(),
                ..neighbour(1)
            });
        }
        assert_eq!(asked(&mut search, 0), [1, 1]);
    }

    #[test]
    fn reply_of_a_stranger_does_not_make_it_known() {
        let mut search = NeighbourSearch::default();
        search.handle_frame(Time::from_millis(0), reply(1));
        assert!(asked(&mut search, 0).is_empty());
    }

    #[test]
    fn other_frames_confirm_nothing() {
        let mut search = search_among_five();
        let chatter = Heard {
            has_replied: false,
            ..reply(1)
        };
        for ms in [0, 1000, 2000] {
            assert_eq!(asked(&mut search, ms)[0], 1);
            search.handle_frame(Time::from_millis(ms), chatter);
        }
        assert!(!search.is_confirmed());
    }
}

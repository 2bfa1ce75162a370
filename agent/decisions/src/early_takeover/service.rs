//! Decides which queries of one service this host answers early, and what it does with its own while
//! its port is closed.

use std::collections::{BTreeMap, BTreeSet};

use onemac_core::ownership::Table;
use onemac_core::report::{NameserverState, Report};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::ViewId;

use super::doubts::Doubts;
use super::{EarlyTakeover, Facts};
use crate::roles::holds;

/// A service with early takeover on this host.
#[derive(Debug, Default)]
pub(super) struct EarlyService {
    name: String,
    /// When the server's port was found closed, unless a check has passed since.
    pub closed_at: Option<Time>,
    pub dropping_until: Time,
    /// How often this host has begun to answer early.
    pub takeovers: u64,
    is_ready: bool,
    successors: Option<Successors>,
}

/// The owners that a view would have without one host. Computing them is too slow for every step.
#[derive(Debug)]
struct Successors {
    view: ViewId,
    host: String,
    table: Table,
}

impl EarlyService {
    pub fn new(name: String) -> Self {
        EarlyService {
            name,
            ..EarlyService::default()
        }
    }

    pub fn state(&self) -> Option<NameserverState> {
        if self.closed_at.is_some() {
            return Some(NameserverState::PortClosed);
        }
        self.is_ready.then_some(NameserverState::Ready)
    }

    /// Returns what the kernel must do now, given what it has done so far.
    pub fn update(
        &mut self,
        now: Time,
        facts: Facts,
        doubts: &Doubts,
        before: Option<&EarlyTakeover>,
    ) -> EarlyTakeover {
        self.is_ready = self.can_answer(now, facts);

        let mut in_doubt = BTreeSet::from_iter(doubts.peers());
        in_doubt.extend(self.closed_peers(facts));

        let takeover = match Vec::from_iter(in_doubt)[..] {
            [peer] if self.is_ready => self.answer_for(peer, facts, before),
            // A peer in doubt may be down, and the others would then doubt several hosts.
            [] if self.closed_at.is_some() && facts.has_lease => self.leave_to_peers(facts),
            _ => EarlyTakeover::default(),
        };

        let was_answering = before.is_some_and(|before| before.peer.is_some());
        if takeover.peer.is_some() && !was_answering {
            self.takeovers += 1;
        }
        takeover
    }

    /// Returns whether this host is fit for more queries than its own.
    fn can_answer(&self, now: Time, facts: Facts) -> bool {
        let Facts { node, me, .. } = facts;
        let is_serving = facts.has_lease
            && node.claimed_slices(&self.name).is_some()
            && node.is_in_full_service(&self.name);

        let is_working = self.closed_at.is_none() && facts.healths.have_checks_passed(&self.name);
        let is_dropping = now < self.dropping_until || node.load_of(me, &self.name).is_overloaded();
        is_serving && is_working && !is_dropping
    }

    /// Returns the peers whose port has closed. One without slices loses no queries, and must not
    /// count against early takeover for as long as its server stays down.
    fn closed_peers<'a>(&self, facts: Facts<'a>) -> impl Iterator<Item = &'a str> {
        self.peers_in(NameserverState::PortClosed, facts)
            .filter(|report| holds(&report.claims, &self.name))
            .map(|report| report.host.as_str())
    }

    fn answer_for(
        &mut self,
        peer: &str,
        facts: Facts,
        before: Option<&EarlyTakeover>,
    ) -> EarlyTakeover {
        let claimed = facts.node.claimed_by_hosts(&self.name, |host| host != peer);
        let mut slices = SliceSet::new();

        if self.is_receiver(facts.me, facts) {
            slices = SliceSet::from_iter(0..facts.config.slices).difference(&claimed);

            // A successor claims a slice before its kernel accepts it. Keeping the slice doubles no
            // answer, because the receiver does not relay what it answers.
            if let Some(before) = before.filter(|before| before.peer.as_deref() == Some(peer))
                && let Some(own) = facts.node.claimed_slices(&self.name)
            {
                slices.union_with(&before.slices.difference(own));
            }
        } else if self.gets_queries_of(peer, facts)
            && let Some(table) = self.table_without(peer, facts)
        {
            slices = SliceSet::from_iter(table.slices_of(facts.me)).difference(&claimed);

            // A slice that nobody claims may be in a handover between two hosts that doubt each
            // other. A peer without any claims is no such host, because it does not answer early.
            if let Some(report) = facts.node.live_report(peer)
                && holds(&report.claims, &self.name)
            {
                slices = slices.intersection(&report.claims[&self.name]);
            }
        }

        EarlyTakeover {
            peer: (!slices.is_empty()).then(|| peer.to_owned()),
            slices,
            ..EarlyTakeover::default()
        }
    }

    /// Returns whether a peer's queries reach a host that is no receiver. With flooding, all do.
    fn gets_queries_of(&self, peer: &str, facts: Facts) -> bool {
        let passes_them_on =
            || self.is_receiver(peer, facts) && self.closed_peers(facts).any(|host| host == peer);
        facts.receivers.is_none() || passes_them_on()
    }

    /// Makes way for the peers that answer while this host's port is closed, if there are any.
    fn leave_to_peers(&mut self, facts: Facts) -> EarlyTakeover {
        let Some(own) = facts.node.claimed_slices(&self.name) else {
            return EarlyTakeover::default();
        };

        let mut ready = BTreeMap::new();
        for report in self.peers_in(NameserverState::Ready, facts) {
            ready.insert(report.host.as_str(), report.mac);
        }
        if ready.is_empty() {
            return EarlyTakeover::default();
        }

        let is_flooding = facts.receivers.is_none();
        let is_receiver = self.is_receiver(facts.me, facts);
        if is_flooding || is_receiver {
            return self.leave_to_successors(own, &ready, is_receiver, facts);
        }

        // This host's queries pass through the receiver, which answers all of them.
        let mut takeover = EarlyTakeover::default();
        if ready.into_keys().any(|peer| self.is_receiver(peer, facts)) {
            takeover.covered = own.clone();
        }
        takeover
    }

    /// Leaves each own slice to its successor, if that is among the `ready` peers. A receiver must
    /// also pass the queries on, because no other host gets them.
    fn leave_to_successors(
        &mut self,
        own: &SliceSet,
        ready: &BTreeMap<&str, [u8; 6]>,
        is_receiver: bool,
        facts: Facts,
    ) -> EarlyTakeover {
        let Some(table) = self.table_without(facts.me, facts) else {
            return EarlyTakeover::default();
        };

        let mut takeover = EarlyTakeover::default();
        for slice in own.iter() {
            let Some(mac) = table.owner(slice).and_then(|owner| ready.get(owner)) else {
                continue;
            };

            takeover.covered.insert(slice);
            if is_receiver {
                takeover.passed_on.entry(*mac).or_default().insert(slice);
            }
        }
        takeover
    }

    /// Returns the reports of the live peers whose nameserver is in this state.
    fn peers_in<'a>(
        &self,
        state: NameserverState,
        facts: Facts<'a>,
    ) -> impl Iterator<Item = &'a Report> {
        facts.node.live_peer_reports().filter(move |report| {
            let details = facts.node.details_of(&report.host);
            details.nameservers.get(&self.name) == Some(&state)
        })
    }

    /// Returns whether a host receives the traffic of any of the service's VIPs in relay mode.
    fn is_receiver(&self, host: &str, facts: Facts) -> bool {
        let Some(service) = facts.config.service(&self.name) else {
            return false;
        };

        let mut receivers = facts.receivers.into_iter().flatten();
        receivers.any(|(vip, receiver)| receiver == host && service.uses_vip(*vip))
    }

    fn table_without(&mut self, host: &str, facts: Facts) -> Option<&Table> {
        let view = facts.node.view()?.id;
        let cached = self.successors.as_ref();

        if cached.is_none_or(|cached| cached.view != view || cached.host != host) {
            self.successors = Some(Successors {
                view,
                host: host.into(),
                table: facts.node.table_without(&self.name, host)?,
            });
        }
        Some(&self.successors.as_ref()?.table)
    }
}

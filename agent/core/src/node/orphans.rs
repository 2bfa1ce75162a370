//! Connections that have died with their host, in slices of which other hosts still have connections. Slices of services with
//! sessions ([`super::Follow::sessions`]) are treated alike whenever they move.
//!
//! The owner of a slice answers segments of unknown connections with a reset. While another host has connections of the
//! slice, the owner cannot tell them from those that died, so it drops both in silence. Therefore it asks the other hosts
//! for lists. A host lists its connections of a slice that is closed to new ones there; such a list never grows while we
//! own the slice. With all lists the owner is *heir*: it is silent to the listed connections only.
//!
//! The caller keeps the lists. This module knows only which slices they cover.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

use super::{Action, Broken, Node};
use crate::report::{Claims, Report, Stamp, add, of};
use crate::slices::SliceSet;
use crate::time::Time;

/// State of the connections whose host has died.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Orphans {
    /// Slices whose connections have died with a host.
    slices: Claims,
    /// When `slices` is forgotten: a client that has been silent until then gets no reset.
    until: Time,
    /// The part of `slices` that each host has listed since we own it.
    pub(super) listed: BTreeMap<String, Claims>,
    /// Number of the requests. Grows whenever we give slices up: lists requested before do not count after. Never behind
    /// the number of our next report by then, so that an agent that continues this incarnation knows where to begin.
    round: u64,
    /// The last request, the time of the next, and the pause between them. The pause grows while the same lists are missing,
    /// since each request makes a host scan all its connections.
    asked: BTreeMap<String, Claims>,
    ask_at: Option<Time>,
    pause: Duration,
}

/// Longest time between two requests for the same lists: hosts with such slices scan conntrack this often anyway.
pub const PAUSE_MAX: Duration = Duration::from_secs(1);

impl Orphans {
    /// The slices of a service that a host has listed.
    fn listed(&self, host: &str, service: &str) -> &SliceSet {
        of_host(&self.listed, host, service)
    }

    /// Begins a new round: lists that are on their way come too late.
    fn new_round(&mut self, next_seq: u64) {
        self.round = next_seq.max(self.round + 1);
        self.asked.clear();
    }

    /// Drops the lists of slices that we give up: their new owner may open connections that no list has.
    pub(super) fn given_up(&mut self, slices: &Claims, next_seq: u64) {
        if self.slices.is_empty() || slices.is_empty() {
            return;
        }
        self.new_round(next_seq);
        for claims in self.listed.values_mut() {
            for (service, gone) in slices {
                claims.entry(service.clone()).and_modify(|listed| *listed = listed.minus(gone));
            }
        }
    }

    /// Begins a new incarnation: keeps the slices of the dead, and drops all lists.
    pub(super) fn begin(&mut self) {
        let (slices, until) = (core::mem::take(&mut self.slices), self.until);
        *self = Orphans { slices, until, ..Orphans::default() };
    }

    /// Drops all lists for another definition: they were made for other ports.
    pub(super) fn forget_lists(&mut self, next_seq: u64) {
        self.new_round(next_seq);
        self.listed.clear();
    }

    /// Drops the lists of a host that was silent: it may have taken our slices over meanwhile, and opened connections in them.
    pub(super) fn forget_lists_of(&mut self, host: &str, next_seq: u64) {
        if !self.slices.is_empty() {
            self.new_round(next_seq);
            self.listed.remove(host);
        }
    }

    /// Continues an incarnation of another agent, all of whose requests had numbers below `seq_limit`.
    pub(super) fn resume(&mut self, seq_limit: u64, slices: Claims, until: Time) {
        (self.round, self.slices, self.until) = (seq_limit + 1, slices, until);
    }

    /// Slices whose connections have died with a host.
    pub(super) fn slices(&self) -> &Claims {
        &self.slices
    }

    /// Time until which `slices` matters.
    pub(super) fn until(&self) -> Time {
        self.until
    }

    /// Time of the next request, or of forgetting.
    pub(super) fn deadline(&self) -> Option<Time> {
        let until = Some(self.until).filter(|_| !self.slices.is_empty());
        self.ask_at.into_iter().chain(until).min()
    }

    /// Whether it is time to request these lists.
    fn is_time(&mut self, now: Time, wanted: BTreeMap<String, Claims>, shortest: Duration) -> bool {
        let is_new = |host, (service, slices): (&String, &SliceSet)| {
            !slices.minus(of_host(&self.asked, host, service)).is_empty()
        };
        let more = wanted.iter().any(|(host, claims)| claims.iter().any(|claim| is_new(host, claim)));
        if !more && self.ask_at.is_some_and(|at| now < at) {
            return false;
        }
        let same = wanted == self.asked;
        self.pause = if same { (self.pause * 2).min(PAUSE_MAX) } else { shortest };
        self.asked = wanted;
        self.ask_at = Some(now + self.pause);
        true
    }
}

fn of_host<'a>(claims: &'a BTreeMap<String, Claims>, host: &str, service: &str) -> &'a SliceSet {
    static NONE: Claims = Claims::new();
    of(claims.get(host).unwrap_or(&NONE), service)
}

impl Node {
    /// Records the death of a host: the connections of its slices died with it.
    pub(super) fn record_death(&mut self, now: Time, report: &Report) {
        for claims in [&report.claims, &report.moving].into_iter().chain(report.relayed.values()) {
            for (service, slices) in claims.iter().filter(|(service, _)| self.connections.follows(service)) {
                self.orphans.slices.entry(service.clone()).or_default().add(slices);
            }
        }
        self.orphans.until = now + self.connections.follow.drain_timeout;
        // The next agent must know too, and the checkpoint is saved with a report. If the dead host was in no view of ours,
        // nothing else would cause one.
        self.outbox.tell_all();
    }

    /// Records the slices with sessions on other hosts.
    pub(super) fn record_sessions(&mut self, now: Time) {
        for service in &self.connections.follow.sessions {
            let Some(held) = self.held.get(service) else { continue };
            let new = held.shared.minus(of(&self.orphans.slices, service));
            if !new.is_empty() {
                self.orphans.slices.entry(service.clone()).or_default().add(&new);
                self.orphans.until = now + self.connections.follow.drain_timeout;
                self.moves_stale = true;
            }
        }
    }

    /// Drops the lists of dead hosts, once all agree on the living ones.
    pub(super) fn forget_lists_of_the_dead(&mut self) {
        let peers = &self.peers;
        self.orphans.listed.retain(|host, _| peers.get(host).is_some_and(|peer| peer.alive));
    }

    /// Number of our present requests; lists with another one are ignored.
    pub fn list_round(&self) -> Stamp {
        Stamp { incarnation: self.stamp.incarnation, seq: self.orphans.round }
    }

    /// Whether a list answers an earlier request than [`Node::list_round`].
    pub fn is_late(&self, round: Stamp) -> bool {
        round != self.list_round() && !self.broken(Broken::StaleLists)
    }

    /// Whether a host's list of a slice is still needed.
    pub fn needs_list(&self, host: &str, service: &str, slice: u32) -> bool {
        self.orphans.listed(host, service).contains(slice)
    }

    /// The slices of `wanted` whose connections here can be listed from a scan that began at `scanned_at`:
    /// those that accepted no new ones by then.
    pub fn listable(&self, wanted: &Claims, scanned_at: Time) -> Claims {
        let closed = |service: &String, slice: u32| {
            let since = self.moving().get(service).and_then(|slices| slices.get(&slice));
            since.is_some_and(|&since| since < scanned_at)
        };
        let fit = wanted.iter().map(|(service, slices)| {
            (service.clone(), slices.iter().filter(|&slice| closed(service, slice)).collect::<SliceSet>())
        });
        fit.filter(|(_, slices)| !slices.is_empty()).collect()
    }

    /// Takes note that a host has listed its connections of these slices.
    pub(super) fn take_list(&mut self, host: String, round: Stamp, slices: &Claims) {
        if self.is_late(round) || self.orphans.slices.is_empty() {
            return;
        }
        let ours = slices.iter().map(|(s, slices)| (s.clone(), slices.and(&self.stays(s)))).collect();
        add(self.orphans.listed.entry(host).or_default(), &ours);
        self.moves_stale = true;
    }

    /// The `shared` slices for which all lists are there.
    pub(super) fn heir(&self, service: &str, shared: &SliceSet) -> SliceSet {
        let mut heir = shared.and(of(&self.orphans.slices, service));
        if !self.knows_all_movers() {
            heir = heir.and(&self.held.get(service).map(|held| held.heir.clone()).unwrap_or_default());
        }
        if heir.is_empty() || self.broken(Broken::NoLists) {
            return heir;
        }
        for (host, moving) in self.movers(service) {
            heir = heir.minus(&moving.minus(self.orphans.listed(host, service)));
        }
        heir
    }

    /// The lists that the kernel needs for `heir`: hosts and slices. Until all agree, it keeps its present ones: a host that
    /// only we count as dead may live, and its connections with it.
    pub(super) fn lists_for(&self, service: &str, heir: &SliceSet) -> BTreeMap<String, SliceSet> {
        let known = self
            .held
            .get(service)
            .filter(|_| !self.knows_all_movers())
            .into_iter()
            .flat_map(|held| &held.listed);
        let known = known.map(|(host, slices)| (host.as_str(), slices));
        let mut lists: BTreeMap<String, SliceSet> = BTreeMap::new();
        for (host, slices) in known.chain(self.movers(service)) {
            let wanted = heir.and(slices);
            if !wanted.is_empty() {
                lists.entry(host.into()).or_default().add(&wanted);
            }
        }
        lists
    }

    /// The slices that we accept, and still will after the pending change: lists of slices that we give up may become
    /// incomplete at once.
    pub(super) fn stays(&self, service: &str) -> SliceSet {
        let target = self.pending.as_ref().map_or(&self.held, |pending| &pending.target);
        target.get(service).map(|held| held.accepted.clone()).unwrap_or_default()
    }

    /// Requests the lists that are missing.
    pub(super) fn ask_for_lists(&mut self, now: Time) {
        if self.orphans.slices.is_empty() {
            return;
        }
        if now >= self.orphans.until {
            let round = self.orphans.round + 1;
            self.orphans = Orphans { round, ..Orphans::default() };
            self.moves_stale = true;
            return;
        }
        if !self.agreed {
            // By another definition, another host may have to make the list.
            self.orphans.ask_at = None;
            return;
        }
        let mut wanted: BTreeMap<String, Claims> = BTreeMap::new();
        for (service, orphaned) in &self.orphans.slices {
            let ours = self.stays(service).and(orphaned);
            for (host, moving) in self.movers(service) {
                let missing = ours.and(moving).minus(self.orphans.listed(host, service));
                if !missing.is_empty() {
                    wanted.entry(host.into()).or_default().insert(service.clone(), missing);
                }
            }
        }
        if wanted.is_empty() {
            self.orphans.ask_at = None;
            self.orphans.asked.clear();
        } else if self.orphans.is_time(now, wanted, self.timing.heartbeat * 2) {
            let round = self.list_round();
            let asked = self.orphans.asked.iter();
            let asks = asked.map(|(host, slices)| Action::AskForConnections {
                host: host.clone(),
                round,
                slices: slices.clone(),
            });
            self.actions.extend(asks);
        }
    }

    /// The living hosts of any definition that have connections of moved slices of `service`, with those slices.
    fn movers(&self, service: &str) -> impl Iterator<Item = (&str, &SliceSet)> {
        self.all_living().filter_map(move |report| Some((report.host.as_str(), report.moving.get(service)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Service;
    use crate::time::Timing;
    use crate::view::{Cluster, DefinitionId};

    const SLICE: u32 = 1;

    fn claims() -> Claims {
        [("dns".into(), SliceSet::from_iter([SLICE]))].into()
    }

    fn lone() -> Node {
        let cluster = Cluster {
            name: "test".into(),
            definition: DefinitionId([7; 16]),
            slices: 16,
            hosts: [("a".into(), 1)].into(),
            services: [Service::shared("dns")].into(),
        };
        let timing = Timing { heartbeat: Duration::from_millis(100), lease: Duration::from_millis(800) };
        Node::new("a", cluster, timing, 5, Time::default())
    }

    /// Rounds follow the numbers of reports, which start anew with each incarnation.
    #[test]
    fn a_new_incarnation_counts_its_rounds_from_the_beginning() {
        let mut node = lone();
        node.orphans.slices = claims();
        // Two hours of heartbeats, then slices are given up.
        node.orphans.given_up(&claims(), 72_000);
        assert_eq!(node.list_round(), Stamp { incarnation: 5, seq: 72_000 });
        node.begin(Time::default(), 6);
        assert_eq!(node.list_round(), Stamp { incarnation: 6, seq: 0 });
        assert_eq!(*node.orphans.slices(), claims());
    }

    /// The host may have taken the slice over in a partition, and have given it back already.
    #[test]
    fn the_list_of_a_host_that_was_silent_counts_no_more() {
        use super::super::testing::{NOW, host, ms, peer};
        for (silent_ms, counts) in [(399, true), (400, false)] {
            let mut node = host(&["a"]);
            node.orphans.slices = claims();
            node.orphans.listed.insert("a".into(), claims());
            let (round, a) = (node.list_round(), peer(&mut node, "a"));
            a.heard = NOW - ms(silent_ms);
            let (report, stamp) = (a.report.clone(), Stamp { seq: 11, ..a.stamp });
            node.hear(NOW, crate::report::Heard { report, stamp, acknowledged: None });
            assert_eq!((node.needs_list("a", "dns", SLICE), !node.is_late(round)), (counts, counts));
        }
    }

    /// A new owner of sessions asks for lists after a planned move too.
    #[test]
    fn slices_with_sessions_elsewhere_need_lists() {
        let mut node = lone();
        let shared = claims().remove("dns").unwrap();
        node.held.insert("dns".into(), crate::slice_states::ServiceSlices { shared, ..Default::default() });
        node.record_sessions(Time::default());
        assert_eq!(*node.orphans.slices(), Claims::new());
        node.connections.follow.sessions.insert("dns".into());
        node.record_sessions(Time::default());
        assert_eq!(*node.orphans.slices(), claims());
    }

    /// A host that cannot list a slice (more than 3,000 connections) is asked all the same.
    #[test]
    fn who_does_not_list_is_asked_ever_less() {
        let mut orphans = Orphans::default();
        let wanted = BTreeMap::from([("b".into(), claims())]);
        let mut asks = |from: u64, to: u64| {
            let is_time =
                |tick: &u64| orphans.is_time(Time::from_millis(100 * tick), wanted.clone(), PAUSE_MAX / 5);
            let asks = (from..to).filter(is_time).count();
            // After slices are given up, lists on their way do not count, so the rest is requested anew at once.
            orphans.slices = claims();
            orphans.given_up(&claims(), 1);
            asks
        };
        let minute = asks(1, 600);
        assert!((58..=65).contains(&minute), "{minute} asks in a minute, each for a scan of all connections");
        assert_eq!(asks(600, 601), 1);
    }
}

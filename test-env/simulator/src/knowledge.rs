//! Tracks what each host has learned about the others, directly or indirectly, and which pairs of
//! hosts are partitioned.

use crate::clock::SimTime;
use crate::config::{Config, on_fastest_clock};

/// An update about a host, consisting of its incarnation and the time of its report. The
/// incarnation comes first in the ordering, because a report is ignored once a later incarnation is
/// known.
pub type PeerUpdate = (u64, SimTime);

/// Thresholds that define a partition, in real time.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartitionThresholds {
    /// Time for which one side must have received nothing.
    pub ack_timeout: SimTime,
    /// Time for which the other side must have received nothing.
    pub expiry: SimTime,
    /// Time after the first update within which further ones arrive, provided that the sender is up
    /// and reachable.
    pub more: SimTime,
    /// Portion of a pause that the paused agent does not notice.
    pub unnoticed: SimTime,
}

impl PartitionThresholds {
    /// Computes the thresholds in real time, assuming the fastest clocks. One host must have had no
    /// update about the other for half a lease, which is how long it waits for acknowledgements.
    /// The other must have had none for the expiry period, after which it considers its peer down.
    pub fn of(config: &Config) -> Self {
        let t = config.timing;
        PartitionThresholds {
            ack_timeout: on_fastest_clock(t.silence_timeout()),
            expiry: on_fastest_clock(t.expiry()),
            more: on_fastest_clock(t.heartbeat / 2),
            unnoticed: on_fastest_clock(t.heartbeat),
        }
    }
}

/// Reason to keep tolerating a conflict between two hosts although they are not currently
/// partitioned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum GraceReason {
    /// There is no reason, apart from the remainder of an earlier grace period.
    #[default]
    Nothing,
    /// Neither host had received an update for [`PartitionThresholds::ack_timeout`] when one of
    /// them stopped, and none has arrived since.
    NoUpdate,
    /// When each of the two hosts received its first update. It may also be the last one that was
    /// sent, so a host whose messages are delayed is not necessarily about to act.
    First([Option<SimTime>; 2]),
    /// An update arrived, but its receiver stopped before it could take effect.
    Stopped,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pair {
    after: GraceReason,
    /// When the effects of the pair's last partition end.
    until: SimTime,
}

/// Tracks which hosts are partitioned from each other.
///
/// Two hosts are *partitioned* while both agents are running, one has had no update about the other
/// for [`PartitionThresholds::ack_timeout`], and the other has had none for
/// [`PartitionThresholds::expiry`]. It is enough for one agent to be running if the other had
/// already waited that long when it stopped or when its kernel hung, because that state persists
/// for the rest of its lease. Hosts with different versions are partitioned if one of them has
/// received no report created within that time, because only the older version yields. A report
/// that is already older than that on arrival does not count as an update.
///
/// The partition ends once either host has been receiving updates for
/// [`PartitionThresholds::more`], and that host's kernel then needs some time to react. Until then,
/// two owners are tolerated. A host cannot know the other's open connections until it has itself
/// been receiving updates for that long. Reports from a joining host that has had no update about
/// their receiver for [`PartitionThresholds::expiry`] do not count, because that host may start
/// serving at any time without warning.
#[derive(Debug)]
pub struct Knowledge {
    hosts: usize,
    /// Matrix of the latest updates. The row is the host that has the update, and the column is the
    /// host that it is about.
    known: Vec<PeerUpdate>,
    /// Time of the last update, measured in the running time of the receiver's agents, because a
    /// paused or dead agent is not waiting.
    heard: Vec<SimTime>,
    /// Time since which each host's agent has been running without interruption.
    runs: Vec<Option<SimTime>>,
    /// Previously accumulated running time of each host's agents.
    ran: Vec<SimTime>,
    /// Time at which each host's agent last stopped.
    stopped: Vec<SimTime>,
    /// Protocol version of each host's agent.
    versions: Vec<u8>,
    /// Time until which a fresh update about another host has no effect on a host's kernel, because
    /// the kernel is hung or slow.
    hangs: Vec<SimTime>,
    /// Grace periods for each pair of hosts, indexed with the lower host number first.
    pairs: Vec<Pair>,
    /// Grace periods for each host with respect to each other host.
    views: Vec<Pair>,
    apart: PartitionThresholds,
}

impl Pair {
    fn ends(&mut self, until: SimTime) {
        *self = Pair {
            after: GraceReason::Nothing,
            until,
        };
    }

    fn ends_after(&mut self, after: impl Fn(GraceReason) -> bool, until: SimTime) {
        if after(self.after) {
            self.ends(until);
        }
    }

    /// Records that one of the two hosts has received an update from the other. `apart` specifies
    /// whether the pair was partitioned until now.
    fn record_update(
        &mut self,
        receiver: usize,
        apart: bool,
        now: SimTime,
        more: SimTime,
        takes: SimTime,
    ) {
        let mut first = match self.after {
            GraceReason::First(first) => first,
            GraceReason::Nothing | GraceReason::Stopped if !apart => return,
            _ => [None; 2],
        };
        if now >= *first[receiver].get_or_insert(now) + more {
            self.ends(now + takes);
        } else {
            self.after = GraceReason::First(first);
        }
    }

    fn record_stop(&mut self, apart: bool, now: SimTime) {
        match self.after {
            GraceReason::Nothing | GraceReason::First(_) if apart => {
                self.after = GraceReason::NoUpdate
            }
            GraceReason::Nothing if now <= self.until => self.after = GraceReason::Stopped,
            _ => {}
        }
    }

    fn is_tolerated(&self, then: SimTime) -> bool {
        self.after != GraceReason::Nothing || then <= self.until
    }
}

impl Knowledge {
    /// Creates the initial state, in which no host has received any updates.
    pub fn new(hosts: usize, apart: PartitionThresholds) -> Self {
        Knowledge {
            hosts,
            known: vec![(0, 0); hosts * hosts],
            heard: vec![0; hosts * hosts],
            runs: vec![None; hosts],
            ran: vec![0; hosts],
            stopped: vec![0; hosts],
            versions: vec![0; hosts],
            hangs: vec![0; hosts * hosts],
            pairs: vec![Pair::default(); hosts * hosts],
            views: vec![Pair::default(); hosts * hosts],
            apart,
        }
    }

    fn of(&self, a: usize, b: usize) -> usize {
        a * self.hosts + b
    }

    /// Modifies the grace periods of two hosts, both for the pair and for each direction.
    fn each(&mut self, a: usize, b: usize, does: impl Fn(&mut Pair)) {
        let (ab, ba) = (self.of(a, b), self.of(b, a));
        does(&mut self.pairs[ab.min(ba)]);
        does(&mut self.views[ab]);
        does(&mut self.views[ba]);
    }

    /// Returns the time of the newest report from `of` that has reached `host`.
    pub fn last_report_time(&self, host: usize, of: usize) -> SimTime {
        self.known[self.of(host, of)].1
    }

    /// Records that an agent has read an update about `of`. Its kernel reacts within `takes`.
    pub fn record_update(
        &mut self,
        to: usize,
        of: usize,
        news: PeerUpdate,
        now: SimTime,
        takes: SimTime,
    ) {
        let i = self.of(to, of);
        let known = self.known[i];
        if to == of || news <= known {
            return;
        }
        self.known[i] = (news.0, news.1.max(known.1));
        if now.saturating_sub(news.1) >= self.apart.expiry {
            return;
        }
        // An older version yields once it receives reports that the newer one is serving, and those
        // may be delayed as much as this one.
        let late = if self.versions[to] == self.versions[of] {
            0
        } else {
            now - news.1
        };
        let takes = takes + late * 2;
        let (back, apart) = (self.of(of, to), self.are_partitioned(to, of, now));
        for pair in [&mut self.pairs[i.min(back)], &mut self.views[i]] {
            pair.record_update(usize::from(to < of), apart, now, self.apart.more, takes);
        }
        if apart {
            self.views[back].after = GraceReason::NoUpdate;
        }
        if self.silence(to, of, now) >= self.apart.ack_timeout {
            // The host's lease excludes the silent host, and is revoked as soon as the kernel can
            // do so.
            self.hangs[i] = now + takes;
        }
        self.heard[i] = self.running_time(to, now).saturating_sub(late);
    }

    /// Returns the total running time of a host's agents so far.
    fn running_time(&self, host: usize, now: SimTime) -> SimTime {
        self.ran[host] + self.runs[host].map_or(0, |since| now.saturating_sub(since))
    }

    /// Returns how long a host's agents have been running without an update about another host.
    fn silence(&self, host: usize, of: usize, now: SimTime) -> SimTime {
        self.running_time(host, now)
            .saturating_sub(self.heard[self.of(host, of)])
    }

    /// Records the start of an agent, which does not yet know the other hosts' incarnations.
    pub fn record_start(&mut self, host: usize, version: u8, now: SimTime, takes: SimTime) {
        let readable = std::mem::replace(&mut self.versions[host], version) == version;
        self.record_resume(host, now, takes);
        // The previous agent's lease, which may exclude silent hosts, remains valid until the
        // kernel has been cleared.
        self.record_kernel_hang(host, now, takes);
        let row = host * self.hosts;
        self.known[row..row + self.hosts]
            .iter_mut()
            .for_each(|news| news.0 = 0);
        let has_run = self.running_time(host, now);
        self.heard[row..row + self.hosts].fill(has_run);
        for other in 0..self.hosts {
            // The kernel also discards the previous slice states.
            let waits = |after| matches!(after, GraceReason::NoUpdate | GraceReason::First(_));
            self.each(host, other, |p| p.ends_after(waits, now + takes));
            if !readable {
                // Until now, neither host could parse the other's reports about its open
                // connections.
                for of in [self.of(other, host), self.of(host, other)] {
                    self.views[of].after = GraceReason::NoUpdate;
                }
            }
        }
    }

    /// Records that an agent is running again. Its kernel reacts within `takes`.
    pub fn record_resume(&mut self, host: usize, now: SimTime, takes: SimTime) {
        if self.runs[host].is_none() {
            self.ran[host] += (now - self.stopped[host]).min(self.apart.unnoticed);
            self.runs[host] = Some(now);
        }
        for other in 0..self.hosts {
            self.each(host, other, |p| {
                p.ends_after(|after| after == GraceReason::Stopped, now + takes)
            });
        }
    }

    /// Records that an agent has stopped running.
    pub fn record_stop(&mut self, host: usize, now: SimTime) {
        for other in 0..self.hosts {
            let apart = self.are_silent(host, other, now, self.apart.ack_timeout);
            self.each(host, other, |p| p.record_stop(apart, now));
        }
        self.ran[host] = self.running_time(host, now);
        if self.runs[host].take().is_some() {
            self.stopped[host] = now;
        }
    }

    /// Records that a kernel needs `takes` from now to catch up with its agent.
    pub fn record_kernel_delay(&mut self, host: usize, now: SimTime, takes: SimTime) {
        for other in 0..self.hosts {
            self.each(host, other, |p| {
                if now <= p.until {
                    p.until = p.until.max(now + takes);
                }
            });
            let i = self.of(host, other);
            if now <= self.hangs[i] {
                self.hangs[i] = self.hangs[i].max(now + takes);
            }
        }
    }

    /// Records that a kernel is hung and needs `takes` from now to catch up with its agent. If the
    /// agent had already timed out waiting for updates, its lease excludes the silent hosts. It
    /// cannot revoke that lease now, just as if it had stopped.
    pub fn record_kernel_hang(&mut self, host: usize, now: SimTime, takes: SimTime) {
        for other in 0..self.hosts {
            if self.silence(host, other, now) >= self.apart.ack_timeout {
                let i = self.of(host, other);
                self.hangs[i] = now + takes;
            }
        }
        self.record_kernel_delay(host, now, takes);
    }

    /// Returns whether two hosts are currently partitioned.
    pub fn are_partitioned(&self, a: usize, b: usize, now: SimTime) -> bool {
        self.are_silent(a, b, now, self.apart.expiry)
    }

    /// Returns whether one host has had no update for [`PartitionThresholds::ack_timeout`] and the
    /// other none for `mute`.
    fn are_silent(&self, a: usize, b: usize, now: SimTime, mute: SimTime) -> bool {
        if self.runs[a].or(self.runs[b]).is_none() {
            return false;
        }
        let waits = |host, of| {
            let hangs = now <= self.hangs[self.of(host, of)];
            self.silence(host, of, now)
                .max(if hangs { self.apart.ack_timeout } else { 0 })
        };
        let (of_b, of_a) = (waits(a, b), waits(b, a));
        let cannot_agree = self.versions[a] != self.versions[b];
        a != b
            && (of_a.min(of_b) >= self.apart.ack_timeout || cannot_agree)
            && of_a.max(of_b) >= mute
    }

    /// Returns whether a conflict between two hosts at time `then` is tolerated because of a
    /// partition. `then` must lie between the last time they were partitioned and now.
    pub fn is_tolerated(&self, a: usize, b: usize, then: SimTime) -> bool {
        let (ab, ba) = (self.of(a, b), self.of(b, a));
        self.pairs[ab.min(ba)].is_tolerated(then) || self.are_partitioned(a, b, then)
    }

    /// Returns whether a host was unable to know another host's open connections at time `then`.
    /// This is the case if they are partitioned, if it has had no update since a partition, or if
    /// the other host uses a protocol version that it cannot parse.
    pub fn could_not_know(&self, host: usize, of: usize, then: SimTime) -> bool {
        self.versions[host] != self.versions[of]
            || self.views[self.of(host, of)].is_tolerated(then)
            || self.are_partitioned(host, of, then)
    }
}

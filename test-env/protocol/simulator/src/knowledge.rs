//! Tracks what each host has learned about the others, directly or indirectly, and which pairs of
//! hosts are partitioned.

use crate::clock::SimTime;
use crate::config::{Config, on_fastest_clock, on_slowest_clock};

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
    pub confirmation: SimTime,
    /// Portion of a pause that the paused agent does not notice.
    pub unnoticed: SimTime,
}

impl PartitionThresholds {
    /// Computes the thresholds in real time, allowing for clock drift. One host must have had no
    /// update about the other for half a lease, which is how long it waits for acknowledgements.
    /// The other must have had none for the expiry period, after which it considers its peer down.
    pub fn of(config: &Config) -> Self {
        let timing = config.timing;
        PartitionThresholds {
            ack_timeout: on_fastest_clock(timing.silence_timeout()),
            expiry: on_fastest_clock(timing.expiry()),
            // This one ends an excuse, so it must have passed on every host's clock.
            confirmation: on_slowest_clock(timing.heartbeat / 2),
            unnoticed: on_fastest_clock(timing.heartbeat),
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
struct GracePeriod {
    reason: GraceReason,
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
/// [`PartitionThresholds::confirmation`], and that host's kernel then needs some time to react.
/// Until then, two owners are tolerated. A host cannot know the other's open connections until it
/// has itself been receiving updates for that long. Reports from a joining host that has had no
/// update about their receiver for [`PartitionThresholds::expiry`] do not count, because that host
/// may start serving at any time without warning.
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
    running_since: Vec<Option<SimTime>>,
    /// Previously accumulated running time of each host's agents.
    earlier_running_time: Vec<SimTime>,
    /// Time at which each host's agent last stopped.
    stopped: Vec<SimTime>,
    /// Protocol version of each host's agent.
    versions: Vec<u8>,
    /// Time until which a fresh update about another host has no effect on a host's kernel, because
    /// the kernel is hung or slow.
    hung_until: Vec<SimTime>,
    /// Grace periods for each pair of hosts, indexed with the lower host number first.
    pairs: Vec<GracePeriod>,
    /// Grace periods for each host with respect to each other host.
    directions: Vec<GracePeriod>,
    thresholds: PartitionThresholds,
}

impl GracePeriod {
    fn end_at(&mut self, until: SimTime) {
        *self = GracePeriod {
            reason: GraceReason::Nothing,
            until,
        };
    }

    fn end_if(&mut self, applies: impl Fn(GraceReason) -> bool, until: SimTime) {
        if applies(self.reason) {
            self.end_at(until);
        }
    }

    /// Records that one of the two hosts has received an update from the other. `is_partitioned`
    /// specifies whether the pair was partitioned until now.
    fn record_update(
        &mut self,
        receiver: usize,
        is_partitioned: bool,
        now: SimTime,
        confirmation: SimTime,
        kernel_latency: SimTime,
    ) {
        let mut first = match self.reason {
            GraceReason::First(first) => first,
            GraceReason::Nothing | GraceReason::Stopped if !is_partitioned => return,
            _ => [None; 2],
        };

        if now >= *first[receiver].get_or_insert(now) + confirmation {
            self.end_at(now + kernel_latency);
        } else {
            self.reason = GraceReason::First(first);
        }
    }

    fn record_stop(&mut self, is_partitioned: bool, now: SimTime) {
        match self.reason {
            GraceReason::Nothing | GraceReason::First(_) if is_partitioned => {
                self.reason = GraceReason::NoUpdate
            }
            GraceReason::Nothing if now <= self.until => self.reason = GraceReason::Stopped,
            _ => {}
        }
    }

    fn is_tolerated(&self, then: SimTime) -> bool {
        self.reason != GraceReason::Nothing || then <= self.until
    }
}

impl Knowledge {
    /// Creates the initial state, in which no host has received any updates.
    pub fn new(hosts: usize, thresholds: PartitionThresholds) -> Self {
        Knowledge {
            hosts,
            known: vec![(0, 0); hosts * hosts],
            heard: vec![0; hosts * hosts],
            running_since: vec![None; hosts],
            earlier_running_time: vec![0; hosts],
            stopped: vec![0; hosts],
            versions: vec![0; hosts],
            hung_until: vec![0; hosts * hosts],
            pairs: vec![GracePeriod::default(); hosts * hosts],
            directions: vec![GracePeriod::default(); hosts * hosts],
            thresholds,
        }
    }

    fn cell(&self, a: usize, b: usize) -> usize {
        a * self.hosts + b
    }

    /// Modifies the grace periods of two hosts, both for the pair and for each direction.
    fn update_grace(&mut self, a: usize, b: usize, update: impl Fn(&mut GracePeriod)) {
        let ab = self.cell(a, b);
        let ba = self.cell(b, a);
        update(&mut self.pairs[ab.min(ba)]);
        update(&mut self.directions[ab]);
        update(&mut self.directions[ba]);
    }

    /// Returns the time of the newest report from `of` that has reached `host`.
    pub fn last_report_time(&self, host: usize, of: usize) -> SimTime {
        self.known[self.cell(host, of)].1
    }

    /// Records that an agent has read an update about `of`. Its kernel reacts within
    /// `kernel_latency`.
    pub fn record_update(
        &mut self,
        to: usize,
        of: usize,
        update: PeerUpdate,
        now: SimTime,
        kernel_latency: SimTime,
    ) {
        let cell = self.cell(to, of);
        let known = self.known[cell];
        if to == of || update <= known {
            return;
        }

        self.known[cell] = (update.0, update.1.max(known.1));
        if now.saturating_sub(update.1) >= self.thresholds.expiry {
            return;
        }

        // An older version yields once it receives reports that the newer one is serving, and those
        // may be delayed as much as this one.
        let late = if self.versions[to] == self.versions[of] {
            0
        } else {
            now - update.1
        };
        let kernel_latency = kernel_latency + late * 2;

        let back = self.cell(of, to);
        let is_partitioned = self.are_partitioned(to, of, now);
        for pair in [&mut self.pairs[cell.min(back)], &mut self.directions[cell]] {
            pair.record_update(
                usize::from(to < of),
                is_partitioned,
                now,
                self.thresholds.confirmation,
                kernel_latency,
            );
        }
        if is_partitioned {
            self.directions[back].reason = GraceReason::NoUpdate;
        }

        if self.silence(to, of, now) >= self.thresholds.ack_timeout {
            // The host's lease excludes the silent host, and is revoked as soon as the kernel can
            // do so.
            self.hung_until[cell] = now + kernel_latency;
        }
        self.heard[cell] = self.running_time(to, now).saturating_sub(late);
    }

    /// Returns the total running time of a host's agents so far.
    fn running_time(&self, host: usize, now: SimTime) -> SimTime {
        self.earlier_running_time[host]
            + self.running_since[host].map_or(0, |since| now.saturating_sub(since))
    }

    /// Returns how long a host's agents have been running without an update about another host.
    fn silence(&self, host: usize, of: usize, now: SimTime) -> SimTime {
        self.running_time(host, now)
            .saturating_sub(self.heard[self.cell(host, of)])
    }

    /// Records the start of an agent, which does not yet know the other hosts' incarnations.
    pub fn record_start(
        &mut self,
        host: usize,
        version: u8,
        now: SimTime,
        kernel_latency: SimTime,
    ) {
        let is_same_version = std::mem::replace(&mut self.versions[host], version) == version;
        self.record_resume(host, now, kernel_latency);

        // The previous agent's lease, which may exclude silent hosts, remains valid until the
        // kernel has been cleared.
        self.record_kernel_hang(host, now, kernel_latency);

        let row = host * self.hosts;
        self.known[row..row + self.hosts]
            .iter_mut()
            .for_each(|update| update.0 = 0);
        let has_run = self.running_time(host, now);
        self.heard[row..row + self.hosts].fill(has_run);

        for other in 0..self.hosts {
            // The kernel also discards the previous slice states.
            let waits = |reason| matches!(reason, GraceReason::NoUpdate | GraceReason::First(_));
            self.update_grace(host, other, |grace| {
                grace.end_if(waits, now + kernel_latency)
            });

            if !is_same_version {
                // Until now, neither host could parse the other's reports about its open
                // connections.
                for of in [self.cell(other, host), self.cell(host, other)] {
                    self.directions[of].reason = GraceReason::NoUpdate;
                }
            }
        }
    }

    /// Records that an agent is running again. Its kernel reacts within `kernel_latency`.
    pub fn record_resume(&mut self, host: usize, now: SimTime, kernel_latency: SimTime) {
        if self.running_since[host].is_none() {
            self.earlier_running_time[host] +=
                (now - self.stopped[host]).min(self.thresholds.unnoticed);
            self.running_since[host] = Some(now);
        }

        for other in 0..self.hosts {
            self.update_grace(host, other, |grace| {
                grace.end_if(
                    |reason| reason == GraceReason::Stopped,
                    now + kernel_latency,
                )
            });
        }
    }

    /// Records that an agent has stopped running.
    pub fn record_stop(&mut self, host: usize, now: SimTime) {
        for other in 0..self.hosts {
            let is_partitioned = self.are_silent(host, other, now, self.thresholds.ack_timeout);
            self.update_grace(host, other, |grace| grace.record_stop(is_partitioned, now));
        }

        self.earlier_running_time[host] = self.running_time(host, now);
        if self.running_since[host].take().is_some() {
            self.stopped[host] = now;
        }
    }

    /// Records that a kernel needs `kernel_latency` from now to catch up with its agent.
    pub fn record_kernel_delay(&mut self, host: usize, now: SimTime, kernel_latency: SimTime) {
        for other in 0..self.hosts {
            self.update_grace(host, other, |grace| {
                if now <= grace.until {
                    grace.until = grace.until.max(now + kernel_latency);
                }
            });

            let cell = self.cell(host, other);
            if now <= self.hung_until[cell] {
                self.hung_until[cell] = self.hung_until[cell].max(now + kernel_latency);
            }
        }
    }

    /// Records that a kernel is hung and needs `kernel_latency` from now to catch up with its
    /// agent. If the agent had already timed out waiting for updates, its lease excludes the silent
    /// hosts. It cannot revoke that lease now, just as if it had stopped.
    pub fn record_kernel_hang(&mut self, host: usize, now: SimTime, kernel_latency: SimTime) {
        for other in 0..self.hosts {
            if self.silence(host, other, now) >= self.thresholds.ack_timeout {
                let cell = self.cell(host, other);
                self.hung_until[cell] = now + kernel_latency;
            }
        }
        self.record_kernel_delay(host, now, kernel_latency);
    }

    /// Returns whether two hosts are currently partitioned.
    pub fn are_partitioned(&self, a: usize, b: usize, now: SimTime) -> bool {
        self.are_silent(a, b, now, self.thresholds.expiry)
    }

    /// Returns whether one host has had no update for [`PartitionThresholds::ack_timeout`] and the
    /// other none for `longer_silence`.
    fn are_silent(&self, a: usize, b: usize, now: SimTime, longer_silence: SimTime) -> bool {
        if a == b || self.running_since[a].or(self.running_since[b]).is_none() {
            return false;
        }

        let silence_at_a = self.silence_at_kernel(a, b, now);
        let silence_at_b = self.silence_at_kernel(b, a, now);
        let both_timed_out = silence_at_a.min(silence_at_b) >= self.thresholds.ack_timeout;
        let cannot_agree = self.versions[a] != self.versions[b];

        (both_timed_out || cannot_agree) && silence_at_a.max(silence_at_b) >= longer_silence
    }

    /// Like [`Self::silence`], but a timeout lasts until the host's kernel has caught up.
    fn silence_at_kernel(&self, host: usize, of: usize, now: SimTime) -> SimTime {
        let silence = self.silence(host, of, now);
        if now <= self.hung_until[self.cell(host, of)] {
            silence.max(self.thresholds.ack_timeout)
        } else {
            silence
        }
    }

    /// Returns whether a conflict between two hosts at time `then` is tolerated because of a
    /// partition. `then` must lie between the last time they were partitioned and now.
    pub fn is_tolerated(&self, a: usize, b: usize, then: SimTime) -> bool {
        let ab = self.cell(a, b);
        let ba = self.cell(b, a);
        self.pairs[ab.min(ba)].is_tolerated(then) || self.are_partitioned(a, b, then)
    }

    /// Returns whether a host was unable to know another host's open connections at time `then`.
    /// This is the case if they are partitioned, if it has had no update since a partition, or if
    /// the other host uses a protocol version that it cannot parse.
    pub fn could_not_know(&self, host: usize, of: usize, then: SimTime) -> bool {
        self.versions[host] != self.versions[of]
            || self.directions[self.cell(host, of)].is_tolerated(then)
            || self.are_partitioned(host, of, then)
    }
}

//! Tracks what each host has learned about the others, directly or indirectly, and which pairs of hosts are
//! partitioned.

use crate::clock::At;
use crate::config::{Config, fastest};

/// An update about a host, consisting of its incarnation and the time of its report. The incarnation comes first in the
/// ordering, because a report is ignored once a later incarnation is known.
pub type News = (u64, At);

/// Thresholds that define a partition, in real time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Apart {
    /// Time for which one side must have received nothing.
    pub deaf: At,
    /// Time for which the other side must have received nothing.
    pub mute: At,
    /// Time after the first update within which further ones arrive, provided that the sender is up and reachable.
    pub more: At,
    /// Portion of a pause that the paused agent does not notice.
    pub unnoticed: At,
}

impl Apart {
    /// Computes the thresholds in real time, assuming the fastest clocks. One host must have had no update about the
    /// other for half a lease, which is how long it waits for acknowledgements. The other must have had none for the
    /// expiry period, after which it considers its peer down.
    pub fn of(config: &Config) -> Self {
        let t = config.timing;
        Apart {
            deaf: fastest(t.silence()),
            mute: fastest(t.expiry()),
            more: fastest(t.heartbeat / 2),
            unnoticed: fastest(t.heartbeat),
        }
    }
}

/// Reason to keep tolerating a conflict between two hosts although they are not currently partitioned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum After {
    /// There is no reason, apart from the remainder of an earlier grace period.
    #[default]
    Nothing,
    /// Neither host had received an update for [`Apart::deaf`] when one of them stopped, and none has arrived since.
    NoNews,
    /// The first update arrived at this time. It may also be the last one that was sent, so a host whose messages are
    /// delayed is not necessarily about to act.
    First(At),
    /// An update arrived, but its receiver stopped before it could take effect.
    Stopped,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pair {
    after: After,
    /// When the effects of the pair's last partition end.
    until: At,
}

/// Tracks which hosts are partitioned from each other.
///
/// Two hosts are *partitioned* while both agents are running, one has had no update about the other for
/// [`Apart::deaf`], and the other has had none for [`Apart::mute`]. It is enough for one agent to be running if the
/// other had already waited that long when it stopped or when its kernel hung, because that state persists for the rest
/// of its lease. Hosts with different versions are partitioned if one of them has received no report created within
/// that time, because only the older version yields. A report that is already older than that on arrival does not count
/// as an update.
///
/// The partition ends once either host has been receiving updates for [`Apart::more`], and that host's kernel then
/// needs some time to react. Until then, two owners are tolerated. A host cannot know the other's open connections
/// until it has itself been receiving updates for that long. Reports from a joining host that has had no update about
/// their receiver for [`Apart::mute`] do not count, because that host may start serving at any time without warning.
#[derive(Debug)]
pub struct Knowledge {
    hosts: usize,
    /// Matrix of the latest updates. The row is the host that has the update, and the column is the host that it is
    /// about.
    known: Vec<News>,
    /// Time of the last update, measured in the running time of the receiver's agents, because a paused or dead agent
    /// is not waiting.
    heard: Vec<At>,
    /// Time since which each host's agent has been running without interruption.
    runs: Vec<Option<At>>,
    /// Previously accumulated running time of each host's agents.
    ran: Vec<At>,
    /// Time at which each host's agent last stopped.
    stopped: Vec<At>,
    /// Protocol version of each host's agent.
    versions: Vec<u8>,
    /// Time until which a fresh update about another host has no effect on a host's kernel, because the kernel is hung
    /// or slow.
    hangs: Vec<At>,
    /// Grace periods for each pair of hosts, indexed with the lower host number first.
    pairs: Vec<Pair>,
    /// Grace periods for each host with respect to each other host.
    views: Vec<Pair>,
    apart: Apart,
}

impl Pair {
    fn ends(&mut self, until: At) {
        *self = Pair { after: After::Nothing, until };
    }

    fn ends_after(&mut self, after: impl Fn(After) -> bool, until: At) {
        if after(self.after) {
            self.ends(until);
        }
    }

    /// Records an update from a host. `apart` specifies whether the pair was partitioned until now.
    fn hears(&mut self, apart: bool, now: At, more: At, takes: At) {
        match self.after {
            After::First(at) if now >= at + more => self.ends(now + takes),
            After::NoNews => self.after = After::First(now),
            After::Nothing | After::Stopped if apart => self.after = After::First(now),
            After::First(_) | After::Nothing | After::Stopped => {}
        }
    }

    fn stops(&mut self, apart: bool, now: At) {
        match self.after {
            After::Nothing | After::First(_) if apart => self.after = After::NoNews,
            After::Nothing if now <= self.until => self.after = After::Stopped,
            _ => {}
        }
    }

    fn is_excused(&self, then: At) -> bool {
        self.after != After::Nothing || then <= self.until
    }
}

impl Knowledge {
    /// Creates the initial state, in which no host has received any updates.
    pub fn new(hosts: usize, apart: Apart) -> Self {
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
    pub fn known(&self, host: usize, of: usize) -> At {
        self.known[self.of(host, of)].1
    }

    /// Records that an agent has read an update about `of`. Its kernel reacts within `takes`.
    pub fn reached(&mut self, to: usize, of: usize, news: News, now: At, takes: At) {
        let i = self.of(to, of);
        let known = self.known[i];
        if to == of || news <= known {
            return;
        }
        self.known[i] = (news.0, news.1.max(known.1));
        if now.saturating_sub(news.1) >= self.apart.mute {
            return;
        }
        // An older version yields once it receives reports that the newer one is serving, and those may be delayed as
        // much as this one.
        let late = if self.versions[to] == self.versions[of] { 0 } else { now - news.1 };
        let takes = takes + late * 2;
        let (back, apart) = (self.of(of, to), self.are_apart(to, of, now));
        for pair in [&mut self.pairs[i.min(back)], &mut self.views[i]] {
            pair.hears(apart, now, self.apart.more, takes);
        }
        if apart {
            self.views[back].after = After::NoNews;
        }
        if self.silence(to, of, now) >= self.apart.deaf {
            // The host's lease excludes the silent host, and is revoked as soon as the kernel can do so.
            self.hangs[i] = now + takes;
        }
        self.heard[i] = self.has_run(to, now).saturating_sub(late);
    }

    /// Returns the total running time of a host's agents so far.
    fn has_run(&self, host: usize, now: At) -> At {
        self.ran[host] + self.runs[host].map_or(0, |since| now.saturating_sub(since))
    }

    /// Returns how long a host's agents have been running without an update about another host.
    fn silence(&self, host: usize, of: usize, now: At) -> At {
        self.has_run(host, now).saturating_sub(self.heard[self.of(host, of)])
    }

    /// Records the start of an agent, which does not yet know the other hosts' incarnations.
    pub fn starts(&mut self, host: usize, version: u8, now: At, takes: At) {
        let readable = std::mem::replace(&mut self.versions[host], version) == version;
        self.runs(host, now, takes);
        // The previous agent's lease, which may exclude silent hosts, remains valid until the kernel has been cleared.
        self.hangs(host, now, takes);
        let row = host * self.hosts;
        self.known[row..row + self.hosts].iter_mut().for_each(|news| news.0 = 0);
        let has_run = self.has_run(host, now);
        self.heard[row..row + self.hosts].fill(has_run);
        for other in 0..self.hosts {
            // The kernel also discards the previous slice states.
            let waits = |after| matches!(after, After::NoNews | After::First(_));
            self.each(host, other, |p| p.ends_after(waits, now + takes));
            if !readable {
                // Until now, neither host could parse the other's reports about its open connections.
                for of in [self.of(other, host), self.of(host, other)] {
                    self.views[of].after = After::NoNews;
                }
            }
        }
    }

    /// Records that an agent is running again. Its kernel reacts within `takes`.
    pub fn runs(&mut self, host: usize, now: At, takes: At) {
        if self.runs[host].is_none() {
            self.ran[host] += (now - self.stopped[host]).min(self.apart.unnoticed);
            self.runs[host] = Some(now);
        }
        for other in 0..self.hosts {
            self.each(host, other, |p| p.ends_after(|after| after == After::Stopped, now + takes));
        }
    }

    /// Records that an agent has stopped running.
    pub fn stops(&mut self, host: usize, now: At) {
        for other in 0..self.hosts {
            let apart = self.are_silent(host, other, now, self.apart.deaf);
            self.each(host, other, |p| p.stops(apart, now));
        }
        self.ran[host] = self.has_run(host, now);
        if self.runs[host].take().is_some() {
            self.stopped[host] = now;
        }
    }

    /// Records that a kernel needs `takes` from now to catch up with its agent.
    pub fn delayed(&mut self, host: usize, now: At, takes: At) {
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

    /// Records that a kernel is hung and needs `takes` from now to catch up with its agent. If the agent had already
    /// timed out waiting for updates, its lease excludes the silent hosts. It cannot revoke that lease now, just as if
    /// it had stopped.
    pub fn hangs(&mut self, host: usize, now: At, takes: At) {
        for other in 0..self.hosts {
            if self.silence(host, other, now) >= self.apart.deaf {
                let i = self.of(host, other);
                self.hangs[i] = now + takes;
            }
        }
        self.delayed(host, now, takes);
    }

    /// Returns whether two hosts are currently partitioned.
    pub fn are_apart(&self, a: usize, b: usize, now: At) -> bool {
        self.are_silent(a, b, now, self.apart.mute)
    }

    /// Returns whether one host has had no update for [`Apart::deaf`] and the other none for `mute`.
    fn are_silent(&self, a: usize, b: usize, now: At, mute: At) -> bool {
        if self.runs[a].or(self.runs[b]).is_none() {
            return false;
        }
        let waits = |host, of| {
            let hangs = now <= self.hangs[self.of(host, of)];
            self.silence(host, of, now).max(if hangs { self.apart.deaf } else { 0 })
        };
        let (of_b, of_a) = (waits(a, b), waits(b, a));
        let cannot_agree = self.versions[a] != self.versions[b];
        a != b && (of_a.min(of_b) >= self.apart.deaf || cannot_agree) && of_a.max(of_b) >= mute
    }

    /// Returns whether a conflict between two hosts at time `then` is tolerated because of a partition. `then` must lie
    /// between the last time they were partitioned and now.
    pub fn is_excused(&self, a: usize, b: usize, then: At) -> bool {
        let (ab, ba) = (self.of(a, b), self.of(b, a));
        self.pairs[ab.min(ba)].is_excused(then) || self.are_apart(a, b, then)
    }

    /// Returns whether a host was unable to know another host's open connections at time `then`. This is the case if
    /// they are partitioned, if it has had no update since a partition, or if the other host uses a protocol version
    /// that it cannot parse.
    pub fn could_not_know(&self, host: usize, of: usize, then: At) -> bool {
        self.versions[host] != self.versions[of]
            || self.views[self.of(host, of)].is_excused(then)
            || self.are_apart(host, of, then)
    }
}

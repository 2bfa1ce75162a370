//! Decides which runs of the other hosts become members in chitchat.
//!
//! chitchat treats every start of an agent as a new member, lists all members in every digest, and
//! panics when a digest fills a datagram. It learns members only from digests, so filtering those
//! bounds its state, whatever the peers have done or remember.
//!
//! A member takes 41 bytes (53 with IPv6) plus its host name. Expiry alone would not bound the
//! digest: a fast crash loop outruns any grace period, and hosts that restart in turn keep learning
//! dead members from each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use chitchat::ChitchatId;
use onemac_core::time::Time;

use super::digest::Entry;

/// Maximum number of members that a later run has replaced, and that have not expired yet. With 256
/// hosts and the longest names, a digest then has 45 kB.
const MAX_REPLACED: usize = 128;

/// The current run of each other host, by gossip address.
pub struct Runs {
    /// Minimum time between two new members for one host.
    admission_interval: Duration,
    current: BTreeMap<SocketAddr, Run>,
}

struct Run {
    member: ChitchatId,
    admitted_at: Time,
    /// The highest generation that any run of this host has had.
    highest_generation: u64,
    /// The value of `given_up`, which outlasts the member.
    given_up: Option<String>,
}

/// The circumstances in which a digest arrives.
pub struct Arrival {
    pub now: Time,
    pub sender: SocketAddr,
    /// This host's current run.
    pub me: ChitchatId,
    /// The gossip addresses of the other configured hosts.
    pub peers: BTreeSet<SocketAddr>,
    /// The members that chitchat has, apart from this host.
    pub members: BTreeSet<ChitchatId>,
}

impl Runs {
    pub fn new(admission_interval: Duration) -> Self {
        Runs {
            admission_interval,
            current: BTreeMap::new(),
        }
    }

    /// Admits new runs from a peer's digest, and returns the digest that chitchat may see.
    pub fn filter(&mut self, arrival: &Arrival, mut digest: Vec<Entry>) -> Vec<Entry> {
        self.current
            .retain(|address, _| arrival.peers.contains(address));

        for member in newest_runs(&digest) {
            if self.is_successor(arrival, member) && self.has_room_for(arrival, member) {
                self.admit(arrival.now, member);
            }
        }

        // Without the peer's entry for this host, chitchat would send all our keys again.
        digest.retain(|entry| self.is_current(&entry.member) || entry.member == arrival.me);
        // chitchat would send a replaced run's keys to every peer that does not list it.
        let replaced = self.replaced(arrival).cloned();
        digest.extend(replaced.map(Entry::without_interest));
        digest
    }

    /// Records the value of `given_up` that a member has published.
    pub fn record_given_up(&mut self, member: &ChitchatId, value: &str) {
        if let Some(run) = self.current.get_mut(&member.gossip_advertise_addr)
            && run.member == *member
        {
            run.given_up = Some(value.to_owned());
        }
    }

    /// Returns the value of `given_up` of a host's latest run, even if that has ended.
    pub fn given_up_by(&self, host: &str) -> Option<&str> {
        let runs = self.current.values();
        let of_host = runs.filter(|run| *run.member.node_id == *host);
        let latest = of_host.max_by_key(|run| run.admitted_at)?;
        latest.given_up.as_deref()
    }

    /// Returns whether `member` is a configured host's next run.
    fn is_successor(&self, arrival: &Arrival, member: &ChitchatId) -> bool {
        let address = member.gossip_advertise_addr;
        let Some(run) = self.current.get(&address) else {
            return arrival.peers.contains(&address);
        };

        if member.generation_id > run.highest_generation {
            return true;
        }

        // A host whose clock was set back has a lower generation, and only it can tell us so.
        address == arrival.sender && *member != run.member
    }

    /// Returns whether the run that `member` would replace may stay in chitchat until it expires.
    fn has_room_for(&self, arrival: &Arrival, member: &ChitchatId) -> bool {
        match self.current.get(&member.gossip_advertise_addr) {
            Some(run) if arrival.members.contains(&run.member) => {
                arrival.now.since(run.admitted_at) >= self.admission_interval
                    && self.replaced(arrival).count() < MAX_REPLACED
            }
            _ => true,
        }
    }

    fn admit(&mut self, now: Time, member: &ChitchatId) {
        let address = member.gossip_advertise_addr;
        let previous = self.current.get(&address);
        let highest_before = previous.map_or(0, |run| run.highest_generation);

        let run = Run {
            member: member.clone(),
            admitted_at: now,
            highest_generation: highest_before.max(member.generation_id),
            given_up: None,
        };
        self.current.insert(address, run);
    }

    fn is_current(&self, member: &ChitchatId) -> bool {
        let run = self.current.get(&member.gossip_advertise_addr);
        run.is_some_and(|run| run.member == *member)
    }

    fn replaced<'a>(&'a self, arrival: &'a Arrival) -> impl Iterator<Item = &'a ChitchatId> {
        let members = arrival.members.iter();
        members.filter(|member| !self.is_current(member))
    }
}

/// Returns the member with the highest generation at each address.
fn newest_runs(digest: &[Entry]) -> impl Iterator<Item = &ChitchatId> {
    let mut newest = BTreeMap::new();
    for Entry { member, .. } in digest {
        let known = newest.entry(member.gossip_advertise_addr).or_insert(member);
        if member.generation_id > known.generation_id {
            *known = member;
        }
    }
    newest.into_values()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::anti_entropy::INTERVAL;

    fn address(host: u16) -> SocketAddr {
        SocketAddr::new([192, 0, 2, 1].into(), host)
    }

    fn run(host: u16, generation: u64) -> ChitchatId {
        ChitchatId::new(format!("h{host}"), generation, address(host))
    }

    /// Host 0, whose members never expire.
    struct Observer {
        runs: Runs,
        arrival: Arrival,
    }

    impl Observer {
        fn with_peers(count: u16) -> Self {
            Observer {
                runs: Runs::new(INTERVAL),
                arrival: Arrival {
                    now: Time::default(),
                    sender: address(1),
                    me: run(0, 1000),
                    peers: (1..=count).map(address).collect(),
                    members: BTreeSet::new(),
                },
            }
        }

        fn receive(&mut self, delay: Duration, sender: u16, members: Vec<ChitchatId>) {
            self.arrival.now = self.arrival.now + delay;
            self.arrival.sender = address(sender);

            let digest = members.into_iter().map(Entry::without_interest).collect();
            for entry in self.runs.filter(&self.arrival, digest) {
                self.arrival.members.insert(entry.member);
            }
        }
    }

    #[test]
    fn only_the_newest_run_of_each_peer_is_admitted() {
        let mut observer = Observer::with_peers(2);
        let history = (0..4).flat_map(|host| (0..300).map(move |start| run(host, start)));
        observer.receive(INTERVAL, 1, history.collect());

        assert_eq!(observer.arrival.members, [run(1, 299), run(2, 299)].into());
    }

    #[test]
    fn crash_loop_adds_one_member_per_round() {
        let mut observer = Observer::with_peers(1);
        for start in 0..1000 {
            observer.receive(INTERVAL / 100, 1, vec![run(1, start)]);
        }
        assert_eq!(observer.arrival.members.len(), 10);

        observer.receive(INTERVAL, 1, vec![run(1, 999)]);
        assert!(observer.runs.is_current(&run(1, 999)));
    }

    #[test]
    fn members_are_bounded_when_all_hosts_crash() {
        let mut observer = Observer::with_peers(255);
        for start in 0..10 {
            let all = (1..=255).map(|host| run(host, start));
            observer.receive(INTERVAL, 1, all.collect());
        }
        assert_eq!(observer.arrival.members.len(), 255 + MAX_REPLACED);

        // A host whose member has expired needs no room.
        observer.arrival.members.remove(&run(255, 0));
        observer.receive(INTERVAL, 255, vec![run(255, 10)]);
        assert!(observer.runs.is_current(&run(255, 10)));
    }

    #[test]
    fn only_a_host_itself_can_lower_its_generation() {
        let mut observer = Observer::with_peers(2);
        observer.receive(INTERVAL, 2, vec![run(1, 50)]);
        observer.receive(INTERVAL, 2, vec![run(1, 40)]);
        assert!(observer.runs.is_current(&run(1, 50)));

        observer.receive(INTERVAL, 1, vec![run(1, 7)]);
        observer.receive(INTERVAL, 2, vec![run(1, 50)]);
        observer.receive(INTERVAL, 1, vec![run(1, 7)]);
        assert!(observer.runs.is_current(&run(1, 7)));
    }

    #[test]
    fn counts_of_a_replaced_run_are_dropped() {
        let mut observer = Observer::with_peers(1);
        observer.receive(INTERVAL, 1, vec![run(1, 1)]);
        observer.runs.record_given_up(&run(1, 1), "counts");
        assert_eq!(observer.runs.given_up_by("h1"), Some("counts"));

        observer.receive(INTERVAL, 1, vec![run(1, 2)]);
        observer.runs.record_given_up(&run(1, 1), "late counts");
        assert_eq!(observer.runs.given_up_by("h1"), None);
    }
}

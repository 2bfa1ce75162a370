//! The network on which the tests run their hosts.

use super::*;

/// A simulated network of hosts, with their messages and the links between them.
pub(super) struct Net {
    pub now: u64,
    pub hosts: Vec<Exchange>,
    pub reports: Vec<Report>,
    /// For each host, the last report that its core received from each peer, and when.
    pub heard: Vec<BTreeMap<String, (ReceivedReport, u64)>>,
    /// Failed one-way links as (from, to) pairs, kept separately for frames and datagrams.
    pub frames_cut: Vec<(usize, usize)>,
    pub datagrams_cut: Vec<(usize, usize)>,
    /// A host with a small MTU, and the size in bytes of the largest message that reaches it.
    pub narrow: Option<(usize, usize)>,
    /// The messages of the last round as (sender, receiver, bytes). A receiver of `None` means
    /// broadcast.
    pub last: Vec<(usize, Option<usize>, Vec<u8>)>,
}

impl Net {
    pub fn new(count: usize) -> Self {
        let mut net = Net {
            now: 0,
            hosts: Vec::new(),
            reports: Vec::new(),
            heard: vec![BTreeMap::new(); count],
            frames_cut: Vec::new(),
            datagrams_cut: Vec::new(),
            narrow: None,
            last: Vec::new(),
        };
        for n in 0..count {
            net.hosts.push(net.start(n, n as u8, count));
            let stamp = Stamp {
                incarnation: 1000,
                seq: 0,
            };
            net.reports.push(Report::minimal(
                name(n),
                stamp,
                ConfigId([0; 16]),
                HostState::Serving,
            ));
        }
        net
    }

    pub fn start(&self, n: usize, run: u8, count: usize) -> Exchange {
        let mut exchange = Exchange::new(&name(n), [run; 8], TIMING, at(self.now));
        exchange.set_hosts((0..count).map(name), TIMING);
        exchange.set_dedicated_network(false);
        exchange
    }

    pub fn deliver(&mut self, from: usize, to: usize, by_frame: bool, message: &[u8]) {
        let cut = if by_frame {
            &self.frames_cut
        } else {
            &self.datagrams_cut
        };
        let is_lost = self
            .narrow
            .is_some_and(|(host, most)| host == to && message.len() > most);
        if from == to || is_lost || cut.contains(&(from, to)) {
            return;
        }
        let sender = name(from);
        let via = if by_frame {
            Via::Frame
        } else {
            Via::Datagram(&sender)
        };
        let Some(received) = self.hosts[to].receive(at(self.now), via, message) else {
            return;
        };
        if let Some(Message::Report(heard)) = received.message {
            // Acknowledge the report, as the core would.
            self.reports[to]
                .heard
                .insert(heard.report.host.clone(), heard.stamp);
            self.heard[to].insert(heard.report.host.clone(), (heard, self.now));
        }
        for Unicast { to: next, messages } in received.unicasts {
            let next: usize = next[1..].parse().unwrap();
            for message in messages {
                self.last.push((to, Some(next), message.clone()));
                self.deliver(to, next, false, &message);
            }
        }
    }

    /// Sends the next heartbeat of each host.
    pub fn heartbeat(&mut self) {
        self.now += INTERVAL_MS;
        self.last.clear();
        for n in 0..self.hosts.len() {
            self.heartbeat_of(n, &Recipients::All);
        }
    }

    pub fn heartbeat_of(&mut self, n: usize, to: &Recipients) {
        self.reports[n].stamp.seq += 1;
        let report = self.reports[n].clone();
        let outgoing = self.hosts[n]
            .send(at(self.now), (&report, &details()), to)
            .unwrap();
        for message in outgoing.messages {
            assert!(message.len() <= MAX_PAYLOAD_LEN, "{}", message.len());
            if outgoing.broadcast {
                self.last.push((n, None, message.clone()));
                (0..self.hosts.len()).for_each(|to| self.deliver(n, to, true, &message));
            }
            for to in &outgoing.unicast_to {
                let to = to[1..].parse().unwrap();
                self.last.push((n, Some(to), message.clone()));
                self.deliver(n, to, false, &message);
            }
        }
    }

    pub fn heartbeats(&mut self, count: usize) {
        (0..count).for_each(|_| self.heartbeat());
    }

    /// Returns the age in milliseconds of the last report that host `at` received from host `of`.
    pub fn silence(&self, at: usize, of: usize) -> u64 {
        self.now - self.heard[at].get(&name(of)).map_or(0, |(_, when)| *when)
    }

    /// Restarts a host with a new run ID.
    pub fn restart(&mut self, n: usize, incarnation: u64) {
        self.hosts[n] = self.start(n, 100, self.hosts.len());
        self.reports[n].stamp = Stamp {
            incarnation,
            seq: 0,
        };
        self.reports[n].heard.clear();
        self.heard[n].clear();
    }

    pub fn cut(&mut self, a: usize, b: usize) {
        for link in [(a, b), (b, a)] {
            self.frames_cut.push(link);
            self.datagrams_cut.push(link);
        }
    }

    pub fn ensure_all_heard(&self, within_ms: u64) {
        for at in 0..self.hosts.len() {
            for of in (0..self.hosts.len()).filter(|&of| of != at) {
                assert!(
                    self.silence(at, of) <= within_ms,
                    "{at} has not heard {of} for {} ms",
                    self.silence(at, of)
                );
            }
        }
    }
}

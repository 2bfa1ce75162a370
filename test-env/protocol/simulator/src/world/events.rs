//! The events of a simulation, and the queue that orders them by time.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::lists::ScanResult;
use crate::clock::SimTime;
use crate::fault::Incarnation;
use crate::network::Datagram;

/// An event that affects one host or all hosts.
#[derive(Debug)]
pub(super) enum Event {
    /// The planned fault with this index starts.
    Fault(usize),
    /// The planned fault with this index ends.
    EndFault(usize),
    /// An agent starts.
    Start {
        host: usize,
        incarnation: Incarnation,
    },
    /// An agent with a pending restart checks whether it can restart now.
    Restart { host: usize, agent: u64 },
    /// A client frame reaches all hosts.
    Client,
    /// The switch, the router and a foreign cluster send the frames that are due.
    Network,
    /// A reply to a probe arrives, from the router or the usual client, or else from the other
    /// client.
    Reply {
        host: usize,
        agent: u64,
        from: IpAddr,
    },
    /// A host's ARP frame for a VIP reaches the router.
    Arp { host: usize, vip: IpAddr },
    /// An agent's timer fires.
    Wake { host: usize, agent: u64 },
    /// An agent resumes after a pause.
    Resume { host: usize },
    /// An agent retries writing its checkpoint.
    RetryCheckpoint { host: usize, agent: u64 },
    /// A datagram arrives.
    Arrive { to: usize, datagram: Datagram },
    /// An agent reads its socket.
    Read { host: usize },
    /// An agent has finished a conntrack scan for a request.
    ScanFinished {
        host: usize,
        agent: u64,
        scan: ScanResult,
    },
    /// A kernel has applied the first request in its queue.
    Kernel { host: usize, turn: u64 },
    /// The periodic invariant checks run.
    Check,
}

/// Events that are due at the same time keep the order in which they were scheduled.
#[derive(Default)]
pub(super) struct EventQueue {
    events: BTreeMap<(SimTime, u64), Event>,
    scheduled_count: u64,
}

impl EventQueue {
    pub(super) fn push(&mut self, at: SimTime, event: Event) {
        self.scheduled_count += 1;
        self.events.insert((at, self.scheduled_count), event);
    }

    /// Removes the next event, unless it is due after `end`.
    pub(super) fn pop_until(&mut self, end: SimTime) -> Option<(SimTime, Event)> {
        let next = self.events.first_entry()?;
        let (at, _) = *next.key();
        (at <= end).then(|| (at, next.remove()))
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(SimTime, &Event) -> bool) {
        self.events.retain(|(at, _), event| keeps(*at, event));
    }
}

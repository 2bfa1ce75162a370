//! Observes for a moment what a server does for its clients. These calls block.

use std::collections::BTreeSet;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_config::Protocol;
use onemac_core::attempt::{Activity, SEVERAL};
use onemac_linux::sock_diag::SocketInfo;

use super::replies::ReplyTap;
use crate::sockets::{ServicePorts, has_long_queue, protocol_of};

/// Bounds the time that listing the connections takes on a host that is already overloaded.
const MAX_LISTED_CONNECTIONS: usize = 20_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observation {
    replies: u8,
    connections: Option<u8>,
    /// The protocol of the long queue that the server is working through.
    backlog: Option<Protocol>,
}

impl Observation {
    /// Returns the activity that may explain why a check was slow over this protocol.
    pub(super) fn explaining(self, protocol: Protocol) -> Activity {
        match protocol {
            Protocol::Tcp => Activity {
                replies: self.replies,
                connections: self.connections,
                has_backlog: self.backlog.is_some(),
            },
            // Connections also pile up at a resolver that has lost its upstream.
            Protocol::Udp => Activity {
                replies: self.replies,
                connections: None,
                has_backlog: self.backlog == Some(Protocol::Udp),
            },
        }
    }
}

/// Observes a server, and gives it the whole `window` to reply.
pub(super) fn observe(
    service: &ServicePorts,
    checked_port: u16,
    window: Duration,
) -> io::Result<Observation> {
    let listeners = service.listeners()?;

    // A hung server has a long queue too, so replies from other ports must not count for it.
    let congested = listeners
        .iter()
        .filter(|socket| has_long_queue(socket))
        .max_by_key(|socket| {
            (
                socket.local.port() == checked_port,
                protocol_of(socket) == Protocol::Udp,
            )
        });
    if let Some(socket) = congested {
        return observe_queue(&service.narrowed_to(socket), protocol_of(socket), window);
    }

    let mut observation = Observation {
        replies: ReplyTap::open(service, window)?.count()?,
        ..Observation::default()
    };
    if observation.replies > 0
        && listeners
            .iter()
            .any(|socket| protocol_of(socket) == Protocol::Tcp)
    {
        observation.connections = Some(service.connections(SEVERAL.into())?.len() as u8);
    }
    Ok(observation)
}

/// Observes one port at which many requests are waiting. Returns an empty observation if the server
/// makes no progress: it sends no replies or, for TCP, accepts no connections.
fn observe_queue(
    port: &ServicePorts,
    protocol: Protocol,
    window: Duration,
) -> io::Result<Observation> {
    // The tap comes first. Listing connections walks the kernel's whole table, which can take
    // longer than the window on a host that is short of CPU time.
    let tap = ReplyTap::open(port, window)?;
    let end = tap.end;

    let queued_before = total_queued(&port.listeners()?);
    let connections_before = connections(port, protocol)?;

    let replies = tap.count()?;
    if replies == 0 {
        return Ok(Observation::default());
    }
    sleep(end.saturating_duration_since(Instant::now()));

    let connections = connections(port, protocol)?;
    let listeners = port.listeners()?;

    // TCP keeps sending what a server wrote before it hung. But then every new connection stays in
    // the queue.
    let arrivals = connections.difference(&connections_before).count();
    let is_accepting = total_queued(&listeners) < queued_before + arrivals;
    if protocol == Protocol::Tcp && !is_accepting {
        return Ok(Observation::default());
    }

    Ok(Observation {
        replies,
        connections: (protocol == Protocol::Tcp)
            .then_some(connections.len().min(SEVERAL.into()) as u8),
        backlog: listeners.iter().any(has_long_queue).then_some(protocol),
    })
}

fn connections(port: &ServicePorts, protocol: Protocol) -> io::Result<BTreeSet<u64>> {
    match protocol {
        Protocol::Tcp => port.connections(MAX_LISTED_CONNECTIONS),
        Protocol::Udp => Ok(BTreeSet::new()),
    }
}

fn total_queued(listeners: &[SocketInfo]) -> usize {
    listeners.iter().map(|socket| socket.queued as usize).sum()
}

//! A load generator that uses numbered datagrams. Every client sends consecutive sequence numbers,
//! every host adds its own number to the reply, and no query may ever be answered twice.
//!
//! [`crate::clients::dns`] tests this with real DNS servers at a few hundred queries per second, while this
//! module handles tens of thousands. The client and server are minimal, so that two cores can
//! sustain that rate alongside the hosts under test. Replies are timestamped by the kernel, so a
//! delayed thread does not inflate the measured outage.

mod clients;
mod responder;
mod results;

use nix::libc::{SCHED_RR, sched_param, sched_setscheduler};

pub use clients::{Clients, Load};
pub use responder::Responder;
pub use results::{Duplicate, Outage, Results};

/// Real-time priority for test clients and servers, above the agents and all normal processes. A
/// busy machine must slow down the hosts under test, not the measurement.
pub const PRIORITY_ABOVE_AGENTS: i32 = 2;
/// The same real-time priority as the agents, above all normal processes.
pub const AGENT_PRIORITY: i32 = 1;

/// Sets the real-time priority of the calling thread.
pub fn set_realtime_priority(priority: i32) {
    let urgent = sched_param {
        sched_priority: priority,
    };
    // SAFETY: The pointer refers to an initialised `sched_param` that outlives the call, and 0
    // means the calling thread. If the call fails, the worst effect is that measured times are too
    // long.
    unsafe { sched_setscheduler(0, SCHED_RR, &raw const urgent) };
}

/// The port that the responders listen on at the VIPs.
pub const PORT: u16 = 7007;

/// The payload of a datagram: the client number, the sequence number and, in a reply, the host
/// number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Message {
    client: u16,
    number: u32,
    host: u8,
}

impl Message {
    const LEN: usize = 7;

    fn bytes(self) -> [u8; Self::LEN] {
        let [a, b] = self.client.to_be_bytes();
        let [c, d, e, f] = self.number.to_be_bytes();
        [a, b, c, d, e, f, self.host]
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let &[a, b, c, d, e, f, host] = bytes else {
            return None;
        };
        Some(Self {
            client: u16::from_be_bytes([a, b]),
            number: u32::from_be_bytes([c, d, e, f]),
            host,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Message;

    #[test]
    fn message_round_trips_and_rejects_wrong_length() {
        let message = Message {
            client: 499,
            number: 70_000,
            host: 16,
        };
        assert_eq!(Message::read(&message.bytes()), Some(message));
        assert_eq!(Message::read(&message.bytes()[..6]), None);
    }
}

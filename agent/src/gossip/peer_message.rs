//! Messages from one agent to another besides reports: an operator's commands for another host and their outcomes, and lists
//! of connections for a dead host's heirs.

use std::net::IpAddr;

use onemac_core::report::{Claims, Stamp};
use onemac_core::slices::SliceSet;
use serde::{Deserialize, Serialize};

use super::sealed::Sealed;
use crate::control::messages::{AdminCommand, VERSION};
use crate::director::astray::Astray;
use crate::director::changes::Changes;
use crate::director::shares::Share;

/// Connections that live on the sender of this list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionList {
    /// Number of the request.
    pub round: Stamp,
    /// Service of the connections.
    pub service: String,
    /// Slices that are listed completely, even if they have no connections.
    pub slices: SliceSet,
    /// Clients, with their TCP ports.
    pub clients: Vec<(IpAddr, u16)>,
}

/// A message from one agent to another. Each may arrive more than once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// An operator's command for the receiver.
    Command {
        /// Number of the command, for the reply.
        id: u64,
        /// Command to carry out.
        command: AdminCommand,
    },
    /// Outcome of a command.
    Reply {
        /// Number of the command.
        id: u64,
        /// Sentence with the outcome, or the reason for a failure.
        result: Result<String, String>,
    },
    /// List the connections of these slices: their former owner has died, and its own connections with it.
    ListConnections {
        /// Number of the request, to be repeated in the answer.
        round: Stamp,
        /// Slices, by service.
        slices: Claims,
    },
    /// Part of the requested connections.
    Connections(ConnectionList),
    /// All changes that operators have made to real servers at run time.
    RealServers(Changes),
    /// Connections whose real servers the receiver could not find by itself. Only for hosts that speak protocol 8.
    Astray(Astray),
    /// Connections and traffic of real servers through the sender. Only for hosts that speak protocol 8.
    Shares(Vec<Share>),
    /// An encrypted `Command` or `Reply`. Only for hosts that speak protocol 9.
    Sealed(Sealed),
}

impl PeerMessage {
    /// Returns the message as bytes: the version of reports, then the message (postcard).
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![VERSION]).unwrap_or_default()
    }

    /// Reads a message; `None` if the bytes are malformed, or of another version of the program.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let message = bytes.strip_prefix(&[VERSION])?;
        let (message, rest) = postcard::take_from_bytes(message).ok()?;
        rest.is_empty().then_some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_arrives_as_it_was_sent() {
        let command =
            PeerMessage::Command { id: 7, command: AdminCommand::Drain { service: Some("dns".into()) } };
        let reply = PeerMessage::Reply { id: 7, result: Err("no".into()) };
        for message in [command, reply] {
            assert_eq!(PeerMessage::decode(&message.encode()), Some(message));
        }
        assert_eq!(PeerMessage::decode(&[9, 9]), None);
    }
}

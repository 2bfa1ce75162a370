//! Agent-to-agent messages other than reports, such as operator commands for another host, their
//! results, and connection lists for the successors of a failed host.
//!
//! The lists in a `Tally` have one entry for each window of the comparison, so the windows' lengths
//! are part of the protocol.

use std::net::IpAddr;

use onemac_core::connection_lists;
use onemac_core::report::{Claims, Stamp};
use onemac_core::slices::SliceSet;
use onemac_decisions::commands::AdminCommand;
use onemac_decisions::comparison::tally::Tally;
use onemac_decisions::message::VERSION;
use onemac_decisions::waking::list::Page;
use onemac_director::changes::{Changes, Drains};
use onemac_director::open_connections::OpenReport;
use onemac_director::remaining::RemainingReport;
use onemac_director::replication;
use onemac_director::shares::Share;
use serde::{Deserialize, Serialize};

use super::parts::Part;
use super::sealed::Sealed;

/// A list of the connections that are open on the sending host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionList {
    /// ID of the request that this list responds to.
    pub round: Stamp,
    /// The service that the connections belong to.
    pub service: String,
    /// Slices whose connections are fully listed, including slices that have none.
    pub slices: SliceSet,
    /// Client addresses and their TCP ports.
    pub clients: Vec<(IpAddr, u16)>,
}

/// A part of the clients, with their ports, that the sending host has in one slice.
pub type ConnectionPage = connection_lists::Page<(IpAddr, u16)>;

/// A message from one agent to another. Each may arrive more than once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// An operator's command for the receiver.
    Command {
        /// ID of the command, echoed in the reply.
        id: u64,
        /// The command to execute.
        command: AdminCommand,
    },
    /// The result of a command.
    Reply {
        /// ID of the command that this replies to.
        id: u64,
        /// A human-readable description of the result, or the reason for the failure.
        result: Result<String, String>,
    },
    /// Requests a list of the connections in these slices, because their previous owner has failed
    /// and its connections are lost.
    ListConnections {
        /// ID of the request, echoed in the reply.
        round: Stamp,
        /// The slices to list, grouped by service.
        slices: Claims,
    },
    /// The requested connections of some slices.
    Connections(ConnectionList),
    /// All runtime changes that operators have made to real servers.
    RealServers(Changes),
    /// Never sent. It keeps its place, because a variant's position is its number.
    Retired5,
    /// Connection and traffic counts for each real server, as forwarded by the sender.
    Shares(Vec<Share>),
    /// An encrypted `Command` or `Reply`.
    Sealed(Sealed),
    /// The details of the drains in `RealServers`.
    Drains(Drains),
    /// The clients that a drained server still has through the sender.
    RemainingClients(RemainingReport),
    /// The TCP connections that a drained server still has through the sender.
    OpenConnections(OpenReport),
    /// Never sent, like `Retired5`.
    Retired11,
    /// Shares the entries whose real server the hash does not predict.
    Replication(replication::Message),
    /// A part of a message that exceeds one frame.
    Part(Part),
    /// The hash of the sender's `Drains` and `RealServers`.
    ChangesHash([u8; 8]),
    /// Requests `Drains` and `RealServers`, because the hashes differ.
    ChangesRequest,
    /// A page of the connections whose clients are to be woken if the sender fails.
    LastingConnections(Page),
    /// The counts by which hosts are compared.
    Tally {
        /// The time since they were taken.
        age_ms: u32,
        /// The counts.
        tally: Tally,
    },
    /// A page of the requested connections of a slice that has many. Protocol 16 lacks it.
    ConnectionPage(ConnectionPage),
}

impl PeerMessage {
    /// Encodes the message as the report format version followed by its postcard serialisation.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(VERSION, self)).unwrap_or_default()
    }

    /// Decodes a message. Returns `None` if the bytes are malformed or have a different format
    /// version.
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
    fn replication_keeps_its_encoding() {
        // One batch with one open connection, its acknowledgement, a query and the reply.
        let messages: [&[u8]; 4] = [
            &[0, 9, 0, 0, 1, 80, 7, 3, 1, 20, 100, 2],
            &[1, 9],
            &[2, 5, 6],
            &[3, 6, 1, 42],
        ];
        for body in messages {
            let bytes = [&[VERSION, 12], body].concat();
            let message = PeerMessage::decode(&bytes).unwrap();
            std::assert_matches!(message, PeerMessage::Replication(_));
            assert_eq!(message.encode(), bytes);
        }
    }

    #[test]
    fn parts_and_hashes_keep_their_encoding() {
        // The last of two parts of a peer message, a hash and a request.
        let messages: [&[u8]; 3] = [
            &[13, 1, 1, 2, 3, 4, 5, 6, 7, 8, 2, 1, 3, 7, 7, 7],
            &[14, 1, 2, 3, 4, 5, 6, 7, 8],
            &[15],
        ];
        let decoded = messages.map(|body| PeerMessage::decode(&[&[VERSION], body].concat()));

        std::assert_matches!(
            decoded,
            [
                Some(PeerMessage::Part(_)),
                Some(PeerMessage::ChangesHash([1, .., 8])),
                Some(PeerMessage::ChangesRequest),
            ]
        );
    }

    #[test]
    fn lasting_connections_keep_their_encoding() {
        let header = [VERSION, 16, 1, 2, 3, 4, 5, 6, 7, 8, 9, 0, 1];
        let one_group = [1, 0, 192, 0, 2, 53, 80, 1, 1, 0, 198, 51, 100, 7, 99];
        let bytes = [&header[..], &one_group].concat();

        let Some(PeerMessage::LastingConnections(page)) = PeerMessage::decode(&bytes) else {
            panic!("the page was not decoded");
        };
        assert_eq!((page.round, page.index, page.count), (9, 0, 1));

        let group = &page.groups[0];
        assert!(group.is_cut);
        assert_eq!(group.server.to_string(), "192.0.2.53:80");
        assert_eq!(group.clients[0].to_string(), "198.51.100.7:99");
    }

    #[test]
    fn connection_page_keeps_its_encoding() {
        let list = [3, 7, 1, b'w', 9, 1, 2, 3, 4, 5, 6, 7, 8];
        let one_client = [1, 0, 198, 51, 100, 7, 99];
        let bytes = [&[VERSION, 18][..], &list, &[4, 5], &one_client].concat();

        let Some(PeerMessage::ConnectionPage(page)) = PeerMessage::decode(&bytes) else {
            panic!("the page was not decoded");
        };
        assert_eq!((page.list.round.incarnation, page.list.round.seq), (3, 7));
        assert_eq!((page.list.service.as_str(), page.list.slice), ("w", 9));
        assert_eq!((page.index, page.count), (4, 5));
        assert_eq!(page.connections, [([198, 51, 100, 7].into(), 99)]);
    }

    #[test]
    fn tally_keeps_its_encoding() {
        let port = [1, b'w', 80, 0, 1];
        let bytes = [
            &[VERSION, 17, 50, 1][..],
            &[7; 16],
            &[2, 1],
            &port,
            &[2, 3, 4, 2, 5, 6, 1, 9],
            &[1, 1, b'b'],
            &port,
            &[10, 64, 30, 0, 64, 31, 29, 2],
        ]
        .concat();

        let Some(PeerMessage::Tally { age_ms: 50, tally }) = PeerMessage::decode(&bytes) else {
            panic!("the tally was not decoded");
        };
        let (port, counts) = tally.ports.first_key_value().unwrap();
        assert_eq!(port.to_string(), "80/tcp over IPv6");
        assert_eq!(counts.served, [3, 4]);
        assert_eq!(counts.tried, [9]);

        let evidence = tally.findings[0].finding.evidence;
        assert_eq!((evidence.tried, evidence.peer_served), (30, 29));
    }

    #[test]
    fn message_round_trips() {
        let command = PeerMessage::Command {
            id: 7,
            command: AdminCommand::Drain {
                service: Some("dns".into()),
            },
        };
        let reply = PeerMessage::Reply {
            id: 7,
            result: Err("no".into()),
        };
        for message in [command, reply] {
            assert_eq!(PeerMessage::decode(&message.encode()), Some(message));
        }
        assert_eq!(PeerMessage::decode(&[9, 9]), None);
    }
}

//! The simulated packet, and the values that rules load from it.

use std::net::IpAddr;

use nftnl::nftnl_sys::libc;

use super::Kind;
use crate::model::Protocol;

/// Which packet of a flow the rules see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leg {
    /// The first incoming packet.
    Request,
    /// The outgoing reply to it.
    Reply,
    /// The request as a director sends it to itself, once the input rules have admitted it.
    Copy,
    /// The request in the forward hook, once a director has translated it. Its destination and port
    /// are those of the real server.
    Forwarded {
        /// The index and name of the interface that leads to the real server.
        output: (u32, String),
    },
}

/// A packet of a flow from a client or another host.
#[derive(Clone, Debug)]
pub struct Packet {
    /// The addresses and the port below always describe the request.
    pub leg: Leg,
    /// The index and name of the interface on which the packet arrives or leaves.
    pub interface: (u32, String),
    /// The source address, or `None` for any source, in which case conditions on the source are
    /// unknown.
    pub from: Option<IpAddr>,
    /// The destination, which is one of this host's addresses, a VIP or a real server.
    pub to: IpAddr,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Destination port.
    pub port: u16,
    /// Whether conntrack tracks the packet. If not, its state is `untracked`.
    pub tracked: bool,
}

/// A byte, if it is known.
pub(super) type Byte = Option<u8>;

/// A typical ephemeral client port.
const CLIENT: u16 = 50_000;
const ETHERNET: u16 = 1;
pub(super) const TCP_FLAGS_OFFSET: usize = 13;
const SYN: u8 = 2;
const ACK: u8 = 16;

/// Values of `ct state`, from linux/netfilter/nf_conntrack_common.h.
const ESTABLISHED: u32 = 2;
const NEW: u32 = 8;
const UNTRACKED: u32 = 64;
/// The flag `dnat` of `ct status`, from the same file.
const DESTINATION_TRANSLATED: u8 = 32;

/// A value that a rule can load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Field {
    Meta(u32),
    /// Packet bytes, given by base, offset and length.
    Payload(u32, u32, u32),
    ConntrackState,
    ConntrackStatus,
    Unknown,
}

impl Packet {
    /// Returns the kind of the filter chains that see this packet.
    pub(super) fn kind(&self) -> Kind {
        match self.leg {
            Leg::Request => Kind::Incoming,
            Leg::Reply | Leg::Copy => Kind::Outgoing,
            Leg::Forwarded { .. } => Kind::Forwarding,
        }
    }

    /// Whether this is the reply.
    pub fn is_reply(&self) -> bool {
        self.leg == Leg::Reply
    }

    pub(super) fn is_translated(&self) -> bool {
        matches!(self.leg, Leg::Forwarded { .. })
    }

    pub(super) fn load(&self, field: Field) -> Vec<Byte> {
        match field {
            Field::Meta(key) => match self.meta(key as i32) {
                Some(bytes) => known(&bytes),
                None => vec![None; 16],
            },
            Field::Payload(base, offset, len) => {
                let header = match base as i32 {
                    libc::NFT_PAYLOAD_NETWORK_HEADER => self.network_header(),
                    libc::NFT_PAYLOAD_TRANSPORT_HEADER => self.transport_header(),
                    _ => Vec::new(),
                };
                (offset..offset + len)
                    .map(|at| header.get(at as usize).copied().flatten())
                    .collect()
            }

            Field::ConntrackState => {
                let state = match (self.tracked, self.is_reply()) {
                    (false, _) => UNTRACKED,
                    (true, false) => NEW,
                    (true, true) => ESTABLISHED,
                };
                known(&state.to_ne_bytes())
            }
            Field::ConntrackStatus if self.is_reply() => vec![None; 4],
            // The first packet of a connection is not yet expected, replied to or masqueraded. On
            // little-endian machines, those bits and `dnat` are in the first byte.
            Field::ConntrackStatus if cfg!(target_endian = "little") => {
                let flags = if self.is_translated() {
                    DESTINATION_TRANSLATED
                } else {
                    0
                };
                vec![Some(flags), None, None, None]
            }
            Field::ConntrackStatus | Field::Unknown => vec![None; 16],
        }
    }

    fn meta(&self, key: i32) -> Option<Vec<u8>> {
        let (ethertype, family) = match self.to {
            IpAddr::V4(_) => (libc::ETH_P_IP as u16, libc::NFPROTO_IPV4 as u8),
            IpAddr::V6(_) => (libc::ETH_P_IPV6 as u16, libc::NFPROTO_IPV6 as u8),
        };

        // If a packet has no such interface, the kernel reports index 0 and an empty name.
        let none = &(0, String::new());
        let ((input_index, input_name), (output_index, output_name)) = match &self.leg {
            Leg::Request => (&self.interface, none),
            Leg::Reply | Leg::Copy => (none, &self.interface),
            Leg::Forwarded { output } => (&self.interface, output),
        };
        let is_incoming = self.kind() != Kind::Outgoing;

        Some(match key {
            libc::NFT_META_IIF => input_index.to_ne_bytes().to_vec(),
            libc::NFT_META_OIF => output_index.to_ne_bytes().to_vec(),
            libc::NFT_META_IIFNAME => padded_name(input_name),
            libc::NFT_META_OIFNAME => padded_name(output_name),
            libc::NFT_META_IIFTYPE if is_incoming => ETHERNET.to_ne_bytes().to_vec(),
            libc::NFT_META_PROTOCOL => ethertype.to_be_bytes().to_vec(),
            libc::NFT_META_NFPROTO => vec![family],
            libc::NFT_META_L4PROTO => vec![self.protocol.number()],
            // PACKET_HOST: sent to this host.
            libc::NFT_META_PKTTYPE => vec![0],
            _ => return None,
        })
    }

    fn network_header(&self) -> Vec<Byte> {
        let to = address_bytes(self.to);
        let from = self.from.map_or(vec![None; to.len()], address_bytes);

        // Offsets of the protocol and of the addresses.
        let (protocol, addresses) = if self.to.is_ipv4() { (9, 12) } else { (6, 8) };
        let mut header = vec![None; addresses];
        header[protocol] = Some(self.protocol.number());

        if self.is_reply() {
            [header, to, from].concat()
        } else {
            [header, from, to].concat()
        }
    }

    /// Returns the source and destination ports, where known. Some rules accept clients based on
    /// their source port.
    pub(super) fn ports(&self) -> [Option<u16>; 2] {
        if self.is_reply() {
            [Some(self.port), Some(CLIENT)]
        } else {
            [None, Some(self.port)]
        }
    }

    fn transport_header(&self) -> Vec<Byte> {
        let mut header = self.ports().map(port_bytes).concat();
        if self.protocol == Protocol::Tcp {
            header.resize(TCP_FLAGS_OFFSET, None);
            header.push(Some(if self.is_reply() { SYN | ACK } else { SYN }));
        }
        header
    }
}

fn known(bytes: &[u8]) -> Vec<Byte> {
    bytes.iter().copied().map(Some).collect()
}

fn address_bytes(address: IpAddr) -> Vec<Byte> {
    match address {
        IpAddr::V4(address) => known(&address.octets()),
        IpAddr::V6(address) => known(&address.octets()),
    }
}

fn port_bytes(port: Option<u16>) -> [Byte; 2] {
    port.map_or([None; 2], |port| port.to_be_bytes().map(Some))
}

fn padded_name(interface: &str) -> Vec<u8> {
    let mut bytes = interface.as_bytes().to_vec();
    bytes.resize(libc::IFNAMSIZ, 0);
    bytes
}

/// The nf_tables registers, addressable as four 16-byte registers or as sixteen 4-byte registers.
pub(super) struct Registers([Byte; 64]);

impl Registers {
    pub fn new() -> Self {
        Registers([None; 64])
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    pub fn read(&self, register: u32, len: usize) -> Vec<Byte> {
        let from = start(register);
        (from..from + len)
            .map(|at| self.0.get(at).copied().flatten())
            .collect()
    }

    pub fn write(&mut self, register: u32, bytes: &[Byte]) {
        // Values are padded with zeros to whole registers of four bytes.
        let padding = std::iter::repeat_n(Some(0), bytes.len().next_multiple_of(4) - bytes.len());
        let padded = bytes.iter().copied().chain(padding);

        for (slot, byte) in self.0.iter_mut().skip(start(register)).zip(padded) {
            *slot = byte;
        }
    }
}

fn start(register: u32) -> usize {
    let register = register as usize;
    match register {
        0..8 => register.saturating_sub(1) * 16,
        _ => (register - 8) * 4,
    }
}

//! The simulated packet, and the values that rules load from it.

use std::net::IpAddr;

use nftnl::nftnl_sys::libc;

use crate::model::Protocol;

/// The first incoming packet from a client or another host, or the outgoing reply to it.
#[derive(Clone, Debug)]
pub struct Packet {
    /// Whether this is the reply. The other fields always describe the original packet.
    pub is_reply: bool,
    /// The index and name of the interface on which the packet arrives and its reply leaves.
    pub interface: (u32, String),
    /// The source address, or `None` for any source, in which case conditions on the source are
    /// unknown.
    pub from: Option<IpAddr>,
    /// The destination, which is one of this host's addresses or a VIP.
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
const SYN: u8 = 2;
const ACK: u8 = 16;

/// Values of `ct state`, from linux/netfilter/nf_conntrack_common.h.
const ESTABLISHED: u32 = 2;
const NEW: u32 = 8;
const UNTRACKED: u32 = 64;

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
    pub(super) fn load(&self, field: Field) -> Vec<Byte> {
        let known = |bytes: &[u8]| bytes.iter().copied().map(Some).collect();
        match field {
            Field::Meta(key) => self
                .meta(key as i32)
                .map_or_else(|| vec![None; 16], |bytes| known(&bytes)),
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
                let state = match (self.tracked, self.is_reply) {
                    (false, _) => UNTRACKED,
                    (true, false) => NEW,
                    (true, true) => ESTABLISHED,
                };
                known(&state.to_ne_bytes())
            }
            Field::ConntrackStatus if self.is_reply => vec![None; 4],
            // The first packet of a connection is not yet translated, expected or replied to. On
            // little-endian machines, those bits are in the first byte.
            Field::ConntrackStatus if cfg!(target_endian = "little") => {
                vec![Some(0), None, None, None]
            }
            Field::ConntrackStatus | Field::Unknown => vec![None; 16],
        }
    }

    fn meta(&self, key: i32) -> Option<Vec<u8>> {
        let v6 = self.to.is_ipv6();
        // If a packet has no such interface, the kernel reports index 0 and an empty name.
        let device = |is_this: bool| {
            if is_this {
                (self.interface.0, self.interface.1.as_str())
            } else {
                (0, "")
            }
        };
        let name = |is_this| {
            let mut name = device(is_this).1.as_bytes().to_vec();
            name.resize(16, 0);
            name
        };
        Some(match key {
            libc::NFT_META_IIF => device(!self.is_reply).0.to_ne_bytes().to_vec(),
            libc::NFT_META_OIF => device(self.is_reply).0.to_ne_bytes().to_vec(),
            libc::NFT_META_IIFNAME => name(!self.is_reply),
            libc::NFT_META_OIFNAME => name(self.is_reply),
            libc::NFT_META_IIFTYPE if !self.is_reply => ETHERNET.to_ne_bytes().to_vec(),
            libc::NFT_META_PROTOCOL => (if v6 { 0x86dd_u16 } else { 0x0800 })
                .to_be_bytes()
                .to_vec(),
            libc::NFT_META_NFPROTO => vec![if v6 { 10 } else { 2 }],
            libc::NFT_META_L4PROTO => vec![self.protocol.number()],
            // PACKET_HOST: sent to this host.
            libc::NFT_META_PKTTYPE => vec![0],
            _ => return None,
        })
    }

    fn network_header(&self) -> Vec<Byte> {
        let octets = |address: IpAddr| match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let to = octets(self.to).into_iter().map(Some).collect::<Vec<Byte>>();
        let from = self.from.map_or(vec![None; to.len()], |from| {
            octets(from).into_iter().map(Some).collect()
        });
        // Offsets of the protocol and of the addresses.
        let (protocol, addresses) = if self.to.is_ipv4() { (9, 12) } else { (6, 8) };
        let mut header = vec![None; addresses];
        header[protocol] = Some(self.protocol.number());
        if self.is_reply {
            [header, to, from].concat()
        } else {
            [header, from, to].concat()
        }
    }

    /// Returns the source and destination ports, where known. Some rules accept clients based on
    /// their source port.
    pub(super) fn ports(&self) -> [Option<u16>; 2] {
        if self.is_reply {
            [Some(self.port), Some(CLIENT)]
        } else {
            [None, Some(self.port)]
        }
    }

    fn transport_header(&self) -> Vec<Byte> {
        let port = |port: Option<u16>| port.map_or([None; 2], |port| port.to_be_bytes().map(Some));
        let mut header = self.ports().map(port).concat();
        if self.protocol == Protocol::Tcp {
            header.resize(13, None);
            header.push(Some(if self.is_reply { SYN | ACK } else { SYN }));
        }
        header
    }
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
        let from = start(register);
        // Values are padded with zeros to whole registers of four bytes.
        let padded = bytes
            .iter()
            .copied()
            .chain(std::iter::repeat_n(Some(0), bytes.len().wrapping_neg() % 4));
        self.0
            .iter_mut()
            .skip(from)
            .zip(padded)
            .for_each(|(to, byte)| *to = byte);
    }
}

fn start(register: u32) -> usize {
    let register = register as usize;
    match register {
        0..8 => register.saturating_sub(1) * 16,
        _ => (register - 8) * 4,
    }
}

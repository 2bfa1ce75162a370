//! Lists the TCP connections and UDP sessions tracked by conntrack (see
//! linux/netfilter/nfnetlink_conntrack.h).
//!
//! Callers use this to wait until a slice has no connections left on this host, or to delete
//! entries that point to failed real servers. The request itself makes the kernel load conntrack,
//! so do not use it in clusters without tracked services.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use nftnl::nftnl_sys::libc;
use onemac_linux::netlink::attributes::{Reader, Writer};

use super::{Error, Netfilter, error::Object, socket::Socket};
use crate::{Protocol, model::Label};

/// A TCP connection or UDP session from a client to a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// Client address.
    pub client: IpAddr,
    /// Client port.
    pub client_port: u16,
    /// The VIP, or another destination if this host is forwarding the connection as the client's
    /// router.
    pub vip: IpAddr,
    /// The port of the service.
    pub port: u16,
    /// Source address and port of replies: those of the VIP, or of the real server if the
    /// connection is NATed to one.
    pub server: (IpAddr, u16),
    /// Address and port to which the server sends its replies.
    pub reply_dst: (IpAddr, u16),
    /// TCP state according to conntrack, or `TcpState::None` for a UDP session.
    pub state: TcpState,
    /// The end that sent the first FIN, if one has.
    pub closed_first: Option<Side>,
    /// Whether this host has replied.
    pub replied: bool,
    /// Time since conntrack first saw the connection, or `None` if timestamps are disabled
    /// (`net.netfilter.nf_conntrack_timestamp`).
    pub age: Option<Duration>,
    /// Time until conntrack forgets the connection unless it sees another packet, in whole seconds.
    pub expires_in: Option<Duration>,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The client.
    Client,
    /// The server at the VIP.
    Server,
}

impl Side {
    fn opposite(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

impl Connection {
    /// Returns the connection if its destination is one of `vips`. If conntrack saw a packet from
    /// the server first, the endpoints are swapped so that the client is the originator.
    fn oriented_to_vip(self, vips: &[IpAddr]) -> Option<Self> {
        if vips.contains(&self.vip) {
            return Some(self);
        }

        let (vip, port) = self.reply_dst;
        vips.contains(&vip).then_some(Self {
            client: self.vip,
            client_port: self.port,
            vip,
            port,
            server: (self.client, self.client_port),
            reply_dst: (self.vip, self.port),
            closed_first: self.closed_first.map(Side::opposite),
            ..self
        })
    }

    /// Whether the connection may still be in use: it has seen a reply and is neither closed nor in
    /// TIME_WAIT.
    pub fn is_live(&self) -> bool {
        self.replied && !matches!(self.state, TcpState::TimeWait | TcpState::Close)
    }
}

/// States of a TCP connection in conntrack (linux/netfilter/nf_conntrack_tcp.h).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum TcpState {
    None,
    SynSent,
    SynRecv,
    Established,
    FinWait,
    CloseWait,
    LastAck,
    TimeWait,
    Close,
    /// Both ends have sent a SYN.
    SynSent2,
    /// An unrecognised state number.
    Unknown(u8),
}

impl From<u8> for TcpState {
    fn from(number: u8) -> Self {
        match number {
            0 => Self::None,
            1 => Self::SynSent,
            2 => Self::SynRecv,
            3 => Self::Established,
            4 => Self::FinWait,
            5 => Self::CloseWait,
            6 => Self::LastAck,
            7 => Self::TimeWait,
            8 => Self::Close,
            9 => Self::SynSent2,
            other => Self::Unknown(other),
        }
    }
}

/// NFNL_SUBSYS_CTNETLINK and IPCTNL_MSG_CT_GET.
const GET: u16 = 1 << 8 | 1;
/// IPCTNL_MSG_CT_DELETE.
const DELETE: u16 = 1 << 8 | 2;

/// Attributes of a conntrack entry.
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
const CTA_TIMESTAMP: u16 = 20;
const CTA_LABELS: u16 = 22;
const CTA_STATUS_MASK: u16 = 26;
/// Attributes nested inside the ones above.
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;
const CTA_TIMESTAMP_START: u16 = 1;
/// IPS_SEEN_REPLY from linux/netfilter/nf_conntrack_common.h.
const SEEN_REPLY: u32 = 1 << 1;
/// IPS_DST_NAT from the same header.
const DST_NAT: u32 = 1 << 5;
/// IP_CT_TCP_FLAG_CLOSE_INIT from linux/netfilter/nf_conntrack_tcp.h.
const CLOSE_INIT: u8 = 1 << 2;

const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;

/// Size of `struct nfgenmsg` (family, version, resource ID), which precedes the attributes.
const NFGENMSG: usize = 4;

impl Netfilter {
    /// Like [`Self::connections`], but keeps only those that `is_selected` accepts. A nameserver's
    /// queries alone can be a million entries.
    pub fn selected_connections(
        &mut self,
        vips: &[IpAddr],
        others: bool,
        is_selected: &dyn Fn(&Connection) -> bool,
    ) -> Result<Vec<Connection>, Error> {
        selected_connections(&mut self.socket, vips, others, is_selected)
    }
}

/// Queries the kernel for all connections to `vips`, or to any address if `others` is set.
pub(super) fn connections(
    socket: &mut Socket,
    vips: &[IpAddr],
    others: bool,
) -> Result<Vec<Connection>, Error> {
    selected_connections(socket, vips, others, &|_| true)
}

fn selected_connections(
    socket: &mut Socket,
    vips: &[IpAddr],
    others: bool,
    is_selected: &dyn Fn(&Connection) -> bool,
) -> Result<Vec<Connection>, Error> {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();

    let mut found = Vec::new();
    each_entry(socket, |_, entry| {
        let Some(connection) = connection(entry, now) else {
            return;
        };
        let connection = match connection.clone().oriented_to_vip(vips) {
            Some(oriented) => oriented,
            None if others => connection,
            None => return,
        };
        if is_selected(&connection) {
            found.push(connection);
        }
    })?;
    Ok(found)
}

/// Calls `each` for every connection whose destination this host translates.
pub(super) fn visit_dnat_connections(
    socket: &mut Socket,
    each: &mut dyn FnMut(Connection),
) -> Result<(), Error> {
    let mut filter = Writer(Vec::new());
    filter.bytes(CTA_STATUS, &DST_NAT.to_be_bytes());
    filter.bytes(CTA_STATUS_MASK, &DST_NAT.to_be_bytes());

    each_matching_entry(socket, &filter.0, |_, entry| {
        // Kernels before 5.15 ignore the filter.
        if has_status(entry, DST_NAT) == Some(true)
            && let Some(connection) = connection(entry, Duration::ZERO)
        {
            each(connection);
        }
    })
}

/// Calls `each` with the address family and the attributes of every conntrack entry.
fn each_entry(socket: &mut Socket, each: impl FnMut(u8, &[u8])) -> Result<(), Error> {
    each_matching_entry(socket, &[], each)
}

/// Like [`each_entry`], but lets the kernel select the entries by the attributes in `filter`.
fn each_matching_entry(
    socket: &mut Socket,
    filter: &[u8],
    mut each: impl FnMut(u8, &[u8]),
) -> Result<(), Error> {
    // Dump both IPv4 and IPv6.
    let nfgenmsg = [libc::AF_UNSPEC as u8, 0, 0, 0];
    socket.dump(
        "list the connections",
        Object::Conntrack,
        GET,
        &[&nfgenmsg, filter].concat(),
        &mut |payload| {
            if let Some(([family, ..], attributes)) = payload.split_first_chunk::<NFGENMSG>() {
                each(*family, attributes);
            }
        },
    )
}

/// Deletes the entries of the connections to `vips` that are stale, and returns the others.
pub(super) fn sweep_connections(
    socket: &mut Socket,
    vips: &[IpAddr],
    is_stale: &dyn Fn(&Connection) -> bool,
) -> Result<Vec<Connection>, Error> {
    let mut kept = Vec::new();
    delete_entries(socket, |entry| {
        let found = connection(entry, Duration::ZERO)?;
        let is_outgoing = vips.contains(&found.client);
        let found = found.oriented_to_vip(vips)?;

        if is_outgoing || !is_stale(&found) {
            kept.push(found);
            return None;
        }
        attribute(entry, CTA_TUPLE_ORIG).map(<[u8]>::to_vec)
    })?;
    Ok(kept)
}

/// Deletes the conntrack entries of the connections that `is_selected` accepts, and returns their
/// number.
pub(super) fn delete_connections(
    socket: &mut Socket,
    vips: &[IpAddr],
    is_selected: &dyn Fn(&Connection) -> bool,
) -> Result<usize, Error> {
    delete_entries(socket, |entry| {
        let found = connection(entry, Duration::ZERO)?;
        let found = found.clone().oriented_to_vip(vips).unwrap_or(found);
        let original = attribute(entry, CTA_TUPLE_ORIG)?;
        is_selected(&found).then(|| original.to_vec())
    })
}

/// Deletes the entries for which `select` returns the original-direction tuple.
fn delete_entries(
    socket: &mut Socket,
    mut select: impl FnMut(&[u8]) -> Option<Vec<u8>>,
) -> Result<usize, Error> {
    let mut found = Vec::new();
    each_entry(socket, |family, entry| {
        if let Some(original) = select(entry) {
            found.push((family, original));
        }
    })?;

    for (family, original) in &found {
        let mut message = Writer(vec![*family, 0, 0, 0]);
        message.nested(CTA_TUPLE_ORIG, |tuple| tuple.0.extend(original));

        // It is not an error if the entry has expired in the meantime.
        socket.send_command(
            "delete a client's conntrack entry",
            Object::Conntrack,
            DELETE,
            &message.0,
        )?;
    }
    Ok(found.len())
}

/// Parses a conntrack entry. Returns `None` unless it describes a TCP connection or UDP session. A
/// guest's connection to another host is left out too, because a drain must not wait for it.
fn connection(attributes: &[u8], now: Duration) -> Option<Connection> {
    if is_served_elsewhere(attributes) {
        return None;
    }

    let original = attribute(attributes, CTA_TUPLE_ORIG)?;
    let reply = attribute(attributes, CTA_TUPLE_REPLY)?;
    let (client, client_port) = source(original)?;
    let (vip, port) = destination(original)?;

    Some(Connection {
        protocol: protocol(original)?,
        client,
        client_port,
        vip,
        port,
        server: source(reply)?,
        reply_dst: destination(reply)?,
        state: tcp_state(attributes).unwrap_or(TcpState::None),
        closed_first: closed_first(attributes),
        replied: has_status(attributes, SEEN_REPLY)?,
        // The age is zero if the clock has since been set back.
        age: start_time(attributes).map(|started| now.saturating_sub(started)),
        expires_in: remaining_timeout(attributes),
    })
}

fn is_served_elsewhere(attributes: &[u8]) -> bool {
    let labels = attribute(attributes, CTA_LABELS).unwrap_or_default();
    labels
        .iter()
        .zip(Label::ServedElsewhere.mask())
        .any(|(found, bit)| found & bit != 0)
}

fn has_status(attributes: &[u8], bit: u32) -> Option<bool> {
    let status = attribute(attributes, CTA_STATUS)?;
    Some(u32::from_be_bytes(status.try_into().ok()?) & bit != 0)
}

fn tcp_state(attributes: &[u8]) -> Option<TcpState> {
    tcp_info(attributes, CTA_PROTOINFO_TCP_STATE).map(TcpState::from)
}

fn closed_first(attributes: &[u8]) -> Option<Side> {
    if tcp_info(attributes, CTA_PROTOINFO_TCP_FLAGS_ORIGINAL)? & CLOSE_INIT != 0 {
        return Some(Side::Client);
    }

    let reply_flags = tcp_info(attributes, CTA_PROTOINFO_TCP_FLAGS_REPLY)?;
    (reply_flags & CLOSE_INIT != 0).then_some(Side::Server)
}

/// Returns the first byte of one of an entry's TCP attributes.
fn tcp_info(attributes: &[u8], kind: u16) -> Option<u8> {
    let info = attribute(attributes, CTA_PROTOINFO)?;
    let tcp = attribute(info, CTA_PROTOINFO_TCP)?;
    attribute(tcp, kind)?.first().copied()
}

fn remaining_timeout(attributes: &[u8]) -> Option<Duration> {
    let timeout = attribute(attributes, CTA_TIMEOUT)?;
    let timeout_s = u32::from_be_bytes(timeout.try_into().ok()?);
    Some(Duration::from_secs(timeout_s.into()))
}

/// Returns when conntrack first saw a connection, as the time since the Unix epoch.
fn start_time(attributes: &[u8]) -> Option<Duration> {
    let timestamps = attribute(attributes, CTA_TIMESTAMP)?;
    let start = attribute(timestamps, CTA_TIMESTAMP_START)?;
    let start_ns = u64::from_be_bytes(start.try_into().ok()?);
    Some(Duration::from_nanos(start_ns))
}

fn protocol(tuple: &[u8]) -> Option<Protocol> {
    let protocol = attribute(tuple, CTA_TUPLE_PROTO)?;
    match attribute(protocol, CTA_PROTO_NUM)? {
        [IPPROTO_TCP] => Some(Protocol::Tcp),
        [IPPROTO_UDP] => Some(Protocol::Udp),
        _ => None,
    }
}

fn source(tuple: &[u8]) -> Option<(IpAddr, u16)> {
    let address = address(tuple, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?;
    Some((address, port(tuple, CTA_PROTO_SRC_PORT)?))
}

fn destination(tuple: &[u8]) -> Option<(IpAddr, u16)> {
    let address = address(tuple, CTA_IP_V4_DST, CTA_IP_V6_DST)?;
    Some((address, port(tuple, CTA_PROTO_DST_PORT)?))
}

/// Extracts an address from a conntrack tuple.
fn address(tuple: &[u8], v4: u16, v6: u16) -> Option<IpAddr> {
    let addresses = attribute(tuple, CTA_TUPLE_IP)?;
    match attribute(addresses, v4) {
        Some(bytes) => Some(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).into()),
        None => Some(Ipv6Addr::from(<[u8; 16]>::try_from(attribute(addresses, v6)?).ok()?).into()),
    }
}

/// Extracts a port from a conntrack tuple.
fn port(tuple: &[u8], kind: u16) -> Option<u16> {
    let protocol = attribute(tuple, CTA_TUPLE_PROTO)?;
    Some(u16::from_be_bytes(
        attribute(protocol, kind)?.try_into().ok()?,
    ))
}

fn attribute(list: &[u8], kind: u16) -> Option<&[u8]> {
    Reader(list).get(kind)
}

#[cfg(test)]
#[cfg(target_endian = "little")]
mod tests {

    use super::*;

    // Captured from Linux 6.18, with the header removed.
    const ESTABLISHED4: &str = "340001801400018008000100c000026508000200c00002351c0002800500010006000000060002009747000006000300 \
         00070000340002801400018008000100c000023508000200c00002651c00028005000100060000000600020000070000 \
         0600030097470000080003000000000e080008000000000008000c00114bdafe08000b0000000001080007000006977f \
         300004802c0001800500010003000000050002000a000000050003000a00000006000400230000000600050023000000 \
         100014800c00010018e9bcbdd4603c55";
    const TIME_WAIT6: &str = "4c0001802c0001801400030020010db80000000000000000000100011400040020010db8000000000000000000000053 \
         1c000280050001000600000006000200df0d000006000300000700004c0002802c0001801400030020010db800000000 \
         00000000000000531400040020010db80000000000000000000100011c00028005000100060000000600020000070000 \
         06000300df0d0000080003000000000e080008000000000008000c007d08995908000b00000000010800070000000077 \
         300004802c0001800500010007000000050002000a000000050003000a00000006000400270000000600050023000000 \
         100014800c00010018e9bcbdd465e1c5";

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
        digits
            .chunks(2)
            .map(|d| u8::from_str_radix(str::from_utf8(d).unwrap(), 16).unwrap())
            .collect()
    }

    /// Start time of the first captured connection, and the time one minute later.
    const START: Duration = Duration::from_nanos(0x18e9_bcbd_d460_3c55);
    const NOW: Duration = Duration::from_secs(START.as_secs() + 60);

    #[test]
    fn parses_captured_entries() {
        let established = Connection {
            protocol: Protocol::Tcp,
            client: "192.0.2.101".parse().unwrap(),
            client_port: 38727,
            vip: "192.0.2.53".parse().unwrap(),
            port: 7,
            server: ("192.0.2.53".parse().unwrap(), 7),
            reply_dst: ("192.0.2.101".parse().unwrap(), 38727),
            state: TcpState::Established,
            closed_first: None,
            replied: true,
            age: Some(NOW - START),
            expires_in: Some(Duration::from_secs(431_999)),
        };
        assert!(established.is_live());
        assert_eq!(connection(&bytes(ESTABLISHED4), NOW), Some(established));
        let waiting = connection(&bytes(TIME_WAIT6), NOW).unwrap();
        assert_eq!(
            (waiting.client, waiting.client_port),
            ("2001:db8::1:1".parse().unwrap(), 57101)
        );
        assert_eq!(
            (waiting.vip, waiting.port),
            ("2001:db8::53".parse().unwrap(), 7)
        );
        assert_eq!(waiting.state, TcpState::TimeWait);
        assert_eq!(waiting.closed_first, Some(Side::Client));
        assert!(!waiting.is_live());
    }

    #[test]
    fn swaps_endpoints_when_server_packet_was_seen_first() {
        let [client, vip, server]: [IpAddr; 3] =
            ["198.51.100.7", "192.0.2.53", "10.0.0.1"].map(|address| address.parse().unwrap());
        let plain = connection(&bytes(ESTABLISHED4), NOW).unwrap();
        let seen = Connection {
            protocol: Protocol::Tcp,
            client: server,
            client_port: 8080,
            vip: client,
            port: 4000,
            server: (client, 4000),
            reply_dst: (vip, 80),
            closed_first: Some(Side::Client),
            ..plain
        };
        assert_eq!(seen.clone().oriented_to_vip(&[server]), None);
        let turned = seen.oriented_to_vip(&[vip]).unwrap();
        assert_eq!(
            (turned.client, turned.client_port, turned.vip, turned.port),
            (client, 4000, vip, 80)
        );
        assert_eq!(turned.server, (server, 8080));
        assert_eq!(turned.closed_first, Some(Side::Server));
    }

    #[test]
    fn age_handles_missing_timestamp_and_clock_step_back() {
        let entry = bytes(ESTABLISHED4);
        assert_eq!(
            connection(&entry, START / 2).unwrap().age,
            Some(Duration::ZERO)
        );
        // Cut off the last attribute, which is the timestamp.
        assert_eq!(
            connection(&entry[..entry.len() - 16], NOW).unwrap().age,
            None
        );
    }

    #[test]
    fn unreplied_connection_is_not_live() {
        let mut entry = bytes(ESTABLISHED4);
        // Offset of the last of the four status bytes, which follow two tuples and an attribute
        // header.
        let status = 2 * 52 + 4 + 3;
        assert_eq!(entry[status], 14);
        entry[status] &= !(SEEN_REPLY as u8);
        assert!(!connection(&entry, NOW).unwrap().is_live());
    }

    #[test]
    fn handles_other_protocols_and_truncated_entries() {
        let entry = bytes(ESTABLISHED4);
        let mut other = entry.clone();
        let protocol = 4 + 20 + 4 + 4;
        assert_eq!(other[protocol], 6);
        other[protocol] = 17;
        assert_eq!(connection(&other, NOW).unwrap().protocol, Protocol::Udp);
        other[protocol] = 132;
        assert_eq!(connection(&other, NOW), None);
        for cut in 0..entry.len() {
            let _ = connection(&entry[..cut], NOW);
        }
        for n in 0..entry.len() {
            let mut wrong = entry.clone();
            wrong[n] = 0;
            let _ = connection(&wrong, NOW);
        }
    }

    #[test]
    fn only_close_and_time_wait_are_not_live() {
        let entry = bytes(ESTABLISHED4);
        let state = entry.len() - 16 - 40 + 4;
        let live: Vec<u8> = (0..10)
            .filter(|number| {
                let mut entry = entry.clone();
                entry[state] = *number;
                let connection = connection(&entry, NOW).unwrap();
                assert_eq!(connection.state, TcpState::from(*number));
                connection.is_live()
            })
            .collect();
        assert_eq!(live, [0, 1, 2, 3, 4, 5, 6, 9]);
    }
}

#[cfg(fuzzing)]
#[path = "../../../fuzz/hooks/conntrack.rs"]
pub(super) mod fuzz;

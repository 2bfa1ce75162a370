//! Captures the headers of incoming packets. A packet socket gets them before the rules drop those
//! of other hosts' clients.
//!
//! Fragments count as traffic without ports. Packets with IP options or extension headers are not
//! counted reliably: those that look like onemac's own probes are left out, and other IPv6 ones
//! count as traffic without ports.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::libc;
use onemac_config::ClusterConfig;
use onemac_linux::bpf::{self, Instruction, Size, capture, jump_if_equal, load, reject};
use pnet::packet::ethernet::{EtherTypes, EthernetPacket};
use pnet::packet::ipv4::{Ipv4Flags, Ipv4Packet};
use pnet::packet::ipv6::Ipv6Packet;

use crate::gossip::probe::is_probe;
use crate::kernel::frames::filter::{ADVERTISEMENT, ICMPV6, SOLICITATION};
use crate::kernel::frames::socket::PacketSocket;
use crate::util::error::Result;

const ETHERNET_LEN: u32 = 14;
const IPV6_LEN: u32 = 40;
const PORTS_LEN: u32 = 4;
const BUFFER_BYTES: usize = 8 << 20;
/// The pause when no packet is waiting. A blocking read would cost a wake-up for every packet.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub struct Capture {
    socket: PacketSocket,
    opened_at: Instant,
}

/// How much of the traffic a capture has read.
pub struct Coverage {
    pub duration: Duration,
    read: u64,
    /// Packets that did not fit in the socket's buffer.
    pub missed: u64,
}

impl Coverage {
    /// Converts a count to packets per second, assuming that the missed packets were like the rest.
    pub fn rate(&self, packets: u64) -> f64 {
        let scale = (self.read + self.missed) as f64 / self.read.max(1) as f64;
        let rate = packets as f64 * scale / self.duration.as_secs_f64();
        (rate * 10.0).round() / 10.0
    }
}

impl Capture {
    pub fn open(interface: &str, config: &ClusterConfig) -> Result<Self> {
        let index = nix::net::if_::if_nametoindex(interface)
            .map_err(cannot!("find the interface {interface}"))?;

        let socket = PacketSocket::open_with_filter(index, libc::ETH_P_ALL as u16, &filter(config))
            .map_err(|error| {
                failed!("cannot capture on {interface}: {error}; this needs root, or CAP_NET_RAW")
            })?;
        socket.set_buffers(BUFFER_BYTES);

        Ok(Capture {
            socket,
            opened_at: Instant::now(),
        })
    }

    /// Calls `visit` for each packet that arrives within `duration`, except probes and neighbour
    /// discovery.
    pub fn run(self, duration: Duration, mut visit: impl FnMut(&Headers)) -> Result<Coverage> {
        let mut read = 0;
        while self.opened_at.elapsed() < duration {
            if self.read_one(&mut visit)? {
                read += 1;
            } else {
                std::thread::sleep(POLL_INTERVAL);
            }
        }

        let duration = self.opened_at.elapsed();
        let counts = self
            .socket
            .take_counts()
            .map_err(cannot!("count the missed packets"))?;
        while read < counts.queued && self.read_one(&mut visit)? {
            read += 1;
        }

        Ok(Coverage {
            duration,
            read,
            missed: counts.dropped,
        })
    }

    /// Returns whether a packet was waiting.
    fn read_one(&self, visit: &mut impl FnMut(&Headers)) -> Result<bool> {
        let mut frame = [0; 128];
        let received = self.socket.try_receive(&mut frame);
        let Some(length) = received.map_err(cannot!("read a captured packet"))? else {
            return Ok(false);
        };

        let frame = &frame[..length];
        if !is_probe(frame)
            && let Some(headers) = Headers::parse(frame)
            && !headers.is_neighbour_discovery()
        {
            visit(&headers);
        }
        Ok(true)
    }
}

/// Builds a filter that passes the packets for the VIPs, and cuts them off after the ports.
fn filter(config: &ClusterConfig) -> Vec<Instruction> {
    let instruction = |code: u32, value| Instruction::new(code, 0, 0, value);

    let mut ipv4 = require_vip(config, IpAddr::is_ipv4, ETHERNET_LEN + 16);
    ipv4.extend([
        // The length of an IPv4 header varies.
        bpf::load_ipv4_header_length(ETHERNET_LEN),
        instruction(libc::BPF_LD | libc::BPF_IMM, ETHERNET_LEN + PORTS_LEN),
        instruction(libc::BPF_ALU | libc::BPF_ADD | libc::BPF_X, 0),
        instruction(libc::BPF_RET | libc::BPF_A, 0),
    ]);

    let mut ipv6 = require_vip(config, IpAddr::is_ipv6, ETHERNET_LEN + 36);
    ipv6.push(capture(ETHERNET_LEN + IPV6_LEN + PORTS_LEN));

    let mut program = vec![load(Size::Half, 12)];
    for (ethertype, branch) in [(libc::ETH_P_IP, ipv4), (libc::ETH_P_IPV6, ipv6)] {
        program.push(jump_if_equal(ethertype as u32, 0, branch.len() as u8));
        program.extend(branch);
    }
    program.push(reject());
    program
}

/// Returns instructions that reject a frame unless it has the last four bytes of a VIP at `offset`.
/// A router's clients send to any address.
fn require_vip(
    config: &ClusterConfig,
    has_version: fn(&IpAddr) -> bool,
    offset: u32,
) -> Vec<Instruction> {
    let mut vips = config.client_addresses();
    vips.retain(has_version);
    // A filter cannot jump far enough for many more addresses than that.
    if config.router || vips.len() > onemac_config::MAX_VIPS {
        return Vec::new();
    }

    let mut program = vec![load(Size::Word, offset)];
    program.extend(bpf::require_address(&vips));
    program
}

/// The fields that decide a packet's service and slice.
pub struct Headers {
    pub destination_mac: [u8; 6],
    pub source: IpAddr,
    pub destination: IpAddr,
    pub protocol: u8,
    /// The source and destination port, if the protocol has them. `None` for an IPv4 fragment.
    pub ports: Option<[u16; 2]>,
}

impl Headers {
    fn is_neighbour_discovery(&self) -> bool {
        // An ICMPv6 type takes the place of the source port's first byte.
        let kind = self.ports.map(|[first, _]| u32::from(first >> 8));
        u32::from(self.protocol) == ICMPV6 && matches!(kind, Some(SOLICITATION | ADVERTISEMENT))
    }

    fn parse(frame: &[u8]) -> Option<Self> {
        let ethernet = EthernetPacket::new(frame)?;
        let destination_mac = ethernet.get_destination().octets();
        let packet = &frame[ETHERNET_LEN as usize..];

        if ethernet.get_ethertype() == EtherTypes::Ipv6 {
            let ip = Ipv6Packet::new(packet)?;
            return Some(Headers {
                destination_mac,
                source: ip.get_source().into(),
                destination: ip.get_destination().into(),
                protocol: ip.get_next_header().0,
                ports: ports_at(packet, IPV6_LEN as usize),
            });
        }

        let ip = Ipv4Packet::new(packet)?;
        let is_fragment =
            ip.get_fragment_offset() > 0 || ip.get_flags() & Ipv4Flags::MoreFragments != 0;
        let header_len = usize::from(ip.get_header_length()) * 4;
        Some(Headers {
            destination_mac,
            source: ip.get_source().into(),
            destination: ip.get_destination().into(),
            protocol: ip.get_next_level_protocol().0,
            ports: if is_fragment {
                None
            } else {
                ports_at(packet, header_len)
            },
        })
    }
}

fn ports_at(packet: &[u8], offset: usize) -> Option<[u16; 2]> {
    let (source, rest) = packet.get(offset..)?.split_first_chunk()?;
    Some([*source, *rest.first_chunk()?].map(u16::from_be_bytes))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    /// Returns what the kernel lets through of a UDP packet with IP options to 192.0.2.`host`.
    fn filtered(host: u8) -> Option<Vec<u8>> {
        let mut frame = [0; 200];
        frame[12..15].copy_from_slice(&[8, 0, 0x46]);
        frame[30..34].copy_from_slice(&[192, 0, 2, host]);
        frame[38..42].copy_from_slice(&[1, 0, 0, 53]);

        let config = super::super::classify::tests::config("");
        let (sender, receiver) = UnixDatagram::pair().unwrap();
        bpf::attach(&socket2::SockRef::from(&receiver), &filter(&config)).unwrap();
        receiver.set_nonblocking(true).unwrap();

        sender.send(&frame).unwrap();
        let length = receiver.recv(&mut frame).ok()?;
        Some(frame[..length].to_vec())
    }

    #[test]
    fn only_headers_of_packets_for_a_vip_are_read() {
        assert_eq!(filtered(1), None);
        for vip in [53, 54] {
            let frame = filtered(vip).unwrap();
            assert_eq!(frame.len(), 42);
            assert_eq!(Headers::parse(&frame).unwrap().ports, Some([256, 53]));
        }
    }

    #[test]
    fn fragments_and_truncated_packets_have_no_ports() {
        let mut frame = filtered(53).unwrap();
        for length in 0..frame.len() {
            assert!(Headers::parse(&frame[..length]).is_none_or(|headers| headers.ports.is_none()));
        }

        frame[21] = 1;
        assert_eq!(Headers::parse(&frame).unwrap().ports, None);
    }

    #[test]
    fn rates_include_the_missed_packets() {
        let coverage = Coverage {
            duration: Duration::from_secs(2),
            read: 100,
            missed: 300,
        };
        assert_eq!(coverage.rate(50), 100.0);
    }
}

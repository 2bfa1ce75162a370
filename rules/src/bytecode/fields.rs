//! Maps header fields to their places in a packet, and constants to their bytes.

use nftnl::nftnl_sys::libc;

use super::{Dependency, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, IPPROTO_TCP, IPPROTO_UDP};
use crate::model::*;

impl Field {
    /// Returns the location of the field and the match that must precede loading it.
    pub(super) fn place(self) -> (RawField, Dependency) {
        use Base::{Link, Network, Transport};

        let (base, offset, len, needs) = match self {
            Self::EtherDaddr => (Link, 0, 6, Dependency::Ethernet),
            Self::EtherSaddr => (Link, 6, 6, Dependency::Ethernet),
            Self::IpLength => (Network, 2, 2, Dependency::Ethertype(ETH_P_IP)),
            Self::IpProtocol => (Network, 9, 1, Dependency::Ethertype(ETH_P_IP)),
            Self::IpSaddr => (Network, 12, 4, Dependency::Ethertype(ETH_P_IP)),
            Self::IpDaddr => (Network, 16, 4, Dependency::Ethertype(ETH_P_IP)),
            Self::Ip6Saddr => (Network, 8, 16, Dependency::Ethertype(ETH_P_IPV6)),
            Self::Ip6Daddr => (Network, 24, 16, Dependency::Ethertype(ETH_P_IPV6)),
            Self::Ip6Length => (Network, 4, 2, Dependency::Ethertype(ETH_P_IPV6)),
            Self::Ip6NextHeader => (Network, 6, 1, Dependency::Ethertype(ETH_P_IPV6)),
            Self::ArpSaddrEther => (Network, 8, 6, Dependency::Ethertype(ETH_P_ARP)),
            Self::ArpSaddrIp => (Network, 14, 4, Dependency::Ethertype(ETH_P_ARP)),
            Self::ArpDaddrIp => (Network, 24, 4, Dependency::Ethertype(ETH_P_ARP)),
            Self::IcmpType => (Transport, 0, 1, Dependency::Protocol(Some(ETH_P_IP), 1)),
            Self::Icmpv6Type => (Transport, 0, 1, Dependency::Protocol(Some(ETH_P_IPV6), 58)),
            Self::ThSport => (Transport, 0, 2, Dependency::Nothing),
            Self::ThDport => (Transport, 2, 2, Dependency::Nothing),
            Self::TcpSport => (Transport, 0, 2, Dependency::Protocol(None, IPPROTO_TCP)),
            Self::TcpDport => (Transport, 2, 2, Dependency::Protocol(None, IPPROTO_TCP)),
            Self::UdpSport => (Transport, 0, 2, Dependency::Protocol(None, IPPROTO_UDP)),
            Self::UdpDport => (Transport, 2, 2, Dependency::Protocol(None, IPPROTO_UDP)),
        };
        (RawField { base, offset, len }, needs)
    }
}

impl Base {
    /// Returns the kernel's number for this payload base.
    pub(crate) fn number(self) -> u32 {
        (match self {
            Self::Link => libc::NFT_PAYLOAD_LL_HEADER,
            Self::Network => libc::NFT_PAYLOAD_NETWORK_HEADER,
            Self::Transport => libc::NFT_PAYLOAD_TRANSPORT_HEADER,
        }) as u32
    }
}

impl Value {
    /// Returns the value's bytes as they appear in a register.
    pub(super) fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Mac(mac) => mac.0.to_vec(),
            Self::Ipv4(a) => a.octets().to_vec(),
            Self::Ipv6(a) => a.octets().to_vec(),
            Self::Named(number, _) => vec![*number],
            Self::Named2(number, _) => number.to_be_bytes().to_vec(),
            Self::Number2(number) => number.to_be_bytes().to_vec(),
            Self::Number(number) | Self::Named4(number, _) => number.to_ne_bytes().to_vec(),
            Self::Raw(bytes) => bytes.clone(),
            Self::Zero => vec![0; 2],
            Self::Zero4 | Self::NoRoute => vec![0; 4],
            Self::Missing => vec![0],
            Self::Exists => 1u32.to_ne_bytes().to_vec(),
            // Pad with zeros so that longer names with the same prefix do not match.
            Self::Name(name) => {
                let mut bytes = name.clone().into_bytes();
                bytes.resize(libc::IFNAMSIZ, 0);
                bytes
            }
        }
    }
}

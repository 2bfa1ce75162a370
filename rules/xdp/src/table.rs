//! Contents of the XDP program's maps, derived from the desired state. The layouts match those in
//! `reject.bpf.c`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_rules::{Affinity, DesiredState, PortRange, Protocol, Service};

const MAX_SLICES: usize = 4096;
/// Maximum number of services, including the catch-all service.
const MAX_SERVICES: usize = 66;
/// Service number for ports whose packets the program leaves to the nftables rules.
const UNKNOWN: u8 = 0xff;

/// Mirrors `struct settings`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    until_ns: u64,
    slices: u32,
    seed: u32,
    vip4: u32,
    vip6: [u32; 4],
    has4: u8,
    has6: u8,
    many4: u8,
    many6: u8,
    by_port: u8,
    padding: [u8; 3],
    mac_end: u32,
}

impl Settings {
    /// Returns these settings with the given deadline.
    pub fn with_deadline(self, until_ns: u64) -> Self {
        Settings { until_ns, ..self }
    }
}

/// Mirrors `struct service`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slices {
    affinity: u32,
    foreign: [u32; MAX_SLICES / 32],
}

/// Mirrors `struct port`, which holds the numbers of a port's UDP and TCP services.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Port {
    udp: u8,
    tcp: u8,
}

/// Mirrors `struct port_block`, which holds the ports that have the same high byte.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PortBlock([Port; 256]);

impl Default for PortBlock {
    /// Returns a block in which all ports belong to the catch-all service.
    fn default() -> Self {
        Self([Port::default(); 256])
    }
}

/// Mirrors `struct address`. The bytes are in network order, and an IPv4 address occupies the first
/// word.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address([u32; 4]);

// SAFETY: the type is `repr(C)` and consists of plain integers with no implicit padding, so every
// bit pattern is valid.
unsafe impl aya::Pod for Settings {}
// SAFETY: as above.
unsafe impl aya::Pod for Slices {}
// SAFETY: as above.
unsafe impl aya::Pod for PortBlock {}
// SAFETY: as above.
unsafe impl aya::Pod for Address {}

/// Contents of all maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    /// The settings, without the deadline.
    pub settings: Settings,
    pub vips: BTreeSet<Address>,
    /// Services by the high byte of the port. Missing blocks belong to the catch-all service.
    pub ports: BTreeMap<u8, PortBlock>,
    /// Slices of each service, starting with the catch-all service.
    pub services: Vec<Slices>,
}

impl Table {
    /// Builds the table that drops the same packets as the rules for `wanted`.
    pub fn new(wanted: &DesiredState) -> Self {
        let catch_all = wanted
            .services
            .iter()
            .find(|service| service.ports.is_none());
        let by_port: Vec<&Service> = wanted
            .services
            .iter()
            .filter(|service| service.ports.is_some())
            .collect();
        let uses_ports = !by_port.is_empty()
            || catch_all.is_some_and(|service| service.affinity == Affinity::ClientPort);

        // Service 0 must be the catch-all service. Without one, the program gets no services.
        let services = match catch_all {
            Some(catch_all) => std::iter::once(catch_all)
                .chain(by_port.iter().copied())
                .take(MAX_SERVICES)
                .map(|service| Slices::new(service, wanted.slices))
                .collect(),
            None => Vec::new(),
        };

        Table {
            settings: settings(wanted, uses_ports),
            vips: filtered_vips(wanted)
                .map(|vip| Address(words(vip)))
                .collect(),
            ports: port_map(&by_port),
            services,
        }
    }

    /// Whether the tables differ only in their slices, so that the maps can be updated while
    /// packets are arriving.
    pub fn differs_only_in_slices(&self, other: &Self) -> bool {
        self.settings == other.settings
            && self.vips == other.vips
            && self.ports == other.ports
            && self.affinities().eq(other.affinities())
    }

    fn affinities(&self) -> impl Iterator<Item = u32> {
        self.services.iter().map(|service| service.affinity)
    }

    /// Returns a table that drops only the packets that both tables drop.
    pub fn intersection(&self, other: &Self) -> Self {
        let mut both = self.clone();
        for (slices, others) in both.services.iter_mut().zip(&other.services) {
            for (bits, other_bits) in slices.foreign.iter_mut().zip(others.foreign) {
                *bits &= other_bits;
            }
        }
        both
    }
}

impl Slices {
    fn new(service: &Service, count: u32) -> Self {
        let mut foreign = [0; MAX_SLICES / 32];
        for slice in (0..count.min(MAX_SLICES as u32)).filter(|slice| service.rejects(*slice)) {
            foreign[slice as usize / 32] |= 1 << (slice % 32);
        }

        let affinity = match service.affinity {
            Affinity::Client => 0,
            Affinity::Network => 1,
            Affinity::ClientPort => 2,
        };
        Slices { affinity, foreign }
    }
}

/// Maps each port to its services, which are numbered from 1.
fn port_map(services: &[&Service]) -> BTreeMap<u8, PortBlock> {
    let mut blocks = BTreeMap::new();
    for (number, service) in (1..).zip(services) {
        // If a service uses only some VIPs, leave the decision to the rules, because the port may
        // belong to another service on another VIP.
        let is_known = number < MAX_SERVICES && service.vips.is_empty();
        let number = if is_known { number as u8 } else { UNKNOWN };

        for (protocol, ports) in service.listed_ports() {
            assign_ports(&mut blocks, protocol, ports, number);
        }
    }
    blocks
}

/// Gives ports to a service. As in the rules, the first service that lists a port keeps it.
fn assign_ports(
    blocks: &mut BTreeMap<u8, PortBlock>,
    protocol: Protocol,
    ports: PortRange,
    service: u8,
) {
    const CATCH_ALL: u8 = 0;

    let [first_block, _] = ports.first.to_be_bytes();
    let [last_block, _] = ports.last.to_be_bytes();
    for high_byte in first_block..=last_block {
        let PortBlock(block) = blocks.entry(high_byte).or_default();
        for (low_byte, Port { udp, tcp }) in (0..=u8::MAX).zip(block) {
            let port = u16::from_be_bytes([high_byte, low_byte]);
            let owner = if protocol == Protocol::Udp { udp } else { tcp };
            if ports.contains(port) && *owner == CATCH_ALL {
                *owner = service;
            }
        }
    }
}

fn settings(wanted: &DesiredState, by_port: bool) -> Settings {
    let (ipv4, ipv6): (BTreeSet<_>, BTreeSet<_>) = filtered_vips(wanted).partition(IpAddr::is_ipv4);
    let [vip4, ..] = ipv4.first().copied().map(words).unwrap_or_default();
    let vip6 = ipv6.first().copied().map(words).unwrap_or_default();
    let [_, _, mac_end @ ..] = wanted.cluster_mac.0;

    Settings {
        slices: wanted.slices,
        seed: wanted.seed,
        vip4,
        vip6,
        has4: u8::from(!ipv4.is_empty()),
        has6: u8::from(!ipv6.is_empty()),
        many4: u8::from(ipv4.len() > 1),
        many6: u8::from(ipv6.len() > 1),
        by_port: u8::from(by_port),
        mac_end: u32::from_ne_bytes(mac_end),
        ..Settings::default()
    }
}

/// Returns the VIPs whose packets the program filters. VIPs that have a dedicated service for all
/// ports are left to the rules.
fn filtered_vips(wanted: &DesiredState) -> impl Iterator<Item = IpAddr> {
    wanted
        .vips
        .iter()
        .copied()
        .filter(|vip| !has_all_ports_service(wanted, vip))
}

fn has_all_ports_service(wanted: &DesiredState, vip: &IpAddr) -> bool {
    wanted
        .services
        .iter()
        .filter(|service| service.matches_all_ports())
        .any(|service| service.uses_vip(*vip))
}

fn words(address: IpAddr) -> [u32; 4] {
    let mut words = [0; 4];
    let octets = match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    };

    for (word, bytes) in words.iter_mut().zip(octets.as_chunks().0) {
        *word = u32::from_ne_bytes(*bytes);
    }
    words
}

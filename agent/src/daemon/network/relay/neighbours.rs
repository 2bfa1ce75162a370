//! I/O for the agent's search for a neighbour ([`onemac_decisions::reachability::neighbours`]).
//!
//! A frame counts only once a [`Survey`] has shown that its sender is not on this host. Nothing here
//! runs while the router answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::libc;
use onemac_config::ClusterConfig;
use onemac_core::time::Time;
use onemac_decisions::reachability::neighbours::{Heard, Neighbour, Neighbourhood};
use onemac_linux::bpf::Size::Half;
use onemac_linux::bpf::{
    Instruction, capture, jump_if_any_bit, jump_if_equal, load, load_metadata, reject,
};
use onemac_rules::MacAddr;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::daemon::network::probes::Probes;
use crate::kernel::frames::arp_ndp::{Endpoint, parse_neighbour_reply, parse_request};
use crate::kernel::frames::responder::Responder;
use crate::kernel::frames::socket::PacketSocket;
use crate::kernel::interfaces::survey::{Place, Survey};
use crate::kernel::{Kernel, PathState};

/// Number of bytes captured per frame, enough for a neighbour advertisement with its options.
const LENGTH: usize = 128;
/// Maximum number of frames read per step.
const READ_MAX: usize = 256;
/// Maximum number of senders that wait for a survey, and of those whose place is remembered.
const SENDERS_MAX: usize = 1024;
/// Minimum interval between two surveys.
const SURVEY_INTERVAL: Duration = Duration::from_millis(200);

/// Whose an IP address is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressKind {
    /// It is a VIP, or belongs to a host or a real server.
    Member,
    /// It belongs to another machine in a subnet of the service interface.
    OnLink,
    /// It is an IPv6 link-local address, which says nothing about the network that it is on.
    LinkLocal,
    Remote,
}

/// What a watch reads from the rest of the daemon.
#[derive(Clone, Copy)]
pub struct Surroundings<'a> {
    pub config: &'a ClusterConfig,
    pub path: &'a PathState,
    pub kernel: &'a Arc<Kernel>,
    pub probes: &'a Probes,
    /// The MAC addresses of the other hosts.
    pub peers: &'a [[u8; 6]],
}

#[derive(Default)]
pub(super) struct NeighbourWatch {
    socket: Option<PacketSocket>,
    places: BTreeMap<MacAddr, Place>,
    /// The senders whose place is unknown. They wait for a survey that starts after their frame.
    unplaced: BTreeMap<MacAddr, Heard>,
    pending: Option<PendingSurvey>,
    next_survey_at: Time,
    has_reported_known: bool,
    /// The bridge ports on which another host has been seen. They outlast a watch, because a bridge
    /// soon forgets a host that is down.
    uplinks: BTreeSet<u32>,
}

struct PendingSurvey {
    result: oneshot::Receiver<Survey>,
    senders: BTreeMap<MacAddr, Heard>,
}

impl NeighbourWatch {
    /// Starts or continues the watch, and returns what is new.
    pub fn poll(
        &mut self,
        now: Time,
        around: Surroundings,
        responder: Option<&Responder>,
    ) -> Neighbourhood {
        let mut news = Neighbourhood::default();

        if let Some((survey, senders)) = self.take_survey() {
            let peer_ports = around.peers.iter();
            self.uplinks
                .extend(peer_ports.filter_map(|mac| survey.bridge_port(MacAddr(*mac))));

            if !self.has_reported_known {
                self.has_reported_known = true;
                let recent = responder.map(Responder::recent_senders).unwrap_or_default();
                news.known = self.known_neighbours(&survey, &recent, around);
            }
            for (mac, sender) in senders {
                if self.locate(&survey, mac) == Some(Place::Network) {
                    news.heard.push(sender);
                }
            }
        }

        for (mac, sender) in self.read_senders(around) {
            match self.places.get(&mac) {
                Some(Place::Network) => news.heard.push(sender),
                None if self.unplaced.len() < SENDERS_MAX => {
                    merge(&mut self.unplaced, sender);
                }
                Some(Place::ThisHost) | None => {}
            }
        }

        self.start_survey_if_due(now, around);
        news
    }

    /// Closes the socket, and forgets the senders.
    pub fn stop(&mut self) {
        *self = NeighbourWatch {
            uplinks: std::mem::take(&mut self.uplinks),
            ..NeighbourWatch::default()
        };
    }

    /// Returns a survey that has finished, and the senders that were waiting for it.
    fn take_survey(&mut self) -> Option<(Survey, BTreeMap<MacAddr, Heard>)> {
        let result = self.pending.as_mut()?.result.try_recv();
        if matches!(result, Err(TryRecvError::Empty)) {
            return None;
        }

        let senders = self.pending.take()?.senders;
        Some((result.ok()?, senders))
    }

    fn known_neighbours(
        &mut self,
        survey: &Survey,
        recent: &[Endpoint],
        around: Surroundings,
    ) -> Vec<Neighbour> {
        let mut known = Vec::new();
        for &(mac, address) in recent.iter().chain(&survey.neighbours) {
            let kind = around.probes.address_kind(around.config, address);
            let can_ask = matches!(kind, AddressKind::OnLink | AddressKind::LinkLocal)
                && around.probes.can_probe(around.config, address);
            if can_ask && self.locate(survey, mac) != Some(Place::ThisHost) {
                known.push(Neighbour {
                    mac: mac.0,
                    address: Some(address),
                });
            }
        }
        known
    }

    fn locate(&mut self, survey: &Survey, mac: MacAddr) -> Option<Place> {
        let place = survey.place(mac, &self.uplinks)?;
        if self.places.len() >= SENDERS_MAX {
            self.places.clear();
        }
        self.places.insert(mac, place);
        Some(place)
    }

    /// Returns the senders of the frames that have arrived, after opening the socket if necessary.
    fn read_senders(&mut self, around: Surroundings) -> BTreeMap<MacAddr, Heard> {
        let index = around.path.index;
        self.socket.take_if(|socket| !socket.is_bound_to(index));
        if self.socket.is_none() {
            let every_type = libc::ETH_P_ALL as u16;
            self.socket = PacketSocket::open_with_filter(index, every_type, &filter()).ok();
        }

        let mut senders = BTreeMap::new();
        let mut frame = [0; LENGTH];
        for _ in 0..READ_MAX {
            let received = self.socket.as_ref().map(|it| it.try_receive(&mut frame));
            let Some(Ok(Some(length))) = received else {
                break;
            };

            let kind_of = |address| around.probes.address_kind(around.config, address);
            let captured = &frame[..length.min(LENGTH)];
            let Some(mut sender) = sender(captured, around.path.mac, kind_of) else {
                continue;
            };

            let address = &mut sender.neighbour.address;
            *address = address.filter(|it| around.probes.can_probe(around.config, *it));
            merge(&mut senders, sender);
        }
        senders
    }

    fn start_survey_if_due(&mut self, now: Time, around: Surroundings) {
        let is_needed = !self.has_reported_known || !self.unplaced.is_empty();
        if !is_needed || self.pending.is_some() || now < self.next_survey_at {
            return;
        }

        let (reply, result) = oneshot::channel();
        let senders = std::mem::take(&mut self.unplaced);
        self.pending = Some(PendingSurvey { result, senders });
        self.next_survey_at = now + SURVEY_INTERVAL;

        let kernel = Arc::clone(around.kernel);
        let index = around.path.index;
        around.kernel.links.runtime.spawn(async move {
            match kernel.links.survey(index).await {
                Ok(survey) => {
                    let _ = reply.send(survey);
                }
                Err(error) => tracing::debug!("cannot look for neighbours: {error}"),
            }
        });
    }
}

/// Adds a sender, without losing an earlier reply or address of its.
fn merge(senders: &mut BTreeMap<MacAddr, Heard>, heard: Heard) {
    let entry = senders.entry(MacAddr(heard.neighbour.mac)).or_insert(heard);
    entry.has_replied |= heard.has_replied;
    entry.neighbour.address = entry.neighbour.address.or(heard.neighbour.address);
}

/// Returns the sender of a frame, if it is outside the cluster and on the service network. A port
/// in the wrong VLAN receives only the broadcasts of other subnets, and link-local multicasts.
fn sender(
    frame: &[u8],
    own_mac: [u8; 6],
    kind_of: impl Fn(IpAddr) -> AddressKind,
) -> Option<Heard> {
    let mac = *frame.get(6..)?.first_chunk()?;
    let source = source_address(frame)?;
    let is_for_this_host = frame.starts_with(&own_mac);
    let is_reply = parse_request(frame).is_none() && parse_neighbour_reply(frame).is_some();
    let has_replied = is_for_this_host && is_reply;

    let address = match kind_of(source) {
        AddressKind::OnLink => Some(source),
        AddressKind::LinkLocal if has_replied => None,
        AddressKind::Remote if is_for_this_host => None,
        AddressKind::LinkLocal | AddressKind::Remote | AddressKind::Member => return None,
    };
    Some(Heard {
        neighbour: Neighbour { mac, address },
        has_replied,
    })
}

fn source_address(frame: &[u8]) -> Option<IpAddr> {
    let ethertype = u16::from_be_bytes(*frame.get(12..)?.first_chunk()?);
    match i32::from(ethertype) {
        libc::ETH_P_ARP => Some(IpAddr::from(*frame.get(28..)?.first_chunk::<4>()?)),
        libc::ETH_P_IP => Some(IpAddr::from(*frame.get(26..)?.first_chunk::<4>()?)),
        libc::ETH_P_IPV6 => Some(IpAddr::from(*frame.get(22..)?.first_chunk::<16>()?)),
        _ => None,
    }
}

/// Builds a filter for the incoming ARP, IPv4 and IPv6 frames that have no VLAN ID.
fn filter() -> [Instruction; 10] {
    [
        load_metadata(libc::SKF_AD_PKTTYPE),
        jump_if_equal(libc::PACKET_OUTGOING.into(), 7, 0),
        load_metadata(libc::SKF_AD_VLAN_TAG),
        jump_if_any_bit(0x0fff, 5, 0),
        // The ethertype.
        load(Half, 12),
        jump_if_equal(libc::ETH_P_ARP as u32, 2, 0),
        jump_if_equal(libc::ETH_P_IP as u32, 1, 0),
        jump_if_equal(libc::ETH_P_IPV6 as u32, 0, 1),
        capture(LENGTH as u32),
        reject(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::frames::arp_ndp::{announcement, request};

    const OWN: [u8; 6] = [2, 0, 0, 0, 0, 1];
    const OTHER: [u8; 6] = [2, 0, 0, 0, 0, 7];

    #[test]
    fn sender_counts_if_it_is_on_the_link_or_addresses_this_host() {
        for address in ["192.0.2.7", "2001:db8::7"] {
            let address: IpAddr = address.parse().unwrap();
            let heard = |to: Option<MacAddr>, kind| {
                let frame = request((MacAddr(OTHER), address), address, to).unwrap();
                let heard = sender(&frame, OWN, |_| kind)?;
                assert!(heard.neighbour.mac == OTHER && !heard.has_replied);
                Some(heard.neighbour.address)
            };

            let to_this_host = Some(MacAddr(OWN));
            assert_eq!(heard(None, AddressKind::OnLink), Some(Some(address)));
            assert_eq!(heard(None, AddressKind::Remote), None);
            assert_eq!(heard(to_this_host, AddressKind::Remote), Some(None));
            assert_eq!(heard(to_this_host, AddressKind::Member), None);
        }
    }

    #[test]
    fn link_local_sender_counts_only_if_it_replies_to_this_host() {
        let address: IpAddr = "fe80::7".parse().unwrap();
        let has_replied = |frame: &[u8]| {
            sender(frame, OWN, |_| AddressKind::LinkLocal).map(|heard| heard.has_replied)
        };

        for to in [None, Some(MacAddr(OWN))] {
            let frame = request((MacAddr(OTHER), address), address, to).unwrap();
            assert_eq!(has_replied(&frame), None);
        }

        let mut advertisement = announcement(MacAddr(OTHER), address, MacAddr(OTHER)).unwrap();
        assert_eq!(has_replied(&advertisement), None);
        advertisement[..6].copy_from_slice(&OWN);
        assert_eq!(has_replied(&advertisement), Some(true));
    }
}

//! Sends gratuitous ARP and unsolicited neighbour advertisements for the addresses that this host
//! has taken over.
//!
//! To stay below the limit of dynamic ARP inspection, a host announces at most nine IPv4 addresses
//! per second on each NIC, but only four on the service interface's NIC and its VLANs. Failover
//! waits for the first announcement of a floating address, so that one is exempt, like a VIP's.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;

use netlink_packet_route::link::InfoKind;
use onemac_core::time::Time;
use onemac_decisions::arp_budget::{ArpBudget, BACKGROUND, REPEATS, ROUTER_PROBES, SERIES};
use onemac_decisions::relay::{Announcement, Announcer, Refresh};
use onemac_rules::MacAddr;

use crate::kernel::frames::arp_budget;
use crate::kernel::frames::arp_ndp::{announcement, with_router_flag};
use crate::kernel::frames::socket::PacketSocket;
use crate::kernel::interfaces::link::Interface;
use crate::kernel::sysctl;

/// An Ethernet interface that has a carrier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sender {
    index: u32,
    name: String,
    mac: MacAddr,
    /// Identifies the switch port, unless it is that of the service interface.
    other_port: Option<u32>,
}

impl Sender {
    pub(super) fn new(interface: &Interface, service: Option<&Interface>) -> Option<Self> {
        if !interface.carrier {
            return None;
        }

        let port = switch_port(interface);
        let is_other_port = service.map(switch_port) != Some(port);
        Some(Sender {
            index: interface.index,
            name: interface.name.clone(),
            mac: interface.mac?,
            other_port: is_other_port.then_some(port),
        })
    }

    fn announce(
        &self,
        address: IpAddr,
        sockets: &mut BTreeMap<u32, PacketSocket>,
    ) -> io::Result<()> {
        let socket = match sockets.entry(self.index) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(missing) => missing.insert(PacketSocket::open(self.index, 0)?),
        };

        // The kernel's own advertisements follow the same setting.
        let forwarding = sysctl::read(&format!("net/ipv6/conf/{}/forwarding", self.name));
        let is_router = forwarding.is_ok_and(|value| value != 0);

        let frame = announcement(self.mac, address, self.mac)
            .and_then(|frame| with_router_flag(frame, is_router));
        socket.send(&frame.unwrap_or_default())
    }
}

/// Identifies the switch port of an interface. A VLAN shares the port of its parent.
fn switch_port(interface: &Interface) -> u32 {
    match interface.lower {
        Some(parent) if interface.kind == Some(InfoKind::Vlan) => parent,
        _ => interface.index,
    }
}

/// The announcements that have yet to be sent.
#[derive(Default)]
pub(super) struct Announcements {
    schedules: BTreeMap<IpAddr, (Sender, Announcer)>,
    /// The addresses that are due, in the order in which they get the ARP budget.
    queue: VecDeque<(IpAddr, Announcement)>,
    /// The addresses whose next announcement needs no ARP budget.
    urgent: BTreeSet<IpAddr>,
    /// The ARP budgets of the other switch ports.
    budgets: BTreeMap<u32, ArpBudget>,
}

impl Announcements {
    /// Sets the addresses that this host has. Those that are new, or whose interface has changed,
    /// are announced.
    pub(super) fn set(&mut self, now: Time, held: BTreeMap<IpAddr, Sender>) {
        self.schedules
            .retain(|address, (sender, _)| held.get(address) == Some(sender));

        for (address, sender) in held {
            if let Entry::Vacant(new) = self.schedules.entry(address) {
                let mut schedule = Announcer::default();
                schedule.restart(now);
                new.insert((sender, schedule));
            }
        }
    }

    /// Exempts the next announcement of an address from the ARP budget.
    pub(super) fn expedite(&mut self, address: IpAddr) {
        self.urgent.insert(address);
    }

    /// Announces everything again, because the neighbours may have learned another MAC address.
    pub(super) fn restart(&mut self, now: Time) {
        for (_, schedule) in self.schedules.values_mut() {
            schedule.restart(now);
        }
    }

    pub(super) fn are_pending(&self) -> bool {
        !self.queue.is_empty()
            || self
                .schedules
                .values()
                .any(|(_, schedule)| schedule.is_running())
    }

    pub(super) fn send_due(&mut self, now: Time, refresh: Refresh) {
        let mut sockets = BTreeMap::new();
        for (address, sender) in self.take_due(now, refresh, arp_budget::try_spend) {
            // The rules drop the frame if the lease has expired, and the interface may just have
            // gone down.
            if let Err(error) = sender.announce(address, &mut sockets) {
                tracing::debug!("cannot announce {address} on {}: {error}", sender.name);
            }
        }
    }

    fn queue_due(&mut self, now: Time, refresh: Refresh) {
        for (address, (_, schedule)) in &mut self.schedules {
            let Some(announcement) = schedule.poll(now, refresh) else {
                continue;
            };

            match self.queue.iter_mut().find(|(queued, _)| queued == address) {
                Some((_, queued)) if announcement == Announcement::Change => *queued = announcement,
                Some(_) => {}
                None => self.queue.push_back((*address, announcement)),
            }
        }
    }

    /// Returns what to send now. `spend` takes a frame from the budget of the service interface's
    /// port, within a limit.
    fn take_due(
        &mut self,
        now: Time,
        refresh: Refresh,
        mut spend: impl FnMut(usize) -> bool,
    ) -> Vec<(IpAddr, Sender)> {
        self.queue_due(now, refresh);

        let mut due = Vec::new();
        for (address, announcement) in std::mem::take(&mut self.queue) {
            let Some((sender, _)) = self.schedules.get(&address) else {
                continue;
            };

            let may_send = if self.urgent.remove(&address) || address.is_ipv6() {
                true
            } else if let Some(port) = sender.other_port {
                let budget = self.budgets.entry(port).or_default();
                budget.spend(now, BACKGROUND + ROUTER_PROBES)
            } else if announcement == Announcement::Refresh {
                spend(REPEATS)
            } else {
                spend(SERIES)
            };

            if may_send {
                due.push((address, sender.clone()));
            } else {
                self.queue.push_back((address, announcement));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(index: u32) -> Interface {
        Interface {
            index,
            mac: Some(MacAddr([2; 6])),
            carrier: true,
            ..Interface::default()
        }
    }

    #[test]
    fn every_address_is_announced_before_any_is_repeated() {
        let mut announcements = Announcements::default();
        let held = (1..=12).map(|n| {
            (
                [203, 0, 113, n].into(),
                Sender::new(&interface(3), None).unwrap(),
            )
        });
        announcements.set(Time::from_millis(0), held.collect());
        let [first, early, second] = [0, 500, 1100]
            .map(|ms| announcements.take_due(Time::from_millis(ms), Refresh::Unneeded, |_| false));
        assert_eq!((first.len(), early.len()), (9, 0));
        assert_eq!(
            first
                .into_iter()
                .chain(second)
                .take(12)
                .collect::<BTreeMap<_, _>>()
                .len(),
            12
        );
        announcements.set(Time::from_millis(2000), BTreeMap::new());
        assert_eq!(
            announcements.take_due(Time::from_millis(3000), Refresh::Needed, |_| false),
            []
        );
        assert!(!announcements.are_pending());
    }

    #[test]
    fn refreshes_of_many_addresses_leave_room_in_the_budget() {
        let sender = Sender::new(&interface(2), Some(&interface(2))).unwrap();
        let held = (1..=60).map(|n| ([203, 0, 113, n].into(), sender.clone()));
        let mut announcements = Announcements::default();
        announcements.set(Time::from_millis(0), held.collect());

        let mut budget = ArpBudget::new();
        let mut rounds = Vec::new();
        for now in (0..80).map(|round| Time::from_millis(round * 1100)) {
            let spend = |limit| budget.spend(now, limit);
            rounds.push(announcements.take_due(now, Refresh::Needed, spend));
        }
        assert_eq!(rounds[0].len(), SERIES);

        let refreshes = &rounds[60..];
        assert!(refreshes.iter().all(|round| round.len() == REPEATS));
        assert_eq!(BTreeMap::from_iter(refreshes.concat()).len(), 60);
    }

    #[test]
    fn only_the_first_announcement_of_an_urgent_address_needs_no_budget() {
        let sender = Sender::new(&interface(2), Some(&interface(2))).unwrap();
        let held = BTreeMap::from_iter((1..=20).map(|n| ([192, 0, 2, n].into(), sender.clone())));
        let mut announcements = Announcements::default();
        for address in held.keys() {
            announcements.expedite(*address);
        }
        announcements.set(Time::from_millis(0), held);

        let [first, repeats] = [0, 500]
            .map(|ms| announcements.take_due(Time::from_millis(ms), Refresh::Unneeded, |_| false));
        assert_eq!((first.len(), repeats.len()), (20, 0));
    }

    #[test]
    fn vlans_share_the_budget_of_their_port() {
        let vlan = |index, lower| Interface {
            kind: Some(InfoKind::Vlan),
            lower: Some(lower),
            ..interface(index)
        };
        let port = |it| Sender::new(&it, Some(&vlan(10, 2))).unwrap().other_port;
        assert_eq!(
            [vlan(11, 2), interface(2), vlan(12, 3)].map(port),
            [None, None, Some(3)]
        );
    }
}

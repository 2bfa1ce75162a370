//! Keeps `track: never` in force for the datagrams that no service lists, while the host's firewall
//! has those of other services tracked. They have no list of ports to exempt, so everything is
//! exempted but the ports that are tracked.

use std::net::IpAddr;

use super::ranges::overlay;
use super::terms::ip::IpTerms;
use super::terms::sets::fixed;
use super::tracking::{Direction, neither_tcp_nor_icmp};
use super::{Plan, Service, chain, is, is_in, join, jump, rule};
use crate::model::*;

const TRACKED_PORTS: &str = "tracked_datagrams";

fn chain_name(direction: Direction) -> &'static str {
    match direction {
        Direction::Incoming => "unlisted_datagrams_in",
        Direction::Outgoing => "unlisted_datagrams_out",
    }
}

impl Plan<'_> {
    /// Returns the rules that lead to [`Self::unlisted_datagram_chains`].
    pub(super) fn exempt_unlisted_datagrams(
        &self,
        direction: Direction,
        version: &IpTerms,
    ) -> Vec<Rule> {
        let field = direction.local_address(version);
        let mut exempt = self.vips_with_exempt_datagrams();
        exempt.retain(|vip| vip.is_ipv4() == version.is_v4);

        let all = if version.is_v4 {
            self.vips4.len()
        } else {
            self.vips6.len()
        };
        let is_for = |vip| match vip {
            IpAddr::V4(vip) => is(field, Value::Ipv4(vip)),
            IpAddr::V6(vip) => is(field, Value::Ipv6(vip)),
        };
        let matches = if exempt.len() == all {
            vec![is_in(field, version.vips)]
        } else {
            exempt.into_iter().map(is_for).collect()
        };

        let rules = matches.into_iter().map(|is_exempt_vip| {
            let exempt = [is_exempt_vip, jump(chain_name(direction))];
            let statements = join(neither_tcp_nor_icmp(version), exempt);
            rule("Neither TCP nor ICMP.", "", statements)
        });
        rules.collect()
    }

    pub(super) fn tracked_datagrams_set(&self) -> Option<Set> {
        if self.vips_with_exempt_datagrams().is_empty() {
            return None;
        }

        let mut listed = Vec::new();
        for service in self.services_with_tracked_datagrams() {
            let udp = service.listed_ports().filter(|it| it.0 == Protocol::Udp);
            listed.extend(udp.map(|(protocol, ports)| (protocol, ports, service)));
        }
        let ports = overlay(listed).into_iter();
        let ports = ports.map(|(protocol, ports, _)| (protocol, ports));

        Some(fixed(
            TRACKED_PORTS,
            KeyType::ProtocolPort,
            self.port_keys(KeyType::ProtocolPort, ports),
            "UDP ports that are tracked",
            "Ports of services whose datagrams are tracked for the host's firewall.",
        ))
    }

    pub(super) fn unlisted_datagram_chains(&self) -> Vec<Chain> {
        if self.vips_with_exempt_datagrams().is_empty() {
            return Vec::new();
        }

        let directions = [Direction::Incoming, Direction::Outgoing];
        directions.map(|it| self.unlisted_datagram_chain(it)).into()
    }

    fn unlisted_datagram_chain(&self, direction: Direction) -> Chain {
        let mut tracked = vec![is_in(direction.protocol_and_local_port(), TRACKED_PORTS)];
        for service in self.services_with_tracked_datagrams() {
            for &(number, name) in &service.portless {
                tracked.push(is(Expr::L4Proto, Value::Named(number, name)));
            }
        }

        let mut rules = Vec::new();
        for is_tracked in tracked {
            let statements = vec![is_tracked, Statement::Verdict(Verdict::Return)];
            rules.push(rule("A service that is tracked.", "", statements));
        }
        rules.push(rule("All others are not.", "", vec![Statement::NoTrack]));

        chain(
            chain_name(direction),
            "exempts the datagrams that no tracked service lists",
            "Datagrams of a VIP whose other ports have `track: never`.",
            rules,
        )
    }

    fn services_with_tracked_datagrams(&self) -> impl Iterator<Item = &Service> {
        self.services_with_ports()
            .filter(|service| self.tracks_datagrams_of(service))
    }

    /// Returns the VIPs whose unlisted ports belong to a service that is not tracked.
    fn vips_with_exempt_datagrams(&self) -> Vec<IpAddr> {
        if !self.uses_conntrack() || !self.tracks_datagrams_only_for_firewall() {
            return Vec::new();
        }

        let is_exempt = |vip: &IpAddr| {
            let mut services = self.services_with_ports();
            let owner = services.find(|it| it.matches_all_ports() && it.uses_vip(*vip));
            !self.tracks_datagrams_of(owner.unwrap_or(&self.catch_all))
        };
        let vips4 = self.vips4.iter().copied().map(IpAddr::from);
        let vips6 = self.vips6.iter().copied().map(IpAddr::from);
        vips4.chain(vips6).filter(is_exempt).collect()
    }
}

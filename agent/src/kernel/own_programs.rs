//! Routes by which this host's own programs reach a shared address. This host has the address too, so the kernel's first routing
//! rule would keep every packet. Two rules before it lead them out by the service device, from the host's own address, unless
//! they have the mark of packets that stay (`rules/src/wanted/own_programs.rs`).

use std::net::IpAddr;

use futures_util::TryStreamExt;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use nix::errno::Errno;
use onemac_rules::{CHECKS_GROUP, HERE, MacAddr};
use rtnetlink::IpVersion;

use super::link::{Links, ServiceDevice};
use super::lock::Lock;
use super::rtnl::{self, OURS, attribute, errno, family, netlink_failure, route_to};
use crate::failure::{Failure, Result};
use crate::instance::{has_others, names};

const _: () = assert!(HERE == onemac_checks::HERE && CHECKS_GROUP == onemac_checks::GROUP);

/// Routing table of the ways out.
pub const TABLE: u32 = 7947;
/// Routing table of the ways to this host, for what is marked. They name the service device: a server that answers by the device on
/// which it was asked reaches the host's own address by that one, and not by the shared device.
pub const HERE_TABLE: u32 = 7948;
/// The kernel's table of the host's own addresses (linux/rtnetlink.h).
const LOCAL: u32 = 255;

impl Links {
    /// Leads this host's own programs to the shared addresses by the service device, where it has an address of its own.
    pub async fn lead_programs(
        &self,
        vips: &[IpAddr],
        on: &ServiceDevice,
        cluster_mac: MacAddr,
    ) -> Result<()> {
        let own = self.own_addresses(on.index, vips).await?;
        for vip in vips {
            let Some(own) = own.iter().find(|own| own.is_ipv4() == vip.is_ipv4()) else { continue };
            let [wanted, here] = ways(*vip, *own, on.index)?;
            let asked: Vec<RouteMessage> =
                self.handle().route().get(route_to(*vip)?).execute().try_collect().await.unwrap_or_default();
            let leads =
                |a: &RouteAttribute| matches!(a, RouteAttribute::Oif(_) | RouteAttribute::PrefSource(_));
            let stands = |route: &RouteMessage| {
                wanted.attributes.iter().filter(|a| leads(a)).all(|a| route.attributes.contains(a))
            };
            if asked.iter().any(stands) {
                continue;
            }
            // No host answers neighbour requests of this one where it owns its own slice.
            let neighbour = self.handle().neighbours().add(on.index, *vip).link_layer_address(&cluster_mac.0);
            neighbour.replace().execute().await.map_err(failure)?;
            for way in [here, wanted] {
                self.handle().route().add(way).replace().execute().await.map_err(failure)?;
            }
            self.put_first(vip.is_ipv4()).await?;
        }
        Ok(())
    }

    /// Removes the ways out to all shared addresses but these and those of other instances; without any, the routing rules too.
    pub async fn forget_ways_out(&self, but: &[IpAddr]) -> Result<()> {
        let others = self.held_addresses().await?.into_iter().filter(|(_, device)| names().is_others(device));
        let kept: Vec<IpAddr> = others.map(|(address, _)| address).chain(but.iter().copied()).collect();
        for is_ipv4 in [true, false] {
            if but.is_empty() && !has_others() {
                for rule in ours(is_ipv4) {
                    // An error means that there is none left.
                    while self.handle().rule().del(rule.clone()).execute().await.is_ok() {}
                }
            }
            let mut all = RouteMessage::default();
            all.header.address_family = family(is_ipv4);
            let routes = {
                let _alone = self.alone().await;
                self.handle().route().get(all).execute().try_collect::<Vec<_>>().await
            };
            for route in routes.map_err(failure)? {
                let Some((vip, device)) = is_ours(&route).filter(|(vip, _)| !kept.contains(vip)) else {
                    continue;
                };
                match self.handle().route().del(route).execute().await {
                    // Another instance that ends at the same moment has removed it.
                    Err(error) if errno(&error) == Errno::ESRCH => {}
                    removed => removed.map_err(failure)?,
                }
                let mut neighbour = NeighbourMessage::default();
                (neighbour.header.family, neighbour.header.ifindex) = (family(is_ipv4), device);
                neighbour.attributes.push(NeighbourAttribute::Destination(vip.into()));
                let _ = self.handle().neighbours().del(neighbour).execute().await;
            }
        }
        Ok(())
    }

    /// Puts our routing rules before the one for the host's own addresses. The kernel puts a new rule behind those of the same
    /// priority, so that one is added again behind ours before the first goes: the host is never without it.
    async fn put_first(&self, is_ipv4: bool) -> Result<()> {
        // Two instances at once would remove the kernel's rule more often than they add it.
        let _common = Lock::take_common()?;
        let version = if is_ipv4 { IpVersion::V4 } else { IpVersion::V6 };
        let rules: Vec<RuleMessage> = {
            let _alone = self.alone().await;
            self.handle().rule().get(version).execute().try_collect().await.map_err(failure)?
        };
        let [marked, out] = ours(is_ipv4);
        // The kernel lists no priority where it is 0.
        let is_told = |a: &&RuleAttribute| **a != RuleAttribute::Priority(0);
        let has = |rule: &RuleMessage, of: &RuleMessage| {
            of.attributes.iter().filter(is_told).all(|a| rule.attributes.contains(a))
        };
        let place = |of: &RuleMessage| rules.iter().position(|rule| has(rule, of));
        let first = rules.iter().position(is_plain);
        let is_before = |b| first.is_none_or(|first| b < first);
        if place(&marked).zip(place(&out)).is_some_and(|(a, b)| a < b && is_before(b)) {
            return Ok(());
        }
        // Other programs may have added the kernel's rule again, with another protocol.
        let plain: Vec<&RuleMessage> = rules.iter().filter(|rule| is_plain(rule)).collect();
        for rule in rules.iter().filter(|rule| has(rule, &marked) || has(rule, &out)) {
            self.handle().rule().del(rule.clone()).execute().await.map_err(failure)?;
        }
        let again = (!plain.is_empty()).then(|| rule(is_ipv4, LOCAL, []));
        for rule in [marked, out].into_iter().chain(again) {
            let mut request = self.handle().rule().add();
            *request.message_mut() = rule;
            // Without `replace` the kernel refuses a second rule of the same kind.
            request.replace().execute().await.map_err(failure)?;
        }
        for rule in plain {
            self.handle().rule().del(rule.clone()).execute().await.map_err(failure)?;
        }
        Ok(())
    }
}

/// Whether a rule is the kernel's first one, for all packets to the host's own addresses. Only a rule of priority 0 lists none.
fn is_plain(rule: &RuleMessage) -> bool {
    let selects = |a: &RuleAttribute| {
        !matches!(
            a,
            RuleAttribute::Table(LOCAL)
                | RuleAttribute::Protocol(_)
                | RuleAttribute::SuppressPrefixLen(u32::MAX)
        )
    };
    rule.attributes.contains(&RuleAttribute::Table(LOCAL)) && !rule.attributes.iter().any(selects)
}

/// The rules: what is marked stays, and the host's other packets go by our table.
fn ours(is_ipv4: bool) -> [RuleMessage; 2] {
    [
        rule(is_ipv4, HERE_TABLE, [RuleAttribute::FwMark(HERE)]),
        rule(is_ipv4, TABLE, [RuleAttribute::Iifname("lo".into())]),
    ]
}

fn rule<const N: usize>(is_ipv4: bool, table: u32, selects: [RuleAttribute; N]) -> RuleMessage {
    let mut rule = RuleMessage::default();
    (rule.header.family, rule.header.action) = (family(is_ipv4), RuleAction::ToTable);
    rule.attributes = selects.into();
    rule.attributes.extend([RuleAttribute::Table(table), RuleAttribute::Protocol(OURS)]);
    // The kernel would choose another priority than that of its first rule.
    rule.attributes.push(RuleAttribute::Priority(0));
    rule
}

/// The way out to a shared address, and the one to this host.
fn ways(vip: IpAddr, own: IpAddr, device: u32) -> Result<[RouteMessage; 2]> {
    let (mut route, mut here) = (route_to(vip)?, route_to(vip)?);
    (route.header.scope, route.header.protocol) = (RouteScope::Link, OURS);
    (here.header.scope, here.header.protocol, here.header.kind) = (RouteScope::Host, OURS, RouteType::Local);
    here.attributes.extend([RouteAttribute::Table(HERE_TABLE), RouteAttribute::Oif(device)]);
    route.attributes.extend([
        RouteAttribute::Table(TABLE),
        RouteAttribute::Oif(device),
        RouteAttribute::PrefSource(own.into()),
    ]);
    Ok([route, here])
}

/// The shared address and the device of one of our ways.
fn is_ours(route: &RouteMessage) -> Option<(IpAddr, u32)> {
    let (vip, device) = (rtnl::destination(route)?, *attribute!(route.attributes, RouteAttribute::Oif)?);
    let is_there = |table| route.attributes.contains(&RouteAttribute::Table(table));
    (is_there(TABLE) || is_there(HERE_TABLE)).then_some((vip, device))
}

fn failure(error: rtnetlink::Error) -> Failure {
    let what = "lead this host's own programs to the shared addresses";
    netlink_failure(what, &error, "see ip rule, ip route show table 7947")
}

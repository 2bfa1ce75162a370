//! Undoes the changes that release 0.2.0 made to the host's routing policy.
//!
//! That release put two rules at priority 0 and moved the kernel's `local` rule behind them. Rules
//! that other programs then added without a priority landed at 0 too, in the wrong order. After a
//! restart of the agent they came before the `local` rule, which can make the host unreachable.

use std::net::IpAddr;

use futures_util::TryStreamExt;
use netlink_packet_route::RouteNetlinkMessage::{
    self, DelNeighbour, DelRoute, DelRule, NewRoute, NewRule,
};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{
    RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use nix::errno::Errno;
use rtnetlink::IpVersion;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};

use super::routes::LOCAL_TABLE;
use crate::config::instance::names;
use crate::kernel::interfaces::link::Links;
use crate::kernel::lock::Lock;
use crate::kernel::rtnl::{self, attribute, family, netlink_failure};
use crate::util::error::Result;

/// The routing table that 0.2.0 used for packets to other hosts.
pub const TABLE: u32 = 7947;
/// The routing table that 0.2.0 used for packets that stay on this host.
pub const LOCAL_DELIVERY_TABLE: u32 = 7948;

impl Links {
    /// Makes the VIPs unreachable for local clients until [`Self::remove_legacy_routing`] is
    /// called. Otherwise the old routes combined with the new nftables rules would send every
    /// packet to another host, which would reset this host's connections.
    pub(crate) async fn block_legacy_routes(&self, vips: &[IpAddr]) -> Result<()> {
        for vip in vips {
            let query = self.handle().route().get(rtnl::route_to(*vip)?).execute();
            let used: Vec<RouteMessage> = query.try_collect().await.unwrap_or_default();
            let legacy_table = RouteAttribute::Table(TABLE);
            let is_legacy = used
                .iter()
                .any(|route| route.attributes.contains(&legacy_table));
            if !is_legacy {
                continue;
            }

            let mut route = rtnl::route_to(*vip)?;
            route.header.kind = RouteType::Unreachable;
            route.header.scope = RouteScope::Universe;
            route.header.protocol = RouteProtocol::Kernel;
            route.attributes.push(legacy_table);
            let _ = self
                .request(NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)
                .await;
        }
        Ok(())
    }

    /// Removes the routes and rules of 0.2.0, except those that another instance still uses, and
    /// restores the order of the host's own rules. `follows_old_release` is set if a 0.2.0 agent
    /// removed its rules just before it executed this binary.
    pub(crate) async fn remove_legacy_routing(&self, follows_old_release: bool) -> Result<()> {
        let addresses = self.all_addresses().await?;
        let vips_of_others: Vec<IpAddr> = addresses
            .into_iter()
            .filter(|(_, link)| names().belongs_to_other_instance(link))
            .map(|(address, _)| address)
            .collect();

        for is_ipv4 in [true, false] {
            let mut is_in_use = false;
            for route in self.list_routes(is_ipv4, is_legacy_route).await? {
                match rtnl::destination(&route) {
                    Some(vip) if vips_of_others.contains(&vip) => is_in_use = true,
                    Some(vip) => self.remove_legacy_route(vip, route).await,
                    None => {}
                }
            }

            if !is_in_use {
                self.repair_rules(is_ipv4, follows_old_release).await?;
            }
        }
        Ok(())
    }

    /// Removes a route and its neighbour entry. Errors are ignored because another instance may be
    /// doing the same.
    async fn remove_legacy_route(&self, vip: IpAddr, route: RouteMessage) {
        if let Some(interface) = attribute!(route.attributes, RouteAttribute::Oif) {
            let mut neighbour = NeighbourMessage::default();
            neighbour.header.family = family(vip.is_ipv4());
            neighbour.header.ifindex = *interface;
            neighbour
                .attributes
                .push(NeighbourAttribute::Destination(vip.into()));
            let _ = self.request(DelNeighbour(neighbour), 0).await;
        }

        let _ = self.request(DelRoute(route), 0).await;
    }

    async fn list_rules(&self, is_ipv4: bool) -> Result<Vec<RuleMessage>> {
        let version = if is_ipv4 {
            IpVersion::V4
        } else {
            IpVersion::V6
        };

        let _dump_lock = self.lock_for_dump().await;
        let dump = self.handle().rule().get(version).execute();
        match dump.try_collect::<Vec<RuleMessage>>().await {
            Ok(mut rules) => {
                rules.retain(|rule| rule.header.family == family(is_ipv4));
                Ok(rules)
            }
            // The kernel has no policy routing for this IP version.
            Err(error) if rtnl::errno(&error) == Errno::EAFNOSUPPORT => Ok(Vec::new()),
            Err(error) => Err(netlink_failure(
                "list the routing rules",
                &error,
                "check `ip rule`",
            )),
        }
    }

    async fn change_rule(&self, request: RouteNetlinkMessage, flags: u16) -> Result<()> {
        self.request(request, flags).await.map_err(|errno| {
            failed!(
                "cannot undo the routing rules of onemac 0.2.0: {}; check `ip rule`",
                errno.desc()
            )
        })
    }

    async fn repair_rules(&self, is_ipv4: bool, follows_old_release: bool) -> Result<()> {
        let _common = Lock::acquire_common();
        let rules = self.list_rules(is_ipv4).await?;

        for rule in rules.iter().filter(|rule| is_legacy(rule)) {
            self.change_rule(DelRule(rule.clone()), 0).await?;
        }

        for (rule, priority) in displaced(&rules, follows_old_release) {
            // Add the copy before deleting the original so that the rule is never missing.
            let copy = with_priority(rule, priority);
            self.change_rule(NewRule(copy), NLM_F_CREATE).await?;
            self.change_rule(DelRule(with_priority(rule, 0)), 0).await?;
            tracing::warn!(
                "a routing rule that had landed at priority 0 because of onemac 0.2.0 now has \
                 priority {priority}; see `ip{} rule`",
                if is_ipv4 { "" } else { " -6" }
            );
        }
        Ok(())
    }
}

/// Returns the rules that have landed at priority 0, each with the priority that the kernel would
/// have given it.
fn displaced(rules: &[RuleMessage], follows_old_release: bool) -> Vec<(&RuleMessage, u32)> {
    let at_zero = rules.iter().filter(|rule| priority(rule) == 0);

    // An administrator who deliberately puts a rule before the `local` rule has to re-add the
    // `local` rule, which changes its protocol.
    let was_moved = at_zero
        .clone()
        .skip(1)
        .any(|rule| is_local(rule) && is_kernel_rule(rule));
    if !(follows_old_release || was_moved || rules.iter().any(is_legacy)) {
        return Vec::new();
    }

    // By default, the kernel assigns one less than the first priority after the `local` rule.
    let next = rules
        .iter()
        .map(priority)
        .find(|priority| *priority > 0)
        .unwrap_or(0);
    let foreign = at_zero.filter(|rule| !is_local(rule) && !is_legacy(rule));
    foreign
        .zip(1..)
        .map(|(rule, n)| (rule, next.saturating_sub(n)))
        .collect()
}

/// Returns a rule's priority. The kernel omits the attribute when it is 0.
fn priority(rule: &RuleMessage) -> u32 {
    attribute!(rule.attributes, RuleAttribute::Priority)
        .copied()
        .unwrap_or(0)
}

fn with_priority(rule: &RuleMessage, priority: u32) -> RuleMessage {
    let mut rule = rule.clone();
    rule.attributes.push(RuleAttribute::Priority(priority));
    rule
}

fn is_kernel_rule(rule: &RuleMessage) -> bool {
    rule.attributes
        .contains(&RuleAttribute::Protocol(RouteProtocol::Kernel))
}

fn is_local(rule: &RuleMessage) -> bool {
    rule.attributes
        .contains(&RuleAttribute::Table(LOCAL_TABLE.into()))
}

fn is_legacy(rule: &RuleMessage) -> bool {
    let uses_legacy_table = rule.attributes.iter().any(|attribute| {
        matches!(
            attribute,
            RuleAttribute::Table(TABLE | LOCAL_DELIVERY_TABLE)
        )
    });
    priority(rule) == 0 && is_kernel_rule(rule) && uses_legacy_table
}

fn is_legacy_route(route: &RouteMessage) -> bool {
    let is_in_legacy_table = route.attributes.iter().any(|attribute| {
        matches!(
            attribute,
            RouteAttribute::Table(TABLE | LOCAL_DELIVERY_TABLE)
        )
    });
    route.header.protocol == RouteProtocol::Kernel && is_in_legacy_table
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the table and new priority of each moved rule. Each input rule is a tuple of
    /// priority, table and whether its protocol is `kernel`.
    fn moved(first: &[(u32, u32, bool)], follows_old_release: bool) -> Vec<(u32, u32)> {
        let rule = |&(priority, table, is_kernels): &(u32, u32, bool)| {
            let mut rule = RuleMessage::default();
            rule.attributes.push(RuleAttribute::Table(table));
            rule.attributes
                .extend((priority > 0).then_some(RuleAttribute::Priority(priority)));
            rule.attributes
                .extend(is_kernels.then_some(RuleAttribute::Protocol(RouteProtocol::Kernel)));
            rule
        };
        let rules: Vec<RuleMessage> = first
            .iter()
            .chain(&[(32_766, 254, true)])
            .map(rule)
            .collect();
        let table =
            |rule: &RuleMessage| *attribute!(rule.attributes, RuleAttribute::Table).unwrap();
        displaced(&rules, follows_old_release)
            .into_iter()
            .map(|(rule, priority)| (table(rule), priority))
            .collect()
    }

    #[test]
    fn displaced_rules_get_kernel_default_priorities() {
        let (local, first, second) = ((0, 255, true), (0, 100, false), (0, 101, false));
        let expected = [(100, 32_765), (101, 32_764)];
        assert_eq!(
            moved(
                &[
                    (0, LOCAL_DELIVERY_TABLE, true),
                    (0, TABLE, true),
                    local,
                    first,
                    second
                ],
                false
            ),
            expected
        );
        assert_eq!(moved(&[first, local, second], false), expected);
        assert_eq!(moved(&[local, first, second], true), expected);
    }

    #[test]
    fn keeps_deliberate_priority_zero_rules() {
        assert_eq!(moved(&[(0, 255, true), (0, 100, false)], false), []);
        assert_eq!(moved(&[(0, 100, false), (0, 255, false)], false), []);
    }
}

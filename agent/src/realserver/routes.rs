//! Applies and reverts plan steps through rtnetlink.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::IpProtocol;
use netlink_packet_route::link::{InfoData, InfoGre, InfoGre6, InfoIpTunnel, InfoKind};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use nix::errno::Errno;
use rtnetlink::{LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};

use super::plan::{Kind, Step, TABLE, Transport};
use crate::kernel::interfaces::link::Links;
use crate::kernel::rtnl::{self, ROUTE_PROTOCOL, errno, family, host_prefix, netlink_failure};
use crate::util::error::{Failure, Result};

impl Links {
    /// Returns whether a step is already in effect.
    pub(super) async fn is_done(&self, step: &Step) -> Result<bool> {
        match step {
            Step::Tunnel { name, .. } => self.exists(name).await,
            Step::Address { address, device } => {
                let assigned = self.all_addresses().await?;
                Ok(assigned.contains(&(*address, device.clone())))
            }
            Step::Gateway(gateway) => {
                let routes = self.routes(step, *gateway).await?;
                let via = RouteAttribute::Gateway((*gateway).into());
                let table = RouteAttribute::Table(TABLE);
                Ok(routes.iter().any(|route| {
                    route.attributes.contains(&table) && route.attributes.contains(&via)
                }))
            }
            Step::Network { of } => {
                let routes = self.routes(step, *of).await?;
                Ok(routes.iter().any(|route| is_network(route, *of, TABLE)))
            }
            Step::ReplyRule { from, .. } => self.has_reply_rule(step, *from).await,
        }
    }

    async fn has_reply_rule(&self, step: &Step, from: IpAddr) -> Result<bool> {
        let request = self
            .handle()
            .rule()
            .dump()
            .match_family(family(from.is_ipv4()));
        let rules = rtnl::collect(request.execute())
            .await
            .map_err(|e| failure(step, &e))?;

        let wanted = reply_rule(step).attributes;
        Ok(rules.iter().any(|rule| {
            wanted
                .iter()
                .all(|attribute| rule.attributes.contains(attribute))
        }))
    }

    pub(super) async fn apply_step(&self, step: &Step) -> Result<()> {
        let done = match step {
            Step::Tunnel { name, kind, local } => {
                let (kind, data) = tunnel(*kind, *local);
                let message = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind)
                    .name(name.clone())
                    .set_info_data(data)
                    .up()
                    .build();
                self.handle().link().add(message).execute().await
            }
            Step::Address { address, device } => {
                let Some(interface) = self.by_name(device).await? else {
                    return Err(failed!("this machine has no interface {device}"));
                };
                return self.add_address(device, interface.index, *address).await;
            }
            Step::Gateway(gateway) => {
                let route = return_route(*gateway);
                self.handle().route().replace(route).execute().await
            }
            Step::Network { of } => {
                let route = in_our_table(self.connected_route(step, *of).await?);
                self.handle().route().replace(route).execute().await
            }
            Step::ReplyRule { .. } => self.handle().rule().add(reply_rule(step)).execute().await,
        };

        done.map_err(|e| failure(step, &e))
    }

    /// Returns the main table's route to the directly connected network of an address.
    async fn connected_route(&self, step: &Step, address: IpAddr) -> Result<RouteMessage> {
        let main = RouteHeader::RT_TABLE_MAIN.into();
        let routes = self.routes(step, address).await?;

        // Use the most specific route, since a broader one may lead elsewhere.
        let best = routes
            .into_iter()
            .filter(|route| is_network(route, address, main))
            .max_by_key(|route| route.header.destination_prefix_length);
        best.ok_or_else(|| {
            failed!("{address} is not on a directly connected network; check `ip route`")
        })
    }

    /// Reverts a step. Returns whether it was in effect.
    pub(super) async fn undo(&self, step: &Step) -> Result<bool> {
        if !self.is_done(step).await? {
            return Ok(false);
        }

        let undone = match step {
            Step::Tunnel { name, .. } => match self.by_name(name).await? {
                Some(device) => {
                    self.handle()
                        .link()
                        .del_ifindex(device.index)
                        .execute()
                        .await
                }
                None => return Ok(false),
            },
            Step::Address { address, device } => {
                return self.remove_address(device, *address).await;
            }
            Step::Gateway(gateway) => {
                let route = return_route(*gateway);
                self.handle().route().del(route).execute().await
            }
            Step::Network { of } => {
                let routes = self.routes(step, *of).await?;
                let Some(network) = routes
                    .into_iter()
                    .find(|route| is_network(route, *of, TABLE))
                else {
                    return Ok(false);
                };
                self.handle().route().del(network).execute().await
            }
            Step::ReplyRule { .. } => self.handle().rule().del(reply_rule(step)).execute().await,
        };

        undone.map_err(|e| failure(step, &e))?;
        Ok(true)
    }

    /// Lists all routes in the address family of `of`.
    async fn routes(&self, step: &Step, of: IpAddr) -> Result<Vec<RouteMessage>> {
        let request = self
            .handle()
            .route()
            .dump()
            .match_family(family(of.is_ipv4()));
        let routes = rtnl::collect(request.execute());
        routes.await.map_err(|e| failure(step, &e))
    }
}

/// Returns whether the route is in the given table and reaches the address without a gateway.
fn is_network(route: &RouteMessage, address: IpAddr, table: u32) -> bool {
    let net = rtnl::destination(route)
        .and_then(|to| IpNet::new(to, route.header.destination_prefix_length).ok());
    route.attributes.contains(&RouteAttribute::Table(table))
        && !rtnl::has_gateway(&route.attributes)
        && route.header.kind == RouteType::Unicast
        && net.is_some_and(|net| net.contains(&address))
}

/// Returns a copy of the route for [`TABLE`].
fn in_our_table(mut route: RouteMessage) -> RouteMessage {
    route.header.table = RouteHeader::RT_TABLE_UNSPEC;
    route.header.protocol = ROUTE_PROTOCOL;

    route.attributes.retain(|a| {
        matches!(
            a,
            RouteAttribute::Destination(_) | RouteAttribute::Oif(_) | RouteAttribute::PrefSource(_)
        )
    });
    route.attributes.push(RouteAttribute::Table(TABLE));
    route
}

/// Returns the netlink link type and parameters for a tunnel endpoint.
fn tunnel(kind: Kind, local: IpAddr) -> (InfoKind, InfoData) {
    let endpoint = match local {
        IpAddr::V4(local) => InfoIpTunnel::Local(local),
        IpAddr::V6(local) => InfoIpTunnel::Local6(local),
    };

    match (kind, local) {
        (Kind::Ipip, _) => (InfoKind::IpIp, InfoData::IpTunnel(vec![endpoint])),
        (Kind::Sit, _) => (InfoKind::SitTun, InfoData::IpTunnel(vec![endpoint])),
        // Protocol 0 allows both IPv4 and IPv6 as the inner protocol.
        (Kind::Ip6tnl, _) => (
            InfoKind::Ip6Tnl,
            InfoData::IpTunnel(vec![endpoint, InfoIpTunnel::Protocol(IpProtocol::from(0))]),
        ),
        (Kind::Gre | Kind::Ip6gre, IpAddr::V4(local)) => (
            InfoKind::GreTun,
            InfoData::GreTun(vec![InfoGre::Local(local)]),
        ),
        (Kind::Gre | Kind::Ip6gre, IpAddr::V6(local)) => (
            InfoKind::GreTun6,
            InfoData::GreTun6(vec![InfoGre6::Local(local)]),
        ),
    }
}

fn return_route(gateway: IpAddr) -> RouteMessage {
    let mut route = RouteMessageBuilder::<IpAddr>::new_static()
        .table_id(TABLE)
        .protocol(ROUTE_PROTOCOL)
        .build();
    route.header.address_family = family(gateway.is_ipv4());
    route
        .attributes
        .push(RouteAttribute::Gateway(gateway.into()));
    route
}

/// Builds the routing rule for a service's replies. Returns an empty message for any other kind of
/// step.
fn reply_rule(step: &Step) -> RuleMessage {
    let mut rule = RuleMessage::default();
    let Step::ReplyRule {
        from,
        protocol,
        first,
        last,
    } = step
    else {
        return rule;
    };

    rule.header.family = family(from.is_ipv4());
    rule.header.src_len = host_prefix(from);
    rule.header.action = RuleAction::ToTable;

    let protocol = match protocol {
        Transport::Tcp => IpProtocol::Tcp,
        Transport::Udp => IpProtocol::Udp,
    };
    rule.attributes = vec![
        RuleAttribute::Source(*from),
        RuleAttribute::IpProtocol(protocol),
        RuleAttribute::SourcePortRange(RulePortRange::new(*first, *last)),
        RuleAttribute::Table(TABLE),
        RuleAttribute::Priority(TABLE),
        RuleAttribute::Protocol(ROUTE_PROTOCOL),
    ];
    rule
}

fn failure(step: &Step, error: &rtnetlink::Error) -> Failure {
    let advice = match (step, errno(error)) {
        (
            Step::Tunnel {
                kind: Kind::Ipip, ..
            },
            Errno::EOPNOTSUPP,
        ) => "load the ipip kernel module (`modprobe ipip`)",
        (Step::Tunnel { .. }, Errno::EOPNOTSUPP) => {
            "load the kernel module for this tunnel type (sit, ip6_tunnel, ip_gre or ip6_gre)"
        }
        (Step::Gateway(_), Errno::ENETUNREACH | Errno::EHOSTUNREACH) => {
            "the gateway must be on a directly connected network; check `ip route`"
        }
        _ => "check `ip address`, `ip rule` and `ip route`",
    };

    netlink_failure(&format!("run `{step}`"), error, advice)
}

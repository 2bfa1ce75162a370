//! Evaluates the firewall for the packets of one client, for `onemac owner`.
//!
//! The evaluation covers nftables and iptables-nft rules, for up to 64 ports that are in use. It
//! cannot see ipset, legacy iptables, netdev chains or forward chains.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;

use onemac_config::{ClusterConfig, Method};
use onemac_rules::Protocol;
use onemac_rules::firewall::{Firewall, Leg, Outcome, Packet};
use onemac_rules::netlink::Netfilter;
use serde::Serialize;

use super::packets::ClientPath;
use super::{Interface, MAX_PORTS_IN_USE, client_address, config_protocol};
use crate::config::setup;
use crate::control::messages::Status;
use crate::doctor::listeners::Listening;
use crate::util::error::Result;
use crate::util::names::join_abbreviated;

const FORWARDED: &str =
    "the packets are forwarded, and this command does not evaluate forward chains";
const UNKNOWN_MATCH: &str = "a rule that may drop this client uses an ipset, a rate limit or \
                             another match that onemac cannot evaluate";
const LEGACY: &str = "onemac cannot read legacy iptables; see `iptables-legacy-save`";

/// What the firewall does with a client's packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum FirewallVerdict {
    Passes,
    Dropped {
        chain: String,
        ports: Vec<String>,
        /// Whether the chain drops the replies rather than the requests.
        replies: bool,
        /// Whether an arbitrary other client would be dropped too.
        others_too: bool,
    },
    NotChecked {
        why: String,
    },
}

impl FirewallVerdict {
    pub fn not_checked(why: impl Display) -> Self {
        Self::NotChecked {
            why: why.to_string(),
        }
    }
}

impl Display for FirewallVerdict {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passes => f.write_str(
                "lets this client pass (not checked: ipset, legacy iptables, forward and netdev chains)",
            ),
            Self::Dropped { chain, ports, replies, others_too } => {
                let packets = if *replies { "replies to" } else { "packets from" };
                let others = if *others_too { " and others" } else { "" };
                let ports = join_abbreviated(ports);
                write!(f, "chain `{chain}` drops {packets} this client{others} on port {ports}")
            }
            Self::NotChecked { why } => write!(f, "not checked: {why}"),
        }
    }
}

/// This host's firewall, as one client meets it.
pub struct ClientFirewall<'a> {
    config: &'a ClusterConfig,
    host: &'a str,
    client: IpAddr,
    interface: Interface,
    firewall: Firewall,
    listening: Listening,
}

/// Where and for whom a packet is dropped. A ban of this client alone sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DropCause {
    others_too: bool,
    replies: bool,
    chain: String,
}

impl<'a> ClientFirewall<'a> {
    pub fn read(config: &'a ClusterConfig, status: &'a Status, client: IpAddr) -> Result<Self> {
        let name = status.interface.as_str();
        let index = nix::net::if_::if_nametoindex(name).map_err(cannot!("find {name}"))?;
        let firewall = Netfilter::open().and_then(|mut rules| rules.firewall());

        Ok(ClientFirewall {
            config,
            host: &status.host,
            client,
            interface: (index, name.into()),
            firewall: firewall.map_err(cannot!("read the rules"))?,
            listening: Listening::read(),
        })
    }

    /// Evaluates the client's requests to a service at these VIPs, and the replies.
    pub fn check(&self, service: &str, vips: &[IpAddr]) -> FirewallVerdict {
        let path = ClientPath::of(self.config, service, self.host);
        if path == ClientPath::NoInput {
            return FirewallVerdict::not_checked(FORWARDED);
        }

        let is_local = path == ClientPath::Local;
        let (translated, mut packets): (Vec<Packet>, Vec<Packet>) = self
            .requests(service, path, vips)
            .into_iter()
            .partition(|packet| is_local && packet.tracked && self.firewall.translates(packet));
        if is_local {
            for request in packets.clone() {
                packets.push(Packet {
                    leg: Leg::Reply,
                    ..request
                });
            }
        }

        if let Some(dropped) = self.find_drop(&packets) {
            return dropped;
        }

        let is_routed = self.config.router && service == setup::DEFAULT_SERVICE;
        if is_routed || path == ClientPath::Director(Method::Nat) || !translated.is_empty() {
            FirewallVerdict::not_checked(FORWARDED)
        } else if packets.is_empty() {
            FirewallVerdict::not_checked("no server listens on a port of this service")
        } else if packets
            .iter()
            .any(|packet| self.firewall.evaluate(packet) == Outcome::Unknown)
        {
            FirewallVerdict::not_checked(UNKNOWN_MATCH)
        } else if has_legacy_tables(self.client) {
            FirewallVerdict::not_checked(LEGACY)
        } else {
            FirewallVerdict::Passes
        }
    }

    /// Returns a request to each port of the service that is in use, or else to those that it lists.
    fn requests(&self, service: &str, path: ClientPath, vips: &[IpAddr]) -> Vec<Packet> {
        let published = self.firewall.translated_ports();
        let probe_port = setup::probe_port(self.config);
        let ranges = self
            .config
            .service(service)
            .into_iter()
            .flat_map(|service| &service.ports);
        let listed: BTreeSet<u16> = ranges.map(|range| range.first).collect();

        let mut in_use = Vec::new();
        let mut unused = Vec::new();
        for &vip in vips {
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                let listening = self.listening.ports(config_protocol(protocol), vip);
                let mut ports = &(&listening | &published) | &listed;
                ports.retain(|&port| {
                    port != probe_port
                        && setup::service_at(self.config, vip, config_protocol(protocol), port)
                            == service
                });

                let tracked = path.is_tracked(self.config, service, protocol);
                for port in ports.into_iter().take(MAX_PORTS_IN_USE) {
                    let packet = Packet {
                        leg: Leg::Request,
                        interface: self.interface.clone(),
                        from: Some(self.client),
                        to: vip,
                        protocol,
                        port,
                        tracked,
                    };
                    if listening.contains(&port) || self.firewall.translates(&packet) {
                        in_use.push(packet);
                    } else if listed.contains(&port) {
                        unused.push(packet);
                    }
                }
            }
        }

        if in_use.is_empty() { unused } else { in_use }
    }

    /// Returns the cause that is most specific to this client, with all ports that it affects.
    fn find_drop(&self, packets: &[Packet]) -> Option<FirewallVerdict> {
        let drops: BTreeSet<(DropCause, u16, &str)> = packets
            .iter()
            .filter_map(|packet| {
                Some((
                    self.drop_cause(packet)?,
                    packet.port,
                    packet.protocol.name(),
                ))
            })
            .collect();
        let (first, ..) = drops.first()?;

        let ports = drops
            .iter()
            .filter(|(cause, ..)| cause == first)
            .map(|(_, port, protocol)| format!("{port}/{protocol}"));
        Some(FirewallVerdict::Dropped {
            chain: first.chain.clone(),
            ports: ports.collect(),
            replies: first.replies,
            others_too: first.others_too,
        })
    }

    fn drop_cause(&self, packet: &Packet) -> Option<DropCause> {
        let Outcome::Dropped { by } = self.firewall.evaluate(packet) else {
            return None;
        };

        let from_other = Packet {
            from: Some(client_address(packet.to)),
            ..packet.clone()
        };
        Some(DropCause {
            others_too: matches!(self.firewall.evaluate(&from_other), Outcome::Dropped { .. }),
            replies: packet.is_reply(),
            chain: by,
        })
    }
}

fn has_legacy_tables(client: IpAddr) -> bool {
    let list = match client {
        IpAddr::V4(_) => "/proc/net/ip_tables_names",
        IpAddr::V6(_) => "/proc/net/ip6_tables_names",
    };
    std::fs::read(list).is_ok_and(|names| !names.is_empty())
}

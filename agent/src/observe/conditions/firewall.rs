//! Firewall rules that block clients or gossip, and their messages.
//!
//! These types are part of [`super::ClientFault`], so the same rules for their encoding apply.

use std::net::{IpAddr, SocketAddr};

use onemac_rules::firewall::Manager;
use serde::{Deserialize, Serialize};

use super::forward_rules::{self, ServerPorts};
use super::text::Text;

const COPY_ADVICE: &str = "add an output rule that accepts `oifname \"lo\"` in any state: a \
                           director's new flows pass through there untracked";

/// A way in which third-party rules on this host are certain to block required packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FirewallFault {
    /// The rules drop `traffic`. `to` is their destination address and port, and `tracked` is set if
    /// conntrack sees the packets.
    Drops {
        traffic: Traffic,
        protocol: String,
        to: (IpAddr, u16),
        interface: String,
        tracked: bool,
        #[serde(skip)]
        details: DropDetails,
    },
    /// VIP traffic to these ports, such as `80/tcp`, bypasses conntrack and therefore a container's
    /// DNAT rule.
    PublishedPortsUntracked { ports: Vec<String> },
}

/// What only the host with the firewall knows about dropped packets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DropDetails {
    /// The end of the range, if the following ports are blocked too.
    pub last_port: Option<u16>,
    /// Whether the port is not the first of its service, which may therefore be working otherwise.
    pub is_further_port: bool,
    /// Whether the output rules drop the copy that a director sends through `lo`.
    pub is_copy: bool,
    /// If the forward rules drop the packets, all real servers that they cut off, in sorted order.
    pub blocked_servers: Box<[ServerPorts]>,
    /// The program with which the rules are changed, or `None` for another host's firewall.
    pub manager: Option<Manager>,
}

impl DropDetails {
    fn is_forwarded(&self) -> bool {
        !self.blocked_servers.is_empty()
    }

    /// Returns the port, or a range such as `80-90`.
    fn ports(&self, first: u16) -> String {
        match self.last_port {
            Some(last) => format!("{first}-{last}"),
            None => first.to_string(),
        }
    }
}

/// Packets that a firewall must accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Traffic {
    Gossip { host: String, from: IpAddr },
    Requests { service: String },
    Replies,
}

impl Traffic {
    fn describe(&self, protocol: &str, to: SocketAddr, details: &DropDetails) -> String {
        let address = to.ip();
        let ports = details.ports(to.port());
        match self {
            Traffic::Gossip { host, from } => format!("gossip from {host} ({from} to {to})"),
            Traffic::Requests { service } if details.is_forwarded() => {
                format!(
                    "every client of {service} that is forwarded to {address} ({protocol} {ports})"
                )
            }
            Traffic::Requests { service } => {
                format!("every client of {service} ({protocol} {ports} at {address})")
            }
            Traffic::Replies => {
                format!("the replies to clients of {protocol} {ports} at {address}")
            }
        }
    }
}

impl FirewallFault {
    /// Returns the service whose clients are all dropped, if any.
    pub fn blocked_service(&self) -> Option<&String> {
        match self {
            Self::Drops {
                traffic: Traffic::Requests { service },
                details,
                ..
            } if !details.is_further_port && !details.is_forwarded() => Some(service),
            _ => None,
        }
    }

    /// Describes the packets that are dropped, if any.
    pub fn dropped_packets(&self) -> Option<String> {
        match self {
            Self::Drops {
                traffic,
                protocol,
                to,
                details,
                ..
            } => Some(traffic.describe(protocol, (*to).into(), details)),
            Self::PublishedPortsUntracked { .. } => None,
        }
    }

    pub fn describe_drop(packets: &str) -> String {
        format!("the firewall of this host drops {packets}")
    }

    pub fn text(&self) -> Text {
        match self {
            Self::Drops {
                traffic,
                protocol,
                to,
                interface,
                tracked,
                details,
            } => {
                let to = SocketAddr::from(*to);
                let ports = details.ports(to.port());
                let packets = traffic.describe(protocol, to, details);

                let opening = Opening {
                    is_reply: *traffic == Traffic::Replies,
                    protocol,
                    ports: &ports,
                    interface,
                    is_tracked: *tracked,
                };
                let mut fix = match &details.manager {
                    _ if details.is_copy => COPY_ADVICE.into(),
                    Some(manager) if details.is_forwarded() => {
                        forward_rules::advice(manager, interface, &details.blocked_servers)
                    }
                    Some(manager) => opening.advice(manager),
                    None => opening.without_command(),
                };
                if details.is_further_port {
                    fix += &format!(
                        "; or, if no client needs it, remove {ports} from the service's `ports`"
                    );
                }

                Text::new(
                    Self::describe_drop(&packets),
                    format!("{fix}; see docs/reference/firewalls.md"),
                )
            }
            Self::PublishedPortsUntracked { ports } => Text::new(
                format!(
                    "VIP traffic does not reach the container that has published port {}, or the \
                     target of another NAT rule for that port",
                    ports.join(", ")
                ),
                "set `track: always` for the service with that port in the config file",
            ),
        }
    }
}

/// The ports that a firewall must open, in one direction.
struct Opening<'a> {
    is_reply: bool,
    protocol: &'a str,
    /// A port, or a range such as `80-90`.
    ports: &'a str,
    interface: &'a str,
    is_tracked: bool,
}

impl Opening<'_> {
    fn advice(&self, manager: &Manager) -> String {
        match manager {
            Manager::Ufw => self.with_ufw(),
            // Zones only filter incoming packets.
            Manager::Firewalld { zone } if !self.is_reply => self.with_firewalld(zone.as_deref()),
            Manager::Firewalld { .. } | Manager::Plain => self.with_plain_rule(),
        }
    }

    /// Only the host with the firewall knows which program manages it.
    fn without_command(&self) -> String {
        let Self {
            protocol, ports, ..
        } = self;
        let direction = if self.is_reply {
            "out the replies from"
        } else {
            "in"
        };

        format!("let {direction} {protocol} port {ports}, as that host's status describes")
    }

    fn with_ufw(&self) -> String {
        let Self {
            protocol,
            interface,
            ..
        } = self;
        let ports = self.ports.replace('-', ":");
        let (direction, end) = if self.is_reply {
            ("out", "from")
        } else {
            ("in", "to")
        };

        format!(
            "run `ufw allow {direction} on {interface} {end} any port {ports} proto {protocol}`, \
             and delete any rule in `ufw status` that denies this port"
        )
    }

    fn with_firewalld(&self, zone: Option<&str>) -> String {
        let Self {
            protocol,
            ports,
            interface,
            ..
        } = self;
        // An interface without a zone gives an empty name, which stands for the default zone.
        let zone_of_interface = format!("$(firewall-cmd --get-zone-of-interface={interface})");
        let zone = zone.unwrap_or(&zone_of_interface);

        format!(
            "run `firewall-cmd --permanent --add-port={ports}/{protocol} --zone={zone}` and \
             `firewall-cmd --reload`"
        )
    }

    fn with_plain_rule(&self) -> String {
        let Self {
            protocol,
            ports,
            interface,
            ..
        } = self;
        let rule = if self.is_reply {
            format!("{protocol} sport {ports}")
        } else {
            format!("iifname \"{interface}\" {protocol} dport {ports}")
        };
        let states = if self.is_tracked {
            ""
        } else {
            ", without `ct state new`: these packets are untracked"
        };

        format!("add a rule that accepts `{rule}`{states}")
    }
}

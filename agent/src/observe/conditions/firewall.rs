//! Firewall rules that block clients or gossip, and their messages.
//!
//! These types are part of [`super::ClientFault`], so the same rules for their encoding apply.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::text::Text;

/// A way in which third-party rules on this host are certain to block required packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FirewallFault {
    /// The rules drop `traffic`. `to` is the local address and port, and `tracked` is set if conntrack sees the packets.
    Drops { traffic: Traffic, protocol: String, to: (IpAddr, u16), interface: String, tracked: bool },
    /// VIP traffic to these ports, such as `80/tcp`, bypasses conntrack and therefore a container's DNAT rule.
    PublishedPortsUntracked { ports: Vec<String> },
}

/// Packets that a firewall must accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Traffic {
    Gossip { host: String, from: IpAddr },
    Requests { service: String },
    Replies,
}

impl FirewallFault {
    /// Returns the service whose clients are all dropped, if any.
    pub fn blocked_service(&self) -> Option<&String> {
        match self {
            Self::Drops { traffic: Traffic::Requests { service }, .. } => Some(service),
            _ => None,
        }
    }

    pub fn text(&self) -> Text {
        match self {
            Self::Drops { traffic, protocol, to: (address, port), interface, tracked } => {
                let packets = match traffic {
                    Traffic::Gossip { host, from } => {
                        format!("gossip from {host} ({from} to {})", SocketAddr::new(*address, *port))
                    }
                    Traffic::Requests { service } => {
                        format!("every client of {service} ({protocol} {port} at {address})")
                    }
                    Traffic::Replies => format!("the replies to clients of {protocol} {port} at {address}"),
                };
                let rule = match traffic {
                    Traffic::Replies => format!("{protocol} sport {port}"),
                    _ => format!("iifname \"{interface}\" {protocol} dport {port}"),
                };
                let states =
                    if *tracked { "" } else { ", without `ct state new`: these packets are untracked" };
                Text::new(
                    format!("the firewall of this host drops {packets}"),
                    format!("add a rule that accepts `{rule}`{states}; see docs/reference/firewalls.md"),
                )
            }
            Self::PublishedPortsUntracked { ports } => Text::new(
                format!(
                    "VIP traffic does not reach the container that has published port {}",
                    ports.join(", ")
                ),
                "set `track: always` for the service with that port in the config file",
            ),
        }
    }
}

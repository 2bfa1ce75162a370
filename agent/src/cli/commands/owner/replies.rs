//! Finds the interface by which this host's replies to a client leave.

use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;

use onemac_config::Method;
use serde::Serialize;

use crate::cli::commands::running_agent::RunningAgent;
use crate::config::instance::names;
use crate::kernel::routing::lookup::reply_interface;
use crate::util::runtime::runtime;

#[derive(Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum Replies {
    SameInterface {
        interface: String,
    },
    OtherInterface {
        interface: String,
        expected: String,
    },
    /// The client's address is one of this host's own.
    Local,
    NoRoute,
    NotChecked {
        why: String,
    },
}

pub fn check(agent: &RunningAgent, service: &str, vip: IpAddr, client: IpAddr) -> Replies {
    let backends = agent
        .config
        .service(service)
        .and_then(|service| service.backends.as_ref());
    if backends.is_some_and(|backends| backends.method != Method::Nat) {
        let why = "the real server replies directly, so check its routes".into();
        return Replies::NotChecked { why };
    }

    let expected = agent.status.interface.clone();
    match runtime().and_then(|runtime| runtime.block_on(reply_interface(vip, client))) {
        Ok(Some(name)) if name == expected || name == names().vip_interface => {
            Replies::SameInterface {
                interface: expected,
            }
        }
        Ok(Some(name)) if name == "lo" => Replies::Local,
        Ok(Some(interface)) => Replies::OtherInterface {
            interface,
            expected,
        },
        Ok(None) => Replies::NoRoute,
        Err(why) => Replies::NotChecked {
            why: why.to_string(),
        },
    }
}

impl Replies {
    pub fn needs_attention(&self) -> bool {
        !matches!(self, Self::SameInterface { .. } | Self::NotChecked { .. })
    }
}

impl Display for Replies {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::SameInterface { interface } => write!(f, "leave by {interface}"),
            Self::OtherInterface {
                interface,
                expected,
            } => write!(
                f,
                "leave by {interface} instead of {expected}; look for a container network or VPN \
                 that overlaps the client's subnet"
            ),
            Self::Local => f.write_str("stay on this host, which has the client's address itself"),
            Self::NoRoute => f.write_str(
                "cannot be sent: this host has no route to the client, or a blackhole route",
            ),
            Self::NotChecked { why } => write!(f, "not checked: {why}"),
        }
    }
}

//! The pairs of nameservers that the benchmark compares.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use onemac_test_env::{Lab, Plan};

use crate::baseline;

/// What `onemac init --zone` writes.
const SERVICES: &str = "services: [{ name: default, follows: dns }, \
                        { name: dns, ports: [53], protocols: [udp, tcp], \
                        check: { type: dns, query: example.org, record: SOA } }]\n";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Link {
    Flooding,
    Relay,
}

/// The host that fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    /// The host that the router sends to. With flooding, both hosts are alike.
    Receiver,
    Other,
}

#[derive(Clone)]
pub enum Setup {
    Onemac {
        link: Link,
        victim: Victim,
        /// The binary to run in place of the one under test.
        baseline: Option<PathBuf>,
    },
    /// The master fails.
    Keepalived { adverts_ms: u32 },
}

impl Link {
    pub const ALL: [Self; 2] = [Self::Flooding, Self::Relay];

    pub fn plan(self) -> Plan {
        let link = match self {
            Self::Flooding => "unicast",
            Self::Relay => "relay",
        };
        let mut plan = Plan::hosts(2).default_timing().link(link);
        plan.config.more += SERVICES;
        plan
    }
}

/// Starts the nameservers and the agents, without waiting for the agents.
pub fn start_onemac(lab: &Lab, baseline: Option<&Path>) -> Result<()> {
    if let Some(binary) = baseline {
        baseline::install(lab, binary)?;
    }
    lab.start_nameservers()?;
    lab.start_agents()
}

impl fmt::Display for Link {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Flooding => "flooding",
            Self::Relay => "relay",
        })
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keepalived { adverts_ms } => {
                write!(out, "keepalived, adverts every {adverts_ms} ms")
            }
            Self::Onemac {
                link,
                victim,
                baseline,
            } => {
                let name = if baseline.is_some() {
                    "baseline"
                } else {
                    "onemac"
                };
                let host = match (link, victim) {
                    (Link::Flooding, _) => "",
                    (Link::Relay, Victim::Receiver) => ", the receiver fails",
                    (Link::Relay, Victim::Other) => ", the other host fails",
                };
                write!(out, "{name}, {link}{host}")
            }
        }
    }
}

//! Counts the IP packets for the VIPs that pass a host's rules. They are counted after onemac's own
//! chains and before all other chains.

use anyhow::{Context, Result};

use crate::network::netns::Netns;
use crate::network::topology::addr;

/// Packet counters on one host. They remain installed for the lifetime of the host.
#[derive(Debug)]
pub struct ArrivalCounters {
    netns: Netns,
}

impl ArrivalCounters {
    /// Starts counting the packets that arrive on an interface.
    ///
    /// # Errors
    /// Returns an error if the rules cannot be loaded.
    pub fn start(netns: &Netns, device: &str) -> Result<Self> {
        let chain = |name: &str, priority: i32| {
            format!(
                "chain {name} {{ type filter hook prerouting priority {priority}; policy accept;\n\
                 iifname \"{device}\" ip daddr {} counter comment \"{name}4\"\n\
                 iifname \"{device}\" ip6 daddr {} counter comment \"{name}6\"\n}}\n",
                addr::VIP4,
                addr::VIP6
            )
        };
        // onemac's chains have priority -300, and conntrack has priority -200.
        let text = format!(
            "table inet arrivals {{\n{}{}}}\n",
            chain("came", -310),
            chain("passed", -290)
        );
        netns.run("nft", &[&text])?;
        Ok(Self {
            netns: netns.clone(),
        })
    }

    /// Returns the number of packets that passed the interface's ingress rules.
    ///
    /// # Errors
    /// Returns an error if the counters cannot be read.
    pub fn passed_ingress(&self) -> Result<u64> {
        self.count("came")
    }

    /// Returns the number of packets that also passed onemac's prerouting rules.
    ///
    /// # Errors
    /// Returns an error if the counters cannot be read.
    pub fn passed_prerouting(&self) -> Result<u64> {
        self.count("passed")
    }

    fn count(&self, what: &str) -> Result<u64> {
        let text = self
            .netns
            .run("nft", &["list", "table", "inet", "arrivals"])?;
        let lines = text
            .lines()
            .filter(|line| line.contains(&format!("comment \"{what}")));
        lines
            .map(|line| {
                let (_, rest) = line.split_once("packets ").context("no counter")?;
                Ok(rest.split(' ').next().unwrap_or_default().parse::<u64>()?)
            })
            .sum()
    }
}

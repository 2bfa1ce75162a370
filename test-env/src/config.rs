//! Generates the cluster configuration for a lab's hosts.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use crate::network::topology::{addr, gossip_v4, host_v4};

/// The lease of a lab, unless its plan sets another. A busy test machine may not renew the default
/// of 800 ms in time.
pub const LAB_LEASE: Duration = Duration::from_secs(3);

/// A cluster configuration. Keys that are `None` or empty are omitted, so that the defaults get
/// tested too.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The virtual IPs.
    pub vips: Vec<IpAddr>,
    /// Whether the file has the key `vips`. Otherwise its services must have the virtual IPs as
    /// `addresses`.
    pub lists_vips: bool,
    /// Value of the `slices` key.
    pub slices: u32,
    /// Value of `timing.heartbeat`, including its unit.
    pub heartbeat: Option<String>,
    /// Value of `timing.lease`, including its unit.
    pub lease: Option<String>,
    /// The hosts in the cluster.
    pub hosts: Vec<Member>,
    /// Additional lines to append verbatim. A `timing` key in them replaces `heartbeat` and
    /// `lease`.
    pub more: String,
}

/// One entry of `hosts:`.
#[derive(Clone, Debug)]
pub struct Member {
    /// Name of the host.
    pub name: String,
    /// Gossip address, either on the LAN or on the dedicated gossip network.
    pub address: IpAddr,
    /// Network interface.
    pub interface: String,
    /// Weight of the host.
    pub weight: u32,
}

impl ClusterConfig {
    /// Returns a configuration with `count` equally weighted hosts named `h1`, `h2` and so on,
    /// which share one IPv4 and one IPv6 VIP.
    #[must_use]
    pub fn equal_hosts(count: u8) -> Self {
        let hosts = (1..=count)
            .map(|number| Member {
                name: format!("h{number}"),
                address: host_v4(number).into(),
                interface: "eth0".to_owned(),
                weight: 1,
            })
            .collect();
        Self {
            vips: vec![addr::VIP4.into(), addr::VIP6.into()],
            lists_vips: true,
            slices: 1024,
            heartbeat: None,
            lease: Some(format!("{}s", LAB_LEASE.as_secs())),
            hosts,
            more: String::new(),
        }
    }

    /// Moves the hosts' gossip addresses to the dedicated gossip network.
    pub(crate) fn use_gossip_network(&mut self) {
        for (number, host) in (1..).zip(&mut self.hosts) {
            host.address = gossip_v4(number).into();
        }
    }
}

impl fmt::Display for ClusterConfig {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "cluster: lab\nsecret_file: secret.key")?;
        if self.lists_vips {
            let vips: Vec<String> = self.vips.iter().map(|vip| format!("\"{vip}\"")).collect();
            writeln!(out, "vips: [{}]", vips.join(", "))?;
        }
        writeln!(out, "slices: {}", self.slices)?;
        let has_own_timing = self.more.lines().any(|line| line.starts_with("timing:"));
        if !has_own_timing && (self.heartbeat.is_some() || self.lease.is_some()) {
            writeln!(out, "timing:")?;
            for (key, value) in [("heartbeat", &self.heartbeat), ("lease", &self.lease)] {
                if let Some(value) = value {
                    writeln!(out, "  {key}: {value}")?;
                }
            }
        }
        writeln!(out, "hosts:")?;
        for host in &self.hosts {
            writeln!(
                out,
                "  - name: {}\n    gossip: {}:7946",
                host.name, host.address
            )?;
            writeln!(
                out,
                "    interface: {}\n    weight: {}",
                host.interface, host.weight
            )?;
        }
        out.write_str(&self.more)
    }
}

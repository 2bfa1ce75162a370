//! Works out which of this host's clients are affected when the network drops relayed packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_config::{ClusterConfig, Protocol};
use onemac_core::delivery::IpVersion;
use onemac_core::report::Claims;

use super::services::default_has_clients;
use crate::core_config::DEFAULT_SERVICE;
use crate::delivery::relay::{Cause, Outcome};
use crate::delivery::version_of;

/// Clients of this host that get no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The cause that affects the most traffic.
    pub cause: Cause,
    /// The hosts whose relayed packets are dropped.
    pub receivers: BTreeSet<String>,
    /// The affected services.
    pub services: BTreeSet<String>,
}

/// The VIPs whose receiver cannot relay to this host.
#[derive(Debug)]
pub(super) struct BrokenPaths<'a>(Vec<BrokenPath<'a>>);

#[derive(Debug)]
struct BrokenPath<'a> {
    vip: IpAddr,
    receiver: &'a str,
    cause: Cause,
    breaks_connections: bool,
}

impl BrokenPath<'_> {
    /// Returns whether a service's clients get no reply.
    fn affects(&self, config: &ClusterConfig, name: &str, listening: &[u16]) -> bool {
        if name == DEFAULT_SERVICE && !default_has_clients(config, self.vip) {
            return false;
        }

        // Only `default` can be missing from the config.
        let Some(service) = config.service(name) else {
            return self.cause != Cause::TcpBlocked;
        };
        if !service.uses_vip(self.vip) {
            return false;
        }

        let has_tcp = service.protocols.is_empty() || service.protocols.contains(&Protocol::Tcp);
        match self.cause {
            Cause::Routed | Cause::SourceFilter => true,
            Cause::StatefulFirewall => has_tcp,
            // A port that the config does not name may be closed to clients on purpose.
            Cause::TcpBlocked => {
                let mut ranges = service.ports.iter();
                has_tcp && ranges.any(|range| listening.iter().any(|port| range.contains(*port)))
            }
        }
    }
}

impl<'a> BrokenPaths<'a> {
    /// Looks up the test result for the receiver of each VIP.
    pub fn new(
        receivers: &'a BTreeMap<IpAddr, String>,
        outcome: impl Fn(&str, IpVersion) -> Option<Outcome>,
    ) -> Self {
        let mut paths = Vec::new();
        for (&vip, receiver) in receivers {
            match outcome(receiver, version_of(&vip)) {
                Some(Outcome::Failed {
                    cause,
                    breaks_connections,
                }) => paths.push(BrokenPath {
                    vip,
                    receiver,
                    cause,
                    breaks_connections,
                }),
                Some(Outcome::Passed) | None => {}
            }
        }
        BrokenPaths(paths)
    }

    /// Returns whether no test has failed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the VIPs whose connections on this host no longer get their clients' packets.
    pub fn stranded_vips(&self) -> BTreeSet<IpAddr> {
        self.0
            .iter()
            .filter(|path| path.breaks_connections)
            .map(|path| path.vip)
            .collect()
    }

    /// Returns the outage, if this host owns slices whose packets must be relayed to it.
    /// `listening` has the TCP ports that servers on this host listen on.
    pub fn outage(
        &self,
        config: &ClusterConfig,
        claims: &Claims,
        listening: &[u16],
    ) -> Option<Outage> {
        let owned = claims
            .iter()
            .filter(|(_, slices)| !slices.is_empty())
            .map(|(name, _)| name);

        let mut outage: Option<Outage> = None;
        for name in owned {
            for path in &self.0 {
                if !path.affects(config, name, listening) {
                    continue;
                }

                let outage = outage.get_or_insert(Outage {
                    cause: path.cause,
                    receivers: BTreeSet::new(),
                    services: BTreeSet::new(),
                });
                outage.cause = outage.cause.min(path.cause);
                outage.receivers.insert(path.receiver.into());
                outage.services.insert(name.clone());
            }
        }
        outage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "cluster: a\nsecret_file: s\nlink: relay\nvips: [192.0.2.53, 192.0.2.54]
hosts: [{ name: a, gossip: '192.0.2.1:7946', interface: eth0 }]
services:
  - { name: dns, ports: [53], protocols: [udp] }
  - { name: web, ports: [80] }
  - { name: db, ports: [5432], vips: [192.0.2.54] }";

    /// Returns the affected services if this host owns `owned`, and receives the second VIP itself.
    fn affected(cause: Cause, owned: &[&str]) -> Vec<String> {
        affected_with(CONFIG, cause, owned)
    }

    fn affected_with(config: &str, cause: Cause, owned: &[&str]) -> Vec<String> {
        let config = onemac_config::parse("a.yaml", config).unwrap();
        let receivers = config
            .vips
            .iter()
            .copied()
            .zip(["b", "a"].map(String::from))
            .collect();
        let failed = Outcome::Failed {
            cause,
            breaks_connections: true,
        };
        let paths = BrokenPaths::new(&receivers, |host, _| (host == "b").then_some(failed));
        assert_eq!(paths.stranded_vips(), [config.vips[0]].into());
        let claims = owned
            .iter()
            .map(|name| ((*name).to_owned(), [0].into_iter().collect()))
            .collect();
        paths
            .outage(&config, &claims, &[22, 80])
            .into_iter()
            .flat_map(|outage| outage.services)
            .collect()
    }

    #[test]
    fn only_relayed_services_of_the_dropped_protocol_are_affected() {
        let all = ["default", "dns", "web", "db"];
        assert_eq!(
            affected(Cause::SourceFilter, &all),
            ["default", "dns", "web"]
        );
        assert_eq!(affected(Cause::StatefulFirewall, &all), ["default", "web"]);
        assert_eq!(affected(Cause::TcpBlocked, &all), ["web"]);
    }

    #[test]
    fn default_without_ports_is_affected_only_on_a_router() {
        let (head, _) = CONFIG.split_once("services:").unwrap();
        let whole = "{ name: all, ports: [1-65535], protocols: [tcp, udp], vips: [192.0.2.53] }";

        for default in ["", ", { name: default, mode: single }"] {
            let config = format!("{head}services: [{whole}{default}]");
            let owned = ["all", "default"];
            assert_eq!(affected_with(&config, Cause::SourceFilter, &owned), ["all"]);

            let router = format!("router: true\n{config}");
            assert_eq!(affected_with(&router, Cause::SourceFilter, &owned), owned);
        }
    }

    #[test]
    fn standby_has_no_outage() {
        assert!(affected(Cause::SourceFilter, &[]).is_empty());
    }
}

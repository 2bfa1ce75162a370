//! The real servers of a service as they are now, and their shares of the clients.

use std::net::{IpAddr, SocketAddr};

use onemac_config::{Backends, Check, Method, Quorum, ServerAddress, Service};
use onemac_core::sight::{IpVersion, PerVersion};

/// Warmth of a server that has reached its whole weight, see [`Server::warmth`].
pub const WARM: u16 = 1000;

/// A server by the name of its service and its [text](Server::text).
pub type Key = (String, String);

/// A real server, by the definition and with its present state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub address: ServerAddress,
    /// Its port where that differs from the service's.
    pub port: Option<u16>,
    /// Its share in proportion to the others': the definition's, or the operator's. 0: drained, it keeps its connections.
    pub weight: u16,
    pub u_threshold: u32,
    pub l_threshold: u32,
    /// Result of its check; true without a check.
    pub healthy: bool,
    /// Part of its weight that it has reached since it became healthy (`slow_start`), in thousandths: 0 to [`WARM`].
    pub warmth: u16,
    /// Part of its weight that it asks for because of its load (`feedback`), in per cent; 0: no new clients.
    pub wants: u8,
    /// Whether an operator has removed it: it is kept for the connections that it has.
    pub removed: bool,
    /// Whether its machine has fallen silent: its connections are over, even if its clients do not know.
    pub gone: bool,
}

impl Server {
    /// A server that gets no new clients: it is kept for the connections that it has.
    pub fn removed(address: ServerAddress, port: Option<u16>) -> Self {
        Server {
            address,
            port,
            weight: 0,
            u_threshold: 0,
            l_threshold: 0,
            healthy: true,
            warmth: WARM,
            wants: 100,
            removed: true,
            gone: false,
        }
    }

    /// Address and port as operators write them.
    pub fn text(&self) -> String {
        print(self.address, self.port)
    }

    pub fn key(&self, service: &Service) -> Key {
        (service.name.clone(), self.text())
    }
}

/// The IP address of a server; `None` for `local`.
pub fn ip(address: ServerAddress) -> Option<IpAddr> {
    if let ServerAddress::Ip(ip) = address { Some(ip) } else { None }
}

/// Addresses of the definition's servers, the sorry server's last.
pub fn addresses(backends: &Backends) -> impl Iterator<Item = ServerAddress> {
    backends.servers.iter().map(|server| server.address).chain(backends.sorry.map(|sorry| sorry.address))
}

/// The check of a server: its own, else that of all servers.
pub fn check_of(service: &Service, server: (ServerAddress, Option<u16>)) -> Option<&Check> {
    let backends = service.backends.as_ref()?;
    let defined = backends.servers.iter().find(|known| (known.address, known.port) == server);
    let own = defined.and_then(|server| server.check.as_ref());
    own.or(backends.check.as_ref()).or(service.check.as_ref())
}

/// A real server as operators write it, with its port where that differs from the service's.
pub fn print(address: ServerAddress, port: Option<u16>) -> String {
    match (address, port) {
        (ServerAddress::Local, None) => "local".into(),
        (ServerAddress::Local, Some(port)) => format!("local:{port}"),
        (ServerAddress::Ip(ip), None) => ip.to_string(),
        (ServerAddress::Ip(ip), Some(port)) => SocketAddr::new(ip, port).to_string(),
    }
}

/// A server, with its share of the new clients at this moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub address: ServerAddress,
    pub port: Option<u16>,
    /// Weight for the clients of each IP version. 0: no new clients; it keeps the connections that it has.
    pub weight: PerVersion<u16>,
    /// The weight that it gets back when it is healthy again.
    pub usual_weight: u16,
    pub u_threshold: u32,
    pub l_threshold: u32,
    /// Whether the clients that `persistence` holds there stay: those of a drained server do.
    pub keeps_clients: bool,
    /// Whether its connections are over.
    pub gone: bool,
}

/// The servers of the definition, all of them healthy.
pub fn defined(backends: &Backends) -> Vec<Server> {
    let server = |s: &onemac_config::Server| Server {
        weight: s.weight,
        u_threshold: s.u_threshold,
        l_threshold: s.l_threshold,
        removed: false,
        ..Server::removed(s.address, s.port)
    };
    backends.servers.iter().map(server).collect()
}

/// Whether as many servers are healthy as the definition demands (`quorum`). Drained ones do not count: they take no clients.
pub fn has_quorum(backends: &Backends, servers: &[Server]) -> bool {
    let weights = servers.iter().filter(|s| s.healthy && s.weight > 0).map(|s| u32::from(s.weight));
    match backends.quorum {
        Quorum::Servers(least) => weights.count() >= usize::from(least),
        Quorum::Weight { weight, .. } => weights.sum::<u32>() >= weight,
    }
}

/// A quorum without hysteresis, which holds until it is lost, or there again if it is `lost`.
pub fn quorum_at_present(quorum: Quorum, lost: bool) -> Quorum {
    match quorum {
        Quorum::Weight { weight, hysteresis } if lost => {
            Quorum::Weight { weight: weight + hysteresis, hysteresis: 0 }
        }
        Quorum::Weight { weight, hysteresis } => {
            Quorum::Weight { weight: (weight - hysteresis.min(weight)).max(1), hysteresis: 0 }
        }
        servers => servers,
    }
}

/// Servers that get new clients of either IP version while too few are healthy, in words; `None` while enough are.
pub fn last_resort(backends: &Backends, servers: &[Server]) -> Option<String> {
    let takes = |version| {
        let of_version =
            || servers.iter().filter(|s| serves(backends.method, s.address, version) && !s.removed);
        let none_is_well = of_version().next().is_some() && !of_version().any(|s| s.healthy && s.weight > 0);
        let sorry = backends.sorry.filter(|sorry| serves(backends.method, sorry.address, version));
        match sorry {
            Some(sorry) if none_is_well || !has_quorum(backends, servers) => {
                Some(format!("the sorry server {}", print(sorry.address, sorry.port)))
            }
            None if none_is_well => Some("all servers, including unhealthy ones".to_owned()),
            _ => None,
        }
    };
    IpVersion::BOTH.into_iter().find_map(takes)
}

/// The share of each server. All servers are in the list, and the sorry server when it takes clients.
///
/// With fewer healthy servers than `quorum` the sorry server takes the clients. Without one the healthy servers go on.
/// If none is healthy that serves clients of an IP version, the sorry server takes these; without one all go on as if
/// they were healthy: the checks may be wrong, and no other server would answer.
pub fn targets(backends: &Backends, servers: &[Server]) -> Vec<Target> {
    let target = |address, port| Target {
        address,
        port,
        weight: PerVersion::default(),
        usual_weight: 0,
        u_threshold: 0,
        l_threshold: 0,
        keeps_clients: false,
        gone: false,
    };
    let of = |s: &Server| Target {
        usual_weight: s.weight,
        u_threshold: s.u_threshold,
        l_threshold: s.l_threshold,
        keeps_clients: s.healthy && !s.removed,
        gone: s.gone,
        ..target(s.address, s.port)
    };
    let mut targets: Vec<Target> = servers.iter().map(of).collect();
    for version in IpVersion::BOTH {
        let serves = |address| serves(backends.method, address, version);
        let of_version = || servers.iter().filter(|s| serves(s.address));
        let none_is_well = !of_version().any(|s| s.healthy && s.weight > 0);
        let all_are_ill = none_is_well && of_version().any(|s| !s.removed);
        let sorry = backends.sorry.filter(|sorry| serves(sorry.address));
        if let Some(sorry) = sorry.filter(|_| all_are_ill || !has_quorum(backends, servers)) {
            // The sorry server may be one of the servers.
            let is_sorry = |t: &Target| (t.address, t.port) == (sorry.address, sorry.port);
            let at = targets.iter().position(is_sorry).unwrap_or_else(|| {
                targets.push(target(sorry.address, sorry.port));
                targets.len() - 1
            });
            (targets[at].u_threshold, targets[at].l_threshold) = (0, 0);
            *targets[at].weight.of_mut(version) = 1;
            // The sorry server takes the clients of the others too.
            targets.iter_mut().for_each(|target| target.keeps_clients = false);
            continue;
        }
        // If no server asks for clients, all get their whole share.
        let is_willing = |s: &Server| s.healthy && s.weight > 0 && s.wants > 0;
        let none_is_willing = !of_version().any(is_willing);
        for (server, target) in servers.iter().zip(&mut targets).filter(|(s, _)| serves(s.address)) {
            *target.weight.of_mut(version) = match server.healthy || none_is_well {
                true if none_is_willing => reached(&Server { wants: 100, ..server.clone() }),
                true => reached(server),
                false => 0,
            };
        }
    }
    targets
}

/// Whether clients of an IP version can be sent on to this address. A tunnel takes both.
pub fn serves(method: Method, address: ServerAddress, version: IpVersion) -> bool {
    method == Method::Tunnel || ip(address).is_none_or(|ip| ip.is_ipv4() == (version == IpVersion::V4))
}

/// The weight that a server has reached, of that which it wants: at least 1, unless it is drained or wants nothing.
fn reached(server: &Server) -> u16 {
    let part = u64::from(server.warmth.min(WARM)) * u64::from(server.wants.min(100));
    let reached = u64::from(server.weight) * part / (u64::from(WARM) * 100);
    u16::try_from(reached).unwrap_or(u16::MAX).max(server.weight.min(server.wants.into()).min(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::example;

    fn backends(more: &str) -> Backends {
        let servers = "[{ address: 192.0.2.21, weight: 10 }, { address: 192.0.2.22, weight: 20 }]";
        example::web(&format!("method: direct, {more}, servers: {servers}")).backends.unwrap()
    }

    /// As with the kernel's IPVS; a removed or unhealthy one has left the table there.
    #[test]
    fn a_drained_server_keeps_the_clients_that_persistence_holds() {
        let backends = backends("persistence: 300s");
        let mut servers = defined(&backends);
        let keeps = |servers: &[Server]| -> Vec<bool> {
            targets(&backends, servers).iter().map(|target| target.keeps_clients).collect()
        };
        servers[0].weight = 0;
        assert_eq!(keeps(&servers), [true, true]);
        servers[0].removed = true;
        servers[1].healthy = false;
        assert_eq!(keeps(&servers), [false, false]);
    }

    fn weights(backends: &Backends, healthy: [bool; 2]) -> Vec<u16> {
        let mut servers = defined(backends);
        servers.iter_mut().zip(healthy).for_each(|(server, healthy)| server.healthy = healthy);
        targets(backends, &servers).iter().map(|t| t.weight.v4).collect()
    }

    #[test]
    fn ill_servers_get_nothing_new_unless_all_are_ill() {
        let backends = backends("quorum: 1");
        assert_eq!(weights(&backends, [true, true]), [10, 20]);
        assert_eq!(weights(&backends, [false, true]), [0, 20]);
        assert_eq!(weights(&backends, [false, false]), [10, 20]);
    }

    /// As keepalived counts.
    #[test]
    fn a_quorum_of_weights_is_lost_late_and_there_again_late() {
        let backends = backends("quorum: { weight: 20, hysteresis: 5 }");
        let has = |lost: bool, healthy: [bool; 2], weight: u16| {
            let mut servers = defined(&backends);
            servers.iter_mut().zip(healthy).for_each(|(server, healthy)| server.healthy = healthy);
            servers[1].weight = weight;
            let quorum = quorum_at_present(backends.quorum, lost);
            has_quorum(&Backends { quorum, ..backends.clone() }, &servers)
        };
        assert_eq!([15, 14].map(|weight| has(false, [false, true], weight)), [true, false]);
        assert_eq!([15, 14].map(|weight| has(true, [true, true], weight)), [true, false]);
    }

    #[test]
    fn the_sorry_server_takes_over_below_the_quorum() {
        let backends = backends("quorum: 2, sorry: { address: 192.0.2.99 }");
        let resort = |healthy: bool| {
            let mut servers = defined(&backends);
            servers[0].healthy = healthy;
            last_resort(&backends, &servers)
        };
        assert_eq!((resort(true), resort(false)), (None, Some("the sorry server 192.0.2.99".into())));
        assert_eq!(weights(&backends, [true, true]), [10, 20]);
        assert_eq!(weights(&backends, [false, true]), [0, 0, 1]);
        assert_eq!(weights(&backends, [false, false]), [0, 0, 1]);
    }

    /// Healthy servers of IPv6 are of no use to a client of IPv4.
    #[test]
    fn each_ip_version_has_its_own_last_resort() {
        let weights = |sorry: &str| -> Vec<(u16, u16)> {
            let backends = backends(&format!("quorum: 1{sorry}"));
            let mut servers = defined(&backends);
            servers.push(Server {
                address: ServerAddress::Ip("2001:db8::21".parse().unwrap()),
                ..servers[0].clone()
            });
            servers[0].healthy = false;
            servers[1].healthy = false;
            targets(&backends, &servers).iter().map(|t| (t.weight.v4, t.weight.v6)).collect()
        };
        assert_eq!(weights(""), [(10, 0), (20, 0), (0, 10)]);
        assert_eq!(weights(", sorry: { address: local }"), [(0, 0), (0, 0), (0, 10), (1, 0)]);
        assert_eq!(weights(", sorry: { address: \"2001:db8::99\" }"), [(10, 0), (20, 0), (0, 10)]);
    }

    #[test]
    fn a_server_warms_up_from_one_to_its_weight() {
        let backends = backends("slow_start: 10s");
        let mut servers = defined(&backends);
        servers[1].warmth = 0;
        assert_eq!(targets(&backends, &servers)[1].weight.v4, 1);
        servers[1].warmth = WARM / 2;
        assert_eq!(targets(&backends, &servers)[1].weight.v4, 10);
        servers[1].weight = 0;
        assert_eq!(targets(&backends, &servers)[1].weight.v4, 0, "drained");
    }

    #[test]
    fn a_server_gets_what_it_wants_unless_nobody_wants_anything() {
        let backends = backends("quorum: 1");
        let weights = |wants: [u8; 2]| -> Vec<u16> {
            let mut servers = defined(&backends);
            servers.iter_mut().zip(wants).for_each(|(server, wants)| server.wants = wants);
            targets(&backends, &servers).iter().map(|t| t.weight.v4).collect()
        };
        assert_eq!(weights([100, 50]), [10, 10]);
        assert_eq!(weights([5, 0]), [1, 0]);
        assert_eq!(weights([0, 0]), [10, 20]);
    }
}

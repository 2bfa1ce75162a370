//! The current state of a service's real servers, and each one's share of the clients.

use std::net::{IpAddr, SocketAddr};

use onemac_config::{
    Backends, Check, ClusterConfig, Method, Quorum, ServerAddress, Service, SorryServer,
};
use onemac_core::delivery::{IpVersion, PerVersion};

/// Value of [`Server::slow_start_progress`] for a server that has reached its full weight.
pub const SLOW_START_COMPLETE: u16 = 1000;

/// Identifies a server by its service name and its [textual address](Server::text).
pub type Key = (String, String);

/// A real server's configuration and current state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The server's address.
    pub address: ServerAddress,
    /// The server's port, if it differs from the service's.
    pub port: Option<u16>,
    /// Relative weight, from the configuration or set by an operator. A server with weight 0 is
    /// drained and keeps its existing connections.
    pub weight: u16,
    /// Number of connections at which IPVS stops sending new ones, or 0 for no limit.
    pub u_threshold: u32,
    /// Number of connections below which IPVS sends new ones again.
    pub l_threshold: u32,
    /// Result of the health check. Always true if there is no check.
    pub healthy: bool,
    /// Fraction of its weight that the server has reached since it became healthy (`slow_start`),
    /// in thousandths from 0 to [`SLOW_START_COMPLETE`].
    pub slow_start_progress: u16,
    /// Percentage of its weight that the server requests based on its load (`feedback`). At 0 it
    /// gets no new clients.
    pub feedback_percent: u8,
    /// Whether an operator has removed the server. It stays in the list for the sake of its
    /// existing connections.
    pub removed: bool,
    /// Whether the server is drained and also gives up its UDP and persistent clients.
    pub moves_clients: bool,
    /// Whether the server's machine has stopped responding. Its connections are lost, even if the
    /// clients have not noticed yet.
    pub down: bool,
}

impl Server {
    /// Creates a removed server, which gets no new clients but keeps its existing connections.
    pub fn removed(address: ServerAddress, port: Option<u16>) -> Self {
        Server {
            address,
            port,
            weight: 0,
            u_threshold: 0,
            l_threshold: 0,
            healthy: true,
            slow_start_progress: SLOW_START_COMPLETE,
            feedback_percent: 100,
            removed: true,
            moves_clients: false,
            down: false,
        }
    }

    /// Formats the address and port the way operators write them.
    pub fn text(&self) -> String {
        format_server(self.address, self.port)
    }

    /// Returns the key that identifies this server across services.
    pub fn key(&self, service: &Service) -> Key {
        (service.name.clone(), self.text())
    }

    /// Returns the server's [ID](server_id).
    pub fn id(&self) -> u32 {
        server_id(self.address, self.port)
    }

    pub(crate) fn is_at(&self, address: ServerAddress, port: Option<u16>) -> bool {
        self.address == address && self.port == port
    }

    /// Whether the server is healthy and not drained.
    pub(crate) fn is_available(&self) -> bool {
        self.healthy && self.weight > 0
    }
}

/// Returns the IP address of a server, or `None` for `local`.
pub fn ip(address: ServerAddress) -> Option<IpAddr> {
    if let ServerAddress::Ip(ip) = address {
        Some(ip)
    } else {
        None
    }
}

/// Returns whether a cluster host is among the servers, by its own address.
pub fn lists_hosts(config: &ClusterConfig, backends: &Backends) -> bool {
    addresses(backends)
        .filter_map(ip)
        .any(|address| config.is_host(address))
}

/// Returns the addresses of the configured servers, with the sorry server last.
pub fn addresses(backends: &Backends) -> impl Iterator<Item = ServerAddress> {
    backends
        .servers
        .iter()
        .map(|server| server.address)
        .chain(backends.sorry.map(|sorry| sorry.address))
}

/// Returns a server's own health check, falling back to the check shared by all servers.
pub fn health_check_for(service: &Service, server: (ServerAddress, Option<u16>)) -> Option<&Check> {
    let backends = service.backends.as_ref()?;
    let defined = backends
        .servers
        .iter()
        .find(|known| (known.address, known.port) == server);
    let own = defined.and_then(|server| server.check.as_ref());
    own.or(backends.check.as_ref()).or(service.check.first())
}

/// Formats a real server the way operators write it, including the port if it differs from the
/// service's.
pub fn format_server(address: ServerAddress, port: Option<u16>) -> String {
    match (address, port) {
        (ServerAddress::Local, None) => "local".into(),
        (ServerAddress::Local, Some(port)) => format!("local:{port}"),
        (ServerAddress::Ip(ip), None) => ip.to_string(),
        (ServerAddress::Ip(ip), Some(port)) => SocketAddr::new(ip, port).to_string(),
    }
}

/// Returns the ID that connections use to refer to a server. It is stable across restarts and
/// ranges from 1 to 2^31 - 1.
pub fn server_id(address: ServerAddress, port: Option<u16>) -> u32 {
    let digest = blake3::hash(format_server(address, port).as_bytes());
    digest
        .as_bytes()
        .first_chunk()
        .map_or(1, |bytes| u32::from_le_bytes(*bytes) >> 1)
        .max(1)
}

/// A server and its current share of new clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The server's address.
    pub address: ServerAddress,
    /// The server's port, if it differs from the service's.
    pub port: Option<u16>,
    /// Weight for each IP version. At 0, the server gets no new clients but keeps its existing
    /// connections.
    pub weight: PerVersion<u16>,
    /// The weight that the server returns to once it is healthy again.
    pub usual_weight: u16,
    /// Whether the weights are scaled for a [ramp](crate::ramp).
    pub is_scaled: bool,
    /// Number of connections at which IPVS stops sending new ones, or 0 for no limit.
    pub u_threshold: u32,
    /// Number of connections below which IPVS sends new ones again.
    pub l_threshold: u32,
    /// Whether clients bound to this server by `persistence` stay on it. This is true for a drained
    /// server, unless the drain moves its clients.
    pub keeps_clients: bool,
    /// Whether the server is no longer one of the service's regular servers, or never was.
    pub removed: bool,
    /// Whether the server is down, so that its connections are lost.
    pub down: bool,
}

impl Target {
    /// Creates a target that gets no new clients yet.
    fn without_share(server: &Server) -> Self {
        Target {
            address: server.address,
            port: server.port,
            weight: PerVersion::default(),
            usual_weight: server.weight,
            is_scaled: false,
            u_threshold: server.u_threshold,
            l_threshold: server.l_threshold,
            keeps_clients: server.healthy && !server.removed && !server.moves_clients,
            removed: server.removed,
            down: server.down,
        }
    }
}

/// Returns the configured servers, all marked as healthy.
pub fn configured(backends: &Backends) -> Vec<Server> {
    let servers = backends.servers.iter().map(|server| Server {
        weight: server.weight,
        u_threshold: server.u_threshold,
        l_threshold: server.l_threshold,
        removed: false,
        ..Server::removed(server.address, server.port)
    });
    servers.collect()
}

/// Returns whether enough servers are healthy to satisfy the configured `quorum`. Drained servers
/// do not count, because they take no clients.
pub fn has_quorum(backends: &Backends, servers: &[Server]) -> bool {
    let weights = servers
        .iter()
        .filter(|server| server.is_available())
        .map(|server| u32::from(server.weight));
    match backends.quorum {
        Quorum::Servers(least) => weights.count() >= usize::from(least),
        Quorum::Weight { weight, .. } => weights.sum::<u32>() >= weight,
    }
}

/// Resolves the hysteresis into a plain threshold: the lower one while the quorum is held, or the
/// upper one needed to regain it if it is `lost`.
pub fn effective_quorum(quorum: Quorum, lost: bool) -> Quorum {
    match quorum {
        Quorum::Weight { weight, hysteresis } if lost => Quorum::Weight {
            weight: weight + hysteresis,
            hysteresis: 0,
        },
        Quorum::Weight { weight, hysteresis } => Quorum::Weight {
            weight: (weight - hysteresis.min(weight)).max(1),
            hysteresis: 0,
        },
        servers => servers,
    }
}

/// Describes which servers get the new clients of either IP version while too few are healthy.
/// Returns `None` if enough are healthy.
pub fn last_resort(backends: &Backends, servers: &[Server]) -> Option<String> {
    IpVersion::BOTH
        .into_iter()
        .find_map(|version| last_resort_for(backends, servers, version))
}

fn last_resort_for(backends: &Backends, servers: &[Server], version: IpVersion) -> Option<String> {
    let mut listed = serving(backends.method, servers, version)
        .filter(|server| !server.removed)
        .peekable();
    let none_is_healthy = listed.peek().is_some() && !listed.any(Server::is_available);

    match sorry_server(backends, version) {
        Some(sorry) if none_is_healthy || !has_quorum(backends, servers) => Some(format!(
            "the sorry server {}",
            format_server(sorry.address, sorry.port)
        )),
        None if none_is_healthy => Some("all servers, including unhealthy ones".to_owned()),
        _ => None,
    }
}

fn sorry_server(backends: &Backends, version: IpVersion) -> Option<SorryServer> {
    backends
        .sorry
        .filter(|sorry| serves(backends.method, sorry.address, version))
}

/// Computes each server's share. The result lists all servers, plus the sorry server if it is
/// taking clients.
///
/// If fewer servers than `quorum` are healthy, the sorry server takes the clients. Without a sorry
/// server, the healthy servers keep serving. If no server for an IP version is healthy, the sorry
/// server takes the clients of that version. Without a sorry server, all servers are then treated
/// as healthy, because the checks may be wrong and there is no other server to use.
pub fn targets(backends: &Backends, servers: &[Server]) -> Vec<Target> {
    let mut targets: Vec<Target> = servers.iter().map(Target::without_share).collect();

    for version in IpVersion::BOTH {
        let candidates: Vec<&Server> = serving(backends.method, servers, version).collect();
        let none_is_healthy = !candidates.iter().any(|server| server.is_available());
        let all_are_unhealthy = none_is_healthy && candidates.iter().any(|server| !server.removed);

        if let Some(sorry) = sorry_server(backends, version)
            && (all_are_unhealthy || !has_quorum(backends, servers))
        {
            divert_to_sorry_server(&mut targets, sorry, version);
            continue;
        }

        // If all servers request 0 %, ignore the feedback and use their full weights.
        let uses_feedback = candidates
            .iter()
            .any(|server| server.is_available() && server.feedback_percent > 0);

        for (server, target) in servers.iter().zip(&mut targets) {
            let is_eligible = server.healthy || none_is_healthy;
            if is_eligible && serves(backends.method, server.address, version) {
                let mut server = server.clone();
                if !uses_feedback {
                    server.feedback_percent = 100;
                }
                *target.weight.get_mut(version) = effective_weight(&server);
            }
        }
    }
    targets
}

fn divert_to_sorry_server(targets: &mut Vec<Target>, sorry: SorryServer, version: IpVersion) {
    // The sorry server may also be one of the regular servers.
    let position = targets
        .iter()
        .position(|target| target.address == sorry.address && target.port == sorry.port);
    let index = position.unwrap_or(targets.len());
    if position.is_none() {
        let server = Server::removed(sorry.address, sorry.port);
        targets.push(Target::without_share(&server));
    }

    let target = &mut targets[index];
    target.u_threshold = 0;
    target.l_threshold = 0;
    *target.weight.get_mut(version) = 1;

    // The sorry server also takes over the other servers' persistent clients.
    for target in targets {
        target.keeps_clients = false;
    }
}

/// Returns the servers to which clients of an IP version can be forwarded.
pub(crate) fn serving(
    method: Method,
    servers: &[Server],
    version: IpVersion,
) -> impl Iterator<Item = &Server> {
    servers
        .iter()
        .filter(move |server| serves(method, server.address, version))
}

/// Returns whether clients of an IP version can be forwarded to this address. A tunnel supports
/// both versions.
pub fn serves(method: Method, address: ServerAddress, version: IpVersion) -> bool {
    method == Method::Tunnel
        || ip(address).is_none_or(|ip| ip.is_ipv4() == (version == IpVersion::V4))
}

/// Returns a server's weight after applying slow start and feedback. It is at least 1, unless the
/// server is drained or requests 0 %.
fn effective_weight(server: &Server) -> u16 {
    if server.weight == 0 || server.feedback_percent == 0 {
        return 0;
    }

    let progress = u64::from(server.slow_start_progress.min(SLOW_START_COMPLETE));
    let percent = u64::from(server.feedback_percent.min(100));
    let weight =
        u64::from(server.weight) * progress * percent / (u64::from(SLOW_START_COMPLETE) * 100);
    u16::try_from(weight).unwrap_or(u16::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example;

    fn backends(more: &str) -> Backends {
        let servers = "[{ address: 192.0.2.21, weight: 10 }, { address: 192.0.2.22, weight: 20 }]";
        example::web(&format!("method: direct, {more}, servers: {servers}"))
            .backends
            .unwrap()
    }

    /// This matches IPVS, where removed and unhealthy servers are no longer in the table.
    #[test]
    fn drained_server_keeps_persistent_clients() {
        let backends = backends("persistence: 300s");
        let mut servers = configured(&backends);
        let keeps = |servers: &[Server]| -> Vec<bool> {
            targets(&backends, servers)
                .iter()
                .map(|target| target.keeps_clients)
                .collect()
        };
        servers[0].weight = 0;
        assert_eq!(keeps(&servers), [true, true]);
        servers[0].removed = true;
        servers[1].healthy = false;
        assert_eq!(keeps(&servers), [false, false]);
    }

    fn weights(backends: &Backends, healthy: [bool; 2]) -> Vec<u16> {
        let mut servers = configured(backends);
        servers
            .iter_mut()
            .zip(healthy)
            .for_each(|(server, healthy)| server.healthy = healthy);
        targets(backends, &servers)
            .iter()
            .map(|t| t.weight.v4)
            .collect()
    }

    #[test]
    fn unhealthy_servers_get_no_clients_unless_all_are_unhealthy() {
        let backends = backends("quorum: 1");
        assert_eq!(weights(&backends, [true, true]), [10, 20]);
        assert_eq!(weights(&backends, [false, true]), [0, 20]);
        assert_eq!(weights(&backends, [false, false]), [10, 20]);
    }

    /// This matches the behaviour of keepalived.
    #[test]
    fn weight_quorum_has_hysteresis() {
        let backends = backends("quorum: { weight: 20, hysteresis: 5 }");
        let has = |lost: bool, healthy: [bool; 2], weight: u16| {
            let mut servers = configured(&backends);
            servers
                .iter_mut()
                .zip(healthy)
                .for_each(|(server, healthy)| server.healthy = healthy);
            servers[1].weight = weight;
            let quorum = effective_quorum(backends.quorum, lost);
            has_quorum(
                &Backends {
                    quorum,
                    ..backends.clone()
                },
                &servers,
            )
        };
        assert_eq!(
            [15, 14].map(|weight| has(false, [false, true], weight)),
            [true, false]
        );
        assert_eq!(
            [15, 14].map(|weight| has(true, [true, true], weight)),
            [true, false]
        );
    }

    #[test]
    fn sorry_server_takes_over_below_quorum() {
        let backends = backends("quorum: 2, sorry: { address: 192.0.2.99 }");
        let resort = |healthy: bool| {
            let mut servers = configured(&backends);
            servers[0].healthy = healthy;
            last_resort(&backends, &servers)
        };
        assert_eq!(
            (resort(true), resort(false)),
            (None, Some("the sorry server 192.0.2.99".into()))
        );
        assert_eq!(weights(&backends, [true, true]), [10, 20]);
        assert_eq!(weights(&backends, [false, true]), [0, 0, 1]);
        assert_eq!(weights(&backends, [false, false]), [0, 0, 1]);
    }

    /// Healthy IPv6 servers cannot serve IPv4 clients.
    #[test]
    fn each_ip_version_has_its_own_last_resort() {
        let weights = |sorry: &str| -> Vec<(u16, u16)> {
            let backends = backends(&format!("quorum: 1{sorry}"));
            let mut servers = configured(&backends);
            servers.push(Server {
                address: ServerAddress::Ip("2001:db8::21".parse().unwrap()),
                ..servers[0].clone()
            });
            servers[0].healthy = false;
            servers[1].healthy = false;
            targets(&backends, &servers)
                .iter()
                .map(|t| (t.weight.v4, t.weight.v6))
                .collect()
        };
        assert_eq!(weights(""), [(10, 0), (20, 0), (0, 10)]);
        assert_eq!(
            weights(", sorry: { address: local }"),
            [(0, 0), (0, 0), (0, 10), (1, 0)]
        );
        assert_eq!(
            weights(", sorry: { address: \"2001:db8::99\" }"),
            [(10, 0), (20, 0), (0, 10)]
        );
    }

    #[test]
    fn slow_start_ramps_from_one_to_full_weight() {
        let backends = backends("slow_start: 10s");
        let mut servers = configured(&backends);
        servers[1].slow_start_progress = 0;
        assert_eq!(targets(&backends, &servers)[1].weight.v4, 1);
        servers[1].slow_start_progress = SLOW_START_COMPLETE / 2;
        assert_eq!(targets(&backends, &servers)[1].weight.v4, 10);
        servers[1].weight = 0;
        assert_eq!(targets(&backends, &servers)[1].weight.v4, 0, "drained");
    }

    #[test]
    fn feedback_scales_weights_unless_all_are_zero() {
        let backends = backends("quorum: 1");
        let weights = |wants: [u8; 2]| -> Vec<u16> {
            let mut servers = configured(&backends);
            servers
                .iter_mut()
                .zip(wants)
                .for_each(|(server, wants)| server.feedback_percent = wants);
            targets(&backends, &servers)
                .iter()
                .map(|t| t.weight.v4)
                .collect()
        };
        assert_eq!(weights([100, 50]), [10, 10]);
        assert_eq!(weights([5, 0]), [1, 0]);
        assert_eq!(weights([0, 0]), [10, 20]);
    }
}

//! The parsed configuration. All values have been validated, and only keys without a default are
//! optional.

mod addresses;
mod backends;
mod check;
mod relations;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

pub use self::backends::*;
pub use self::check::*;
pub use self::relations::CheckTest;
use crate::keywords::{
    Affinity, AllFailed, Balance, Link, Mode, Partition, Portless, Protocol, Role, Track, Xdp,
};
use crate::mac::MacAddr;

/// The configuration of a cluster, which is identical on all of its hosts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClusterConfig {
    /// The cluster's name, `[a-z0-9-]`, 1 to 32 characters.
    pub cluster: String,
    /// Path of the shared secret as written in the config, relative to the config file.
    pub secret_file: PathBuf,
    /// The VIPs in file order, which every host has. There are up to 64, without duplicates. The
    /// list may be empty if a service has `addresses`; see [`Self::client_addresses`].
    pub vips: Vec<IpAddr>,
    /// Prefix lengths of the VIPs that were written with one. Host prefixes (`/32` and `/128`) are
    /// the default and are not stored.
    pub vip_prefixes: BTreeMap<IpAddr, u8>,
    /// The cluster MAC address; `auto` is already resolved.
    pub mac: MacAddr,
    /// How frames are delivered to every host.
    pub link: Link,
    /// Number of hash buckets that clients are divided into: a power of two from 16 to 4,096.
    pub slices: u32,
    /// Part of the client's address that is hashed.
    pub affinity: Affinity,
    /// How hosts behave during a network partition.
    pub partition: Partition,
    /// Whether clients use the VIPs as their router. If so, hosts forward packets addressed to
    /// other destinations.
    pub router: bool,
    /// The heartbeat interval, lease duration and drain timeout.
    pub timing: Timing,
    /// The HTTP server for metrics and the read-only status page, or `None` if disabled.
    pub metrics: Option<Metrics>,
    /// IPVS connection synchronisation between directors, or `None` if disabled.
    pub sync: Option<ConnectionSync>,
    /// IPVS idle connection timeouts, or `None` to leave the kernel's values unchanged.
    pub ipvs_timeouts: Option<IpvsTimeouts>,
    /// Whether and how packets are dropped by XDP.
    pub xdp: Xdp,
    /// The command that receives each event as JSON on standard input: an absolute path followed by
    /// arguments. Empty if there is no hook.
    pub on_event: Vec<String>,
    /// The cluster's hosts in file order, 1 to 256. Names and gossip addresses are unique.
    pub hosts: Vec<Host>,
    /// The services in file order. If empty, the implicit service `default` handles all traffic.
    pub services: Vec<Service>,
}

impl ClusterConfig {
    /// The prefix length of a VIP: the configured one, or else 32 for IPv4 and 128 for IPv6.
    #[must_use]
    pub fn prefix_length(&self, vip: IpAddr) -> u8 {
        self.vip_prefixes
            .get(&vip)
            .copied()
            .unwrap_or(crate::address::bits(vip))
    }

    /// Whether this is the gossip address of a host.
    #[must_use]
    pub fn is_host(&self, address: IpAddr) -> bool {
        self.hosts.iter().any(|host| host.gossip.ip() == address)
    }

    /// Returns the service with this name, if any.
    #[must_use]
    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.name == name)
    }

    /// Returns the `addresses` of all services, each with its service.
    pub fn service_addresses(&self) -> impl Iterator<Item = (&Service, &ServiceAddress)> {
        self.services
            .iter()
            .flat_map(|service| service.addresses.iter().map(move |entry| (service, entry)))
    }

    /// Returns the host with this name, compared case-insensitively.
    #[must_use]
    pub fn host(&self, name: &str) -> Option<&Host> {
        self.hosts
            .iter()
            .find(|host| host.name.eq_ignore_ascii_case(name))
    }
}

/// Settings for IPVS connection synchronisation, which the kernel applies to all services.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConnectionSync {
    /// The interface on which directors exchange connection state. The messages are not
    /// authenticated.
    pub interface: String,
    /// ID of the group of directors that exchange connection state, 1 to 255.
    pub id: u8,
}

/// IPVS timeouts, which the kernel applies to all services. Each is a whole number of seconds from
/// 1 s to 20 days, or `None` to leave it unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct IpvsTimeouts {
    /// Timeout of established TCP connections.
    pub tcp: Option<Duration>,
    /// Timeout of TCP connections that the client is closing.
    pub tcpfin: Option<Duration>,
    /// Timeout of UDP connections.
    pub udp: Option<Duration>,
}

/// Intervals and time limits of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timing {
    /// Time between two heartbeats, 10 ms to 10 s.
    pub heartbeat: Duration,
    /// How long the kernel keeps accepting packets without a renewal from the agent, from five
    /// heartbeats to 60 s.
    pub lease: Duration,
    /// How long existing connections may stay on a slice's previous owner, 0 s to 24 h.
    pub drain_timeout: Duration,
    /// How long after a host's last heartbeat the others start to reset its TCP connections, 0 s to
    /// 10 min.
    pub reset_after: Duration,
    /// How long a stopping agent waits for open connections, 0 s to 24 h. `None` stands for the
    /// default, which depends on `drain_timeout`; see [`Timing::stop_timeout`].
    pub stop_timeout: Option<Duration>,
}

impl Timing {
    /// Returns how long a stopping agent waits for open connections.
    #[must_use]
    pub fn stop_timeout(&self) -> Duration {
        self.stop_timeout
            .unwrap_or_else(|| self.default_stop_timeout())
    }

    /// An operator who has chosen a `drain_timeout` expects it to apply to a stop as well.
    pub(crate) fn default_stop_timeout(&self) -> Duration {
        if self.drain_timeout == Self::default().drain_timeout {
            Duration::from_secs(30)
        } else {
            self.drain_timeout
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(800),
            drain_timeout: Duration::from_mins(10),
            reset_after: Duration::from_secs(5),
            stop_timeout: None,
        }
    }
}

/// Settings for the HTTP server that provides Prometheus metrics and the status page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Metrics {
    /// The address and port to listen on, on every host.
    pub listen: SocketAddr,
}

/// A cluster member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Host {
    /// The host's name, which must match `--host` or the machine's hostname.
    pub name: String,
    /// Address and port on which the agent listens for other agents.
    pub gossip: SocketAddr,
    /// The interface on which client traffic arrives.
    pub interface: String,
    /// The host's share of the slices relative to the other hosts, 0 to 100.
    pub weight: u8,
    /// Whether this host accepts a configuration that `onemac apply` sends from another host.
    pub accept_apply: bool,
}

/// An inclusive range of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortRange {
    /// The lowest port, at least 1.
    pub first: u16,
    /// The highest port, at least `first`.
    pub last: u16,
}

impl PortRange {
    /// Creates a range that contains a single port.
    #[must_use]
    pub const fn single(port: u16) -> Self {
        Self {
            first: port,
            last: port,
        }
    }

    /// Whether the range contains the port.
    #[must_use]
    pub const fn contains(self, port: u16) -> bool {
        self.first <= port && port <= self.last
    }

    /// Whether two ranges have a port in common.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

/// A set of ports with its own set of eligible hosts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Service {
    /// The service's name. The service `default` handles all packets that match no other service.
    pub name: String,
    /// The ports in file order. Empty only for `default`.
    pub ports: Vec<PortRange>,
    /// The protocols, sorted. Empty for `default`, which matches all protocols.
    pub protocols: Vec<Protocol>,
    /// Protocols without ports that the service also matches, sorted.
    pub portless: Vec<Portless>,
    /// Whether the service is served by all eligible hosts, by one, or by none.
    pub mode: Mode,
    /// The hosts that may serve the service, in order of preference and without duplicates. If
    /// empty, all hosts may serve it, in config order and with their own weights.
    pub hosts: Vec<ServiceHost>,
    /// With [`Mode::Single`], whether a more preferred host takes the service back when it
    /// recovers.
    pub preempt: bool,
    /// The service that this one follows. Each client reaches the same host for both, and `mode`,
    /// `hosts`, `preempt` and `affinity` are inherited from that service.
    pub follows: Option<String>,
    /// With `preempt`, how long a preferred host must be able to serve before it takes over, 1 s to
    /// 1 h. If `None`, it takes over immediately.
    pub preempt_delay: Option<Duration>,
    /// With [`Mode::Single`], whether existing connections are terminated when the service moves,
    /// before the new host starts accepting traffic.
    pub cut_connections: bool,
    /// The part of the client's address that is hashed. Defaults to the cluster-wide setting.
    pub affinity: Affinity,
    /// Which of the service's packets are tracked by conntrack.
    pub track: Track,
    /// Whether another program on each host, such as kube-proxy, forwards the service. `track` is
    /// then [`Track::Always`] or [`Track::Sessions`].
    pub forwarded: bool,
    /// Whether other hosts may answer the DNS queries of a host that is in doubt. It is also true
    /// where it cannot apply, so use [`Service::takes_over_early`].
    pub early_takeover: bool,
    /// The time over which a host that starts, recovers or is resumed takes its share, 1 s to 1 h.
    pub slow_start: Option<Duration>,
    /// Whether the hosts' shares follow their load.
    pub balance: Balance,
    /// The command that reports the server's load, or `None` for the built-in signal.
    pub load_signal: Option<LoadSignal>,
    /// The service's VIPs in config order. An empty list means all VIPs.
    pub vips: Vec<IpAddr>,
    /// Behaviour when every eligible host is unhealthy.
    pub all_failed: AllFailed,
    /// The health checks for the server that runs on each host, all of which must pass.
    pub check: Vec<Check>,
    /// Interfaces whose link must be up for a host to count as healthy for this service.
    pub track_interfaces: Vec<String>,
    /// With [`Mode::Single`], the addresses that only the active host has, in file order.
    pub addresses: Vec<ServiceAddress>,
    /// With [`Mode::Single`], the routes that only the active host has, in file order.
    pub routes: Vec<ServiceRoute>,
    /// With [`Mode::Single`], the commands that a host runs when its role changes, in order.
    pub role_hooks: Vec<RoleHook>,
    /// Real servers in director mode.
    pub backends: Option<Backends>,
}

impl Service {
    /// Whether the service matches all traffic to its VIPs, including protocols without ports. This
    /// requires all TCP and UDP ports.
    #[must_use]
    pub fn matches_all_traffic(&self) -> bool {
        let all_ports = PortRange {
            first: 1,
            last: u16::MAX,
        };
        self.ports.contains(&all_ports)
            && self.protocols.contains(&Protocol::Tcp)
            && self.protocols.contains(&Protocol::Udp)
            && self.backends.is_none()
            && self.affinity != Affinity::ClientPort
    }

    /// Whether other hosts answer the service's DNS queries while their owner is in doubt.
    #[must_use]
    pub fn takes_over_early(&self) -> bool {
        let is_nameserver =
            self.has_dns_check() && self.checked_protocols().contains(&Protocol::Udp);
        let is_stateless = self.backends.is_none() && self.track != Track::Sessions;
        self.early_takeover && self.mode == Mode::Shared && is_nameserver && is_stateless
    }

    /// Whether the service lists this port for this protocol.
    #[must_use]
    pub fn has_port(&self, protocol: Protocol, port: u16) -> bool {
        self.protocols.contains(&protocol) && self.ports.iter().any(|range| range.contains(port))
    }

    /// Whether the service's `hosts` allow it on this host. An empty list allows all hosts.
    #[must_use]
    pub fn allows_host(&self, name: &str) -> bool {
        self.hosts.is_empty() || self.hosts.iter().any(|host| host.name == name)
    }

    /// Returns the port on which to probe the service's servers: the check's port if it belongs to
    /// the service, or else the first service port that a server might listen on. Returns `None`
    /// for a service without a port list.
    #[must_use]
    pub fn probe_port(&self, check_port: Option<u16>) -> Option<u16> {
        if let Some(port) = check_port
            && self.ports.iter().any(|range| range.contains(port))
        {
            return Some(port);
        }

        let first = self.ports.first()?.first;
        let mut ports = self.ports.iter().flat_map(|range| range.first..=range.last);
        Some(ports.find(|port| *port != FTP_DATA).unwrap_or(first))
    }
}

/// The source port of FTP data connections. Servers do not listen on it (RFC 959, section 5.2).
const FTP_DATA: u16 = 20;

impl Default for Service {
    /// Returns the implicit `default` service, which is used if the config does not define one.
    fn default() -> Self {
        Self {
            name: "default".to_owned(),
            ports: Vec::new(),
            protocols: Vec::new(),
            portless: Vec::new(),
            mode: Mode::Shared,
            hosts: Vec::new(),
            preempt: false,
            follows: None,
            preempt_delay: None,
            cut_connections: false,
            affinity: Affinity::Client,
            track: Track::Auto,
            forwarded: false,
            early_takeover: true,
            slow_start: None,
            balance: Balance::Fixed,
            load_signal: None,
            vips: Vec::new(),
            all_failed: AllFailed::Serve,
            check: Vec::new(),
            track_interfaces: Vec::new(),
            addresses: Vec::new(),
            routes: Vec::new(),
            role_hooks: Vec::new(),
            backends: None,
        }
    }
}

/// An address that only a service's active host has.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceAddress {
    /// The address, which appears nowhere else in the config.
    pub address: IpAddr,
    /// The configured prefix length, or else 32 for IPv4 and 128 for IPv6.
    pub prefix_length: u8,
    /// The interface, which has the same name on every host unless it is the service interface; see
    /// [`ClusterConfig::interface_of`].
    pub interface: String,
}

/// A route that only a service's active host has. It has `via`, `interface` or both, and all of its
/// addresses are of one IP version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceRoute {
    /// The destination network, without host bits. It is unspecified for a default route.
    pub to: IpAddr,
    /// The destination's prefix length, which is 0 for a default route.
    pub prefix_length: u8,
    /// The next hop.
    pub via: Option<IpAddr>,
    /// The outgoing interface, which has the same name on every host.
    pub interface: Option<String>,
    /// The preferred source address.
    pub source: Option<IpAddr>,
    /// The metric, or `None` for the kernel's default.
    pub metric: Option<u32>,
    /// The routing table, or `None` for the main table.
    pub table: Option<u32>,
}

impl ServiceRoute {
    /// Returns the metric that the route has in the kernel.
    #[must_use]
    pub fn effective_metric(&self) -> u32 {
        const IPV6_DEFAULT: u32 = 1024;
        match self.metric.unwrap_or(0) {
            0 if self.to.is_ipv6() => IPV6_DEFAULT,
            metric => metric,
        }
    }

    /// Returns the number of the route's table.
    #[must_use]
    pub fn effective_table(&self) -> u32 {
        const MAIN: u32 = 254;
        self.table.unwrap_or(MAIN)
    }
}

/// A command that reports the load of a host's server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LoadSignal {
    /// The command and its arguments; the first is an absolute path.
    pub command: Vec<String>,
    /// The user to run the command as, like that of a check, or `None` for the user of `exec` checks.
    pub user: Option<String>,
    /// Time after which the command is killed, 10 ms to 1 min.
    pub timeout: Duration,
}

impl LoadSignal {
    /// The default `timeout`.
    pub const TIMEOUT: Duration = Duration::from_secs(1);
}

/// A command that a host runs when it takes on a role.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RoleHook {
    /// The roles that trigger the command, sorted.
    pub when: Vec<Role>,
    /// The command and its arguments; the first is an absolute path.
    pub command: Vec<String>,
    /// The user to run the command as, like that of a check, or `None` for the agent's own user.
    pub user: Option<String>,
    /// Time after which the host stops waiting for the command, 100 ms to 10 min.
    pub timeout: Duration,
    /// Whether the command is killed then.
    pub kill: bool,
    /// Whether the command also runs when the host changes from one of the roles in `when` to
    /// another.
    pub repeat: bool,
}

impl RoleHook {
    /// The default `timeout`.
    pub const TIMEOUT: Duration = Duration::from_mins(1);
}

/// A host that may serve a service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServiceHost {
    /// The host's name as spelled in the top-level `hosts`.
    pub name: String,
    /// The host's weight for this service, 0 to 100, or `None` to use the host's own weight. With
    /// [`Mode::Single`], it only matters whether the weight is 0.
    pub weight: Option<u8>,
}

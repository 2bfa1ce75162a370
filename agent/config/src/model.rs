//! The parsed configuration. All values have been validated, and only keys without a default are optional.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use crate::bytes::BytePattern;
use crate::keywords::{
    Affinity, AllFailed, Engine, Flag, Link, Method, Mode, Partition, Portless, Protocol, Rcode, RecordType,
    Role, Scheduler, Track, Xdp,
};
use crate::mac::MacAddr;

/// The configuration of a cluster, which is identical on all of its hosts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClusterConfig {
    /// The cluster's name, `[a-z0-9-]`, 1 to 32 characters.
    pub cluster: String,
    /// Path of the shared secret as written in the config, relative to the config file.
    pub secret_file: PathBuf,
    /// The VIPs in file order. There are 1 to 64, without duplicates.
    pub vips: Vec<IpAddr>,
    /// Prefix lengths of the VIPs that were written with one. Host prefixes (`/32` and `/128`) are the default and are not stored.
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
    /// Whether clients use the VIPs as their router. If so, hosts forward packets addressed to other destinations.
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
    /// The command that receives each event as JSON on standard input: an absolute path followed by arguments. Empty if
    /// there is no hook.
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
        self.vip_prefixes.get(&vip).copied().unwrap_or(crate::address::bits(vip))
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

    /// Returns the host with this name, compared case-insensitively.
    #[must_use]
    pub fn host(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name.eq_ignore_ascii_case(name))
    }
}

/// Settings for IPVS connection synchronisation, which the kernel applies to all services.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConnectionSync {
    /// The interface on which directors exchange connection state. The messages are not authenticated.
    pub interface: String,
    /// ID of the group of directors that exchange connection state, 1 to 255.
    pub id: u8,
}

/// IPVS timeouts, which the kernel applies to all services. Each is a whole number of seconds from 1 s to 20 days, or
/// `None` to leave it unchanged.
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
    /// How long the kernel keeps accepting packets without a renewal from the agent, from five heartbeats to 60 s.
    pub lease: Duration,
    /// How long existing connections may stay on a slice's previous owner, 0 s to 24 h.
    pub drain_timeout: Duration,
    /// How long after a host's last heartbeat the others start to reset its TCP connections, 0 s to 10 min.
    pub reset_after: Duration,
    /// How long a stopping agent waits for open connections, 0 s to 24 h. `None` stands for the default, which depends on
    /// `drain_timeout`; see [`Timing::stop_timeout`].
    pub stop_timeout: Option<Duration>,
}

impl Timing {
    /// Returns how long a stopping agent waits for open connections.
    #[must_use]
    pub fn stop_timeout(&self) -> Duration {
        self.stop_timeout.unwrap_or_else(|| self.default_stop_timeout())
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
            drain_timeout: Duration::from_secs(600),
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
        Self { first: port, last: port }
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
    /// The hosts that may serve the service, in order of preference and without duplicates. If empty, all hosts may
    /// serve it, in config order and with their own weights.
    pub hosts: Vec<ServiceHost>,
    /// With [`Mode::Single`], whether a more preferred host takes the service back when it recovers.
    pub preempt: bool,
    /// The service that this one follows. Each client reaches the same host for both, and `mode`, `hosts`, `preempt`
    /// and `affinity` are inherited from that service.
    pub follows: Option<String>,
    /// With `preempt`, how long a preferred host must be able to serve before it takes over, 1 s to 1 h. If `None`, it
    /// takes over immediately.
    pub preempt_delay: Option<Duration>,
    /// With [`Mode::Single`], whether existing connections are terminated when the service moves, before the new host
    /// starts accepting traffic.
    pub cut_connections: bool,
    /// The part of the client's address that is hashed. Defaults to the cluster-wide setting.
    pub affinity: Affinity,
    /// Which of the service's packets are tracked by conntrack.
    pub track: Track,
    /// The service's VIPs in config order. An empty list means all VIPs.
    pub vips: Vec<IpAddr>,
    /// Behaviour when every eligible host is unhealthy.
    pub all_failed: AllFailed,
    /// The health checks for the server that runs on each host, all of which must pass.
    pub check: Vec<Check>,
    /// Interfaces whose link must be up for a host to count as healthy for this service.
    pub track_interfaces: Vec<String>,
    /// With [`Mode::Single`], the commands that a host runs when its role changes, in order.
    pub role_hooks: Vec<RoleHook>,
    /// Real servers in director mode.
    pub backends: Option<Backends>,
}

impl Service {
    /// Whether the service matches all traffic to its VIPs, including protocols without ports. This requires all TCP
    /// and UDP ports.
    #[must_use]
    pub fn matches_all_traffic(&self) -> bool {
        self.ports.contains(&PortRange { first: 1, last: u16::MAX })
            && [Protocol::Tcp, Protocol::Udp].iter().all(|protocol| self.protocols.contains(protocol))
            && self.backends.is_none()
            && self.affinity != Affinity::ClientPort
    }

    /// Whether one of the service's checks tests for the primary role.
    #[must_use]
    pub fn has_role_check(&self) -> bool {
        self.check.iter().any(|check| check.role)
    }

    /// Returns the port on which to probe the service's servers: the check's port if it belongs to the service, or else
    /// the first service port that a server might listen on. Returns `None` for a service without a port list.
    #[must_use]
    pub fn probe_port(&self, of_check: Option<u16>) -> Option<u16> {
        let has = |port: &u16| self.ports.iter().any(|range| range.contains(*port));
        let mut ports = self.ports.iter().flat_map(|range| range.first..=range.last);
        let first = self.ports.first()?.first;
        of_check.filter(has).or_else(|| ports.find(|port| *port != FTP_DATA)).or(Some(first))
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
            vips: Vec::new(),
            all_failed: AllFailed::Serve,
            check: Vec::new(),
            track_interfaces: Vec::new(),
            role_hooks: Vec::new(),
            backends: None,
        }
    }
}

/// A command that a host runs when it takes on a role.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RoleHook {
    /// The roles that trigger the command, sorted.
    pub when: Vec<Role>,
    /// The command and its arguments; the first is an absolute path.
    pub command: Vec<String>,
    /// The user to run the command as, by name or UID, or `None` for the agent's own user.
    pub user: Option<String>,
    /// Time after which the command is killed, 100 ms to 10 min.
    pub timeout: Duration,
    /// Whether the command also runs when the host changes from one of the roles in `when` to another.
    pub repeat: bool,
}

impl RoleHook {
    /// The default `timeout`.
    pub const TIMEOUT: Duration = Duration::from_secs(60);
}

/// A host that may serve a service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServiceHost {
    /// The host's name as spelled in the top-level `hosts`. A single-host config may name a host that will be added
    /// later. [`ClusterConfig::ineffective_keys`] reports that, so an agent never runs with such a config.
    pub name: String,
    /// The host's weight for this service, 0 to 100, or `None` to use the host's own weight. With [`Mode::Single`], it
    /// only matters whether the weight is 0.
    pub weight: Option<u8>,
}

/// A health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Check {
    /// The type of check and its parameters.
    pub kind: CheckKind,
    /// The port to check, or `None` for the service's first port or the real server's port. Always `None` for
    /// [`CheckKind::Exec`].
    pub port: Option<u16>,
    /// Time between attempts, 100 ms to 1 h.
    pub interval: Duration,
    /// Time after which an attempt fails, from 10 ms to `interval`.
    pub timeout: Duration,
    /// Number of consecutive failures after which the server is unhealthy, 1 to 100.
    pub fall: u8,
    /// Number of consecutive successes after which the server is healthy, 1 to 100.
    pub rise: u8,
    /// Whether the response starts with a percentage (0 to 100) by which to scale the real server's weight. Only valid
    /// for real servers, with [`CheckKind::Http`] or [`CheckKind::Exec`].
    pub feedback: bool,
    /// Whether the check tests for the primary role, so that a host that fails it is a standby rather than unhealthy.
    pub role: bool,
    /// Whether the check runs only while this host is active, because a role hook starts the server.
    pub active_only: bool,
    /// With `active_only`, how long failures are ignored after the host has become active, unless the check passes sooner.
    pub start_period: Duration,
}

impl Check {
    /// Creates a check with the default settings.
    #[must_use]
    pub const fn new(kind: CheckKind) -> Self {
        Check {
            kind,
            port: None,
            interval: Duration::from_secs(1),
            timeout: Duration::from_millis(500),
            fall: 3,
            rise: 2,
            feedback: false,
            role: false,
            active_only: false,
            start_period: Duration::from_secs(30),
        }
    }
}

/// The type of a health check. Each variant describes when an attempt succeeds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CheckKind {
    /// A TCP connection is established.
    Tcp,
    /// A TLS handshake succeeds.
    Tls {
        /// Server name and certificate options.
        tls: TlsOptions,
    },
    /// An HTTP request gets the expected response.
    Http {
        /// TLS options for `https`, or `None` for `http`.
        tls: Option<TlsOptions>,
        /// The request path, starting with `/`.
        path: String,
        /// The `Host` header, optionally with a port, or `None` to use the address.
        host: Option<String>,
        /// Status codes that count as healthy. If empty, any 2xx or 3xx status does.
        status: Vec<RangeInclusive<u16>>,
        /// Name and value of a header that the response must have.
        header: Option<(String, String)>,
        /// A string that the response body must contain.
        body: Option<String>,
        /// The expected MD5 digest of the whole body, as 32 lowercase hex digits.
        digest: Option<String>,
    },
    /// A UDP datagram is not rejected, or gets the expected reply.
    Udp {
        /// The payload to send.
        send: BytePattern,
        /// The expected prefix of the reply. If empty, any reply matches. If `None`, no reply is required.
        reply: Option<BytePattern>,
    },
    /// A DNS query gets the expected response.
    Dns {
        /// The name to query.
        query: String,
        /// The record type to query.
        record: RecordType,
        /// Response code that counts as healthy.
        rcode: Rcode,
        /// The data that at least one answer record must have. Addresses are in canonical text form.
        answer: Option<String>,
    },
    /// An SMTP server sends its greeting and accepts EHLO.
    Smtp {
        /// The name to send with EHLO, or `None` for the host's own name.
        host: Option<String>,
    },
    /// A command exits with status 0.
    Exec {
        /// The command and its arguments; the first is an absolute path.
        command: Vec<String>,
        /// The user to run the command as, by name or UID.
        user: Option<String>,
    },
}

/// TLS options for a health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TlsOptions {
    /// The server name to send (SNI) and to verify the certificate against, or `None` to use the address.
    pub name: Option<String>,
    /// A PEM file of trusted certificates, relative to the config file, or `None` to use the system's trust store.
    pub ca: Option<PathBuf>,
    /// Whether to verify the server's certificate.
    pub verify: bool,
    /// The certificate to present if the server requests one.
    pub client: Option<ClientCertificate>,
}

/// The files of a TLS client certificate. Relative paths start at the directory of the config file.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClientCertificate {
    /// A PEM file with the certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// A PEM file with the unencrypted private key; `None` if the key is in `cert`.
    pub key: Option<PathBuf>,
}

impl Default for TlsOptions {
    fn default() -> Self {
        Self { name: None, ca: None, verify: true, client: None }
    }
}

/// The real servers of a service and how to forward traffic to them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Backends {
    /// How packets are forwarded to the servers.
    pub method: Method,
    /// The encapsulation to use with [`Method::Tunnel`].
    pub tunnel: Tunnel,
    /// The kernel subsystem that forwards packets.
    pub engine: Engine,
    /// The algorithm that picks a server for each new connection.
    pub scheduler: Scheduler,
    /// Scheduler and service flags, sorted and without duplicates.
    pub flags: Vec<Flag>,
    /// How long a client sticks to its server, in whole seconds from 1 s to 24 h.
    pub persistence: Option<Duration>,
    /// The size of the client networks that persistence treats as one client, or `None` to treat each address
    /// separately. Only valid with `persistence`.
    pub netmask: Option<Netmask>,
    /// The firewall mark of a single IPVS virtual service that covers all ports. It is non-zero and unique among
    /// services. If `None`, there is one virtual service per address, protocol and port.
    pub fwmark: Option<u32>,
    /// The VIP through which the servers route their replies. Only `nat` uses it, and with any other method
    /// [`ClusterConfig::ineffective_keys`] reports it.
    pub gateway: Option<Gateway>,
    /// With [`Method::Nat`], whether servers see the director's address instead of the client's.
    pub snat: bool,
    /// With [`Method::Nat`] and without `snat`, the source address of the probes that verify a server's return path. No
    /// machine may use this address. If `None`, an address that is not in use anywhere is chosen.
    pub test_client: Option<IpAddr>,
    /// The minimum number of healthy servers. Below it, clients are sent to the sorry server.
    pub quorum: Quorum,
    /// The fallback server, used while fewer servers are healthy than `quorum` requires.
    pub sorry: Option<SorryServer>,
    /// The time over which a recovered server ramps up to its full weight, 1 s to 1 h. If `None`, it gets its full
    /// weight immediately.
    pub slow_start: Option<Duration>,
    /// Whether a server that becomes unhealthy keeps its connections as long as other servers are healthy.
    pub inhibit_on_failure: bool,
    /// The real servers in file order, 1 to 256.
    pub servers: Vec<Server>,
    /// The health check for real servers that do not have their own.
    pub check: Option<Check>,
}

/// The minimum healthy capacity that a service needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Quorum {
    /// A number of healthy servers, from 1 to the total number of servers.
    Servers(u16),
    /// A total weight of healthy servers, as in keepalived.
    Weight {
        /// The required total weight, at least 1.
        weight: u32,
        /// The margin below `weight` at which quorum is lost, and above it at which quorum is regained. Always less
        /// than `weight`.
        hysteresis: u32,
    },
}

impl Backends {
    /// Returns the engine in use, which is never [`Engine::Auto`]. That resolves to nftables unless a setting is
    /// supported [only by IPVS](Self::ipvs_only_setting).
    #[must_use]
    pub fn effective_engine(&self) -> Engine {
        match self.engine {
            Engine::Auto if self.ipvs_only_setting().is_some() => Engine::Ipvs,
            Engine::Auto => Engine::Nft,
            named => named,
        }
    }

    /// Returns the first setting that only IPVS supports, as it is written in the config.
    #[must_use]
    pub fn ipvs_only_setting(&self) -> Option<String> {
        let settings = [
            (self.method == Method::Tunnel, "method: tunnel".to_owned()),
            (counts_connections(self.scheduler), format!("scheduler: {}", self.scheduler)),
            (self.flags.contains(&Flag::Ops), "flags: [ops]".to_owned()),
            (self.servers.iter().any(|server| server.u_threshold > 0), "u_threshold".to_owned()),
            (self.netmask.is_some_and(|mask| !mask.is_supported_by_nft()), "netmask".to_owned()),
        ];
        settings.into_iter().find_map(|(is_set, setting)| is_set.then_some(setting))
    }
}

/// Whether the scheduler's choice depends on more than the client.
pub(crate) fn counts_connections(scheduler: Scheduler) -> bool {
    !matches!(scheduler, Scheduler::Rr | Scheduler::Wrr | Scheduler::Sh | Scheduler::Mh)
}

/// The encapsulation used to tunnel packets to a real server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Tunnel {
    /// IP in IP.
    #[default]
    Ipip,
    /// Generic UDP encapsulation.
    Gue {
        /// UDP port on which the servers receive the packets.
        port: u16,
    },
    /// Generic routing encapsulation.
    Gre,
}

/// The prefix length for persistence. Clients in the same network are treated as one client. Clients in the other
/// address family are treated individually.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Netmask {
    /// An IPv4 prefix length, 1 to 32.
    V4(u8),
    /// An IPv6 prefix length, 1 to 128.
    V6(u8),
}

impl Netmask {
    /// Whether nftables can group clients by this prefix length, as it does for `affinity: network`.
    pub(crate) fn is_supported_by_nft(self) -> bool {
        matches!(self, Netmask::V4(24 | 32) | Netmask::V6(64 | 128))
    }
}

/// A VIP on the real servers' network, through which they route their replies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Gateway {
    /// The address that servers use as their gateway. It must not be listed in `vips` or belong to a host.
    pub address: IpAddr,
    /// The interface connected to the servers' network.
    pub interface: String,
}

/// Address of a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ServerAddress {
    /// The server at this address.
    Ip(IpAddr),
    /// The forwarding director itself, known in LVS as the "local node".
    Local,
}

/// The fallback server, used when too few real servers are healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SorryServer {
    /// Address of the server.
    pub address: ServerAddress,
    /// See [`Server::port`].
    pub port: Option<u16>,
}

/// A real server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Server {
    /// Address of the server.
    pub address: ServerAddress,
    /// The server's port, if it differs from the service's. Only `nat` rewrites ports, and with any other method
    /// [`ClusterConfig::ineffective_keys`] reports it.
    pub port: Option<u16>,
    /// The server's share relative to the other servers, 0 to 65,535. A server with weight 0 gets no new connections.
    pub weight: u16,
    /// The connection count at which the server stops getting new connections, or 0 for no limit.
    pub u_threshold: u32,
    /// The connection count below which the server gets new connections again, at most `u_threshold`. If 0, the kernel
    /// uses three quarters of `u_threshold`.
    pub l_threshold: u32,
    /// The server's own health check, or `None` to use the one shared by all servers.
    pub check: Option<Check>,
}

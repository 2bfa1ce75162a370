//! The definition as data. All values have passed validation; only keys without a default are optional.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use crate::bytes::Bytes;
use crate::keywords::{
    Affinity, AllFailed, Engine, Flag, Link, Method, Mode, Partition, Portless, Protocol, Rcode, RecordType,
    Scheduler, Track, Xdp,
};
use crate::mac::MacAddr;

/// One cluster, the same on all of its hosts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Definition {
    /// The cluster's name, `[a-z0-9-]`, 1 to 32 characters.
    pub cluster: String,
    /// Path of the shared secret as written: relative to the definition's file.
    pub secret_file: PathBuf,
    /// The shared addresses in the order of the file, 1 to 64, none twice.
    pub vips: Vec<IpAddr>,
    /// Prefix lengths of the VIPs that were written with one. Host prefixes (`/32` and `/128`) are the default and are not stored.
    pub vip_prefixes: BTreeMap<IpAddr, u8>,
    /// The cluster MAC address; `auto` is already resolved.
    pub mac: MacAddr,
    /// Way in which frames reach every host.
    pub link: Link,
    /// Parts of the client hash space: a power of two, 16 to 4,096.
    pub slices: u32,
    /// Part of the client's address that is hashed.
    pub affinity: Affinity,
    /// Behaviour of a side that is cut off.
    pub partition: Partition,
    /// Whether the shared addresses are clients' router: hosts forward what comes for other addresses.
    pub router: bool,
    /// Heartbeat, lease, drain.
    pub timing: Timing,
    /// HTTP server for metrics and the read-only page; `None`: none.
    pub metrics: Option<Metrics>,
    /// Synchronisation of connections between the directors' IPVS; `None`: none.
    pub sync: Option<ConnectionSync>,
    /// Timeouts of idle connections in the kernel's IPVS; `None`: unchanged.
    pub ipvs_timeouts: Option<IpvsTimeouts>,
    /// Whether and how packets are dropped by XDP.
    pub xdp: Xdp,
    /// The command that gets each event as JSON on its standard input: the absolute path of a program, and its
    /// arguments. Empty: none.
    pub on_event: Vec<String>,
    /// The members in the order of the file, 1 to 256; names and gossip addresses are unique.
    pub hosts: Vec<Host>,
    /// The services in the order of the file. Empty: the one service `default` takes everything.
    pub services: Vec<Service>,
}

impl Definition {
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

    /// The service of that name, if the definition has it.
    #[must_use]
    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.name == name)
    }

    /// The host of that name; host names compare without regard to case.
    #[must_use]
    pub fn host(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name.eq_ignore_ascii_case(name))
    }
}

/// The synchronisation of connections by the kernel's IPVS, which has one for all services.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConnectionSync {
    /// Device on which directors exchange connections. The messages are not authenticated.
    pub interface: String,
    /// Number of the group of directors that exchange connections, 1 to 255.
    pub id: u8,
}

/// Timeouts of the kernel's IPVS, which has them for all services at once. Whole seconds, 1 s to 20 days; `None` leaves one as
/// it is.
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
    /// Time for which a kernel accepts packets without a renewal by its agent: five heartbeats to 60 s.
    pub lease: Duration,
    /// Time for which a slice may keep its connections on the former owner, 0 s to 24 h.
    pub drain_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(800),
            drain_timeout: Duration::from_secs(600),
        }
    }
}

/// The HTTP server for Prometheus and people.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Metrics {
    /// Address and port on which it listens, on every host.
    pub listen: SocketAddr,
}

/// A cluster member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Host {
    /// Name of the host, as `--host` or the machine's hostname gives it.
    pub name: String,
    /// Address and port on which the agent listens for other agents.
    pub gossip: SocketAddr,
    /// The device on which clients arrive.
    pub interface: String,
    /// Share of the slices in proportion to the other weights, 0 to 100.
    pub weight: u8,
    /// Whether this host accepts a configuration that `onemac apply` sends from another host.
    pub accept_apply: bool,
}

/// Ports first to last, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortRange {
    /// The lowest port, at least 1.
    pub first: u16,
    /// The highest port, at least `first`.
    pub last: u16,
}

impl PortRange {
    /// The range of one port.
    #[must_use]
    pub const fn one(port: u16) -> Self {
        Self { first: port, last: port }
    }

    /// Whether the range has the port.
    #[must_use]
    pub const fn has(self, port: u16) -> bool {
        self.first <= port && port <= self.last
    }

    /// Whether two ranges have a port in common.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

/// Ports that have their own set of eligible hosts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Service {
    /// Name of the service; `default` takes all packets that no other service takes.
    pub name: String,
    /// Ports in the order of the file; empty for `default` and only there.
    pub ports: Vec<PortRange>,
    /// Protocols, sorted; empty for `default`, which takes all.
    pub protocols: Vec<Protocol>,
    /// Protocols without ports that it takes too, sorted.
    pub portless: Vec<Portless>,
    /// Whether all eligible hosts share the service, one serves it, or none.
    pub mode: Mode,
    /// The hosts that may serve it, most preferred first, each once. Empty: every host of the definition in its order, with its
    /// own weight.
    pub hosts: Vec<ServiceHost>,
    /// With [`Mode::Single`]: whether a more preferred host that returns takes the service over again.
    pub preempt: bool,
    /// The service that this one follows: each client has the same host for both, and `mode`, `hosts`, `preempt` and `affinity`
    /// are those of that service.
    pub follows: Option<String>,
    /// With `preempt`: how long a preferred host could have served before it takes the service over, 1 s to 1 h; `None`: it does at once.
    pub preempt_delay: Option<Duration>,
    /// With [`Mode::Single`]: whether the service's connections end when it moves to another host, before that host accepts.
    pub cut_connections: bool,
    /// Part of the client's address that is hashed: the service's own setting, else the definition's.
    pub affinity: Affinity,
    /// Packets of the service that conntrack sees.
    pub track: Track,
    /// The VIPs of the service, in the definition's order. Empty: all.
    pub vips: Vec<IpAddr>,
    /// Behaviour when every eligible host is unhealthy.
    pub all_failed: AllFailed,
    /// Health check of a host's own server.
    pub check: Option<Check>,
    /// Real servers in director mode.
    pub backends: Option<Backends>,
}

impl Service {
    /// Whether it takes everything for its addresses, also what has no ports: it has all ports of both protocols.
    #[must_use]
    pub fn takes_all(&self) -> bool {
        self.ports.contains(&PortRange { first: 1, last: u16::MAX })
            && [Protocol::Tcp, Protocol::Udp].iter().all(|protocol| self.protocols.contains(protocol))
            && self.backends.is_none()
            && self.affinity != Affinity::ClientPort
    }

    /// The port at which its servers are tried: the check's port if the service has it, else the first port of the service on
    /// which a server may listen. `None` for a service of every port.
    #[must_use]
    pub fn port_to_try(&self, of_check: Option<u16>) -> Option<u16> {
        let has = |port: &u16| self.ports.iter().any(|range| range.has(*port));
        let mut ports = self.ports.iter().flat_map(|range| range.first..=range.last);
        let first = self.ports.first()?.first;
        of_check.filter(has).or_else(|| ports.find(|port| *port != FTP_DATA)).or(Some(first))
    }
}

/// Source port of FTP servers' data connections, on which no server listens (RFC 959, 5.2).
const FTP_DATA: u16 = 20;

impl Default for Service {
    /// The service `default` if the definition has none.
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
            check: None,
            backends: None,
        }
    }
}

/// A host that may serve a service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServiceHost {
    /// Name of the host as the definition's `hosts` spells it. If that has one host only, a future host may be named;
    /// [`Definition::not_yet`] reports it, so no agent runs with it.
    pub name: String,
    /// Weight of the host in this service, 0 to 100; `None`: the host's own weight. With [`Mode::Single`] only 0 has a
    /// meaning.
    pub weight: Option<u8>,
}

/// A health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Check {
    /// The request of the check.
    pub kind: CheckKind,
    /// The port; `None` stands for the service's first port, or the real server's. Always `None` for
    /// [`CheckKind::Exec`].
    pub port: Option<u16>,
    /// Time between two tries, 100 ms to 1 h.
    pub interval: Duration,
    /// Time after which a try counts as failed, 10 ms to `interval`.
    pub timeout: Duration,
    /// Failures in a row until the server is unhealthy, 1 to 100.
    pub fall: u8,
    /// Successes in a row until the server is healthy, 1 to 100.
    pub rise: u8,
    /// Whether the answer begins with a percentage, 0 to 100, of the real server's weight that it asks for. Only for real
    /// servers, and with [`CheckKind::Http`] and [`CheckKind::Exec`].
    pub feedback: bool,
}

/// Type of a health check: the condition for a successful try.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CheckKind {
    /// A TCP connection opens.
    Tcp,
    /// A TLS handshake succeeds.
    Tls {
        /// Name and certificate.
        tls: TlsOptions,
    },
    /// An HTTP request is answered.
    Http {
        /// Name and certificate of `https`; `None` for `http`.
        tls: Option<TlsOptions>,
        /// The request's path, from `/`.
        path: String,
        /// The `Host` header, with a port where one is written; `None` for the address.
        host: Option<String>,
        /// Statuses that count as healthy; empty for any 2xx or 3xx.
        status: Vec<RangeInclusive<u16>>,
        /// Name and value of a header that the response must have.
        header: Option<(String, String)>,
        /// A text that the response's body must contain.
        body: Option<String>,
        /// The MD5 digest that the whole body must have, in 32 small hexadecimal digits.
        digest: Option<String>,
    },
    /// A datagram is not refused, or is answered.
    Udp {
        /// The datagram.
        send: Bytes,
        /// Beginning of the answer, empty for any; `None`: no answer is needed.
        reply: Option<Bytes>,
    },
    /// A DNS question is answered.
    Dns {
        /// Name in the question.
        query: String,
        /// Type of record in the question.
        record: RecordType,
        /// Response code that counts as healthy.
        rcode: Rcode,
        /// The data that one record of the answer must have; addresses in their canonical text.
        answer: Option<String>,
    },
    /// An SMTP server greets and accepts EHLO.
    Smtp {
        /// Name in the EHLO command; `None` for the host's own.
        host: Option<String>,
    },
    /// A command exits with 0.
    Exec {
        /// The command and its arguments; the first is an absolute path.
        command: Vec<String>,
        /// User who runs the command, by name or number.
        user: Option<String>,
    },
}

/// Demands of a check on a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TlsOptions {
    /// The name that the client asks for (SNI) and that the certificate must bear; `None` for the address.
    pub name: Option<String>,
    /// A PEM file of the certificates that are trusted, relative to the definition's file; `None` for the system's.
    pub ca: Option<PathBuf>,
    /// Whether the certificate is verified at all.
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

/// Real servers of a service, and the way to forward to them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Backends {
    /// Way in which packets reach the servers.
    pub method: Method,
    /// With [`Method::Tunnel`]: encapsulation of the packets.
    pub tunnel: Tunnel,
    /// Part of the kernel that forwards.
    pub engine: Engine,
    /// Rule by which a server is picked.
    pub scheduler: Scheduler,
    /// Flags of the scheduler and the service, sorted, each once.
    pub flags: Vec<Flag>,
    /// Time for which a client stays with its server, whole seconds, 1 s to 24 h.
    pub persistence: Option<Duration>,
    /// Size of the networks whose clients persistence keeps together; `None`: each address by itself. Only with `persistence`.
    pub netmask: Option<Netmask>,
    /// The firewall mark of the one IPVS service for all ports, not 0, each in one service only; `None`: one IPVS service
    /// for each address, protocol and port.
    pub fwmark: Option<u32>,
    /// The shared address through which servers send their answers. Only `nat` uses it; with another method
    /// [`Definition::not_yet`] names it.
    pub gateway: Option<Gateway>,
    /// With [`Method::Nat`]: whether servers see the director's address instead of the client's.
    pub snat: bool,
    /// With [`Method::Nat`] and without `snat`: source address of the requests that test whether a server's answers come back; no
    /// machine may have it. `None` stands for an address that no machine has anywhere.
    pub test_client: Option<IpAddr>,
    /// Fewest healthy servers; with fewer, the sorry server gets the clients.
    pub quorum: Quorum,
    /// The server for clients when there are fewer healthy servers than `quorum`.
    pub sorry: Option<Sorry>,
    /// Time in which a server that has become healthy reaches its weight, 1 s to 1 h; `None`: at once.
    pub slow_start: Option<Duration>,
    /// Whether a server that becomes unhealthy keeps its connections, while others are healthy.
    pub inhibit_on_failure: bool,
    /// The real servers in the order of the file, 1 to 256.
    pub servers: Vec<Server>,
    /// Health check of the real servers that have none of their own.
    pub check: Option<Check>,
}

/// Fewest healthy servers that suffice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Quorum {
    /// Number of healthy servers, 1 to the number of all.
    Servers(u16),
    /// As keepalived counts.
    Weight {
        /// Sum of their weights, from 1 on.
        weight: u32,
        /// Weight below the sum at which the quorum is lost, and above it at which it is there again; less than the sum.
        hysteresis: u32,
    },
}

impl Backends {
    /// The engine that forwards, never [`Engine::Auto`]: nftables, except for settings that [only IPVS](Self::only_by_ipvs) has.
    #[must_use]
    pub fn forwarded_by(&self) -> Engine {
        match self.engine {
            Engine::Auto if self.only_by_ipvs().is_some() => Engine::Ipvs,
            Engine::Auto => Engine::Nft,
            named => named,
        }
    }

    /// The first setting that only the kernel's IPVS supports, as written in the definition.
    #[must_use]
    pub fn only_by_ipvs(&self) -> Option<String> {
        let settings = [
            (self.method == Method::Tunnel, "method: tunnel".to_owned()),
            (counts_connections(self.scheduler), format!("scheduler: {}", self.scheduler)),
            (self.flags.contains(&Flag::Ops), "flags: [ops]".to_owned()),
            (self.servers.iter().any(|server| server.u_threshold > 0), "u_threshold".to_owned()),
            (self.netmask.is_some_and(|mask| !mask.is_for_nft()), "netmask".to_owned()),
        ];
        settings.into_iter().find_map(|(is_set, setting)| is_set.then_some(setting))
    }
}

/// Whether the scheduler's choice depends on more than the client.
pub(crate) fn counts_connections(scheduler: Scheduler) -> bool {
    !matches!(scheduler, Scheduler::Rr | Scheduler::Wrr | Scheduler::Sh | Scheduler::Mh)
}

/// Encapsulation of packets for a real server.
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

/// Network size for persistence, in leading bits: clients of one network count as one. Clients of the other family count by
/// address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Netmask {
    /// Of IPv4 clients, 1 to 32.
    V4(u8),
    /// Of IPv6 clients, 1 to 128.
    V6(u8),
}

impl Netmask {
    /// Whether nftables can treat such networks as one client: it does so for the affinity `network`, too.
    pub(crate) fn is_for_nft(self) -> bool {
        matches!(self, Netmask::V4(24 | 32) | Netmask::V6(64 | 128))
    }
}

/// A shared address on the servers' side, for their answers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Gateway {
    /// The address that servers use as their gateway; neither a VIP nor a host's own.
    pub address: IpAddr,
    /// Device of the servers' network.
    pub interface: String,
}

/// Address of a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ServerAddress {
    /// The server at this address.
    Ip(IpAddr),
    /// The director that forwards: the LVS "local node".
    Local,
}

/// The server for clients when too few real servers are healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Sorry {
    /// Address of the server.
    pub address: ServerAddress,
    /// As [`Server::port`].
    pub port: Option<u16>,
}

/// A real server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Server {
    /// Address of the server.
    pub address: ServerAddress,
    /// Port of the server if it differs from the service's. Only `nat` rewrites ports; with another method
    /// [`Definition::not_yet`] names it.
    pub port: Option<u16>,
    /// Share in proportion to the other weights, 0 to 65,535; with 0 the server gets no new connections.
    pub weight: u16,
    /// Number of connections from which on the server gets no new ones; 0: no limit.
    pub u_threshold: u32,
    /// Number of connections below which the server gets new ones again, at most `u_threshold`; 0: the kernel's choice, three
    /// quarters of that.
    pub l_threshold: u32,
    /// Its own health check; `None`: that of all servers.
    pub check: Option<Check>,
}

//! The keyword enums for config keys that take one of a fixed set of values.

use std::fmt;

/// A fixed set of keywords that can appear in the config file.
pub trait Keyword: Copy + Eq + fmt::Debug + 'static {
    /// All keywords, in the order in which error messages list them.
    const ALL: &'static [Self];
    /// The keyword as written in the file.
    fn as_str(self) -> &'static str;
}

macro_rules! keywords {
    ($(
        $(#[$about:meta])*
        $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)+ }
    )+) => {$(
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name { $($(#[$doc])* $variant,)+ }

        impl Keyword for $name {
            const ALL: &'static [Self] = &[$(Self::$variant,)+];
            fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)+ }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    )+};
}

keywords! {
    /// How frames for the cluster MAC are delivered to every host.
    Link {
        /// A unicast cluster MAC that is never used as a source address, so switches flood frames
        /// sent to it.
        Unicast = "unicast",
        /// A multicast cluster MAC; hosts keep their own unicast MAC.
        Multicast = "multicast",
        /// A multicast cluster MAC whose group is joined with IGMP, so snooping switches deliver
        /// frames only to cluster hosts.
        Igmp = "igmp",
        /// No flooding. One host receives each VIP's traffic on its own MAC address and relays it
        /// to the others.
        Relay = "relay",
    }

    /// Part of the client's address that determines the slice.
    Affinity {
        /// The whole client address.
        Client = "client",
        /// The client's network: /24 for IPv4, /64 for IPv6.
        Network = "network",
        /// Client address and client port.
        ClientPort = "client-port",
    }

    /// How a host behaves during a network partition.
    Partition {
        /// Each side serves the clients that reach it.
        Serve = "serve",
        /// A side with fewer than half of the configured hosts stops serving.
        Majority = "majority",
    }

    /// Whether XDP drops packets for other hosts' slices before the kernel allocates a socket
    /// buffer for them.
    Xdp {
        /// XDP is not used, and nftables drops the packets.
        Off = "off",
        /// Use native XDP if the driver supports it, and no XDP otherwise.
        Auto = "auto",
        /// Use native XDP, which runs in the driver.
        Native = "native",
        /// Use the kernel's generic XDP hook.
        Generic = "generic",
    }

    /// How many hosts serve a service at the same time.
    Mode {
        /// Every eligible host serves its slices.
        Shared = "shared",
        /// One eligible host serves all clients.
        Single = "single",
        /// No host serves the service.
        Off = "off",
    }

    /// What determines each host's share of a service's clients.
    Balance {
        /// The configured weights alone.
        Fixed = "fixed",
        /// A host that cannot keep up hands part of its clients to hosts that can.
        Load = "load",
    }

    /// Behaviour of a service when every eligible host is unhealthy.
    AllFailed {
        /// The eligible hosts keep serving, in case the health checks are wrong.
        Serve = "serve",
        /// No host serves the service.
        Silent = "silent",
    }

    /// The role of a host in a service with `mode: single`.
    Role {
        /// The host serves the clients.
        Active = "active",
        /// The host does not serve, and nothing is wrong with it.
        Standby = "standby",
        /// The host does not serve, and cannot: its health check fails, or it has lost a link.
        Fault = "fault",
        /// The host does not serve, and its agent is stopping.
        Stopped = "stopped",
    }

    /// The encapsulation used to tunnel packets to a real server.
    TunnelType {
        /// IP in IP.
        Ipip = "ipip",
        /// Generic UDP encapsulation.
        Gue = "gue",
        /// Generic routing encapsulation.
        Gre = "gre",
    }

    /// DNS record types that a health check can query.
    RecordType {
        /// An IPv4 address.
        A = "A",
        /// An IPv6 address.
        Aaaa = "AAAA",
        /// A zone's start of authority.
        Soa = "SOA",
        /// A zone's nameserver.
        Ns = "NS",
        /// A mail exchanger.
        Mx = "MX",
        /// A text record.
        Txt = "TXT",
        /// A pointer record, used for reverse lookups.
        Ptr = "PTR",
        /// A canonical name.
        Cname = "CNAME",
        /// A service's host and port.
        Srv = "SRV",
    }

    /// DNS response codes, RFC 1035 section 4.1.1 and RFC 2136 section 2.2.
    Rcode {
        /// 0: no error.
        NoError = "NOERROR",
        /// 1: the server could not parse the query.
        FormErr = "FORMERR",
        /// 2: the server had an internal failure.
        ServFail = "SERVFAIL",
        /// 3: the name does not exist.
        NxDomain = "NXDOMAIN",
        /// 4: the server does not support this kind of query.
        NotImp = "NOTIMP",
        /// 5: the server refused the query for policy reasons.
        Refused = "REFUSED",
        /// 9: the server is not authoritative for the zone.
        NotAuth = "NOTAUTH",
    }

    /// Transport protocols that a service can match.
    Protocol {
        /// TCP.
        Tcp = "tcp",
        /// UDP.
        Udp = "udp",
    }

    /// Protocols without ports that a service can match in addition to its ports.
    Portless {
        /// IPsec Authentication Header.
        Ah = "ah",
        /// IPsec Encapsulating Security Payload.
        Esp = "esp",
        /// Generic routing encapsulation, as used by PPTP.
        Gre = "gre",
        /// L2TP directly over IP.
        L2tp = "l2tp",
    }

    /// Which of a service's packets are tracked by conntrack.
    Track {
        /// Track only TCP, so that connections survive when slices move.
        Auto = "auto",
        /// Track all packets, as required for NAT on the VIPs.
        Always = "always",
        /// Track all packets, and also keep UDP sessions on their host when their slice moves, like
        /// TCP connections.
        Sessions = "sessions",
        /// Track nothing. Connections break when their slice moves.
        Never = "never",
    }

    /// How a director forwards packets to real servers.
    Method {
        /// Addresses are rewritten in both directions, and replies return through the director.
        Nat = "nat",
        /// Only the destination MAC address is rewritten, and servers reply directly to clients.
        Direct = "direct",
        /// Packets are encapsulated in IP, and servers reply directly to clients.
        Tunnel = "tunnel",
    }

    /// The kernel subsystem that forwards packets.
    Engine {
        /// Use `nft`, unless a setting requires `ipvs`.
        Auto = "auto",
        /// The kernel's IP Virtual Server (IPVS).
        Ipvs = "ipvs",
        /// nftables only.
        Nft = "nft",
    }

    /// The algorithm that a director uses to pick a server for a new connection. The names match
    /// those of IPVS.
    Scheduler {
        /// Round robin.
        Rr = "rr",
        /// Weighted round robin.
        Wrr = "wrr",
        /// Least connections.
        Lc = "lc",
        /// Weighted least connections.
        Wlc = "wlc",
        /// Locality-based least connections.
        Lblc = "lblc",
        /// Locality-based least connections with replication.
        Lblcr = "lblcr",
        /// Destination hashing.
        Dh = "dh",
        /// Source hashing.
        Sh = "sh",
        /// Maglev hashing.
        Mh = "mh",
        /// Shortest expected delay.
        Sed = "sed",
        /// Never queue.
        Nq = "nq",
        /// Weighted failover.
        Fo = "fo",
        /// Weighted overflow.
        Ovf = "ovf",
    }

    /// IPVS service flags, named as in ipvsadm. Scheduler flags are bits whose meaning depends on
    /// the scheduler: `sh-fallback`, `mh-fallback` and `flag-1` share one bit, and `sh-port`,
    /// `mh-port` and `flag-2` share another.
    Flag {
        /// Each UDP datagram is scheduled independently.
        Ops = "ops",
        /// For `sh`: fall back to another server if the selected one is unavailable.
        ShFallback = "sh-fallback",
        /// For `sh`: include the client's port in the hash.
        ShPort = "sh-port",
        /// For `mh`: fall back to another server if the selected one is unavailable.
        MhFallback = "mh-fallback",
        /// For `mh`: include the client's port in the hash.
        MhPort = "mh-port",
        /// The scheduler's first flag.
        Flag1 = "flag-1",
        /// The scheduler's second flag.
        Flag2 = "flag-2",
        /// The scheduler's third flag.
        Flag3 = "flag-3",
    }
}

impl Portless {
    /// Returns the IP protocol number.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Ah => 51,
            Self::Esp => 50,
            Self::Gre => 47,
            Self::L2tp => 115,
        }
    }
}

impl Rcode {
    /// Returns the codes that a DNS check accepts by default. A random name need not exist.
    #[must_use]
    pub fn defaults(random_label: bool) -> Vec<Self> {
        if random_label {
            vec![Self::NoError, Self::NxDomain]
        } else {
            vec![Self::NoError]
        }
    }
}

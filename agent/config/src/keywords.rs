//! The keywords among which a key of the definition chooses, each list in one place.

use std::fmt;

/// A closed list of keywords, as they stand in the file.
pub trait Keyword: Copy + Eq + fmt::Debug + 'static {
    /// Every keyword of the list, in the order in which messages name them.
    const ALL: &'static [Self];
    /// The keyword as written in the file.
    fn as_str(self) -> &'static str;
}

macro_rules! keywords {
    ($($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)+ })+) => {$(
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
    /// Way in which frames for the cluster MAC reach every host.
    Link {
        /// A unicast cluster MAC that no frame ever carries as its source, so switches flood.
        Unicast = "unicast",
        /// A multicast cluster MAC; hosts keep their own unicast MAC.
        Multicast = "multicast",
        /// A multicast cluster MAC joined by IGMP, so snooping switches deliver to hosts only.
        Igmp = "igmp",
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

    /// Behaviour of a host that sees only a part of the cluster.
    Partition {
        /// Each side serves the clients that reach it.
        Serve = "serve",
        /// A side with less than half of the configured hosts falls silent.
        Majority = "majority",
    }

    /// Whether packets of other hosts' slices are dropped by XDP, before the kernel makes a socket buffer of them.
    Xdp {
        /// No: nftables drops them.
        Off = "off",
        /// In the driver if it supports that, else not at all.
        Auto = "auto",
        /// In the driver.
        Native = "native",
        /// In the kernel's generic hook.
        Generic = "generic",
    }

    /// Hosts that serve a service.
    Mode {
        /// Every eligible host serves its slices.
        Shared = "shared",
        /// One eligible host serves all clients.
        Single = "single",
        /// No host serves it.
        Off = "off",
    }

    /// Behaviour of a service when every eligible host is unhealthy.
    AllFailed {
        /// The eligible hosts go on serving: the checks may be wrong.
        Serve = "serve",
        /// No host serves it.
        Silent = "silent",
    }

    /// Encapsulation of packets for a real server.
    TunnelType {
        /// IP in IP.
        Ipip = "ipip",
        /// Generic UDP encapsulation.
        Gue = "gue",
        /// Generic routing encapsulation.
        Gre = "gre",
    }

    /// Types of DNS records that a check can ask for.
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
        /// A text.
        Txt = "TXT",
        /// The name of an address.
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
        /// 1: the server cannot read the query.
        FormErr = "FORMERR",
        /// 2: the server has a problem of its own.
        ServFail = "SERVFAIL",
        /// 3: the name does not exist.
        NxDomain = "NXDOMAIN",
        /// 4: the server does not know this kind of query.
        NotImp = "NOTIMP",
        /// 5: the server refuses by policy.
        Refused = "REFUSED",
        /// 9: the server is not authoritative for the zone.
        NotAuth = "NOTAUTH",
    }

    /// Transport protocols that a service may take.
    Protocol {
        /// TCP.
        Tcp = "tcp",
        /// UDP.
        Udp = "udp",
    }

    /// Protocols without ports that a service may take beside its ports.
    Portless {
        /// Authentication headers of IPsec.
        Ah = "ah",
        /// Encrypted packets of IPsec.
        Esp = "esp",
        /// Generic routing encapsulation, as PPTP uses it.
        Gre = "gre",
        /// L2TP without UDP.
        L2tp = "l2tp",
    }

    /// Packets of a service that conntrack sees.
    Track {
        /// TCP, so that connections survive when slices move; nothing else.
        Auto = "auto",
        /// All packets: for NAT on the shared addresses.
        Always = "always",
        /// The same; and UDP sessions stay on their host when their slice moves, as connections do.
        Sessions = "sessions",
        /// No packets; connections break when their slice moves.
        Never = "never",
    }

    /// Way in which a director forwards packets to real servers.
    Method {
        /// Addresses rewritten both ways; answers return through the director.
        Nat = "nat",
        /// Only the frame's destination changes; servers answer clients themselves.
        Direct = "direct",
        /// Packets wrapped in IP; servers answer clients themselves.
        Tunnel = "tunnel",
    }

    /// Part of the kernel that forwards.
    Engine {
        /// `nft`, and `ipvs` for settings that only IPVS has.
        Auto = "auto",
        /// The kernel's IP virtual server.
        Ipvs = "ipvs",
        /// nftables alone.
        Nft = "nft",
    }

    /// Rule by which a director picks a server for a new connection; the names are IPVS's.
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

    /// Flags of an IPVS service, by the names of ipvsadm. A scheduler's flags are bits whose meaning depends on the
    /// scheduler: `sh-fallback`, `mh-fallback` and `flag-1` are one bit, `sh-port`, `mh-port` and `flag-2` another.
    Flag {
        /// Each UDP datagram is scheduled by itself.
        Ops = "ops",
        /// `sh`: another server if the hash leads to one that cannot take the client.
        ShFallback = "sh-fallback",
        /// `sh`: the hash covers the client's port.
        ShPort = "sh-port",
        /// `mh`: another server if the hash leads to one that cannot take the client.
        MhFallback = "mh-fallback",
        /// `mh`: the hash covers the client's port.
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
    /// Its number in IP headers.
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

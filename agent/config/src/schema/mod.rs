//! The keys of each config section. These tables are used to detect unknown, missing and misplaced
//! keys, to check the ranges of values, and to generate the JSON Schema.

mod value;

use self::Type::{
    AnyOf, Boolean, Check, Integer, Keywords, Label, List, Mapping, Millis, PowerOfTwo, Span, Text,
};
pub(crate) use self::value::Type;
use self::value::words;
use crate::check_type::CheckType;
use crate::keywords::{
    Affinity, AllFailed, Balance, Engine, Flag, Keyword, Link, Method, Mode, Partition, Portless,
    Protocol, Rcode, RecordType, Role, Scheduler, Track, TunnelType, Xdp,
};
use crate::limits::{
    MAX_HOSTS, MAX_PORTS, MAX_ROLE_HOOKS, MAX_SERVERS, MAX_SERVICE_ADDRESSES, MAX_SERVICE_ROUTES,
    MAX_SERVICES, MAX_SLICES, MAX_TRACKED_INTERFACES, MAX_VIPS, MAX_WEIGHT, MIN_SLICES,
};

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
pub(crate) const MIN_HEARTBEAT_MS: u64 = 10;
pub(crate) const MAX_LEASE_MS: u64 = MINUTE;
const PORT: Type = Integer(1, u16::MAX as u32);
const STATUS: Type = Integer(100, 599);
const COMMAND: Type = List(&Text, 64);
/// The kernel compares connection thresholds with signed counters.
const THRESHOLD: Type = Integer(0, i32::MAX.unsigned_abs());
/// The kernel stores timeouts in ticks and accepts at most 2^31 of them.
const IPVS_TIMEOUT: Type = Millis(SECOND, 480 * HOUR);
/// The maximum number of servers times the maximum weight of each.
const MAX_TOTAL_WEIGHT: u32 = MAX_SERVERS as u32 * u16::MAX as u32;

/// The schema of one mapping in the config.
#[derive(Debug)]
pub(crate) struct Section {
    /// The section's location, phrased to follow "belongs" in error messages.
    pub(crate) place: &'static str,
    /// Keys of the mapping, in the order in which messages list them.
    pub(crate) keys: &'static [Key],
    /// Synonyms that other software uses for these keys, each paired with our name.
    pub(crate) synonyms: &'static [(&'static str, &'static str)],
}

/// A key of a mapping.
#[derive(Debug)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) required: bool,
    pub(crate) value: Type,
    /// Description of the valid values, in which `{min}` and `{max}` stand for the limits of
    /// `value`.
    pub(crate) description: &'static str,
}

impl Key {
    /// Describes the valid values, phrased to follow "expected" in error messages.
    pub(crate) fn expected(&self) -> String {
        self.value.describe(self.description)
    }
}

fn protocols() -> Vec<&'static str> {
    [words::<Protocol>(), words::<Portless>()].concat()
}

const fn required(name: &'static str, value: Type, description: &'static str) -> Key {
    Key {
        name,
        required: true,
        value,
        description,
    }
}

const fn optional(name: &'static str, value: Type, description: &'static str) -> Key {
    Key {
        name,
        required: false,
        value,
        description,
    }
}

impl Section {
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> + Clone + use<> {
        self.keys.iter().map(|key| key.name)
    }
}

/// All sections, used to find where a misplaced key belongs.
pub(crate) const ALL: [&Section; 18] = [
    &TOP,
    &TIMING,
    &HOST,
    &METRICS,
    &SYNC,
    &IPVS_TIMEOUTS,
    &SERVICE,
    &ROLE_HOOK,
    &SERVICE_HOST,
    &CHECK,
    &BACKENDS,
    &TUNNEL,
    &GATEWAY,
    &SORRY,
    &SERVER,
    &SERVICE_ADDRESS,
    &SERVICE_ROUTE,
    &LOAD_SIGNAL,
];

pub(crate) static TOP: Section = Section {
    place: "at the top level",
    keys: &[
        required(
            "cluster",
            Label,
            "a name of 1 to 32 characters from a-z, 0-9 and `-`",
        ),
        required(
            "secret_file",
            Text,
            "the path of the cluster's secret file (created by `onemac keygen`)",
        ),
        optional(
            "vips",
            List(&Text, MAX_VIPS),
            "a list of 1 to {max} IP addresses, unless a service has `addresses`",
        ),
        optional(
            "mac",
            Text,
            "`auto` or a MAC address such as `02:bf:c0:00:02:35`",
        ),
        optional(
            "link",
            Keywords(words::<Link>),
            "`unicast`, `multicast`, `igmp` or `relay`",
        ),
        optional(
            "slices",
            PowerOfTwo(MIN_SLICES, MAX_SLICES),
            "a power of two from {min} to {max}",
        ),
        optional(
            "affinity",
            Keywords(words::<Affinity>),
            "`client`, `network` or `client-port`",
        ),
        optional(
            "partition",
            Keywords(words::<Partition>),
            "`serve` or `majority`",
        ),
        optional("router", Boolean, "`true` or `false`"),
        optional(
            "timing",
            Mapping(&TIMING),
            "a mapping with keys such as `heartbeat`, `lease` or `drain_timeout`",
        ),
        required(
            "hosts",
            List(&Mapping(&HOST), MAX_HOSTS),
            "a list of 1 to {max} hosts, each with `name`, `gossip` and `interface`",
        ),
        optional("metrics", Mapping(&METRICS), "a mapping with `listen`"),
        optional(
            "sync",
            Mapping(&SYNC),
            "a mapping with `interface` and `id`",
        ),
        optional(
            "ipvs_timeouts",
            Mapping(&IPVS_TIMEOUTS),
            "a mapping with `tcp`, `tcpfin` or `udp`",
        ),
        optional(
            "xdp",
            Keywords(words::<Xdp>),
            "`off`, `auto`, `native` or `generic`",
        ),
        optional(
            "on_event",
            COMMAND,
            "a list with the absolute path of an executable, followed by its arguments",
        ),
        optional(
            "services",
            List(&Mapping(&SERVICE), MAX_SERVICES),
            "a list of services, each with `name` and `ports`",
        ),
    ],
    synonyms: &[
        ("name", "cluster"),
        ("cluster_name", "cluster"),
        ("secret", "secret_file"),
        ("key", "secret_file"),
        ("key_file", "secret_file"),
        ("virtual_ips", "vips"),
        ("addresses", "vips"),
        ("address", "vips"),
        ("mac_address", "mac"),
        ("link_mode", "link"),
        ("default_gateway", "router"),
        ("gateway", "router"),
        ("timers", "timing"),
        ("timeouts", "timing"),
        ("nodes", "hosts"),
        ("members", "hosts"),
        ("peers", "hosts"),
        ("prometheus", "metrics"),
        ("lvs_sync_daemon", "sync"),
        ("lvs_timeouts", "ipvs_timeouts"),
        ("hook", "on_event"),
    ],
};

pub(crate) static TIMING: Section = Section {
    place: "under `timing`",
    keys: &[
        optional(
            "heartbeat",
            Millis(MIN_HEARTBEAT_MS, 10 * SECOND),
            "a duration from {min} to {max}",
        ),
        optional(
            "lease",
            Millis(0, MAX_LEASE_MS),
            "a duration from five heartbeats to {max}",
        ),
        optional(
            "drain_timeout",
            Millis(0, 24 * HOUR),
            "a duration from {min} to {max}",
        ),
        optional(
            "reset_after",
            Millis(0, 10 * MINUTE),
            "a duration from {min} to {max}",
        ),
        optional(
            "stop_timeout",
            Millis(0, 24 * HOUR),
            "a duration from {min} to {max}",
        ),
    ],
    synonyms: &[
        ("interval", "heartbeat"),
        ("gossip_interval", "heartbeat"),
        ("ttl", "lease"),
        ("drain", "drain_timeout"),
    ],
};

pub(crate) static HOST: Section = Section {
    place: "in an entry of `hosts`",
    keys: &[
        required(
            "name",
            Text,
            "a host name of 1 to 63 characters from a-z, A-Z, 0-9, `-` and `.`",
        ),
        required(
            "gossip",
            Text,
            "an address and a port such as `192.0.2.11:7953` or `\"[2001:db8::11]:7953\"`",
        ),
        required(
            "interface",
            Text,
            "the name of the interface that receives client traffic, such as `eth0`",
        ),
        optional(
            "weight",
            Integer(0, MAX_WEIGHT as u32),
            "an integer from {min} to {max}",
        ),
        optional("accept_apply", Boolean, "`true` or `false`"),
    ],
    synonyms: &[
        ("host", "name"),
        ("hostname", "name"),
        ("address", "gossip"),
        ("addr", "gossip"),
        ("ip", "gossip"),
        ("listen", "gossip"),
        ("iface", "interface"),
        ("if", "interface"),
        ("dev", "interface"),
        ("device", "interface"),
        ("nic", "interface"),
    ],
};

pub(crate) static METRICS: Section = Section {
    place: "under `metrics`",
    keys: &[required(
        "listen",
        Text,
        "an address and a port such as `127.0.0.1:9946`",
    )],
    synonyms: &[
        ("address", "listen"),
        ("bind", "listen"),
        ("port", "listen"),
    ],
};

pub(crate) static SYNC: Section = Section {
    place: "under `sync`",
    keys: &[
        required(
            "interface",
            Text,
            "the name of an interface on a network that only the directors use, such as `eth1`",
        ),
        required(
            "id",
            Integer(1, 255),
            "an integer from {min} to {max} that is unique to this cluster",
        ),
    ],
    synonyms: &[
        ("mcast_interface", "interface"),
        ("mcast-interface", "interface"),
        ("dev", "interface"),
        ("device", "interface"),
        ("iface", "interface"),
        ("syncid", "id"),
    ],
};

/// Description of valid values in [`IPVS_TIMEOUTS`].
const TIMEOUT: &str = "a duration in whole seconds from {min} to {max}";

pub(crate) static IPVS_TIMEOUTS: Section = Section {
    place: "under `ipvs_timeouts`",
    keys: &[
        optional("tcp", IPVS_TIMEOUT, TIMEOUT),
        optional("tcpfin", IPVS_TIMEOUT, TIMEOUT),
        optional("udp", IPVS_TIMEOUT, TIMEOUT),
    ],
    synonyms: &[
        ("tcp_fin", "tcpfin"),
        ("fin", "tcpfin"),
        ("finwait", "tcpfin"),
    ],
};

pub(crate) static SERVICE: Section = Section {
    place: "in an entry of `services`",
    keys: &[
        required(
            "name",
            Label,
            "a name of 1 to 32 characters from a-z, 0-9 and `-`",
        ),
        // Required except for the service `default`; read/services.rs checks that.
        optional(
            "ports",
            List(&AnyOf(&[PORT, Span]), MAX_PORTS),
            "a list of ports (1 to 65535) or ranges such as `8000-8010`",
        ),
        optional(
            "protocols",
            List(
                &Keywords(protocols),
                Protocol::ALL.len() + Portless::ALL.len(),
            ),
            "a list with `tcp` or `udp`, and optionally `ah`, `esp`, `gre` or `l2tp`",
        ),
        optional(
            "mode",
            Keywords(words::<Mode>),
            "`shared`, `single` or `off`",
        ),
        optional(
            "hosts",
            List(&AnyOf(&[Text, Mapping(&SERVICE_HOST)]), MAX_HOSTS),
            "a list of the hosts that may serve this service, each a name or a mapping with \
             `name` and `weight`",
        ),
        optional("preempt", Boolean, "`true` or `false`"),
        optional(
            "follows",
            Label,
            "the name of another service whose host each client should also use for this one",
        ),
        optional(
            "preempt_delay",
            Millis(SECOND, HOUR),
            "a duration from {min} to {max}",
        ),
        optional("cut_connections", Boolean, "`true` or `false`"),
        optional(
            "affinity",
            Keywords(words::<Affinity>),
            "`client`, `network` or `client-port`",
        ),
        optional(
            "track",
            Keywords(words::<Track>),
            "`auto`, `always`, `sessions` or `never`",
        ),
        optional("forwarded", Boolean, "`true` or `false`"),
        optional("early_takeover", Boolean, "`true` or `false`"),
        optional(
            "slow_start",
            Millis(SECOND, HOUR),
            "a duration from {min} to {max}",
        ),
        optional("balance", Keywords(words::<Balance>), "`fixed` or `load`"),
        optional(
            "load_signal",
            Mapping(&LOAD_SIGNAL),
            "a mapping with at least `command`",
        ),
        optional(
            "vips",
            List(&Text, MAX_VIPS),
            "a list with a subset of the top-level VIPs",
        ),
        optional(
            "all_failed",
            Keywords(words::<AllFailed>),
            "`serve` or `silent`",
        ),
        optional(
            "check",
            AnyOf(&[Check, List(&Check, 16)]),
            "a mapping with at least `type`, or a list of them",
        ),
        optional(
            "track_interfaces",
            List(&Text, MAX_TRACKED_INTERFACES),
            "a list of interface names",
        ),
        optional(
            "addresses",
            List(&Mapping(&SERVICE_ADDRESS), MAX_SERVICE_ADDRESSES),
            "a list of mappings with `address` and `interface`",
        ),
        optional(
            "routes",
            List(&Mapping(&SERVICE_ROUTE), MAX_SERVICE_ROUTES),
            "a list of mappings with `to`, and with `via` or `interface`",
        ),
        optional(
            "role_hooks",
            List(&Mapping(&ROLE_HOOK), MAX_ROLE_HOOKS),
            "a list of mappings with `when` and `command`",
        ),
        optional(
            "backends",
            Mapping(&BACKENDS),
            "a mapping with at least `method` and `servers`",
        ),
    ],
    synonyms: &[
        ("protocol", "protocols"),
        ("conntrack", "track"),
        ("tracked", "track"),
        ("proto", "protocols"),
        ("checks", "check"),
        ("healthcheck", "check"),
        ("health_check", "check"),
        ("health", "check"),
        ("upstream", "backends"),
        ("director", "backends"),
        ("nodes", "hosts"),
        ("members", "hosts"),
        ("eligible", "hosts"),
        ("virtual_routes", "routes"),
        ("warmup", "slow_start"),
        ("failback", "preempt"),
        ("with", "follows"),
        ("same_as", "follows"),
        ("companion", "follows"),
    ],
};

pub(crate) static SERVICE_ADDRESS: Section = Section {
    place: "in an entry of `addresses`",
    keys: &[
        required(
            "address",
            Text,
            "an IP address with an optional prefix length, such as `203.0.113.80/24`",
        ),
        required(
            "interface",
            Text,
            "the name of the interface that gets the address, such as `eth1`",
        ),
    ],
    synonyms: &[
        ("ip", "address"),
        ("vip", "address"),
        ("dev", "interface"),
        ("device", "interface"),
        ("iface", "interface"),
    ],
};

pub(crate) static SERVICE_ROUTE: Section = Section {
    place: "in an entry of `routes`",
    keys: &[
        required(
            "to",
            Text,
            "`default`, an IP address, or a network such as `198.51.100.0/24`",
        ),
        optional("via", Text, "the IP address of the next hop"),
        optional(
            "interface",
            Text,
            "the name of the outgoing interface, such as `eth1`",
        ),
        optional("source", Text, "an IP address that the active host has"),
        optional(
            "metric",
            Integer(0, u32::MAX),
            "an integer from {min} to {max}",
        ),
        optional(
            "table",
            Integer(1, u32::MAX),
            "the number of a routing table, from {min} to {max}",
        ),
    ],
    synonyms: &[
        ("destination", "to"),
        ("gateway", "via"),
        ("gw", "via"),
        ("dev", "interface"),
        ("src", "source"),
        ("from", "source"),
    ],
};

pub(crate) static LOAD_SIGNAL: Section = Section {
    place: "under `load_signal`",
    keys: &[
        required(
            "command",
            COMMAND,
            "a list with the absolute path of an executable, followed by its arguments",
        ),
        optional("user", Text, "`USER` or `USER:GROUP`, by name or ID"),
        optional(
            "timeout",
            Millis(10, MINUTE),
            "a duration from {min} to {max}",
        ),
    ],
    synonyms: &[("script", "command")],
};

pub(crate) static ROLE_HOOK: Section = Section {
    place: "in an entry of `role_hooks`",
    keys: &[
        required(
            "when",
            List(&Keywords(words::<Role>), Role::ALL.len()),
            "a list with one or more of `active`, `standby`, `fault` and `stopped`",
        ),
        required(
            "command",
            COMMAND,
            "a list with the absolute path of an executable, followed by its arguments",
        ),
        optional("user", Text, "`USER` or `USER:GROUP`, by name or ID"),
        optional(
            "timeout",
            Millis(100, 10 * MINUTE),
            "a duration from {min} to {max}",
        ),
        optional("kill", Boolean, "`true` or `false`"),
        optional("repeat", Boolean, "`true` or `false`"),
    ],
    synonyms: &[("on", "when"), ("script", "command")],
};

pub(crate) static SERVICE_HOST: Section = Section {
    place: "in an entry of a service's `hosts`",
    keys: &[
        required("name", Text, "the name of a host in the top-level `hosts`"),
        optional(
            "weight",
            Integer(0, MAX_WEIGHT as u32),
            "an integer from {min} to {max}",
        ),
    ],
    synonyms: &[("host", "name"), ("hostname", "name")],
};

const RCODE: Type = Keywords(words::<Rcode>);
pub(crate) const RCODE_NAMES: &str =
    "one of `NOERROR`, `FORMERR`, `SERVFAIL`, `NXDOMAIN`, `NOTIMP`, `REFUSED`, `NOTAUTH`";

pub(crate) static CHECK: Section = Section {
    place: "under `check`",
    keys: &[
        required(
            "type",
            Keywords(words::<CheckType>),
            "`tcp`, `tls`, `http`, `https`, `dns`, `udp`, `smtp` or `exec`",
        ),
        optional("port", PORT, "a port from {min} to {max}"),
        optional("path", Text, "a URL path that starts with `/`"),
        optional("host", Text, "the server's name, such as `www.example.org`"),
        optional(
            "status",
            AnyOf(&[STATUS, Span, List(&AnyOf(&[STATUS, Span]), 16)]),
            "a status from {min} to {max}, a range such as `200-299`, or a list of them",
        ),
        optional(
            "header",
            Text,
            "a header name and value such as `\"Content-Type: text/plain\"`",
        ),
        optional("body", Text, "a single-line string of 1 to 1024 bytes"),
        optional("digest", Text, "an MD5 digest (32 hexadecimal digits)"),
        optional(
            "send",
            Text,
            "up to 1024 bytes in hexadecimal, such as `0aff`",
        ),
        optional(
            "reply",
            Text,
            "`any`, or the first bytes of the reply in hexadecimal, where `x` matches any digit",
        ),
        optional("query", Text, "the domain name to query"),
        optional("random_label", Boolean, "`true` or `false`"),
        optional(
            "record",
            Keywords(words::<RecordType>),
            "one of `A`, `AAAA`, `SOA`, `NS`, `MX`, `TXT`, `PTR`, `CNAME`, `SRV`",
        ),
        optional(
            "rcode",
            AnyOf(&[RCODE, List(&RCODE, Rcode::ALL.len())]),
            RCODE_NAMES,
        ),
        optional(
            "answer",
            Text,
            "the record data, as a single line of 1 to 1024 bytes",
        ),
        optional(
            "ca",
            Text,
            "the path of a PEM file with the certificates to trust",
        ),
        optional("verify", Boolean, "`true` or `false`"),
        optional(
            "client_cert",
            Text,
            "the path of a PEM file with the client certificate",
        ),
        optional(
            "client_key",
            Text,
            "the path of a PEM file with the private key of `client_cert`",
        ),
        optional(
            "command",
            COMMAND,
            "a list with the absolute path of an executable, followed by its arguments",
        ),
        optional("user", Text, "`USER` or `USER:GROUP`, by name or ID"),
        optional(
            "interval",
            Millis(100, HOUR),
            "a duration from {min} to {max}",
        ),
        optional(
            "healthy_interval",
            Millis(100, HOUR),
            "a duration from {min} to {max}",
        ),
        optional(
            "timeout",
            Millis(10, HOUR),
            "a duration from {min} to {max}",
        ),
        optional("fall", Integer(1, 100), "an integer from {min} to {max}"),
        optional("rise", Integer(1, 100), "an integer from {min} to {max}"),
        optional("feedback", Boolean, "`true` or `false`"),
        optional(
            "role",
            AnyOf(&[
                Boolean,
                Keywords(|| vec![crate::CheckRole::MANAGED, crate::CheckRole::REPLICA]),
            ]),
            "`true`, `false`, `managed` or `replica`",
        ),
        optional("active_only", Boolean, "`true` or `false`"),
        optional(
            "start_period",
            Millis(0, HOUR),
            "a duration from {min} to {max}",
        ),
    ],
    synonyms: &[
        ("kind", "type"),
        ("url", "path"),
        ("uri", "path"),
        ("domain", "query"),
        ("qname", "query"),
        ("qtype", "record"),
        ("expect", "status"),
        ("contains", "body"),
        ("sni", "host"),
        ("server_name", "host"),
        ("hostname", "host"),
        ("helo", "host"),
        ("cafile", "ca"),
        ("cert", "client_cert"),
        ("certificate", "client_cert"),
        ("cert_file", "client_cert"),
        ("client_certificate", "client_cert"),
        ("crt", "client_cert"),
        ("key", "client_key"),
        ("key_file", "client_key"),
        ("script", "command"),
        ("argv", "command"),
        ("run_as", "user"),
        ("every", "interval"),
        ("inter", "interval"),
        ("delay_loop", "healthy_interval"),
        ("delay_before_retry", "interval"),
        ("connect_timeout", "timeout"),
        ("connect_port", "port"),
        ("status_code", "status"),
        ("virtualhost", "host"),
        ("period", "interval"),
        ("failures", "fall"),
        ("successes", "rise"),
        ("agent", "feedback"),
        ("load", "feedback"),
        ("only_active", "active_only"),
        ("grace", "start_period"),
        ("initial_delay", "start_period"),
    ],
};

pub(crate) static BACKENDS: Section = Section {
    place: "under `backends`",
    keys: &[
        required(
            "method",
            Keywords(words::<Method>),
            "`nat`, `direct` or `tunnel`",
        ),
        optional(
            "tunnel",
            Mapping(&TUNNEL),
            "a mapping with `type`, and with `port` if the type is `gue`",
        ),
        optional(
            "engine",
            Keywords(words::<Engine>),
            "`auto`, `ipvs` or `nft`",
        ),
        optional(
            "scheduler",
            Keywords(words::<Scheduler>),
            "one of `rr`, `wrr`, `lc`, `wlc`, `lblc`, `lblcr`, `dh`, `sh`, `mh`, `sed`, `nq`, \
             `fo`, `ovf`",
        ),
        optional(
            "flags",
            List(&Keywords(words::<Flag>), Flag::ALL.len()),
            "a list of `ops`, `sh-fallback`, `sh-port`, `mh-fallback`, `mh-port`, `flag-1`, \
             `flag-2`, `flag-3`",
        ),
        optional(
            "persistence",
            Millis(SECOND, 24 * HOUR),
            "a duration in whole seconds from {min} to {max}",
        ),
        optional(
            "netmask",
            Text,
            "a mask such as `255.255.255.0`, or for IPv6 a prefix length from 1 to 128",
        ),
        optional(
            "fwmark",
            Integer(1, u32::MAX),
            "an integer from {min} to {max}",
        ),
        optional(
            "gateway",
            Mapping(&GATEWAY),
            "a mapping with `address` and `interface`",
        ),
        optional("snat", Boolean, "`true` or `false`"),
        optional(
            "test_client",
            Text,
            "an unused IP address, for example from the clients' network",
        ),
        optional(
            "quorum",
            AnyOf(&[Integer(1, MAX_SERVERS as u32), Mapping(&QUORUM)]),
            "an integer from {min} to the number of servers, or a mapping with `weight`",
        ),
        optional(
            "sorry",
            Mapping(&SORRY),
            "a mapping with at least `address`",
        ),
        optional(
            "slow_start",
            Millis(SECOND, HOUR),
            "a duration from {min} to {max}",
        ),
        optional("inhibit_on_failure", Boolean, "`true` or `false`"),
        required(
            "servers",
            List(&Mapping(&SERVER), MAX_SERVERS),
            "a list of 1 to {max} servers, each with `address`",
        ),
        optional("check", Check, "a mapping with at least `type`"),
    ],
    synonyms: &[
        ("forward", "method"),
        ("forwarding", "method"),
        ("mode", "method"),
        ("algorithm", "scheduler"),
        ("lb_algo", "scheduler"),
        ("lb_kind", "method"),
        ("persistence_timeout", "persistence"),
        ("sticky", "persistence"),
        ("persistence_granularity", "netmask"),
        ("mark", "fwmark"),
        ("masquerade", "snat"),
        ("sorry_server", "sorry"),
        ("warmup", "slow_start"),
        ("options", "flags"),
        ("real_servers", "servers"),
        ("hosts", "servers"),
        ("healthcheck", "check"),
        ("health_check", "check"),
    ],
};

pub(crate) static TUNNEL: Section = Section {
    place: "under `tunnel`",
    keys: &[
        required(
            "type",
            Keywords(words::<TunnelType>),
            "`ipip`, `gue` or `gre`",
        ),
        optional("port", PORT, "a port from {min} to {max}"),
    ],
    synonyms: &[
        ("tun-type", "type"),
        ("tun_type", "type"),
        ("tun-port", "port"),
        ("tun_port", "port"),
    ],
};

pub(crate) static GATEWAY: Section = Section {
    place: "under `gateway`",
    keys: &[
        required(
            "address",
            Text,
            "an IP address that is neither a VIP nor assigned to a host",
        ),
        required(
            "interface",
            Text,
            "the name of the interface on the real servers' network, such as `eth1`",
        ),
    ],
    synonyms: &[
        ("ip", "address"),
        ("dev", "interface"),
        ("device", "interface"),
        ("iface", "interface"),
    ],
};

pub(crate) static QUORUM: Section = Section {
    place: "under `quorum`",
    keys: &[
        required(
            "weight",
            Integer(1, MAX_TOTAL_WEIGHT),
            "an integer from {min} to {max}",
        ),
        optional(
            "hysteresis",
            Integer(0, MAX_TOTAL_WEIGHT - 1),
            "an integer below `weight`",
        ),
    ],
    synonyms: &[("weights", "weight"), ("sum", "weight")],
};

pub(crate) static SORRY: Section = Section {
    place: "under `sorry`",
    keys: &[
        required(
            "address",
            Text,
            "an IP address, or `local` for the director itself",
        ),
        optional("port", PORT, "a port from {min} to {max}"),
    ],
    synonyms: &[
        ("addr", "address"),
        ("ip", "address"),
        ("server", "address"),
    ],
};

pub(crate) static SERVER: Section = Section {
    place: "in an entry of `servers`",
    keys: &[
        optional(
            "name",
            Text,
            "a name of 1 to 63 letters, digits, `-` and `.`",
        ),
        required(
            "address",
            Text,
            "an IP address, or `local` for the director itself",
        ),
        optional("port", PORT, "a port from {min} to {max}"),
        optional(
            "weight",
            Integer(0, u16::MAX as u32),
            "an integer from {min} to {max}",
        ),
        optional("u_threshold", THRESHOLD, "an integer from {min} to {max}"),
        optional(
            "l_threshold",
            THRESHOLD,
            "an integer from {min} to `u_threshold`",
        ),
        optional("check", Check, "a mapping with at least `type`"),
    ],
    synonyms: &[
        ("addr", "address"),
        ("ip", "address"),
        ("rip", "address"),
        ("host", "address"),
        ("server", "address"),
        ("uthreshold", "u_threshold"),
        ("lthreshold", "l_threshold"),
    ],
};

#[cfg(test)]
mod tests;

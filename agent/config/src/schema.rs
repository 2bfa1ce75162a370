//! The keys of each config section. These tables are used to detect unknown, missing and misplaced keys.

/// The schema of one mapping in the config.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Section {
    /// The section's location, phrased to follow "belongs" in error messages.
    pub(crate) place: &'static str,
    /// Keys of the mapping, in the order in which messages list them.
    pub(crate) keys: &'static [Key],
    /// Synonyms that other software uses for these keys, each paired with our name.
    pub(crate) synonyms: &'static [(&'static str, &'static str)],
}

/// A key of a mapping.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) required: bool,
    /// Description of the valid values, phrased to follow "expected" in error messages.
    pub(crate) expected: &'static str,
}

const fn required(name: &'static str, expected: &'static str) -> Key {
    Key { name, required: true, expected }
}

const fn optional(name: &'static str, expected: &'static str) -> Key {
    Key { name, required: false, expected }
}

impl Section {
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> + Clone + use<> {
        self.keys.iter().map(|key| key.name)
    }
}

/// All sections, used to find where a misplaced key belongs.
pub(crate) const ALL: [&Section; 15] = [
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
];

pub(crate) static TOP: Section = Section {
    place: "at the top level",
    keys: &[
        required("cluster", "a name of 1 to 32 characters from a-z, 0-9 and `-`"),
        required("secret_file", "the path of the cluster's secret file (created by `onemac keygen`)"),
        required("vips", "a list of 1 to 64 IP addresses"),
        optional("mac", "`auto` or a MAC address such as `02:bf:c0:00:02:35`"),
        optional("link", "`unicast`, `multicast`, `igmp` or `relay`"),
        optional("slices", "a power of two from 16 to 4096"),
        optional("affinity", "`client`, `network` or `client-port`"),
        optional("partition", "`serve` or `majority`"),
        optional("router", "`true` or `false`"),
        optional("timing", "a mapping with keys such as `heartbeat`, `lease` or `drain_timeout`"),
        required("hosts", "a list of 1 to 256 hosts, each with `name`, `gossip` and `interface`"),
        optional("metrics", "a mapping with `listen`"),
        optional("sync", "a mapping with `interface` and `id`"),
        optional("ipvs_timeouts", "a mapping with `tcp`, `tcpfin` or `udp`"),
        optional("xdp", "`off`, `auto`, `native` or `generic`"),
        optional("on_event", "a list with the absolute path of an executable, followed by its arguments"),
        optional("services", "a list of services, each with `name` and `ports`"),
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
        ("notify", "on_event"),
        ("lvs_sync_daemon", "sync"),
        ("lvs_timeouts", "ipvs_timeouts"),
        ("hook", "on_event"),
    ],
};

pub(crate) static TIMING: Section = Section {
    place: "under `timing`",
    keys: &[
        optional("heartbeat", "a duration from 10ms to 10s"),
        optional("lease", "a duration from five heartbeats to 60s"),
        optional("drain_timeout", "a duration from 0s to 24h"),
        optional("reset_after", "a duration from 0s to 10m"),
        optional("stop_timeout", "a duration from 0s to 24h"),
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
        required("name", "a host name of 1 to 63 characters from a-z, A-Z, 0-9, `-` and `.`"),
        required("gossip", "an address and a port such as `192.0.2.11:7953` or `\"[2001:db8::11]:7953\"`"),
        required("interface", "the name of the interface that receives client traffic, such as `eth0`"),
        optional("weight", "an integer from 0 to 100"),
        optional("accept_apply", "`true` or `false`"),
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
        ("priority", "weight"),
    ],
};

pub(crate) static METRICS: Section = Section {
    place: "under `metrics`",
    keys: &[required("listen", "an address and a port such as `127.0.0.1:9946`")],
    synonyms: &[("address", "listen"), ("bind", "listen"), ("port", "listen")],
};

pub(crate) static SYNC: Section = Section {
    place: "under `sync`",
    keys: &[
        required(
            "interface",
            "the name of an interface on a network that only the directors use, such as `eth1`",
        ),
        required("id", "an integer from 1 to 255 that is unique to this cluster"),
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
const TIMEOUT: &str = "a duration in whole seconds from 1s to 480h";

pub(crate) static IPVS_TIMEOUTS: Section = Section {
    place: "under `ipvs_timeouts`",
    keys: &[optional("tcp", TIMEOUT), optional("tcpfin", TIMEOUT), optional("udp", TIMEOUT)],
    synonyms: &[("tcp_fin", "tcpfin"), ("fin", "tcpfin"), ("finwait", "tcpfin")],
};

pub(crate) static SERVICE: Section = Section {
    place: "in an entry of `services`",
    keys: &[
        required("name", "a name of 1 to 32 characters from a-z, 0-9 and `-`"),
        // Required except for the service `default`; read/services.rs checks that.
        optional("ports", "a list of ports (1 to 65535) or ranges such as `8000-8010`"),
        optional("protocols", "a list with `tcp` or `udp`, and optionally `ah`, `esp`, `gre` or `l2tp`"),
        optional("mode", "`shared`, `single` or `off`"),
        optional(
            "hosts",
            "a list of the hosts that may serve this service, each a name or a mapping with `name` and `weight`",
        ),
        optional("preempt", "`true` or `false`"),
        optional(
            "follows",
            "the name of another service whose host each client should also use for this one",
        ),
        optional("preempt_delay", "a duration from 1s to 1h"),
        optional("cut_connections", "`true` or `false`"),
        optional("affinity", "`client`, `network` or `client-port`"),
        optional("track", "`auto`, `always`, `sessions` or `never`"),
        optional("vips", "a list with a subset of the top-level VIPs"),
        optional("all_failed", "`serve` or `silent`"),
        optional("check", "a mapping with at least `type`, or a list of them"),
        optional("track_interfaces", "a list of interface names"),
        optional("role_hooks", "a list of mappings with `when` and `command`"),
        optional("backends", "a mapping with at least `method` and `servers`"),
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
        ("addresses", "vips"),
        ("failback", "preempt"),
        ("with", "follows"),
        ("same_as", "follows"),
        ("companion", "follows"),
        ("notify_master", "role_hooks"),
        ("notify_backup", "role_hooks"),
    ],
};

pub(crate) static ROLE_HOOK: Section = Section {
    place: "in an entry of `role_hooks`",
    keys: &[
        required("when", "a list with one or more of `active`, `standby`, `fault` and `stopped`"),
        required("command", "a list with the absolute path of an executable, followed by its arguments"),
        optional("user", "a user name or numeric user ID"),
        optional("timeout", "a duration from 100ms to 10m"),
        optional("repeat", "`true` or `false`"),
    ],
    synonyms: &[("on", "when"), ("script", "command")],
};

pub(crate) static SERVICE_HOST: Section = Section {
    place: "in an entry of a service's `hosts`",
    keys: &[
        required("name", "the name of a host in the top-level `hosts`"),
        optional("weight", "an integer from 0 to 100"),
    ],
    synonyms: &[("host", "name"), ("hostname", "name"), ("priority", "weight")],
};

pub(crate) static CHECK: Section = Section {
    place: "under `check`",
    keys: &[
        required("type", "`tcp`, `tls`, `http`, `https`, `dns`, `udp`, `smtp` or `exec`"),
        optional("port", "a port from 1 to 65535"),
        optional("path", "a URL path that starts with `/`"),
        optional("host", "the server's name, such as `www.example.org`"),
        optional("status", "a status from 100 to 599, a range such as `200-299`, or a list of them"),
        optional("header", "a header name and value such as `\"Content-Type: text/plain\"`"),
        optional("body", "a single-line string of 1 to 1024 bytes"),
        optional("digest", "an MD5 digest (32 hexadecimal digits)"),
        optional("send", "up to 1024 bytes in hexadecimal, such as `0aff`"),
        optional(
            "reply",
            "`any`, or the first bytes of the reply in hexadecimal, where `x` matches any digit",
        ),
        optional("query", "the domain name to query"),
        optional("record", "one of `A`, `AAAA`, `SOA`, `NS`, `MX`, `TXT`, `PTR`, `CNAME`, `SRV`"),
        optional(
            "rcode",
            "one of `NOERROR`, `FORMERR`, `SERVFAIL`, `NXDOMAIN`, `NOTIMP`, `REFUSED`, `NOTAUTH`",
        ),
        optional("answer", "the record data, as a single line of 1 to 1024 bytes"),
        optional("ca", "the path of a PEM file with the certificates to trust"),
        optional("verify", "`true` or `false`"),
        optional("client_cert", "the path of a PEM file with the client certificate"),
        optional("client_key", "the path of a PEM file with the private key of `client_cert`"),
        optional("command", "a list with the absolute path of an executable, followed by its arguments"),
        optional("user", "a user name or numeric user ID"),
        optional("interval", "a duration from 100ms to 1h"),
        optional("timeout", "a duration from 10ms up to `interval`"),
        optional("fall", "an integer from 1 to 100"),
        optional("rise", "an integer from 1 to 100"),
        optional("feedback", "`true` or `false`"),
        optional("role", "`true` or `false`"),
        optional("active_only", "`true` or `false`"),
        optional("start_period", "a duration from 0s to 1h"),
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
        required("method", "`nat`, `direct` or `tunnel`"),
        optional("tunnel", "a mapping with `type`, and with `port` if the type is `gue`"),
        optional("engine", "`auto`, `ipvs` or `nft`"),
        optional(
            "scheduler",
            "one of `rr`, `wrr`, `lc`, `wlc`, `lblc`, `lblcr`, `dh`, `sh`, `mh`, `sed`, `nq`, `fo`, `ovf`",
        ),
        optional(
            "flags",
            "a list of `ops`, `sh-fallback`, `sh-port`, `mh-fallback`, `mh-port`, `flag-1`, `flag-2`, `flag-3`",
        ),
        optional("persistence", "a duration in whole seconds from 1s to 24h"),
        optional("netmask", "a mask such as `255.255.255.0`, or for IPv6 a prefix length from 1 to 128"),
        optional("fwmark", "an integer from 1 to 4294967295"),
        optional("gateway", "a mapping with `address` and `interface`"),
        optional("snat", "`true` or `false`"),
        optional("test_client", "an unused IP address, for example from the clients' network"),
        optional("quorum", "an integer from 1 to the number of servers, or a mapping with `weight`"),
        optional("sorry", "a mapping with at least `address`"),
        optional("slow_start", "a duration from 1s to 1h"),
        optional("inhibit_on_failure", "`true` or `false`"),
        required("servers", "a list of 1 to 256 servers, each with `address`"),
        optional("check", "a mapping with at least `type`"),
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
    keys: &[required("type", "`ipip`, `gue` or `gre`"), optional("port", "a port from 1 to 65535")],
    synonyms: &[("tun-type", "type"), ("tun_type", "type"), ("tun-port", "port"), ("tun_port", "port")],
};

pub(crate) static GATEWAY: Section = Section {
    place: "under `gateway`",
    keys: &[
        required("address", "an IP address that is neither a VIP nor assigned to a host"),
        required("interface", "the name of the interface on the real servers' network, such as `eth1`"),
    ],
    synonyms: &[("ip", "address"), ("dev", "interface"), ("device", "interface"), ("iface", "interface")],
};

pub(crate) static QUORUM: Section = Section {
    place: "under `quorum`",
    keys: &[
        required("weight", "an integer from 1 to 16776960"),
        optional("hysteresis", "an integer below `weight`"),
    ],
    synonyms: &[("weights", "weight"), ("sum", "weight")],
};

pub(crate) static SORRY: Section = Section {
    place: "under `sorry`",
    keys: &[
        required("address", "an IP address, or `local` for the director itself"),
        optional("port", "a port from 1 to 65535"),
    ],
    synonyms: &[("addr", "address"), ("ip", "address"), ("server", "address")],
};

pub(crate) static SERVER: Section = Section {
    place: "in an entry of `servers`",
    keys: &[
        required("address", "an IP address, or `local` for the director itself"),
        optional("port", "a port from 1 to 65535"),
        optional("weight", "an integer from 0 to 65535"),
        optional("u_threshold", "an integer from 0 to 2147483647"),
        optional("l_threshold", "an integer from 0 to `u_threshold`"),
        optional("check", "a mapping with at least `type`"),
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
mod tests {
    use super::*;
    use crate::keywords::{
        Affinity, AllFailed, Engine, Flag, Keyword, Link, Method, Mode, Partition, Portless, Protocol, Rcode,
        RecordType, Scheduler, Track, TunnelType, Xdp,
    };

    fn names<W: Keyword>(section: &Section, key: &str) {
        assert_lists_keywords(section, key, &words::<W>());
    }

    fn words<W: Keyword>() -> Vec<&'static str> {
        W::ALL.iter().map(|word| word.as_str()).collect()
    }

    fn assert_lists_keywords(section: &Section, key: &str, words: &[&str]) {
        let key = section.keys.iter().find(|found| found.name == key).unwrap();
        let told: Vec<&str> = key.expected.split('`').skip(1).step_by(2).collect();
        assert_eq!(told, words, "what `{}` says that it expects", key.name);
    }

    #[test]
    fn messages_list_every_keyword() {
        names::<Link>(&TOP, "link");
        names::<Affinity>(&TOP, "affinity");
        names::<Partition>(&TOP, "partition");
        names::<Mode>(&SERVICE, "mode");
        assert_lists_keywords(&SERVICE, "protocols", &[words::<Protocol>(), words::<Portless>()].concat());
        names::<Method>(&BACKENDS, "method");
        names::<Engine>(&BACKENDS, "engine");
        names::<TunnelType>(&TUNNEL, "type");
        names::<Scheduler>(&BACKENDS, "scheduler");
        names::<Flag>(&BACKENDS, "flags");
        names::<Xdp>(&TOP, "xdp");
        names::<Affinity>(&SERVICE, "affinity");
        names::<Track>(&SERVICE, "track");
        names::<AllFailed>(&SERVICE, "all_failed");
        names::<RecordType>(&CHECK, "record");
        names::<Rcode>(&CHECK, "rcode");
    }

    #[test]
    fn synonyms_map_to_keys_and_do_not_shadow_them() {
        for section in ALL {
            for (other, right) in section.synonyms {
                assert!(section.names().any(|name| name == *right), "{other} -> {right} {}", section.place);
                assert!(section.names().all(|name| name != *other), "{other} {}", section.place);
            }
        }
    }

    #[test]
    fn every_key_is_documented() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
        let page = std::fs::read_to_string(page).unwrap();
        // The text that precedes each section's table. Small sections only have a row in their parent's table.
        let tables = [
            (&TOP, "\n## Top level\n"),
            (&TIMING, "\n## `timing`\n"),
            (&HOST, "\n## `hosts`\n"),
            (&METRICS, "\n### `metrics`\n"),
            (&SYNC, "\n`sync` makes"),
            (&IPVS_TIMEOUTS, "\n`ipvs_timeouts` says"),
            (&SERVICE, "\n## `services`\n"),
            (&CHECK, "\n### `check`\n"),
            (&BACKENDS, "\n### `backends`\n"),
            (&SERVER, "\nAn entry of `servers`:\n"),
        ];
        for (section, before) in tables {
            let (_, table) = page.split_once(before).unwrap();
            let rows = table.lines().skip_while(|line| !line.starts_with("| Key |"));
            let rows: Vec<&str> = rows.take_while(|line| line.starts_with('|')).skip(2).collect();
            for key in section.keys {
                let begins = format!("| `{}` | ", key.name);
                let row = rows.iter().find_map(|row| row.strip_prefix(&begins));
                let row = row.unwrap_or_else(|| panic!("`{}` {} has no row", key.name, section.place));
                let required =
                    row.starts_with("required |") || key.name == "ports" && row.starts_with("required");
                assert_eq!(required, key.required || key.name == "ports", "`{}` {}", key.name, section.place);
            }
            assert_eq!(rows.len(), section.keys.len(), "keys {}", section.place);
        }
        for (section, owner) in
            [(&TUNNEL, "tunnel"), (&GATEWAY, "gateway"), (&SORRY, "sorry"), (&SERVICE_HOST, "hosts")]
        {
            let rows = || page.lines().filter(|line| line.starts_with(&format!("| `{owner}` |")));
            for key in section.keys {
                let named = [format!("{}:", key.name), format!("`{}`", key.name)];
                assert!(
                    rows().any(|row| named.iter().any(|named| row.contains(named.as_str()))),
                    "`{}` {}",
                    key.name,
                    section.place
                );
            }
        }
    }
}

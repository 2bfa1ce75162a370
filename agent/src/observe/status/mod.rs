//! The status of a host and its cluster, as data. Every display and the metrics are derived from
//! it.
//!
//! It is published as JSON. Keys may be added but never renamed, because third-party tools depend
//! on them (see docs/reference/status.md).

mod address;
mod fault;
mod given_up;
mod reason;
mod standing;
mod state;

pub use self::address::ServiceAddress;
pub use self::fault::{Problem, Subject, Warning};
pub use self::given_up::{GivenUp, GivenUpByService, GivenUpCount};
pub use self::standing::{CheckState, Exclusion, Hooks, Overload, ReducedShare, ShareReason};
pub use self::state::{ServiceMode, State};

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use onemac_core::delivery::PerVersion;
use serde::{Deserialize, Serialize};

pub use onemac_director::status::{Backend, Traffic};

impl Status {
    /// Returns each VIP as text, in relay mode together with the host that receives its traffic.
    pub fn describe_vips(&self) -> Vec<String> {
        self.vips.iter().map(|vip| self.describe_vip(vip)).collect()
    }

    fn describe_vip(&self, vip: &IpAddr) -> String {
        let receivers = self.receivers.as_ref();
        match receivers.and_then(|receivers| receivers.get(vip)) {
            Some(host) if self.service_with_address(*vip).is_some() => format!("{vip} on {host}"),
            Some(host) => format!("{vip} via {host}"),
            None => vip.to_string(),
        }
    }

    /// Returns the cluster MAC as text, or the link mode if that address is not used on the
    /// network.
    pub fn describe_link(&self) -> String {
        if self.receivers.is_some() {
            "link relay".into()
        } else {
            format!("MAC {}", self.mac)
        }
    }

    /// Returns whether a heartbeat has arrived from any other host since the agent started.
    pub fn has_seen_a_peer(&self) -> bool {
        self.hosts
            .iter()
            .any(|host| host.name != self.host && host.heard_ms.is_some())
    }

    /// Returns a host's share of the clients from 0 to 1, averaged over the services that are meant
    /// to have clients.
    pub fn share(&self, host: &Host) -> f64 {
        let services = crate::observe::overview::main_services(self);
        let slices: Vec<u32> = services
            .map(|service| host.slices.get(&service.name).copied().unwrap_or(0))
            .collect();

        let owned: u32 = slices.iter().sum();
        let total = self.slices * slices.len() as u32;
        f64::from(owned) / f64::from(total.max(1))
    }
}

/// Output of `onemac status --json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub cluster: String,
    pub host: String,
    /// One of [`State::LOCAL`].
    pub state: State,
    /// The view that this host is currently using.
    pub view: View,
    /// How long the kernel would keep accepting traffic if the agent crashed now.
    pub lease_ms: u64,
    /// How long a host can be silent before it is considered down.
    #[serde(default)]
    pub expiry_ms: u64,
    pub hosts: Vec<Host>,
    /// Hosts that have been removed from the configuration but are still running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leaving: Vec<String>,
    pub services: Vec<Service>,
    /// Delivery probes received, keyed by receiving host and then by sending host.
    #[serde(default)]
    #[serde(rename = "sees")]
    pub probes_received: BTreeMap<String, BTreeMap<String, ProbeAges>>,
    /// Cluster-wide problems, with advice.
    pub problems: Vec<Problem>,
    /// The cluster-wide problems, plus those specific to this machine.
    #[serde(default)]
    pub warnings: Vec<Warning>,
    /// Conditions that are not faults but that an operator should know about.
    #[serde(default)]
    pub notes: Vec<Warning>,
    /// Host-wide conntrack usage, or `None` if the kernel has no conntrack support.
    pub conntrack: Option<Conntrack>,
    /// XDP mode in which the service interface drops other hosts' packets: `off`, `native` or
    /// `generic`.
    #[serde(default)]
    pub xdp: String,
    /// Number of packets dropped by the XDP program, or `None` if none is attached.
    pub xdp_dropped: Option<u64>,
    pub incarnation: u64,
    /// Run number of the agent process. It increases on every start, even within one incarnation.
    pub run: u64,
    /// ID of the active configuration.
    #[serde(rename = "definition")]
    pub config: String,
    /// Staged configuration that is waiting for other hosts to load it.
    pub staged: Option<StagedConfig>,
    /// Slices that have been handed over but may still have connections on this host.
    pub moving: Vec<MovingSlice>,
    pub slices: u32,
    /// Name of the service interface.
    #[serde(default)]
    #[serde(rename = "device")]
    pub interface: String,
    #[serde(default)]
    pub counters: Counters,
    pub mac: String,
    pub vips: Vec<IpAddr>,
    /// With `link: relay`, the host that receives each VIP's traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receivers: Option<BTreeMap<IpAddr, String>>,
    /// IDs of the secrets that this host accepts. It uses the first one with every host that
    /// accepts it.
    #[serde(default)]
    pub secrets: Vec<String>,
    /// Information about the agent process.
    #[serde(default)]
    #[serde(rename = "program")]
    pub process: ProcessInfo,
    #[serde(default)]
    pub protocol: Protocol,
}

/// Cluster protocol versions in use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protocol {
    /// Newest protocol version that this host supports.
    #[serde(rename = "speaks")]
    pub supported: u8,
    /// Newest protocol version that all live hosts support.
    pub cluster: u8,
    /// Live hosts that only support an older protocol version than this host.
    pub waits_for: Vec<String>,
}

/// Information about the agent process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessInfo {
    /// Version, as printed by `onemac --version`.
    pub version: String,
    pub pid: u32,
    /// Path of the config file.
    pub config: PathBuf,
}

/// Counters since the agent process started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// Process start time, in seconds since the Unix epoch.
    pub started_s: u64,
    /// Number of leases that expired while the agent was running.
    #[serde(rename = "leases_lapsed")]
    pub leases_expired: u64,
    pub renewals: u64,
    /// Number of views that this host has used.
    pub views: u64,
    /// Number of times a host was declared down because its heartbeats stopped.
    #[serde(rename = "hosts_gone")]
    pub hosts_down: u64,
    pub slices_acquired: u64,
    pub slices_released: u64,
    /// Number of times that this host has begun to answer a peer's DNS queries, by service.
    pub early_takeovers: BTreeMap<String, u64>,
    pub commits: Commits,
    /// Gossip datagrams, by outcome.
    pub datagrams: BTreeMap<String, u64>,
    /// Results of health checks, by service.
    pub checks: BTreeMap<String, CheckCounts>,
    pub checks_lost: u64,
    /// Number of events that were, and were not, delivered to the `on_event` command.
    pub events_delivered: u64,
    pub events_undelivered: u64,
    pub log_lines_lost: u64,
    /// Packet counts by service. The agent leaves this empty, and the client that reads the status
    /// fills it in using [`crate::observe::traffic::Counters`].
    pub packets: Option<BTreeMap<String, Packets>>,
}

/// Counts of VIP packets by outcome, since the kernel rules were installed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packets {
    pub accepted: u64,
    /// Packets dropped because the client belongs to another host, or because there is no valid
    /// lease.
    pub rejected: u64,
    /// Packets relayed to the new owner of their slice.
    pub relayed: u64,
}

/// Statistics on slice updates committed to the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Commits {
    pub done: u64,
    pub refused: u64,
    /// Total time spent in commits, in seconds.
    pub seconds: f64,
}

/// Number of health checks of a service, by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckCounts {
    pub passed: u64,
    pub failed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conntrack {
    pub count: u64,
    pub max: u64,
}

/// A configuration that becomes active once every live host has loaded it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedConfig {
    #[serde(rename = "definition")]
    pub config: String,
    /// Hosts that have not loaded the configuration yet.
    pub waits_for: Vec<String>,
}

/// A slice that has been handed over to another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovingSlice {
    pub service: String,
    pub slice: u32,
    /// Number of connections found by the last conntrack scan, or `None` before the first scan.
    pub connections: Option<u32>,
    /// Age of the oldest connection in seconds, or `None` if unknown.
    pub oldest_s: Option<u64>,
    /// The clients of the oldest few connections, oldest first. They are not served over HTTP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<SocketAddr>,
    /// Seconds left of `drain_timeout`, which may run only while the host is out of service.
    pub closes_in_s: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// ID of the view, or `None` while the host is joining.
    pub id: Option<String>,
    /// Whether every host in the view is using this view.
    pub agreed: bool,
    /// Time since the hosts last agreed, or 0 if they currently agree.
    #[serde(default)]
    pub disagreed_ms: u64,
}

/// A cluster member, as seen by the local host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    pub name: String,
    pub state: State,
    /// Whether a message from the host has arrived within the expiry time.
    pub alive: bool,
    /// Whether the host was alive when the local agent was restarted, and has not been heard since.
    /// Its slices are then unknown, and the rest is what the previous agent knew.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unheard: bool,
    pub weight: u8,
    /// Time since the last message from the host, or `None` if none has arrived.
    pub heard_ms: Option<u64>,
    /// Time since the last frame from the host on the service network, or `None` if none has
    /// arrived.
    #[serde(rename = "wire_ms")]
    pub last_frame_ms: Option<u64>,
    /// Time since the last delivery probe from the host, or `None` if none has arrived.
    pub seen_ms: PerVersion<Option<u64>>,
    /// Whether the host receives no client traffic while other hosts do, which makes it release its
    /// slices.
    #[serde(rename = "blind")]
    pub no_delivery: bool,
    /// With `link: relay`, whether the packets that the host relays to the local host arrive:
    /// `passed`, or the reason why they do not. `None` until that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relay_test: Option<String>,
    /// With `link: relay`, whether the host is drained but routers may still be sending VIP traffic
    /// to it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub still_relaying: bool,
    /// Number of slices that the host reports as accepted, by service.
    pub slices: BTreeMap<String, u32>,
    /// The measured traffic. `None` if the host is not running, has just started or runs an older
    /// release.
    pub packets_per_second: Option<PacketRates>,
    /// The serials that the host's SOA checks receive.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<ZoneSerial>,
    /// Number of slices that have been handed over but may still have connections on the host.
    pub moving: u32,
    /// Number of connections in those slices, according to the host's last conntrack scan.
    pub connections: u32,
    /// Age of the oldest of those connections in seconds, or 0 if unknown.
    pub oldest_s: u32,
    /// `None` until the host's current agent has reached `drain_timeout`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_up: Option<GivenUp>,
    /// Services that an operator has drained on the host.
    pub drained: Vec<String>,
    /// For each service, whether the host may serve it and, if not, why.
    pub services: BTreeMap<String, ServiceEligibility>,
    /// ID of the secret that the host last used with the local host. `None` for the local host
    /// itself, or if no message has arrived directly.
    pub secret: Option<String>,
    /// IDs of the secrets that the host accepts, preferred one first. Empty if the host has not
    /// reported them.
    pub secrets: Vec<String>,
}

/// The serial of a DNS zone on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneSerial {
    pub service: String,
    pub zone: String,
    pub serial: u32,
}

/// Packets per second that a host has recently accepted, by service.
pub type PacketRates = BTreeMap<String, f64>;

/// Age of the latest report that one host is receiving another's delivery probes. A field is `None`
/// if the probes are not being received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeAges {
    pub v4_ms: Option<u64>,
    pub v6_ms: Option<u64>,
}

/// Whether a host may serve a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceEligibility {
    /// Whether the host may serve the service, regardless of its health.
    pub eligible: bool,
    /// Whether the service is healthy on the host. Always true if it has no health check.
    pub healthy: bool,
    /// Why the host is not serving the service, or why it is serving despite being unhealthy.
    pub why: Option<String>,
    /// The reason why the host gets no clients of the service, if there is one.
    #[serde(default)]
    pub excluded: Option<Exclusion>,
    /// The result of the health checks.
    pub check: CheckState,
    /// The hosts that the host waits for after its boot, before it may take over.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waits_for: Vec<String>,
    /// The last active host, according to the host's record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_active: Option<String>,
    /// Number of the service's slices that have been handed over but may still have connections on
    /// the host.
    pub moving: u32,
    /// Set while `slow_start` or `balance: load` gives the host only a part of its weight.
    #[serde(default)]
    pub reduced_share: Option<ReducedShare>,
    /// Set while the host's server does not keep up with its clients.
    #[serde(default)]
    pub overload: Option<Overload>,
    /// Set if the service has role hooks.
    #[serde(default)]
    pub hooks: Option<Hooks>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    pub name: String,
    pub mode: ServiceMode,
    /// The service's ports and protocols, such as `80/tcp` or `esp`. Empty for `default`.
    pub ports: Vec<String>,
    /// The ports that the health checks test, if they leave some of the service's ports untested.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checked_ports: Vec<u16>,
    /// The service's VIPs, if it does not use all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<IpAddr>,
    /// The addresses on other interfaces that the active host has.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<ServiceAddress>,
    /// Whether the service gets every packet for its VIPs, including ping and other protocols
    /// without ports.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub all_traffic: bool,
    /// Whether this is a `default` service that only takes what the other services leave, such as
    /// ping.
    pub incidental: bool,
    /// The service that this one moves together with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follows: Option<String>,
    /// With `mode: single`, this host's role: `active`, `standby`, `fault` or `stopped`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// Number of slices that this host's kernel accepts.
    pub owned: u32,
    /// Number of slices that have been handed over but may still have connections on this host.
    pub moving: u32,
    /// Number of slices currently being handed over to or from this host.
    pub unsettled: u32,
    /// Whether an operator has drained the service on this host.
    pub drained: bool,
    /// Whether that drain outlasts a reboot.
    pub persistent_drain: bool,
    /// Whether the service is healthy on this host. Always true if it has no health check.
    pub healthy: bool,
    /// Most recent health check error, if the service is unhealthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// Remaining hold-down time of a flapping service, in seconds. Until then it is treated as
    /// unhealthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "held_out_s")]
    pub held_down_s: Option<u64>,
    /// In director mode, the forwarding engine and method.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_by: Option<String>,
    /// In director mode, the real servers as this host sees them.
    pub backends: Vec<Backend>,
    /// Live hosts whose counts are missing from the `cluster` totals of these servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uncounted: Vec<String>,
    /// Runtime changes that override the configuration, described in one sentence per real server.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deviations: Vec<String>,
    /// Where new clients are sent while too few real servers are healthy, or `None` if enough are
    /// healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<String>,
    /// In director mode, the traffic to and from the real servers, including removed ones.
    #[serde(skip_serializing_if = "Traffic::is_empty")]
    pub traffic: Traffic,
    /// Recent per-second rates of that traffic.
    #[serde(skip_serializing_if = "Traffic::is_empty")]
    pub per_second: Traffic,
}

/// Formats a slice count, such as "3 slices".
pub fn format_slice_count(count: u32) -> String {
    crate::util::names::pluralize(count, "slice")
}

/// Returns a test status in which two hosts share one service.
#[cfg(test)]
pub fn example() -> Status {
    let host = |name: &str| {
        serde_json::json!({
            "name": name, "state": "serving", "alive": true, "weight": 1, "heard_ms": 70, "slices": { "dns": 512 },
            "services": { "dns": { "eligible": true, "healthy": true, "why": null, "check": "passing", "moving": 0 } },
        })
    };
    let status = serde_json::json!({
        "cluster": "c", "host": "a", "state": "serving", "view": { "id": "1234", "agreed": true }, "lease_ms": 700,
        "hosts": [host("a"), host("b")],
        "services": [{ "name": "dns", "mode": "shared", "ports": ["53/udp"], "owned": 512, "moving": 0, "healthy": true }],
        "problems": [], "incarnation": 1, "run": 1, "definition": "12", "staged": null, "moving": [], "slices": 1024,
        "mac": "02:bf:c0:00:02:35", "vips": ["192.0.2.53"],
    });
    #[allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]
    serde_json::from_value(status).unwrap()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    /// Returns whether `found` has all the keys of `wanted`, with values of the same types. Null
    /// matches any value.
    fn has(found: &Value, wanted: &Value) -> bool {
        match (found, wanted) {
            (_, Value::Null) => true,
            (Value::Object(found), Value::Object(wanted)) => wanted
                .iter()
                .all(|(key, wanted)| found.get(key).is_some_and(|found| has(found, wanted))),
            (Value::Array(found), Value::Array(wanted)) => found
                .iter()
                .all(|found| wanted.iter().all(|wanted| has(found, wanted))),
            _ => std::mem::discriminant(found) == std::mem::discriminant(wanted),
        }
    }

    /// Third-party tools read these keys. New keys may be added, but none may be renamed or
    /// removed.
    #[test]
    fn status_json_keeps_documented_keys() {
        let host = json!({
            "name": "", "state": "", "alive": true, "weight": 0, "heard_ms": null, "slices": {}, "blind": false,
            "services": { "dns": { "eligible": true, "healthy": true, "why": null } },
            "seen_ms": { "v4": null, "v6": null },
        });
        let service = json!({ "name": "", "mode": "", "owned": 0, "moving": 0, "healthy": true, "backends": [] });
        let wanted = json!({
            "cluster": "", "host": "", "state": "", "view": { "id": "", "agreed": true }, "lease_ms": 0,
            "hosts": [host], "services": [service], "xdp": "", "conntrack": null, "warnings": [],
        });
        let status = serde_json::to_value(super::example()).unwrap();
        assert!(has(&status, &wanted), "{status:#}");
        assert!(
            !has(&json!({}), &wanted) && !has(&json!({ "cluster": 1 }), &json!({ "cluster": "" }))
        );
    }
}

//! The messages that the control socket, gossip and the daemon share, and the version of the protocol.
//!
//! An agent's answers to an operator are JSON. Keys may be added, never renamed: other people's tools read them
//! (docs/reference/configuration.md and the command line's contract).

mod fault;

pub use self::fault::{About, Problem, Warning};

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use onemac_core::report::SPEAKS;
use onemac_core::sight::PerVersion;
use serde::{Deserialize, Serialize};

pub use onemac_decisions::commands::AdminCommand;
pub use onemac_decisions::health::{HELD_OUT, UNTRIED};
pub use onemac_decisions::message::VERSION;

/// Text of `onemac --version` after the name.
///
/// Before `onemac restart`, the running agent reads the new binary's version to see whether it can take over. Release 0.2 looks
/// for `(protocol 7)` anywhere in the text, and release 0.1 at its end.
pub fn version_text() -> String {
    let (release, xdp) =
        (env!("CARGO_PKG_VERSION"), if onemac_xdp::BUILT { "" } else { ", built without XDP" });
    format!(
        "{release}{xdp}, cluster protocol {SPEAKS}, compatible with the older wire format (protocol {VERSION})"
    )
}

/// Whether a binary with this `--version` text can talk to the other hosts of the cluster.
pub fn speaks_ours(version: &str) -> bool {
    version.contains(&format!("(protocol {VERSION})"))
}

impl Status {
    /// Returns the part of all slices of all services that a host accepts, from 0 to 1. A service that is off has none.
    pub fn share(&self, host: &Host) -> f64 {
        let services = self.services.iter().filter(|service| service.mode != "off").count().max(1) as u32;
        f64::from(host.slices.values().sum::<u32>()) / f64::from((self.slices * services).max(1))
    }
}

/// `onemac status --json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub cluster: String,
    pub host: String,
    /// State of the host: `joining`, `serving`, `draining`, `leaving` or `left`.
    pub state: String,
    /// View with which this host computes.
    pub view: View,
    /// Time for which the kernel would still accept if the agent died now.
    pub lease_ms: u64,
    /// Time of silence after which a host counts as gone.
    #[serde(default)]
    pub expiry_ms: u64,
    pub hosts: Vec<Host>,
    /// Hosts that were taken out of the definition and still run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leaving: Vec<String>,
    pub services: Vec<Service>,
    /// Delivery probes received, by receiving host, then by sending host.
    #[serde(default)]
    pub sees: BTreeMap<String, BTreeMap<String, Sees>>,
    /// Faults in the cluster, with advice.
    pub problems: Vec<Problem>,
    /// The same faults, and those of this machine.
    #[serde(default)]
    pub warnings: Vec<Warning>,
    /// States that are no fault, but matter to an operator.
    #[serde(default)]
    pub notes: Vec<Warning>,
    /// Connections of the whole host; none where the kernel has no conntrack.
    pub conntrack: Option<Conntrack>,
    /// How the service device drops other hosts' packets by XDP: `off`, `native` or `generic`.
    #[serde(default)]
    pub xdp: String,
    /// Packets dropped by that program; none without one.
    pub xdp_dropped: Option<u64>,
    pub incarnation: u64,
    /// Number of the program's run; grows with every start, also within one incarnation.
    pub run: u64,
    /// Name of the definition in force.
    pub definition: String,
    /// Definition that waits for other hosts.
    pub staged: Option<Staged>,
    /// Slices that have moved on and may have connections left here.
    pub moving: Vec<Moving>,
    pub slices: u32,
    /// Name of the service device.
    #[serde(default)]
    pub device: String,
    #[serde(default)]
    pub counters: Counters,
    pub mac: String,
    pub vips: Vec<IpAddr>,
    /// Names of the secrets that this host accepts; it uses the first with every host that accepts that.
    #[serde(default)]
    pub secrets: Vec<String>,
    /// Program that runs as the agent.
    #[serde(default)]
    pub program: Program,
    #[serde(default)]
    pub protocol: Protocol,
}

/// The protocols between hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protocol {
    /// Latest protocol that this host speaks.
    pub speaks: u8,
    /// Latest protocol that every living host speaks.
    pub cluster: u8,
    /// Living hosts that speak an earlier protocol than this host.
    pub waits_for: Vec<String>,
}

/// An agent as a process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// Version as `onemac --version` prints it.
    pub version: String,
    pub pid: u32,
    /// File of the cluster definition.
    pub config: PathBuf,
}

/// Counts since the agent's program started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// Start of the program, in seconds since 1970.
    pub started_s: u64,
    /// Leases that ran out while the agent was running.
    pub leases_lapsed: u64,
    pub renewals: u64,
    /// Number of views that this host has computed with.
    pub views: u64,
    /// Number of times that a host was silent for too long.
    pub hosts_gone: u64,
    pub slices_acquired: u64,
    pub slices_released: u64,
    pub commits: Commits,
    /// Gossip datagrams, by outcome.
    pub datagrams: BTreeMap<String, u64>,
    /// Results of health checks, by service.
    pub checks: BTreeMap<String, Tries>,
    pub checks_lost: u64,
    /// Events that the command of `on_event` has accepted, and those that it has not.
    pub events_delivered: u64,
    pub events_undelivered: u64,
    pub log_lines_lost: u64,
    /// Packets, by service. The agent leaves this empty: the reader of the status fills it in with [`crate::observe::traffic::Counters`].
    pub packets: Option<BTreeMap<String, Packets>>,
}

/// Outcome of packets for the shared addresses since the kernel's rules were installed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packets {
    pub accepted: u64,
    /// Packets dropped because another host has the client, or no host the lease.
    pub rejected: u64,
    /// Packets sent on to the new owner of their slice.
    pub relayed: u64,
}

/// Changes of slices in the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Commits {
    pub done: u64,
    pub refused: u64,
    /// Total time of all commits, in seconds.
    pub seconds: f64,
}

/// Number of checks of a service, by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tries {
    pub passed: u64,
    pub failed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conntrack {
    pub count: u64,
    pub max: u64,
}

/// A definition that comes into force when every living host has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staged {
    pub definition: String,
    /// Hosts that have not read the definition.
    pub waits_for: Vec<String>,
}

/// Slice that has moved on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    pub service: String,
    pub slice: u32,
    /// Connections that the last conntrack scan has found; none before the first.
    pub connections: Option<u32>,
    /// Age of the oldest connection in seconds; none if unknown.
    pub oldest_s: Option<u64>,
    /// Time until the slice is closed, whatever is left, in seconds.
    pub closes_in_s: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Name of the view; none while the host joins.
    pub id: Option<String>,
    /// Whether every host of the view computes with it.
    pub agreed: bool,
    /// Time since they last agreed; 0 if they agree.
    #[serde(default)]
    pub disagreed_ms: u64,
}

/// A host as seen from this one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    pub name: String,
    /// State as in [`Status::state`], or `gone` (silent for longer than its lease lasts) or `unknown` (never heard).
    pub state: String,
    /// Whether a message of the host has arrived within the expiry.
    pub alive: bool,
    pub weight: u8,
    /// Time since the last message of the host; none if there was none.
    pub heard_ms: Option<u64>,
    /// Time since the last frame of the host on the service wire; none if there was none.
    pub wire_ms: Option<u64>,
    /// Time since the host's last delivery probe arrived here; none if none did.
    pub seen_ms: PerVersion<Option<u64>>,
    /// Whether clients reach other hosts but not this one, so that it gives its slices up.
    pub blind: bool,
    /// Number of slices that the host reports as accepted, by service.
    pub slices: BTreeMap<String, u32>,
    /// Number of slices that have moved on and may have connections left on the host.
    pub moving: u32,
    /// Number of those connections, by the host's last conntrack scan.
    pub connections: u32,
    /// Age of the oldest of them in seconds; 0 if unknown.
    pub oldest_s: u32,
    /// Services that an operator has taken from the host.
    pub drained: Vec<String>,
    /// Whether the host may serve each service, and why not.
    pub services: BTreeMap<String, Standing>,
    /// Name of the secret that the host last used with this one; none if no message came directly, or for this host.
    pub secret: Option<String>,
    /// Names of the secrets that the host accepts, its preferred one first; empty if it has not reported them.
    pub secrets: Vec<String>,
}

/// Age of the last report that a host receives another one's delivery probes; none if it does not receive them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sees {
    pub v4_ms: Option<u64>,
    pub v6_ms: Option<u64>,
}

/// Whether a host may serve a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// Whether the host may serve, its health apart.
    pub eligible: bool,
    /// Whether the service is healthy on the host; true without a check.
    pub healthy: bool,
    /// Reason why the host serves nothing of the service, or serves it although it is unhealthy.
    pub why: Option<String>,
    /// Number of the service's slices that have moved on and may have connections left on the host; none if an older agent has
    /// answered.
    pub moving: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    pub name: String,
    /// Mode of the service: `shared`, `single` or `off`.
    pub mode: String,
    /// Number of slices that this host's kernel accepts.
    pub owned: u32,
    /// Number of slices that have moved on and may have connections left here.
    pub moving: u32,
    /// Number of slices that are changing hands here.
    pub unsettled: u32,
    /// Whether an operator has taken the service from this host.
    pub drained: bool,
    /// Whether the service is healthy on this host; true without a check.
    pub healthy: bool,
    /// Last error of the health check, if the service is unhealthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// Time for which a flapping service still counts as unhealthy, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_out_s: Option<u64>,
    /// In director mode, the engine that forwards, and its method.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_by: Option<String>,
    /// In director mode, the real servers as this host sees them.
    pub backends: Vec<Backend>,
    /// Living hosts whose part is missing in `cluster` of these servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uncounted: Vec<String>,
    /// Differences from the definition caused by commands, one sentence for each real server.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deviations: Vec<String>,
    /// Destination of new clients while too few real servers are healthy; none while enough are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<String>,
    /// In director mode, traffic to and from the real servers, removed ones included.
    #[serde(skip_serializing_if = "Traffic::is_nothing")]
    pub traffic: Traffic,
    /// The same traffic per second, of late.
    #[serde(skip_serializing_if = "Traffic::is_nothing")]
    pub per_second: Traffic,
}

/// A real server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// IP address, or `local` for the director itself.
    pub address: String,
    /// Port of the service on that server; none where the service has all ports.
    pub port: Option<u16>,
    /// Share of new clients; 0: no new ones, and connections stay.
    pub weight: u16,
    /// Whether the server may get clients; true without a check.
    pub healthy: bool,
    /// Reason why the server is unhealthy.
    pub why: Option<String>,
    /// TCP connections through this host; none before the first count.
    pub connections: Option<u32>,
    /// Part of its weight that the server asks for, in per cent, where its check has `feedback`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wants_percent: Option<u8>,
    /// Traffic to and from the server through this host.
    #[serde(default, skip_serializing_if = "Traffic::is_nothing")]
    pub traffic: Traffic,
    /// The same traffic per second, of late.
    #[serde(default, skip_serializing_if = "Traffic::is_nothing")]
    pub per_second: Traffic,
    /// Connections and traffic of the server through all hosts.
    #[serde(default)]
    pub cluster: ClusterShare,
}

/// Connections and traffic of a real server through all hosts of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterShare {
    /// TCP connections; none before the first count.
    pub connections: Option<u32>,
    /// Traffic to and from the server.
    #[serde(default, skip_serializing_if = "Traffic::is_nothing")]
    pub traffic: Traffic,
    /// The same traffic per second, of late.
    #[serde(default, skip_serializing_if = "Traffic::is_nothing")]
    pub per_second: Traffic,
}

/// Traffic through a director. A field is none where the engine does not count it, and before the first count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Number of new connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packets_in: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_in: Option<u64>,
    /// Packets of answers, where they pass the director.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packets_out: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_out: Option<u64>,
}

impl Traffic {
    /// Whether no field has a count.
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        *self == Traffic::default()
    }

    /// Sum of both; a count that only one of them has is kept.
    #[must_use]
    pub fn plus(self, other: Traffic) -> Traffic {
        self.zip(other, |a, b| a.into_iter().chain(b).reduce(u64::saturating_add))
    }

    /// Combines each present value with the other's; one that is missing there counts as 0.
    pub fn with(self, other: Traffic, combine: impl Fn(u64, u64) -> u64) -> Traffic {
        self.zip(other, |a, b| a.map(|a| combine(a, b.unwrap_or(0))))
    }

    fn zip(self, other: Traffic, one: impl Fn(Option<u64>, Option<u64>) -> Option<u64>) -> Traffic {
        Traffic {
            connections: one(self.connections, other.connections),
            packets_in: one(self.packets_in, other.packets_in),
            bytes_in: one(self.bytes_in, other.bytes_in),
            packets_out: one(self.packets_out, other.packets_out),
            bytes_out: one(self.bytes_out, other.bytes_out),
        }
    }
}

/// Command of an operator for a real server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendRequest {
    /// Name of the service; none: the only one that has real servers.
    pub service: Option<String>,
    /// Address, address with port, or `local`.
    pub server: String,
    pub command: BackendCommand,
}

/// Command of an operator for one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendCommand {
    Weight(u16),
    Drain,
    Add(u16),
    Remove,
    /// Ends the changes of all servers of a service. The request names none.
    Reset,
}

/// Puts a number of slices into words.
pub fn slices(count: u32) -> String {
    crate::util::names::counted(count, "slice")
}

/// Command as the control socket receives it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRequest {
    /// Host that is to carry out the command; none: this one.
    pub host: Option<String>,
    #[serde(rename = "order")]
    pub command: AdminCommand,
}

/// Outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    pub said: String,
}

/// `onemac owner --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub client: IpAddr,
    pub service: String,
    pub slice: u32,
    /// Host that owns the slice; none if no host is eligible.
    pub owner: Option<String>,
    /// Host that reports the slice as accepted now; left out where no agent was asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_by: Option<String>,
    /// Hosts that serve nothing of the service, and the reasons.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub not_serving: BTreeMap<String, String>,
}

/// `onemac slices --json`: the slices of each service, in order.
pub type Slices = BTreeMap<String, Vec<Slice>>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub slice: u32,
    /// Host that owns the slice by this host's view.
    pub owner: Option<String>,
    /// Hosts that report the slice as accepted; one, or none while it moves.
    pub claimed_by: Vec<String>,
}

/// Status of two hosts that share a service, for tests.
#[cfg(test)]
pub fn example() -> Status {
    let host = |name: &str| {
        serde_json::json!({
            "name": name, "state": "serving", "alive": true, "weight": 1, "heard_ms": 70, "slices": { "dns": 512 },
            "services": { "dns": { "eligible": true, "healthy": true, "why": null } },
        })
    };
    let status = serde_json::json!({
        "cluster": "c", "host": "a", "state": "serving", "view": { "id": "1234", "agreed": true }, "lease_ms": 700,
        "hosts": [host("a"), host("b")],
        "services": [{ "name": "dns", "mode": "shared", "owned": 512, "moving": 0, "healthy": true }],
        "problems": [], "incarnation": 1, "run": 1, "definition": "12", "staged": null, "moving": [], "slices": 1024,
        "mac": "02:bf:c0:00:02:35", "vips": ["192.0.2.53"],
    });
    #[allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]
    serde_json::from_value(status).unwrap()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    /// Whether a value has all keys of another, with values of the same types. Null matches any.
    fn has(found: &Value, wanted: &Value) -> bool {
        match (found, wanted) {
            (_, Value::Null) => true,
            (Value::Object(found), Value::Object(wanted)) => {
                wanted.iter().all(|(key, wanted)| found.get(key).is_some_and(|found| has(found, wanted)))
            }
            (Value::Array(found), Value::Array(wanted)) => {
                found.iter().all(|found| wanted.iter().all(|wanted| has(found, wanted)))
            }
            _ => std::mem::discriminant(found) == std::mem::discriminant(wanted),
        }
    }

    #[test]
    fn released_agents_accept_the_version_text() {
        assert!(super::version_text().ends_with("(protocol 7)"));
    }

    /// Other people's programs read these keys: some may be added, none renamed or left out.
    #[test]
    fn the_status_has_the_keys_of_the_contract() {
        let host = json!({
            "name": "", "state": "", "alive": true, "weight": 0, "heard_ms": null, "slices": {}, "blind": false,
            "services": { "dns": { "eligible": true, "healthy": true, "why": null } },
            "seen_ms": { "v4": null, "v6": null },
        });
        let service =
            json!({ "name": "", "mode": "", "owned": 0, "moving": 0, "healthy": true, "backends": [] });
        let wanted = json!({
            "cluster": "", "host": "", "state": "", "view": { "id": "", "agreed": true }, "lease_ms": 0,
            "hosts": [host], "services": [service], "xdp": "", "conntrack": null, "warnings": [],
        });
        let status = serde_json::to_value(super::example()).unwrap();
        assert!(has(&status, &wanted), "{status:#}");
        assert!(!has(&json!({}), &wanted) && !has(&json!({ "cluster": 1 }), &json!({ "cluster": "" })));
    }
}

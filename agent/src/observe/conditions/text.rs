//! Formats conditions as human-readable text.

use std::fmt;

use super::{
    Condition, Excluded, Failover, FileChange, UnavailableHost, Unhealthy, hold, rotation,
};
use crate::config::instance::names;
use crate::observe::overview::group_by;
use crate::util::names::{format_age, join_abbreviated, join_with_and};

/// The human-readable description of a condition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Text {
    /// What has happened, and to which object.
    pub what: String,
    /// What to do about it. The status groups conditions with the same advice, so it rarely names
    /// the object.
    pub advice: String,
}

impl Text {
    pub(super) fn new(what: impl Into<String>, advice: impl Into<String>) -> Self {
        Text {
            what: what.into(),
            advice: advice.into(),
        }
    }
}

pub(super) const APPLY_CONFIG: &str = "run `onemac apply` on a host that has the correct config \
                                       file; if that is refused, follow its advice, because a \
                                       restart with that file would skip its safety checks";

impl Condition {
    pub fn text(&self) -> Text {
        match self {
            Self::Held {
                reason, context, ..
            } => hold::text(reason, context),
            Self::Local(fault) => fault.text(),
            Self::Kernel(fault) => fault.text(),
            Self::Client(fault) => fault.text(),
            Self::Probe(fault) => fault.text(),
            Self::Server(fault) => fault.text(),
            Self::Load(fault) => fault.text(),
            Self::FailsClients(failing) => failing.text(),
            Self::ZoneBehind(stale) => stale.text(),
            Self::Peer { hosts, fault } => fault.text(hosts),
            Self::ConfigAdvice(text) => text.clone(),
            Self::SecretRotation {
                accepted,
                file,
                stage,
            } => rotation::text(accepted, file, stage),

            Self::MixedVersions {
                hosts,
                cluster_protocol,
                own_protocol,
            } => Text::new(
                format!(
                    "an older release (protocol {cluster_protocol}) is running on {}, so the \
                     features of protocol {own_protocol} are not used there",
                    hosts.join(", ")
                ),
                "upgrade the package there and run `onemac restart`; existing connections are kept",
            ),
            Self::LeavingLosesQuorum {
                host,
                remaining,
                configured,
                absent,
                one_suffices,
            } => Text::new(
                format!(
                    "stopping {host} would cause an outage: with `partition: majority`, the \
                     remaining {} of {configured} hosts ({}) would have no quorum",
                    remaining.len(),
                    remaining.join(", ")
                ),
                format!(
                    "{}, or remove {host} from the configuration and run `onemac reload` on every \
                     host",
                    quorum_advice(absent, *one_suffices)
                ),
            ),

            Self::LeaseExpired => Text::new(
                "the lease has expired, so this host is not accepting VIP traffic",
                "its heartbeats are not being sent or not being acknowledged; check the gossip \
                 network and the agent's log",
            ),
            Self::NoAgreement { hosts } => Text::new(
                format!(
                    "this host disagrees with {} about the cluster membership, and cannot take \
                     over clients until they agree",
                    if hosts.is_empty() {
                        "the other hosts".into()
                    } else {
                        hosts.join(", ")
                    }
                ),
                "if those hosts have a different configuration, resolve that first; otherwise \
                 compare the output of `onemac status` on them",
            ),
            Self::HostDown {
                host,
                silent_s,
                partitioned,
                serving,
            } => Text::new(
                format!("host {host} is down: no heartbeat for {silent_s} s"),
                host_down_advice(*partitioned, *serving),
            ),
            Self::HostLeft { host, absent_s, .. } => Text::new(
                format!(
                    "the agent on {host} was stopped {} ago and has not come back",
                    format_age(*absent_s)
                ),
                format!(
                    "check that the machine has booted, and run `systemctl start {}` there; if it \
                     is gone for good, remove it from the config file and run `onemac apply`",
                    names().unit
                ),
            ),
            Self::ConfigFileChanged { file, change } => file_change_text(file, change),
            Self::NeverSeen { hosts, gossip_port } => Text::new(
                format!(
                    "no heartbeat has been received from {} since this agent started",
                    hosts.join(", ")
                ),
                format!(
                    "start the agent there, or check for a firewall that blocks UDP port \
                     {gossip_port} between the hosts"
                ),
            ),
            Self::Joining { hosts } => Text::new(
                format!(
                    "{} still joining the cluster and not serving clients yet",
                    hosts_with_verb(hosts)
                ),
                "if this persists, run `onemac status` there to see why",
            ),

            Self::SlowPeers { delays_ms } => {
                let delays: Vec<String> = delays_ms
                    .iter()
                    .map(|(host, ms)| format!("{host} ({ms} ms)"))
                    .collect();
                Text::new(
                    format!(
                        "{} responding to heartbeats too slowly to serve clients",
                        hosts_with_verb(&delays)
                    ),
                    "check the load on that host, and its switch port and transmit queues for \
                     congestion; if the network delays heartbeats, as Wi-Fi does, raise \
                     `timing.lease` on every host",
                )
            }
            Self::CannotReceive { hosts } => Text::new(
                format!(
                    "{} sending heartbeats but not serving clients, because of a current or \
                     recent one-way link failure",
                    hosts_with_verb(hosts)
                ),
                "check the cable, switch port and VLAN of that host; once the link works, the \
                 host rejoins automatically after a hold-down. If it stays out because the network \
                 delays heartbeats, as Wi-Fi does, raise `timing.lease` on every host",
            ),
            Self::SmallMtu { hosts } => Text::new(
                format!(
                    "frames larger than 500 bytes do not reach {}, so large client packets are \
                     lost too",
                    hosts.join(", ")
                ),
                "check the MTU of that host's interface and of its switch port",
            ),
            Self::NotOnSegment { hosts, interface } => Text::new(
                format!(
                    "{} reachable by gossip but not at layer 2 on {interface}, so clients may not \
                     reach every host",
                    hosts_with_verb(hosts)
                ),
                "check the switch and VLAN configuration: all hosts must be on the same layer 2 \
                 segment",
            ),

            Self::ProtocolMismatch { hosts } => Text::new(
                format!(
                    "{} using an incompatible protocol version and will not serve while this host \
                     does",
                    hosts_with_verb(hosts)
                ),
                "upgrade all hosts to the same release",
            ),
            Self::SecretMismatch { hosts } => Text::new(
                format!(
                    "messages from {} fail authentication because the cluster secret differs",
                    hosts.join(", ")
                ),
                "find out which host has the outdated secret, which may be this one; copy the \
                 current secret file to it, then run `systemctl restart onemac` there",
            ),
            Self::RejectedDatagrams {
                forged,
                replayed,
                unknown,
                last_sender,
                gossip_port,
            } => Text::new(
                format!(
                    "this host has rejected gossip datagrams: {forged} failed authentication, \
                     {replayed} were replayed and {unknown} came from unknown addresses{}",
                    last_sender
                        .as_ref()
                        .map(|address| format!(" (most recently {address})"))
                        .unwrap_or_default()
                ),
                format!(
                    "check whether a foreign host is sending to UDP port {gossip_port}, or a \
                     cluster host is sending from an address other than its `gossip` address"
                ),
            ),
            Self::UndecodableMessages { count } => Text::new(
                format!(
                    "this host could not decode {count} authenticated messages from other hosts"
                ),
                "run the same version of onemac on all hosts",
            ),

            Self::ConfigMismatch { hosts, keys } => Text::new(
                format!(
                    "{} running with a different configuration{}",
                    hosts_with_verb(hosts),
                    differing(keys)
                ),
                APPLY_CONFIG,
            ),
            Self::UnlistedHosts { hosts, keys } => Text::new(
                format!(
                    "{} running with a different configuration{} and not listed in this host's \
                     config file",
                    hosts_with_verb(hosts),
                    differing(keys)
                ),
                "add the missing hosts to the config file and run `onemac apply`, or stop their \
                 agents",
            ),
            Self::ConfigPendingOnPeers { hosts } => Text::new(
                format!(
                    "a new configuration is pending: it has not been loaded on {}",
                    hosts.join(", ")
                ),
                "run `onemac apply` on this host, or copy the config file to the other hosts and \
                 run `onemac reload` on them; the old configuration stays active until then",
            ),
            Self::ConfigPendingHere { hosts } => Text::new(
                format!(
                    "a new configuration has been loaded on {}, but not on this host",
                    hosts.join(", ")
                ),
                "copy the config file to this host and run `onemac reload`; the old configuration \
                 stays active until then",
            ),

            Self::ServiceUnserved {
                service,
                unavailable,
            } => Text::new(
                format!(
                    "no host is serving {service}, so its clients get no reply{}",
                    reasons(unavailable)
                ),
                "`onemac status` shows the reason for each host; put one back in service with \
                 `onemac resume` or `onemac weight`, or fix the service on one of them",
            ),
            Self::LastResort {
                host,
                service,
                excluded,
                unavailable,
            } => Text::new(
                format!(
                    "{host} is still serving {service} although it {excluded}, because no other \
                     host is available{}",
                    reasons(unavailable)
                ),
                "start another host, put one back in service with `onemac resume` or `onemac \
                 weight`, or fix the service on one",
            ),
            Self::StaysActive {
                host,
                service,
                excluded,
            } => stays_active(host, service, *excluded),
            Self::TwoPrimaries {
                service,
                barred,
                active,
            } => two_primaries(service, barred, active.as_deref()),
            Self::AwaitsLastActive {
                service,
                host,
                awaited,
                was_last_active: true,
            } => awaits_possible_successors(service, host, awaited),
            Self::AwaitsLastActive {
                service,
                host,
                awaited,
                was_last_active: false,
            } => awaits_last_active(service, host, awaited),
            Self::ServiceUnhealthy {
                service,
                host,
                reason,
                failover,
            } => Text::new(
                format!(
                    "service {service} is unhealthy on {host}: {}",
                    Unhealthy::decode(reason)
                ),
                unhealthy_advice(*failover),
            ),
            Self::RealServerUnhealthy {
                service,
                server,
                reason,
            } => Text::new(
                format!(
                    "real server {server} of service {service} is unhealthy: {}",
                    Unhealthy::decode(reason)
                ),
                "check the real server; new connections go to the other servers until it recovers \
                 (see `onemac backend list`)",
            ),
        }
    }
}

/// Formats the reason as the rest of a sentence that starts with a host name.
impl fmt::Display for Excluded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leaving => "is leaving the cluster",
            Self::Drained => "is drained",
            Self::ZeroWeight => "has weight 0",
        })
    }
}

/// Returns the display name of `about.state` in the status.
pub fn subject_state(state: &str) -> &str {
    match state {
        "ill" => "unhealthy",
        "served by no host" => "not served by any host",
        "gone" => "down",
        state => state,
    }
}

pub(super) fn host_down_advice(partitioned: bool, serving: bool) -> &'static str {
    match (partitioned, serving) {
        (true, true) => {
            "if those hosts are still running, the network is partitioned and both sides may be \
             serving (split brain); restore connectivity between the hosts first"
        }
        (true, false) => {
            "if those hosts are still running, the network is partitioned; restore connectivity \
             between the hosts first"
        }
        (false, true) => {
            "its clients fail over as soon as the remaining hosts agree; check the machine, its \
             agent and its network (if the agent is running, the network is partitioned)"
        }
        (false, false) => "check that machine, its agent and its network",
    }
}

fn quorum_advice(absent: &[String], one_suffices: bool) -> String {
    if absent.is_empty() {
        "add a host".into()
    } else if one_suffices {
        format!("start one of these hosts first: {}", absent.join(", "))
    } else {
        format!("start more of these hosts first: {}", absent.join(", "))
    }
}

fn file_change_text(file: &str, change: &FileChange) -> Text {
    let differs = format!("{file} differs from the running configuration");

    match change {
        FileChange::Reloadable(changes) => Text::new(
            if changes.is_empty() {
                differs
            } else {
                format!("{differs} ({})", changes.join("; "))
            },
            "run `onemac apply` to activate it on all hosts, or undo the edit; otherwise this \
             host will disagree with the others after its next reboot",
        ),
        FileChange::NeedsRestart => Text::new(
            format!("{differs} in settings that cannot be changed while the agent is running"),
            "`onemac reload` lists those settings and says how to change them; undo the edit if \
             it was not intended",
        ),
        FileChange::Unusable => Text::new(
            format!("{file} is missing or invalid, so the agent would not start after a reboot"),
            format!(
                "run `onemac check {file}` to see the errors; the running configuration is not \
                 affected"
            ),
        ),
    }
}

/// Returns "; a, b: REASON" for each reason.
fn reasons(hosts: &[UnavailableHost]) -> String {
    let mut text = String::new();
    for (why, names) in group_by(hosts.iter().map(|host| (&host.why, &host.name))) {
        text += &format!("; {}: {why}", join_abbreviated(&names));
    }
    text
}

fn stays_active(host: &str, service: &str, excluded: Excluded) -> Text {
    let undo = match excluded {
        Excluded::ZeroWeight => format!("onemac weight {host} 1"),
        _ => format!("onemac resume --host {host}"),
    };

    Text::new(
        format!(
            "{host} {excluded}, but has become active for {service} because no other host could \
             serve; it stays active, because it may now have the newest data"
        ),
        format!(
            "to accept that, run `{undo}`; to move the service once another host is up to date, \
             run `onemac switchover` or drain {host} again"
        ),
    )
}

fn two_primaries(service: &str, barred: &str, active: Option<&str>) -> Text {
    let what = match active {
        Some(active) => format!(
            "service {service} has two primaries: its role check passes on {active}, which is \
             active, and on {barred}, which is barred from taking over"
        ),
        None => format!(
            "service {service} had two primaries, so {barred} is barred from taking over although \
             no host is active"
        ),
    };

    Text::new(
        what,
        format!(
            "onemac cannot know which copy is current. If that \
             of {barred} is outdated, stop its server or make it a replica; if it is current, run \
             `onemac switchover {barred} --service {service}`. If the check is meant to pass on \
             several replicas, give it `role: replica`"
        ),
    )
}

fn awaits_last_active(service: &str, host: &str, awaited: &[String]) -> Text {
    let last = awaited.join(" or ");
    Text::new(
        format!(
            "{host} has booted and does not take over service {service}, because {last} was its \
             last active host and may have newer data"
        ),
        format!(
            "start {last} and its server. To use {host} instead, make sure that the server on \
             {last} stays stopped, promote the one on {host} if it is a replica, and run `onemac \
             switchover {host} --service {service}`"
        ),
    )
}

fn awaits_possible_successors(service: &str, host: &str, awaited: &[String]) -> Text {
    let others = join_with_and(awaited);
    let verb = if awaited.len() == 1 { "has" } else { "have" };
    Text::new(
        format!(
            "{host} has booted and does not take over service {service} until it knows that \
             {others} {verb} not been active in the meantime"
        ),
        format!(
            "make sure that onemac runs on {others}. If that is impossible or does not help, and \
             the data on {host} is current, run `onemac switchover {host} --service {service}`"
        ),
    )
}

fn unhealthy_advice(failover: Failover) -> &'static str {
    match failover {
        Failover::Moved => {
            "check the service on that host; its clients have moved to healthy hosts and will move \
             back when the health check passes"
        }
        Failover::HealthyHostDrained => {
            "the only healthy host is drained, so clients still go to unhealthy hosts; run `onemac \
             resume` on the drained host"
        }
        Failover::NoHealthyHost => {
            "no host is healthy, so clients still go to the unhealthy hosts; fix the service on at \
             least one host"
        }
        Failover::Unserved => {
            "no host is serving its clients; fix the service on at least one host"
        }
    }
}

/// Returns "a is" or "a, b are".
pub(super) fn hosts_with_verb(hosts: &[String]) -> String {
    let verb = if hosts.len() == 1 { "is" } else { "are" };
    format!("{} {verb}", hosts.join(", "))
}

pub(super) fn differing(keys: &[String]) -> String {
    if keys.is_empty() {
        String::new()
    } else {
        format!(" (differing keys: {})", keys.join(", "))
    }
}

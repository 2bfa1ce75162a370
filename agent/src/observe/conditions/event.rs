//! Formats the core's events as text for the log, `onemac events` and `onemac replay`.

use onemac_core::node::{Event, HoldReason};

use super::{HoldContext, Text, hold};
use crate::observe::events::Level;
use crate::util::names::join_with_and;

/// Returns the log level and the text of an event.
pub fn describe(event: &Event) -> (Level, String) {
    use Level::{Info, Warning as Warn};

    match event {
        Event::Started { .. } => (Info, "joining the cluster; not serving clients yet".into()),
        Event::Resumed { .. } => (
            Info,
            "the agent has restarted without interrupting traffic".into(),
        ),
        Event::Holding {
            why: why @ HoldReason::Listening { .. },
        } => (Info, hold_text(why).what),
        Event::Holding { why } => {
            let Text { what, advice } = hold_text(why);
            (Warn, format!("{what}; {advice}"))
        }

        Event::HostAlive { host, .. } => (Info, format!("host {host} is up")),
        Event::HostDown { host, silent_ms } => (
            Warn,
            format!("host {host} is down: no heartbeat for {silent_ms} ms"),
        ),
        Event::HostIsolated { host } => (
            Warn,
            format!(
                "host {host} has released its slices and is rejoining the cluster; its own log \
                 gives the reason"
            ),
        ),
        Event::ViewChanged { view, hosts } => (
            Info,
            format!(
                "cluster membership is now {} (view {view})",
                hosts.join(", ")
            ),
        ),
        Event::Agreed { view } => (
            Info,
            format!("all hosts agree on the membership (view {view})"),
        ),
        Event::SlicesMoved {
            acquired,
            released,
            owned,
        } => (
            Info,
            format!(
                "slices of all services together: {acquired} acquired, {released} released, \
                 {owned} now owned"
            ),
        ),

        Event::KernelRefused => (
            Warn,
            "the kernel rejected an nftables update; retrying".into(),
        ),
        Event::Paused { gap_ms } => (
            Warn,
            format!(
                "the agent did not run for {gap_ms} ms; look for a backup, snapshot or migration \
                 on the hypervisor, or for a lack of CPU time"
            ),
        ),
        Event::Stalled { gap_ms } => rejoins(&format!(
            "the lease expired because the agent was stalled for {gap_ms} ms"
        )),
        Event::PeerStalled { host } => rejoins(&format!(
            "the lease expired because host {host} stalled or lost packets, and might have been \
             about to take over"
        )),
        Event::PacketLoss => (
            Warn,
            "this host's link is losing packets: the router answers the other hosts' probes, but \
             few or none of this host's; releasing its slices until that is resolved"
                .into(),
        ),
        Event::LeaseExpired => rejoins(
            "the lease expired because the other hosts did not acknowledge this host's heartbeats \
             (check for packet loss)",
        ),
        Event::RenewalFailed => rejoins(
            "the lease expired because the kernel did not apply its renewal in time (check for \
             CPU starvation or slow nftables transactions)",
        ),
        Event::Isolated => {
            rejoins("the VIP interface is receiving no traffic from any other machine")
        }
        Event::Unreachable => rejoins(
            "cluster hosts and the router have both stopped responding, so this host's own \
             network path may be down",
        ),

        Event::NewerVersion { hosts } => rejoins(&format!(
            "a newer, incompatible protocol version is in use on {}",
            hosts.join(", ")
        )),
        Event::Outvoted { hosts } => (
            Warn,
            format!(
                "other hosts ({}) are serving with a different configuration that takes \
                 precedence; this host keeps its existing connections but takes no new ones until \
                 the configurations match",
                hosts.join(", ")
            ),
        ),
        Event::DuplicateName { .. } => (
            Warn,
            "another agent is sending heartbeats with this host's name; check whether two \
             machines have the same hostname or `--host` value"
                .into(),
        ),

        Event::AdminChange {
            host,
            weight,
            drained,
        } => (Info, admin_change(host.as_deref(), *weight, drained, false)),
        Event::Health {
            host,
            service,
            health_failure: None,
        } => (
            Info,
            format!("service {service} is healthy on {}", host_label(host)),
        ),
        Event::Health {
            host,
            service,
            health_failure: Some(reason),
        } => {
            let host = host_label(host);
            if reason.is_fault() {
                (
                    Warn,
                    format!("service {service} is unhealthy on {host}: {reason}"),
                )
            } else {
                (Info, format!("service {service} on {host}: {reason}"))
            }
        }

        Event::Leaving { host } => (
            Info,
            format!(
                "{} is leaving the cluster and handing its clients over",
                host_label(host)
            ),
        ),
        Event::LeaveCancelled { host } => (
            Info,
            format!(
                "{} is no longer leaving, and stays in the cluster",
                host_label(host)
            ),
        ),
        Event::Left { host } => (Info, format!("{} has left the cluster", host_label(host))),

        Event::DeliveryChanged { no_delivery: true } => (
            Warn,
            "VIP traffic reaches other hosts but not this one, or this host's replies are being \
             lost; releasing its slices until that is resolved"
                .into(),
        ),
        Event::DeliveryChanged { no_delivery: false } => (
            Info,
            "VIP traffic to and from this host works again; taking back its slices".into(),
        ),
        Event::ConfigChanged => (Info, "the new configuration is active".into()),
    }
}

/// Like [`describe`], for a stall that the agent's own nftables update is known to have caused.
pub fn describe_update_stall(event: &Event) -> (Level, String) {
    match event {
        Event::Paused { gap_ms } => (
            Level::Warning,
            format!(
                "the agent did not run for {gap_ms} ms, because the kernel was busy with the \
                 agent's own nftables update"
            ),
        ),
        Event::Stalled { gap_ms } => rejoins(&format!(
            "the lease expired because the agent's own nftables update stalled it for {gap_ms} ms"
        )),
        Event::RenewalFailed => {
            rejoins("the lease expired because the agent's own nftables update delayed its renewal")
        }
        _ => describe(event),
    }
}

fn host_label(host: &Option<String>) -> &str {
    host.as_deref().unwrap_or("this host")
}

/// Describes an event that has made this host stop serving.
fn rejoins(why: &str) -> (Level, String) {
    let text = format!("{why}; this host has stopped serving and is rejoining the cluster");
    (Level::Warning, text)
}

/// Describes a hold reason, without the extra details that are only available in the status.
pub fn hold_text(reason: &HoldReason) -> Text {
    hold::text(reason, &HoldContext::default())
}

/// Describes a host after a drain, a resume or a change of its weight.
pub fn admin_change(
    host: Option<&str>,
    weight: u8,
    drained: &[String],
    is_fully_drained: bool,
) -> String {
    let host = host.unwrap_or("this host");
    match drained {
        [] if weight == 0 => {
            format!("{host} has weight 0, so it gets new clients only as a last resort")
        }
        [] => format!("{host} is in service with weight {weight}"),
        _ if is_fully_drained => {
            format!("{host} is drained, so it gets new clients only as a last resort")
        }
        _ => format!(
            "{host} is drained for {}, and has weight {weight}",
            join_with_and(drained)
        ),
    }
}

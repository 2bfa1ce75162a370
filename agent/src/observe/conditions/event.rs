//! Formats the core's events as text for the log, `onemac events` and `onemac replay`.

use onemac_core::node::{Event, HoldReason};

use super::{HoldContext, Text, Unhealthy, hold};
use crate::control::messages::format_slice_count;
use crate::observe::events::Level;

/// Returns the log level and the text of an event.
pub fn describe(event: &Event) -> (Level, String) {
    use Level::{Info, Warning as Warn};
    let who = |host: &Option<String>| host.clone().unwrap_or("this host".into());
    let rejoins =
        |why: &str| (Warn, format!("{why}; this host has stopped serving and is rejoining the cluster"));
    match event {
        Event::Started { incarnation } => {
            (Info, format!("joining the cluster (incarnation {incarnation}); not accepting VIP traffic yet"))
        }
        Event::Resumed { incarnation } => (
            Info,
            format!("agent restarted without interrupting traffic (continuing incarnation {incarnation})"),
        ),
        Event::Holding { why: why @ HoldReason::Listening { .. } } => (Info, hold_text(why).what),
        Event::Holding { why } => {
            let Text { what, advice } = hold_text(why);
            (Warn, format!("{what}; {advice}"))
        }
        Event::HostAlive { host, .. } => (Info, format!("host {host} is up")),
        Event::HostDown { host, silent_ms } => {
            (Warn, format!("host {host} is down: no heartbeat for {silent_ms} ms"))
        }
        Event::HostIsolated { host } => (
            Warn,
            format!(
                "host {host} has released its slices and is rejoining the cluster; its own log gives the reason"
            ),
        ),
        Event::ViewChanged { view, hosts } => {
            (Info, format!("cluster membership is now {} (view {view})", hosts.join(", ")))
        }
        Event::Agreed { view } => (Info, format!("all hosts agree on the membership (view {view})")),
        Event::SlicesMoved { acquired, released, owned } => {
            (Info, slices_moved(*acquired, *released, *owned))
        }
        Event::KernelRefused => (Warn, "the kernel rejected an nftables update; retrying".into()),
        Event::Stalled { gap_ms } => {
            rejoins(&format!("the agent was stalled for {gap_ms} ms, which is longer than its lease"))
        }
        Event::LeaseExpired => {
            rejoins("the lease expired because the other hosts did not acknowledge this host's heartbeats")
        }
        Event::RenewalFailed => rejoins(
            "the lease expired because the kernel did not apply its renewal in time (check for CPU starvation or slow \
             nftables transactions)",
        ),
        Event::Isolated => rejoins("the VIP interface is receiving no traffic from any other machine"),
        Event::Unreachable => rejoins(
            "cluster hosts and the router have both stopped responding, so this host's own network path may be down",
        ),
        Event::NewerVersion { hosts } => {
            rejoins(&format!("a newer, incompatible protocol version is in use on {}", hosts.join(", ")))
        }
        Event::Outvoted { hosts } => (
            Warn,
            format!(
                "other hosts ({}) are serving with a different configuration that takes precedence; this host keeps its \
                 existing connections but takes no new ones until the configurations match",
                hosts.join(", ")
            ),
        ),
        Event::DuplicateName { incarnation } => (
            Warn,
            format!(
                "another agent is sending heartbeats with this host's name (incarnation {incarnation}); check whether two \
                 machines have the same hostname or `--host` value"
            ),
        ),
        Event::AdminChange { host, weight, drained } => {
            let drained = if drained.is_empty() { "none".into() } else { drained.join(", ") };
            (
                Info,
                format!(
                    "operator command applied to {}: weight {weight}, drained services: {drained}",
                    who(host)
                ),
            )
        }
        Event::Health { host, service, health_failure: None } => {
            (Info, format!("service {service} is healthy on {}", who(host)))
        }
        Event::Health { host, service, health_failure: Some(reason) } => match Unhealthy::decode(reason) {
            reason if reason.is_fault() => {
                (Warn, format!("service {service} is unhealthy on {}: {reason}", who(host)))
            }
            reason => (Info, format!("service {service} is not active on {} yet: {reason}", who(host))),
        },
        Event::Leaving { host } => {
            (Info, format!("{} is leaving the cluster and handing over its slices", who(host)))
        }
        Event::LeaveCancelled { host } => {
            (Info, format!("{} is no longer leaving, and stays in the cluster", who(host)))
        }
        Event::Left { host } => (Info, format!("{} has left the cluster", who(host))),
        Event::DeliveryChanged { no_delivery: true } => (
            Warn,
            "VIP traffic reaches other hosts but not this one, or this host's replies are being lost; releasing its \
             slices until that is resolved"
                .into(),
        ),
        Event::DeliveryChanged { no_delivery: false } => {
            (Info, "VIP traffic to and from this host works again; taking back its slices".into())
        }
        Event::ConfigChanged => (Info, "the new configuration is active".into()),
    }
}

/// Describes a hold reason, without the extra details that are only available in the status.
pub fn hold_text(reason: &HoldReason) -> Text {
    hold::text(reason, &HoldContext::default())
}

pub fn slices_moved(acquired: u32, released: u32, owned: u32) -> String {
    let change = match (acquired, released) {
        (acquired, 0) => format!("took over {}", format_slice_count(acquired)),
        (0, released) => format!("released {}", format_slice_count(released)),
        (acquired, released) => format!("took over {} and released {released}", format_slice_count(acquired)),
    };
    format!("this host {change}; it now owns {owned}")
}

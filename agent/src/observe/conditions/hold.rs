//! Codes and messages for the reasons why a running host is not serving.

use onemac_core::node::HoldReason;
use onemac_rules::MacAddr;

use super::codes::{Code, cluster, config, network};
use super::text::{APPLY_CONFIG, Text, differing, host_down_advice, hosts_with_verb};

/// Extra details about a hold reason. They are available in the status but not in the event log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HoldContext {
    /// Name of the VIP interface.
    pub interface: Option<String>,
    /// Whether that interface is known to have no carrier.
    pub no_carrier: bool,
    /// Seconds since the interface last received a frame from another machine, if it ever has.
    pub silent_s: Option<u64>,
    /// Config keys that differ between this host and the hosts named in the reason.
    pub differing_keys: Vec<String>,
    /// Whether at least half of the cluster is silent.
    pub partitioned: bool,
    /// Whether the agent's own nftables update has stalled it recently.
    pub stalled_by_update: bool,
}

pub(super) fn code(reason: &HoldReason, context: &HoldContext) -> &'static Code {
    match reason {
        HoldReason::Listening { .. } => &cluster::STARTING,
        HoldReason::Unconfirmed { .. } => &cluster::HEARTBEATS_UNACKNOWLEDGED,
        HoldReason::Config { .. } => &config::CONFIG_MISMATCH,
        HoldReason::Version { .. } => &config::PROTOCOL_MISMATCH,
        HoldReason::Secret { .. } => &config::SECRET_MISMATCH,
        HoldReason::Minority { .. } => &cluster::NO_QUORUM,
        HoldReason::NoLink if context.no_carrier => &network::NO_CARRIER,
        HoldReason::NoLink => &network::DATA_PATH_DOWN,
        HoldReason::Isolated => &network::NOTHING_RECEIVED,
        HoldReason::HeldDown => &cluster::HELD_DOWN,
        HoldReason::AddressTaken { .. } => &network::VIP_CONFLICT,
        HoldReason::NameTaken => &config::DUPLICATE_HOST_NAME,
    }
}

pub(super) fn text(reason: &HoldReason, context: &HoldContext) -> Text {
    let interface = context.interface.as_deref().unwrap_or("the VIP interface");

    match reason {
        HoldReason::Listening { missing } if missing.is_empty() => Text::new(
            "this host is starting up and waiting for the other hosts to acknowledge its \
             heartbeats",
            "no action is needed; it will start serving shortly",
        ),
        HoldReason::Listening { missing } => Text::new(
            format!(
                "this host is starting up and waiting for a heartbeat from {}",
                missing.join(", ")
            ),
            "no action is needed; it stops waiting after twice the failure detection time",
        ),

        HoldReason::Unconfirmed { hosts } => not_serving(
            format!(
                "its heartbeats have not been acknowledged by {}",
                hosts.join(", ")
            ),
            "if this persists, packets sent by this host are being lost; check its cable, switch \
             port and outbound firewall rules",
        ),
        HoldReason::Config { hosts } => not_serving(
            format!(
                "{} running with a different configuration{}",
                hosts_with_verb(hosts),
                differing(&context.differing_keys)
            ),
            APPLY_CONFIG,
        ),
        HoldReason::Version { hosts } => not_serving(
            format!(
                "{} serving with an incompatible protocol version",
                hosts_with_verb(hosts)
            ),
            "upgrade all hosts to the same release; the upgraded hosts take over at the latest \
             when you stop the last host of the old release",
        ),
        HoldReason::Secret { hosts } => not_serving(
            format!(
                "{} using a different cluster secret",
                hosts_with_verb(hosts)
            ),
            "copy the correct secret file to this host and run `systemctl restart onemac`; if \
             this host already has the new secret, update the other hosts instead",
        ),
        HoldReason::Minority { missing } => not_serving(
            format!(
                "it has no quorum because it cannot reach {}",
                missing.join(", ")
            ),
            "start those hosts or restore connectivity to them; `partition: majority` in the \
             configuration requires a quorum",
        ),

        HoldReason::NoLink if context.no_carrier => not_serving(
            format!("{interface} has no carrier"),
            "check the cable, switch port and bond; this host rejoins automatically when the link \
             is back",
        ),
        HoldReason::NoLink => not_serving(
            "its link is down, or its interfaces or nftables rules are not in place".into(),
            "if no other warning names the cause, check the cable, switch port and bond; this \
             host rejoins automatically",
        ),
        HoldReason::Isolated => {
            let since = context
                .silent_s
                .map(|seconds| format!(" for {seconds} s"))
                .unwrap_or_default();
            not_serving(
                format!("{interface} has received no traffic from any other machine{since}"),
                "check the cable, switch port and VLAN; this host rejoins automatically when it \
                 receives traffic again",
            )
        }
        HoldReason::HeldDown if context.stalled_by_update => not_serving(
            "it is held down after the agent's own nftables update has stalled it".into(),
            "see the warning `slow-ruleset-update`; this host rejoins automatically",
        ),
        HoldReason::HeldDown => not_serving(
            "it lost connectivity or responded too slowly, and is held down until its connection \
             has been stable for a while"
                .into(),
            if context.partitioned {
                let is_serving = false;
                host_down_advice(context.partitioned, is_serving)
            } else {
                "check the cable, and the switch port for errors or congestion; this host rejoins \
                 automatically, after a delay that grows with each failure. If it stays out because \
                 the network delays heartbeats, as Wi-Fi does, raise `timing.lease` on every host"
            },
        ),

        HoldReason::AddressTaken { mac } => not_serving(
            format!(
                "another machine ({}) is already answering for the VIP",
                MacAddr(*mac)
            ),
            "if that machine belongs to this cluster, compare the `cluster` names and secret \
             files and check the network between the hosts; otherwise remove the VIP from it or \
             choose another VIP. This host starts serving once the conflict is gone. To serve any \
             other VIPs in the meantime, remove that one from every host's config file and \
             restart the agents",
        ),
        HoldReason::NameTaken => not_serving(
            "another machine is using the same host name".into(),
            "give each machine a unique hostname or `--host` value and restart the renamed agent; \
             this host then rejoins automatically",
        ),
    }
}

fn not_serving(why: String, advice: &str) -> Text {
    Text::new(format!("this host is not serving: {why}"), advice)
}

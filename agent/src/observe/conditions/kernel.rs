//! Faults in this host's interfaces, rules and routes, and their messages.

use std::path::PathBuf;

use onemac_config::{Keyword, Xdp};
use onemac_rules::{MAX_INTERNAL_INTERFACES, Protocol};

use super::codes::{Code, host, network};
use super::text::Text;

/// A fault in the packet path. Only this host shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KernelFault {
    PacketPathFailed {
        error: String,
    },
    InterfaceRenamed {
        configured: String,
        name: String,
    },
    BondLeaksClusterMac {
        bond: String,
        mode: String,
    },
    MacvlanOffload {
        interface: String,
        feature: &'static str,
    },
    LroEnabled {
        interface: String,
        error: String,
    },
    BridgeFiltered {
        interface: String,
        setting: &'static str,
    },
    RulesNotInstalled {
        error: String,
    },
    RulesOverwritten {
        last_change: Option<String>,
        quiet_s: u64,
    },
    RulesSavedForBoot {
        file: &'static str,
    },
    /// `rule` says where the firewall's NOTRACK rule is.
    ConnectionsUntracked {
        service: String,
        protocol: Protocol,
        port: u16,
        rule: String,
    },
    TcFiltersRefused {
        interface: String,
        error: String,
    },
    RenewalInterfaceDown {
        error: String,
    },
    RenewalNeedsTransactions {
        interface: String,
    },
    RoutesNotInstalled {
        error: String,
    },
    RoutingDisabled,
    TooManyContainerInterfaces {
        count: usize,
    },
    InterfaceMonitorStopped,
    FrameMonitorFailed {
        error: String,
    },
    ResponderFailed {
        error: String,
    },
    SysctlBackupUnreadable {
        file: PathBuf,
        moved_to: PathBuf,
        error: String,
    },
    XdpNotLoaded {
        error: String,
    },
    XdpInUse {
        interface: String,
    },
    XdpNotAttached {
        interface: String,
        mode: Xdp,
        error: String,
    },
}

impl KernelFault {
    pub(super) fn code(&self) -> &'static Code {
        match self {
            Self::PacketPathFailed { .. } | Self::ResponderFailed { .. } => {
                &network::DATA_PATH_DOWN
            }
            Self::InterfaceRenamed { .. } => &host::INTERFACE_MISSING,
            Self::BondLeaksClusterMac { .. } | Self::MacvlanOffload { .. } => &host::INTERFACE_MODE,
            Self::LroEnabled { .. } => &network::LRO_ENABLED,
            Self::BridgeFiltered { .. } => &network::BRIDGE_FILTERED,
            Self::RulesNotInstalled { .. } => &host::RULES_NOT_INSTALLED,
            Self::RulesOverwritten { .. } => &host::RULES_OVERWRITTEN,
            Self::RulesSavedForBoot { .. } => &host::RULES_SAVED_FOR_BOOT,
            Self::ConnectionsUntracked { .. } => &network::CONNECTIONS_UNTRACKED,
            Self::TcFiltersRefused { .. } => &host::TC_FILTERS_UNAVAILABLE,
            Self::RenewalInterfaceDown { .. } | Self::RenewalNeedsTransactions { .. } => {
                &host::LEASE_RENEWAL_DEGRADED
            }
            Self::RoutesNotInstalled { .. } => &host::LOCAL_CLIENTS_NOT_ROUTED,
            Self::RoutingDisabled => &network::ROUTING_DISABLED,
            Self::TooManyContainerInterfaces { .. } | Self::InterfaceMonitorStopped => {
                &host::CONTAINERS_NOT_ROUTED
            }
            Self::FrameMonitorFailed { .. } => &host::LINK_MONITOR_FAILED,
            Self::SysctlBackupUnreadable { .. } => &host::SYSCTL_BACKUP_UNREADABLE,
            Self::XdpNotLoaded { .. } | Self::XdpInUse { .. } | Self::XdpNotAttached { .. } => {
                &host::XDP_UNAVAILABLE
            }
        }
    }

    pub fn text(&self) -> Text {
        match self {
            Self::PacketPathFailed { error } => Text::new(
                format!("this host cannot set up its interfaces and rules: {error}"),
                "the other hosts take over its clients; the agent tries again every second and \
                 rejoins automatically",
            ),
            Self::ConnectionsUntracked {
                service,
                protocol,
                port,
                rule,
            } => Text::new(
                format!(
                    "{rule} exempts {} port {port} from conntrack (NOTRACK), so connections to \
                     {service} fail whenever clients move between hosts, as in a drain",
                    protocol.name()
                ),
                format!(
                    "remove the NOTRACK rules for {} port {port} in both directions, or exclude \
                     the VIPs from them; rules for other protocols can stay",
                    protocol.name()
                ),
            ),
            Self::InterfaceRenamed { configured, name } => Text::new(
                format!("service interface {configured} is now called {name}"),
                format!(
                    "set `interface: {name}` for this host in the config file, or rename the \
                     interface back"
                ),
            ),
            Self::BondLeaksClusterMac { bond, mode } => Text::new(
                format!(
                    "bond {bond} uses mode {mode}, in which its NICs send frames from the cluster \
                     MAC; the switch learns that address and sends all clients to one host"
                ),
                "change the bonding mode to active-backup, balance-xor or 802.3ad",
            ),
            Self::MacvlanOffload { interface, feature } => Text::new(
                format!(
                    "NIC {interface} passes frames directly to the macvlan interface and bypasses \
                     onemac's rules, so this host serves no clients"
                ),
                format!("run `ethtool -K {interface} {feature} off`, then `onemac restart`"),
            ),
            Self::LroEnabled { interface, error } => Text::new(
                format!(
                    "cannot turn off large receive offload (LRO) on {interface} ({error}), so \
                     relayed uploads may be very slow"
                ),
                format!(
                    "try `ethtool -K {interface} lro off`, or turn it off in the driver's or the \
                     hypervisor's settings"
                ),
            ),
            Self::BridgeFiltered { interface, setting } => Text::new(
                format!(
                    "the bridge {interface} filters because {setting} is on: guests that reach the \
                     network through another bridge of this host cannot use the VIPs"
                ),
                format!(
                    "run `sysctl -w {setting}=0` if no other software needs it, or use `link: \
                     unicast` if the network floods; until then, keep every service at `mode: \
                     single`"
                ),
            ),

            Self::RulesNotInstalled { error } => Text::new(
                format!("cannot install the nftables rules: {error}"),
                "this host serves no clients until they are installed; the agent tries again \
                 every second",
            ),
            Self::RulesOverwritten {
                last_change,
                quiet_s,
            } => Text::new(
                format!(
                    "another program keeps changing onemac's interfaces or rules on this host \
                     (last change: {})",
                    last_change
                        .as_deref()
                        .unwrap_or("the nftables rules were changed")
                ),
                format!(
                    "find the program with `nft monitor` and `ip monitor`, and stop it; the other \
                     hosts serve this host's clients until there has been no change for {quiet_s} \
                     seconds"
                ),
            ),
            Self::RulesSavedForBoot { file } => Text::new(
                format!(
                    "{file} contains a saved copy of onemac's nftables tables that cannot be \
                     loaded at boot"
                ),
                "remove every table whose name starts with `onemac` from the file; otherwise nft \
                 rejects the whole file, including this host's own firewall",
            ),
            Self::TcFiltersRefused { interface, error } => Text::new(
                format!(
                    "the kernel refuses a tc filter on {interface} ({error}), so this host can \
                     disturb the clients of other hosts while its nftables rules are missing"
                ),
                "load the modules sch_ingress and cls_bpf (CONFIG_NET_SCH_INGRESS and \
                 CONFIG_NET_CLS_BPF)",
            ),

            Self::RenewalInterfaceDown { error } => Text::new(
                error,
                "this host serves no clients until the interface is up",
            ),
            Self::RenewalNeedsTransactions { interface } => Text::new(
                format!(
                    "every lease renewal needs an nftables transaction, because the agent's \
                     renewal frames on {interface} do not reach table netdev onemac"
                ),
                "this delays other users of nftables; run `nft list hooks` and look for another \
                 program's egress chain on that interface",
            ),

            Self::RoutesNotInstalled { error } => Text::new(
                format!(
                    "{error}, so programs on this host or clients in a VIP's subnet may not reach \
                     the service"
                ),
                "the agent tries again every second; see `ip route show table all proto 147`",
            ),
            // The message omits the addresses, so that each new destination does not cause a new
            // event.
            Self::RoutingDisabled => Text::new(
                "packets for other networks arrive at the cluster MAC and are dropped, because \
                 `router` is off",
                "if clients use a VIP as their gateway, set `router: true` in the config file and \
                 enable IP forwarding on every host; `nft list set netdev onemac not_routed4` (or \
                 `not_routed6`) shows the destinations",
            ),
            Self::TooManyContainerInterfaces { count } => Text::new(
                format!(
                    "this host has {count} container interfaces, but only \
                     {MAX_INTERNAL_INTERFACES} can be allowed to use the VIPs"
                ),
                "attach the containers to a bridge, which counts as one interface",
            ),

            Self::InterfaceMonitorStopped => Text::new(
                "the kernel has stopped reporting interface changes, so new containers on this \
                 host cannot use the VIPs",
                "onemac restart",
            ),
            Self::FrameMonitorFailed { error } => Text::new(
                format!("cannot monitor incoming frames on the VIP interface: {error}"),
                "make sure that the agent has CAP_NET_RAW and the host has free memory; until \
                 then it cannot detect a link that receives nothing",
            ),
            Self::ResponderFailed { error } => Text::new(
                format!(
                    "this host cannot answer ARP requests and neighbour solicitations for the \
                     VIPs: {error}"
                ),
                "the agent keeps trying; drain this host if the error persists",
            ),
            Self::SysctlBackupUnreadable {
                file,
                moved_to,
                error,
            } => Text::new(
                format!(
                    "cannot read the saved sysctl values in {} ({error}), so the sysctls that an \
                     earlier agent changed cannot be restored",
                    file.display()
                ),
                format!(
                    "compare the sysctls in docs/reference/sysctls.md with {} and /etc/sysctl.d, \
                     then restart the agent",
                    moved_to.display()
                ),
            ),

            Self::XdpNotLoaded { error } => Text::new(
                error,
                "nftables drops the other hosts' packets instead, which uses more CPU",
            ),
            Self::XdpInUse { interface } => Text::new(
                format!("another program has attached an XDP program to {interface}"),
                "set `xdp: off`, or detach that program with `ip link set INTERFACE xdp off`",
            ),
            Self::XdpNotAttached {
                interface,
                mode,
                error,
            } => Text::new(
                format!(
                    "cannot attach the XDP program to {interface} (`xdp: {}`): {error}",
                    mode.as_str()
                ),
                "set `xdp: auto`; until then, nftables alone drops the other hosts' packets",
            ),
        }
    }
}

//! A condition for every code, and for every variant that has other events than its code's usual
//! ones.

use std::path::PathBuf;
use std::time::Duration;

use onemac_config::Role;
use onemac_core::delivery::IpVersion;
use onemac_core::node::HoldReason;
use onemac_decisions::comparison::ports::Port;
use onemac_decisions::delivery::relay::Cause;
use onemac_decisions::delivery::return_path::Missing;
use onemac_decisions::overload::SignalError;
use onemac_rules::{MacAddr, Protocol};

use crate::observe::conditions::*;
use crate::observe::zones::{NewerPeer, ZoneId};
use crate::util::container::Environment;

const VIP: [u8; 4] = [192, 0, 2, 53];

fn peer() -> String {
    "b".into()
}

fn peers() -> Vec<String> {
    vec![peer()]
}

fn web() -> String {
    "web".into()
}

fn text() -> String {
    "x".into()
}

/// Returns the conditions that subsystems raise.
pub fn raised() -> Vec<Condition> {
    let local = local_faults().into_iter().map(Condition::Local);
    let kernel = kernel_faults().into_iter().map(Condition::Kernel);
    let client = client_faults().into_iter().map(Condition::Client);
    local.chain(kernel).chain(client).collect()
}

/// Returns the conditions that follow from the state of the cluster.
pub fn detected() -> Vec<Condition> {
    let probes = probe_faults().into_iter().map(Condition::Probe);
    [holds(), hosts(), configs(), services(), probes.collect()].concat()
}

#[rustfmt::skip]
fn local_faults() -> Vec<LocalFault> {
    use LocalFault::*;
    vec![
        HeartbeatSocketFailed { interface: text(), error: text() },
        HeartbeatNotSent { interface: text(), error: text() },
        ProbeSocketFailed { address: (VIP, 7953).into(), error: text() },
        SecretReused,
        StalledByUpdate,
        RunDirectorySlow { took: Duration::from_secs(1) },
        CheckpointNotSaved { file: PathBuf::new(), error: text() },
        OverridesNotSaved { error: text() },
        RecordNotSaved { subject: "", file: "/r".into(), error: text() },
        RecordingStopped { file: PathBuf::new(), cause: RecordingFailure::SlowDisk },
        MemoryNotLocked { error: text(), environment: Environment::Host },
        ThreadRestarted { thread: text() },
        TaskFailed { thread: text() },
        LogBlocked,
        ReloadRefused,
        ScriptRefused(crate::config::root_commands::RefusedCommand { name: text(), file: "/s".into(), why: text(), advice: text() }),
        EventHookFailed { error: text(), undelivered: 1 },
        RoleHookFailed { service: web(), role: Role::Active, program: text(), error: text(), is_overdue: false },
        MetricsUnavailable { error: text() },
        IpvsUpdateFailed { error: text() },
        IpvsTimeoutsNotSet { error: text() },
        IpvsSyncFailed { error: text() },
        ConnectionTableFull,
        ReplicationFull,
        SnatPortsExhausted { server: text(), ports: 1 },
    ]
}

#[rustfmt::skip]
fn kernel_faults() -> Vec<KernelFault> {
    use KernelFault::*;
    vec![
        PacketPathFailed { error: text() },
        ResponderFailed { error: text() },
        InterfaceRenamed { configured: text(), name: text() },
        BondLeaksClusterMac { bond: text(), mode: text() },
        LroEnabled { interface: text(), error: text() },
        BridgeFiltered { interface: text(), setting: "x" },
        RulesNotInstalled { error: text() },
        RulesOverwritten { last_change: None, quiet_s: 1 },
        RulesSavedForBoot { file: "x" },
        ConnectionsUntracked { service: web(), protocol: Protocol::Tcp, port: 80, rule: text() },
        TcFiltersRefused { interface: text(), error: text() },
        RenewalInterfaceDown { error: text() },
        RoutesNotInstalled { error: text() },
        RoutingDisabled,
        InterfaceMonitorStopped,
        FrameMonitorFailed { error: text() },
        SysctlBackupUnreadable { file: PathBuf::new(), moved_to: PathBuf::new(), error: text() },
        XdpNotLoaded { error: text() },
    ]
}

#[rustfmt::skip]
fn client_faults() -> Vec<ClientFault> {
    use ClientFault::*;
    let first = FirewallFault::PublishedPortsUntracked { ports: vec![text()] };
    vec![
        Ipv6Unavailable(Ipv6Fault::Disabled { interface: text() }),
        Ipv6NotForwarded { is_router: false },
        ConntrackFull { max: 1 },
        ConntrackNearlyFull { max: 1 },
        Firewall { first, others: 0, blocked_services: Vec::new() },
        GossipAddressMissing { address: VIP.into() },
        InboundLoss,
        Misdirected { sender: [2; 6], cluster_mac: [2; 6], is_relayed: false },
        Misdirected { sender: [2; 6], cluster_mac: [2; 6], is_relayed: true },
        RulesBypassed { are_clients_served: false },
        ReversePathFilter { interface: text(), reply_interface: text() },
        VipConflict(LocalConflict::OtherInterface { vip: VIP.into(), prefix: 24, interface: text() }),
        ReturnPathLost { is_ipv6: false, interface: text(), missing: Missing::Address },
        ReturnPathLost { is_ipv6: true, interface: text(), missing: Missing::Address },
        RelayedPacketsDropped { cause: Cause::SourceFilter, hosts: peers(), services: vec![web()] },
        TrafficNotMoved { is_relayed: true },
        ServiceAddress(AddressFault::NotUpdated { error: text() }),
        ServiceRoute { route: text(), cause: text() },
        ConnectsFromVip { vip: VIP.into(), remote: (VIP, 25).into() },
    ]
}

#[rustfmt::skip]
fn holds() -> Vec<Condition> {
    use HoldReason::*;
    let held = |reason, no_carrier, outage| Condition::Held {
        reason,
        context: HoldContext { no_carrier, ..HoldContext::default() },
        outage,
    };
    let reasons = [
        Listening { missing: peers() },
        Unconfirmed { hosts: peers() },
        Config { hosts: peers() },
        Version { hosts: peers() },
        Secret { hosts: peers() },
        Minority { missing: peers() },
        NoLink,
        Isolated,
        NameTaken,
        AddressTaken { mac: [2; 6] },
        HeldDown,
    ];

    let mut holds = Vec::from(reasons.map(|reason| held(reason, false, false)));
    holds.push(held(NoLink, true, true));
    holds
}

#[rustfmt::skip]
fn hosts() -> Vec<Condition> {
    use Condition::*;
    vec![
        LeaseExpired,
        NoAgreement { hosts: peers() },
        HostDown { host: peer(), silent_s: 1, partitioned: false, serving: true },
        HostDown { host: peer(), silent_s: 1, partitioned: true, serving: true },
        HostLeft { host: peer(), absent_s: 60, is_overdue: false },
        HostLeft { host: peer(), absent_s: 600, is_overdue: true },
        NeverSeen { hosts: peers(), gossip_port: 7953 },
        Joining { hosts: peers() },
        SlowPeers { delays_ms: vec![(peer(), 300)] },
        CannotReceive { hosts: peers() },
        SmallMtu { hosts: peers() },
        NotOnSegment { hosts: peers(), interface: text() },
        RejectedDatagrams { forged: 0, replayed: 1, unknown: 0, last_sender: None, gossip_port: 7953 },
        Peer { hosts: peers(), fault: ReportedFault::Known(ClientFault::InboundLoss) },
        Peer { hosts: peers(), fault: ReportedFault::Unknown },
        LeavingLosesQuorum {
            host: peer(), remaining: peers(), configured: 3, absent: peers(), one_suffices: true,
        },
    ]
}

#[rustfmt::skip]
fn configs() -> Vec<Condition> {
    use Condition::*;
    let stage = RotationStage::OldInUse { hosts: peers() };
    vec![
        ProtocolMismatch { hosts: peers() },
        SecretMismatch { hosts: peers() },
        UndecodableMessages { count: 1 },
        ConfigMismatch { hosts: peers(), keys: Vec::new() },
        UnlistedHosts { hosts: peers(), keys: Vec::new() },
        ConfigPendingOnPeers { hosts: peers() },
        ConfigPendingHere { hosts: peers() },
        ConfigFileChanged { file: text(), change: FileChange::NeedsRestart },
        ConfigAdvice(Text { what: text(), advice: text() }),
        SecretRotation { accepted: Vec::new(), file: text(), stage },
        MixedVersions { hosts: peers(), cluster_protocol: 14, own_protocol: 15 },
    ]
}

#[rustfmt::skip]
fn services() -> Vec<Condition> {
    use Condition::*;
    let unhealthy = |failover| ServiceUnhealthy { service: web(), host: peer(), reason: text(), failover };
    let overloaded = |is_critical| Load(LoadFault::Overloaded {
        service: web(), hosts: Vec::new(), hosts_with_room: Vec::new(), is_critical, balance: None,
    });
    vec![
        ServiceUnserved { service: web(), unavailable: Vec::new() },
        TwoPrimaries { service: web(), barred: peer(), active: None },
        AwaitsLastActive { service: web(), host: peer(), awaited: peers(), was_last_active: false },
        LastResort { host: peer(), service: web(), excluded: Excluded::Drained, unavailable: Vec::new() },
        LastResort { host: peer(), service: web(), excluded: Excluded::Leaving, unavailable: Vec::new() },
        unhealthy(Failover::Moved),
        unhealthy(Failover::NoHealthyHost),
        RealServerUnhealthy { service: web(), server: text(), reason: text() },
        FailsClients(FailingHost {
            host: peer(),
            port: Port { service: web(), number: 80, is_udp: false, is_ipv6: false },
            evidence: Default::default(),
            other_ports: Vec::new(),
        }),
        ZoneBehind(StaleZone {
            host: peer(),
            id: ZoneId { service: web(), zone: text() },
            serial: 1,
            newer: NewerPeer { host: text(), serial: 2 },
        }),
        overloaded(false),
        overloaded(true),
        Load(LoadFault::NoSignal { service: web(), error: SignalError::NoPorts }),
        Server(ServerFault::WrongSource { program: text(), vip: VIP.into(), ports: vec![53], has_nonlocal_bind: false }),
    ]
}

#[rustfmt::skip]
fn probe_faults() -> Vec<ProbeFault> {
    use ProbeFault::*;
    let mac = MacAddr([2; 6]);
    vec![
        NoHostReached { config_file: PathBuf::new() },
        HostsIsolated { port: 7953 },
        RelayUnavailable { cause: Cause::SourceFilter, hosts: peers() },
        HostNotReached { host: peer(), is_relay_mode: false, kept_services: Vec::new() },
        HostNotReached { host: "me".into(), is_relay_mode: false, kept_services: vec![text()] },
        ClusterMacLearned { host: "me".into(), receiver: peer() },
        DroppedOnHost { host: peer(), kept_services: Vec::new() },
        DroppedOnHost { host: "me".into(), kept_services: vec![text()] },
        ProbesFiltered { host: "me".into(), port: 7953 },
        ForeignHost { vip: text(), mac },
        RepliesBlocked {
            host: peer(), missed_by: peers(), version: IpVersion::V4, proxy: None, cluster_mac: mac,
        },
        GatewayUnreachable { router: text(), unanswered: peers(), answered: peers() },
        GatewayUnreachable { router: text(), unanswered: peers(), answered: Vec::new() },
        NoDefaultGateway { host: peer(), version: IpVersion::V6, gateway: None },
    ]
}

//! What makes two conditions the same problem, although their details may differ.

use onemac_core::delivery::IpVersion;

use crate::observe::conditions::codes::{host, network};
use crate::observe::conditions::{ClientFault, Code, Condition, LoadFault, LocalFault, ProbeFault};

/// A problem's code and subject. Its events have keys of the same names.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProblemId {
    pub code: String,
    /// The affected peer, or `None` for this host and for the whole cluster.
    pub host: Option<String>,
    pub service: Option<String>,
    /// Whatever else tells problems with this code apart, such as the address of a router.
    pub subject: Option<String>,
}

impl ProblemId {
    /// Identifies a condition, which must have been [split by host](split_by_host).
    pub fn of(condition: &Condition, me: &str) -> Self {
        let code = condition.code();
        let scope = Scope::of(condition);
        let unusual_kind = Some(condition.kind()).filter(|kind| *kind != code.usual_kind());

        ProblemId {
            code: code.id.into(),
            host: scope.host.filter(|host| *host != me).map(Into::into),
            service: scope.service.map(Into::into),
            subject: scope.subject.or(unusual_kind.map(Into::into)),
        }
    }

    pub fn unsaved_overrides() -> Self {
        Self::second_kind(&host::STATE_NOT_SAVED)
    }

    pub fn failed_responder() -> Self {
        Self::second_kind(&network::DATA_PATH_DOWN)
    }

    pub fn lost_return_path(version: IpVersion) -> Self {
        match version {
            IpVersion::V4 => Self::from(&network::RETURN_PATH_LOST),
            IpVersion::V6 => Self::second_kind(&network::RETURN_PATH_LOST),
        }
    }

    pub fn missing_gateway(version: IpVersion) -> Self {
        ProblemId {
            subject: Some(version_name(version).into()),
            ..Self::from(&network::NO_DEFAULT_GATEWAY)
        }
    }

    fn second_kind(code: &Code) -> Self {
        ProblemId {
            subject: Some(code.kinds[1].into()),
            ..code.into()
        }
    }
}

/// Identifies the problem of this host as a whole that has this code.
impl From<&Code> for ProblemId {
    fn from(code: &Code) -> Self {
        ProblemId {
            code: code.id.into(),
            ..ProblemId::default()
        }
    }
}

/// Splits a condition that lists several peers, because each of them recovers by itself.
pub fn split_by_host(mut condition: Condition) -> Vec<Condition> {
    let Some(hosts) = listed_peers(&mut condition).map(std::mem::take) else {
        return vec![condition];
    };

    let for_host = |host| {
        let mut part = condition.clone();
        listed_peers(&mut part)?.push(host);
        Some(part)
    };
    hosts.into_iter().filter_map(for_host).collect()
}

fn listed_peers(condition: &mut Condition) -> Option<&mut Vec<String>> {
    match condition {
        Condition::NeverSeen { hosts, .. }
        | Condition::Joining { hosts }
        | Condition::CannotReceive { hosts }
        | Condition::SmallMtu { hosts }
        | Condition::NotOnSegment { hosts, .. }
        | Condition::ProtocolMismatch { hosts }
        | Condition::SecretMismatch { hosts }
        | Condition::ConfigMismatch { hosts, .. }
        | Condition::UnlistedHosts { hosts, .. }
        | Condition::Peer { hosts, .. } => Some(hosts),
        _ => None,
    }
}

/// What a condition is about.
#[derive(Default)]
struct Scope<'a> {
    host: Option<&'a str>,
    service: Option<&'a str>,
    subject: Option<String>,
}

impl<'a> Scope<'a> {
    fn of(condition: &'a Condition) -> Self {
        let whole = Scope::default();
        match condition {
            Condition::HostDown { host, .. } | Condition::HostLeft { host, .. } => whole.host(host),
            Condition::NeverSeen { hosts, .. }
            | Condition::Joining { hosts }
            | Condition::CannotReceive { hosts }
            | Condition::SmallMtu { hosts }
            | Condition::NotOnSegment { hosts, .. }
            | Condition::ProtocolMismatch { hosts }
            | Condition::SecretMismatch { hosts }
            | Condition::ConfigMismatch { hosts, .. }
            | Condition::UnlistedHosts { hosts, .. } => whole.only_host(hosts),
            Condition::Peer { hosts, fault } => Scope {
                subject: fault.code().map(|code| code.id.into()),
                ..whole.only_host(hosts)
            },

            Condition::ServiceUnserved { service, .. }
            | Condition::Local(LocalFault::RoleHookFailed { service, .. })
            | Condition::Load(
                LoadFault::Overloaded { service, .. } | LoadFault::NoSignal { service, .. },
            ) => whole.service(service),
            Condition::LastResort { host, service, .. }
            | Condition::StaysActive { host, service, .. }
            | Condition::AwaitsLastActive { host, service, .. }
            | Condition::TwoPrimaries {
                barred: host,
                service,
                ..
            }
            | Condition::ServiceUnhealthy { host, service, .. } => {
                whole.host(host).service(service)
            }
            Condition::FailsClients(failing) => {
                whole.host(&failing.host).service(&failing.port.service)
            }
            Condition::ZoneBehind(stale) => whole
                .host(&stale.host)
                .service(&stale.id.service)
                .subject(&stale.id.zone),
            Condition::RealServerUnhealthy {
                service, server, ..
            } => whole.service(service).subject(server),

            Condition::Local(LocalFault::ScriptRefused(command)) => whole.subject(&command.file),
            Condition::Local(LocalFault::RecordNotSaved { file, .. }) => {
                whole.subject(&file.to_string_lossy())
            }
            Condition::Client(ClientFault::ServiceRoute { route, .. }) => whole.subject(route),
            Condition::Client(ClientFault::ServiceAddress(fault)) => Scope {
                subject: fault.address().map(|address| address.to_string()),
                ..whole
            },
            Condition::Probe(fault) => Self::of_probe(fault),

            Condition::Held { .. }
            | Condition::LeaseExpired
            | Condition::NoAgreement { .. }
            | Condition::SlowPeers { .. }
            | Condition::RejectedDatagrams { .. }
            | Condition::UndecodableMessages { .. }
            | Condition::ConfigPendingOnPeers { .. }
            | Condition::ConfigPendingHere { .. }
            | Condition::ConfigFileChanged { .. }
            | Condition::ConfigAdvice(_)
            | Condition::SecretRotation { .. }
            | Condition::MixedVersions { .. }
            | Condition::LeavingLosesQuorum { .. }
            | Condition::Server(_)
            | Condition::Local(_)
            | Condition::Kernel(_)
            | Condition::Client(_) => whole,
        }
    }

    fn of_probe(fault: &'a ProbeFault) -> Self {
        let whole = Scope::default();
        match fault {
            ProbeFault::HostNotReached { host, .. }
            | ProbeFault::ClusterMacLearned { host, .. }
            | ProbeFault::DroppedOnHost { host, .. }
            | ProbeFault::RepliesBlocked { host, .. } => whole.host(host),
            ProbeFault::NoDefaultGateway { host, version, .. } => {
                whole.host(host).subject(version_name(*version))
            }
            ProbeFault::ProbesFiltered { host, .. } => whole.host(host).subject("probes"),
            ProbeFault::RelayUnavailable { .. } => whole.subject("probes"),
            ProbeFault::ForeignHost { vip, .. } => whole.subject(vip),
            ProbeFault::GatewayUnreachable { router, .. } => whole.subject(router),
            ProbeFault::NoHostReached { .. } | ProbeFault::HostsIsolated { .. } => {
                whole.subject("all hosts")
            }
        }
    }

    fn host(mut self, host: &'a str) -> Self {
        self.host = Some(host);
        self
    }

    fn only_host(mut self, hosts: &'a [String]) -> Self {
        self.host = hosts.first().map(String::as_str);
        self
    }

    fn service(mut self, service: &'a str) -> Self {
        self.service = Some(service);
        self
    }

    fn subject(mut self, subject: &str) -> Self {
        self.subject = Some(subject.into());
        self
    }
}

fn version_name(version: IpVersion) -> &'static str {
    match version {
        IpVersion::V4 => "IPv4",
        IpVersion::V6 => "IPv6",
    }
}

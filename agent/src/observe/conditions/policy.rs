//! How a condition is handled. That follows from its code's row, except for the cases listed here,
//! in which the details matter.

use super::codes::{Delay, Effect, HELD_KIND, Nature};
use super::{
    ClientFault, Condition, Excluded, Failover, KernelFault, LoadFault, LocalFault, ProbeFault,
    Severity,
};

impl Condition {
    pub fn severity(&self) -> Severity {
        match self {
            Self::Peer { fault, .. } => fault.severity(),
            Self::HostLeft {
                is_overdue: false, ..
            } => Severity::Notice,

            Self::Held { outage: false, .. }
            | Self::Probe(ProbeFault::RelayUnavailable { .. })
            | Self::Client(ClientFault::Misdirected {
                is_relayed: true, ..
            })
            | Self::Client(ClientFault::RulesBypassed {
                are_clients_served: true,
            }) => Severity::Warning,

            Self::Held { outage: true, .. }
            | Self::HostDown {
                partitioned: true, ..
            }
            | Self::Load(LoadFault::Overloaded {
                is_critical: true, ..
            })
            | Self::Client(ClientFault::ConntrackFull { .. }) => Severity::Critical,
            Self::ServiceUnhealthy { failover, .. } if *failover != Failover::Moved => {
                Severity::Critical
            }
            Self::Probe(fault) if fault.is_critical() => Severity::Critical,

            _ => self.code().effect.into(),
        }
    }

    /// Returns when the condition gets its event on the host named `me`.
    pub fn delay(&self, me: &str) -> Delay {
        let usual = self.code().delay;
        match self {
            _ if usual == Delay::Never || self.severity() == Severity::Notice => Delay::Never,
            Self::Held { .. } => Delay::Hold,
            Self::LastResort {
                excluded: Excluded::Leaving,
                ..
            } => Delay::Long,

            Self::Probe(
                ProbeFault::HostNotReached { host, .. }
                | ProbeFault::ClusterMacLearned { host, .. }
                | ProbeFault::DroppedOnHost { host, .. },
            ) if host == me => Delay::OwnKind,
            Self::Probe(ProbeFault::ForeignHost { .. } | ProbeFault::RelayUnavailable { .. }) => {
                Delay::Short
            }

            _ => usual,
        }
    }

    pub fn is_symptom(&self) -> bool {
        self.code().nature == Nature::Symptom
            || matches!(self, Self::Probe(ProbeFault::DroppedOnHost { .. }))
    }

    /// Returns the `kind` in the status and the metrics, which is coarser than the code.
    pub fn kind(&self) -> &'static str {
        let code = self.code();
        match self {
            Self::Held { .. } => HELD_KIND,
            Self::Local(
                LocalFault::OverridesNotSaved { .. } | LocalFault::HeartbeatNotSent { .. },
            )
            | Self::Kernel(KernelFault::ResponderFailed { .. })
            | Self::Client(ClientFault::ReturnPathLost { is_ipv6: true, .. }) => code.kinds[1],
            _ => code.usual_kind(),
        }
    }
}

impl From<Effect> for Severity {
    fn from(effect: Effect) -> Self {
        match effect {
            Effect::Note => Severity::Notice,
            Effect::Harmless | Effect::MayFail => Severity::Warning,
            Effect::Failing => Severity::Critical,
        }
    }
}

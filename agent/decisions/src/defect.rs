//! Deliberate bugs outside the core, which show that the simulator runs these state machines and
//! checks their results. They take effect only with the `mutations` feature.

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The delivery probes never tell the core that a peer's probes are missing.
    IgnoresMissingProbes,
    /// The resolution probes ignore a machine that answers for a VIP.
    IgnoresHolder,
    /// The relay test does not notice the packets that it has asked for.
    MissesTestPackets,
    /// The relay role keeps the first routes that it has computed.
    StaleRoutes,
    /// A host that returns keeps its sockets unless it has seen a peer claim the service.
    TrustsCurrentClaims,
    /// A host starts its `active` hooks without waiting for the hooks of the old host.
    IgnoresPendingHooks,
}

impl Defect {
    /// Returns whether this is the bug that an agent has been given.
    pub(crate) fn is(self, given: Option<Defect>) -> bool {
        cfg!(feature = "mutations") && given == Some(self)
    }
}

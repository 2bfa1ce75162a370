//! Deliberate protocol bugs, used to prove that the simulator and the state exploration detect
//! them.
//!
//! They are compiled only with the `mutations` feature, which only those two tools enable.

macro_rules! rules {
    ($($(#[$what:meta])+ $name:literal => $mutation:ident,)+) => {
        /// A protocol rule to disable.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutation {
            $($(#[$what])+ $mutation,)+
        }

        /// The rule names from docs/internals, each with the mutation that disables the rule.
        #[cfg(feature = "mutations")]
        pub const RULES: &[(&str, Mutation)] = &[$(($name, Mutation::$mutation),)+];
    };
}

// Each entry documents the behaviour when the rule is disabled.
rules! {
    /// A silent host is declared down as soon as its lease expires, with no margin for clock error.
    "margin" => NoMargin,
    /// A silent host is declared down after two heartbeats, as in a simple failure detector.
    "expiry" => ShortExpiry,
    /// Slices are acquired regardless of the other hosts' views.
    "agreement" => NoAgreement,
    /// A slice is released in the report before it is released in the kernel.
    "release-first" => ReportBeforeRelease,
    /// A host keeps serving after a stall or after its lease has expired.
    "guards" => NoGuards,
    /// All incarnations of a host are treated as the same one.
    "incarnations" => NoIncarnations,
    /// The lease starts at the last report sent, whether or not another host has received it.
    "acknowledgements" => NoAcknowledgements,
    /// A peer that has been silent for a heartbeat no longer limits the lease.
    "prompt-answers" => IgnoreSilentPeers,
    /// The lease is never shortened, even if a host reappears and does not acknowledge us.
    "shrinking-lease" => LeaseNeverShrinks,
    /// A host keeps its lease when it first hears from a joining host that is about to serve.
    "candidates" => IgnoreCandidates,
    /// A renewal counts before the kernel confirms it.
    "confirmed-renewals" => RenewalsUnconfirmed,
    /// A host that receives no frames keeps serving.
    "deafness" => ServeWhileIsolated,
    /// Peers wait for a host that reports being isolated.
    "deaf-unawaited" => WaitForIsolatedPeers,
    /// A joining host listens for only one expiry period when a peer is missing.
    "long-listening" => ShortListening,
    /// A joining host treats any report from a peer as an acknowledgement.
    "answered-joining" => ReportCountsAsAck,
    /// A view counts as a vote even if there are live hosts outside it.
    "votes" => AlwaysVote,
    /// Agreement ignores hosts with a different config, even if they hold slices.
    "other-definitions" => IgnoreOtherConfigs,
    /// Hosts with a different config count towards the quorum that allows a takeover.
    "voting-quorum" => OtherConfigsCount,
    /// The old owner reassigns slices that another host has already acquired through its relay.
    "handed" => ForgetHandedOver,
    /// The peers' acknowledgements are lost on restart.
    "restart-handover" => RestartLosesAcks,
    /// The checkpoint omits silent peers.
    "kept-silence" => CheckpointOmitsSilentPeers,
    /// Time spent stalled counts towards the listening period.
    "awake-listening" => StallCountsAsListening,
    /// Acknowledgements from an earlier entry into a view also count when the view is entered
    /// again.
    "fresh-answers" => StaleAcks,
    /// Slices that peers relay to a third host are ignored.
    "relays" => IgnoreRelays,
    /// Connections that belong to other hosts are reset.
    "silence" => ResetsAll,
    /// The drain timeout also runs on a host that is in service.
    "lasting" => NothingLasts,
    /// A host that takes back a slice that it is still relaying resets unknown connections at once.
    "taken-back" => ResetsTakenBack,
    /// The new owner of a failed host's slice resets unknown connections without waiting for the
    /// other hosts' connection lists.
    "lists" => NoLists,
    /// A connection list is accepted even if the slice was released after it was requested.
    "fresh-lists" => StaleLists,
    /// A host without a majority takes over as soon as the hosts that it can reach agree.
    "announced-takeover" => TakesOverUnannounced,
    /// A majority's lease ignores hosts that may take over alone.
    "lone-hosts" => IgnoreLoneHosts,
    /// A host rejoins immediately after a connectivity problem.
    "aside" => NoHoldDown,
    /// A host sends reports right after a pause, before it has heard from its peers again.
    "catching-up" => ReportsAfterPause,
    /// A host never promises not to take over.
    "promise" => NoPromise,
    /// A host neither makes nor relies on a limited promise.
    "limited-promise" => NoLimitedPromise,
    /// A host may declare a peer down as soon as it has withdrawn its promise.
    "promise-notice" => NoNotice,
    /// A silent host's connections are reset as soon as its slices are taken over.
    "reset-wait" => ResetsAtOnce,
    /// A host keeps its slices even if it receives no client traffic.
    "blindness" => ServeWithoutDelivery,
    /// With [`super::Partition::Majority`], acknowledgements count immediately, without a probation
    /// period.
    "probation" => NoProbation,
}

#[cfg(feature = "mutations")]
impl Mutation {
    /// Returns the mutation that disables the named rule, or an error if there is no such rule.
    pub fn without(rule: &str) -> Result<Self, &'static str> {
        RULES
            .iter()
            .find(|(name, _)| *name == rule)
            .map(|&(_, mutation)| mutation)
            .ok_or("there is no such rule")
    }
}

#[cfg(test)]
mod tests;

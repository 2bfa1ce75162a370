//! Decides which flows must leave their real server.
//!
//! Conntrack and IPVS keep a UDP flow on its first server for as long as the client keeps sending,
//! so such a client only moves if its entry is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{Backends, ServerAddress};
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;

use crate::pool::{Server, Target};

/// How long a working server keeps its flows after it has stopped getting new ones, so that it can
/// reply to the requests that it has already received.
///
/// Whatever the server sends to its former clients after that does not reach them.
pub const REPLY_GRACE: Duration = Duration::from_secs(2);

/// What happens to the flows of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// They stay on the server.
    #[default]
    Stay,
    /// UDP flows and unanswered TCP connections get another server.
    Move,
    /// Established TCP connections are ended too, because the server is down.
    Reset,
}

impl Fate {
    /// Returns whether a flow with this fate loses its entry in the kernel.
    pub fn ends(self, is_established_tcp: bool) -> bool {
        match self {
            Fate::Stay => false,
            Fate::Move => !is_established_tcp,
            Fate::Reset => true,
        }
    }
}

/// The fates for every server that a service has had.
#[derive(Clone, Debug, Default)]
pub struct Fates(BTreeMap<(ServerAddress, Option<u16>), PerVersion<Verdict>>);

#[derive(Clone, Copy, Debug, Default)]
struct Verdict {
    fate: Fate,
    /// The last time at which the server was entitled to its flows.
    entitled_at: Time,
}

impl Fates {
    /// Returns the address and port of every server.
    pub fn servers(&self) -> impl Iterator<Item = (ServerAddress, Option<u16>)> {
        self.0.keys().copied()
    }

    /// Returns the fate of the flows to `vip` whose server `matches` an address and port, or `None`
    /// if the service has never had such a server.
    pub fn find(
        &self,
        vip: IpAddr,
        matches: impl Fn(ServerAddress, Option<u16>) -> bool,
    ) -> Option<Fate> {
        let version = if vip.is_ipv4() {
            IpVersion::V4
        } else {
            IpVersion::V6
        };

        // A server can be known both with and without the service's port.
        self.0
            .iter()
            .filter(|((address, port), _)| matches(*address, *port))
            .map(|(_, verdicts)| verdicts.get(version).fate)
            .min()
    }

    /// Decides the fate of each server's flows, per IP version. They only leave a server that has
    /// no weight in `targets`, and only if a healthy server or the sorry server has one.
    /// `has_failed` excludes servers that have merely not been checked yet.
    pub(crate) fn update(
        &mut self,
        backends: &Backends,
        servers: &[Server],
        targets: &[Target],
        has_failed: impl Fn(&Server) -> bool,
        now: Time,
    ) {
        let sorry = backends.sorry.map(|sorry| (sorry.address, sorry.port));
        let servers: BTreeMap<_, _> = servers
            .iter()
            .map(|server| ((server.address, server.port), server))
            .collect();
        for endpoint in servers.keys().chain(&sorry) {
            self.0.entry(*endpoint).or_default();
        }

        for version in IpVersion::BOTH {
            let chosen: BTreeSet<_> = targets
                .iter()
                .filter(|target| *target.weight.get(version) > 0)
                .map(|target| (target.address, target.port))
                .collect();
            let has_alternative = chosen.iter().any(|endpoint| {
                sorry == Some(*endpoint)
                    || servers.get(endpoint).is_some_and(|server| server.healthy)
            });

            for (endpoint, verdicts) in &mut self.0 {
                let verdict = verdicts.get_mut(version);
                match servers.get(endpoint) {
                    _ if !has_alternative || chosen.contains(endpoint) => verdict.keep(now),
                    Some(server) if server.down && (server.removed || !server.healthy) => {
                        verdict.fate = Fate::Reset;
                    }
                    Some(server) if has_failed(server) => verdict.fate = Fate::Move,
                    Some(server) if !server.removed && !server.moves_clients => verdict.keep(now),
                    // Removed, drained with `moves_clients`, or a sorry server no longer in use.
                    _ => verdict.move_after_grace(now),
                }
            }
        }
    }
}

impl Verdict {
    fn keep(&mut self, now: Time) {
        self.fate = Fate::Stay;
        self.entitled_at = now;
    }

    fn move_after_grace(&mut self, now: Time) {
        if now.since(self.entitled_at) >= REPLY_GRACE {
            self.fate = Fate::Move;
        }
    }
}

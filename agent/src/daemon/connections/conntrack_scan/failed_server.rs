//! Deletes the conntrack entries of the UDP sessions that leave this host after a failed check.
//!
//! The new owner of a slice drops a session that this host has listed, for as long as this host has
//! any connection in the slice. TCP connections stay, so a slice that has any is not listed until
//! its sessions are deleted. If it was listed before the check failed, its sessions stay until
//! those connections have ended, because no host would accept them otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_core::node::Node;
use onemac_core::report::Claims;
use onemac_core::time::Time;
use onemac_decisions::health::{SessionMove, SessionMoves};
use onemac_rules::Protocol;
use onemac_rules::netlink::{Connection, Netfilter as Rules};

use super::endpoints;

/// A slice with its service.
type Slice = (String, u32);

/// What a scan has done about the sessions in each slice. The default is [`Step::Keep`].
pub(super) type Steps = BTreeMap<Slice, Step>;

/// The moved slices whose lists may contain sessions, each with the time of the scan.
#[derive(Default)]
pub(super) struct ListedSlices(BTreeMap<Slice, Time>);

impl ListedSlices {
    /// Returns those of the requested slices that a scan may list, and records them.
    pub(super) fn admit(&mut self, requested: &Claims, steps: &Steps, scanned_at: Time) -> Claims {
        let mut admitted = Claims::new();
        for (service, slices) in requested {
            for slice in slices.iter() {
                let key = (service.clone(), slice);
                match steps.get(&key) {
                    Some(Step::WithholdList) => continue,
                    Some(Step::Delete) => {}
                    Some(Step::Keep) | None => {
                        self.0.insert(key, scanned_at);
                    }
                }
                admitted.entry(service.clone()).or_default().insert(slice);
            }
        }
        admitted
    }

    /// Forgets the slices that have ended or have moved again.
    pub(super) fn forget_outdated(&mut self, node: &Node) {
        self.0.retain(|(service, slice), scanned_at| {
            let moved = node.moving_slices().get(service);
            let moved_at = moved.and_then(|moved| moved.get(slice));
            moved_at.is_some_and(|moved_at| moved_at < scanned_at)
        });
    }
}

/// Describes the sessions that leave this host.
pub(super) struct LeavingSessions {
    moves: SessionMoves,
    /// The slices in `moves` that this host has listed.
    listed: BTreeSet<Slice>,
}

/// What a slice has on this host.
#[derive(Clone, Copy, Default)]
struct Contents {
    has_sessions: bool,
    has_connections: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Keep,
    WithholdList,
    Delete,
}

impl LeavingSessions {
    pub(super) fn new(moves: SessionMoves, listed: &ListedSlices) -> Self {
        let slices = moves.keys().filter(|slice| listed.0.contains_key(*slice));
        let listed = slices.cloned().collect();
        LeavingSessions { moves, listed }
    }

    /// Deletes the sessions that are due from conntrack and from `connections`. `is_open`
    /// selects the connections that keep their slice here.
    pub(super) fn delete(
        &self,
        rules: &mut Rules,
        vips: &[IpAddr],
        connections: &mut Vec<Connection>,
        slice_of: impl Fn(&Connection) -> Slice,
        is_open: impl Fn(&Connection) -> bool,
    ) -> Steps {
        if self.moves.is_empty() {
            return Steps::new();
        }

        let mut contents: BTreeMap<Slice, Contents> = BTreeMap::new();
        for connection in connections.iter().filter(|it| is_open(it)) {
            let contents = contents.entry(slice_of(connection)).or_default();
            match connection.protocol {
                Protocol::Udp => contents.has_sessions = true,
                Protocol::Tcp => contents.has_connections = true,
            }
        }

        let mut steps = Steps::new();
        for (slice, contents) in contents {
            let step = self.step(&slice, contents);
            steps.insert(slice, step);
        }

        let is_session = |connection: &Connection| connection.protocol == Protocol::Udp;
        let sessions: BTreeSet<_> = connections
            .iter()
            .filter(|it| is_session(it) && steps.get(&slice_of(it)) == Some(&Step::Delete))
            .map(endpoints)
            .collect();
        if sessions.is_empty() {
            return steps;
        }

        let is_leaving = |it: &Connection| is_session(it) && sessions.contains(&endpoints(it));
        match rules.delete_connections(vips, &is_leaving) {
            Ok(count) => {
                tracing::info!(
                    "moved {count} UDP sessions to other hosts, because their health check fails \
                     on this one"
                );
                connections.retain(|connection| !is_leaving(connection));
            }
            Err(error) => tracing::warn!("{error}"),
        }
        steps
    }

    fn step(&self, slice: &Slice, contents: Contents) -> Step {
        if contents.has_connections && self.listed.contains(slice) {
            return Step::Keep;
        }

        let is_mixed = contents.has_sessions && contents.has_connections;
        match self.moves.get(slice) {
            Some(SessionMove::Due) => Step::Delete,
            Some(SessionMove::Expected) if is_mixed => Step::WithholdList,
            Some(SessionMove::Expected) | None => Step::Keep,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SessionMove::{Due, Expected};
    use super::*;

    #[test]
    fn only_lists_that_may_contain_sessions_are_recorded() {
        let slice = |number: u32| ("vpn".to_owned(), number);
        let claims = |slices: &[u32]| [("vpn".into(), slices.iter().copied().collect())].into();
        let steps = [(slice(1), Step::WithholdList), (slice(2), Step::Delete)].into();

        let mut listed = ListedSlices::default();
        let admitted = listed.admit(&claims(&[1, 2, 3]), &steps, Time::default());
        assert_eq!(admitted, claims(&[2, 3]));
        assert_eq!(Vec::from_iter(listed.0.into_keys()), [slice(3)]);
    }

    #[test]
    fn no_deleted_session_remains_in_the_owners_list() {
        let slice = ("vpn".to_owned(), 7);
        for (decision, has_connections, is_listed, expected) in [
            (Expected, false, false, Step::Keep),
            (Expected, true, false, Step::WithholdList),
            (Expected, true, true, Step::Keep),
            (Due, false, false, Step::Delete),
            (Due, false, true, Step::Delete),
            (Due, true, false, Step::Delete),
            (Due, true, true, Step::Keep),
        ] {
            let sessions = LeavingSessions {
                moves: [(slice.clone(), decision)].into(),
                listed: is_listed.then(|| slice.clone()).into_iter().collect(),
            };
            let contents = Contents {
                has_sessions: true,
                has_connections,
            };
            assert_eq!(sessions.step(&slice, contents), expected);
        }
    }
}

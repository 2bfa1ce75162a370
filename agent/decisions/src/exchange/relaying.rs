//! Sends peers the messages that they report as missing, including those of third hosts.

use onemac_core::report::HostState;
use onemac_core::time::Time;

use super::heartbeat::Missing;
use super::peer::Peer;
use super::{Exchange, MANY_MISSING, Unicast, happened_lately};

/// Number of relays for each pair of hosts. There are two so that one of them can fail.
const RELAYS: usize = 2;

impl Exchange {
    /// Relays a message from `sender` to the hosts that `sender` cannot reach.
    pub(super) fn relay_to_all(
        &self,
        now: Time,
        sender: &str,
        has_new_body: bool,
        unicasts: &mut Vec<Unicast>,
    ) {
        if self.congested {
            return;
        }
        let Some(from) = self.peers.get(sender) else {
            return;
        };

        for (to, peer) in &self.peers {
            let missing = peer.missing_from(from.tag);
            if missing > Some(Missing::Body) && to != sender && self.is_relay(now, sender, to) {
                let with_body = has_new_body || missing == Some(Missing::Everything);
                if let Some(messages) = from.relay(sender, with_body) {
                    unicasts.push(Unicast {
                        to: to.clone(),
                        messages,
                    });
                }
            }
        }
    }

    /// Sends a host the messages that it reports as missing: our body, and the messages of hosts
    /// that cannot reach it.
    pub(super) fn send_missing(&mut self, now: Time, to: &str, unicasts: &mut Vec<Unicast>) {
        unicasts.extend(self.resend_own_body(now, to));

        let Some(peer) = self.peers.get(to) else {
            return;
        };
        for (sender, from) in &self.peers {
            let missing = peer.missing_from(from.tag);
            let lost = missing == Some(Missing::Everything) && !self.congested;
            let relays =
                lost && self.is_recent(now, from.last_received()) && self.is_relay(now, sender, to);
            // An agent that was restarting may have missed the final message of a departed host,
            // which cannot resend it.
            let repeats = missing == Some(Missing::Body) && self.has_just_left(now, from);

            if (relays || repeats)
                && sender != to
                && let Some(messages) = from.relay(sender, true)
            {
                unicasts.push(Unicast {
                    to: to.into(),
                    messages,
                });
            }
        }
    }

    /// Returns our body for a host that is missing it. The first host to request the body gets it
    /// immediately. The others get it with the next heartbeat.
    fn resend_own_body(&mut self, now: Time, to: &str) -> Option<Unicast> {
        let misses_body = self.peers.get(to)?.missing_from(self.tag) == Some(Missing::Body);
        if !misses_body || !self.body_sent {
            return None;
        }
        self.body_sent = false;

        // A heartbeat from before a stall is not repeated, because its outdated acknowledgements
        // would end the peer's lease.
        if !self.is_recent(now, Some(self.last_sent)) {
            return None;
        }

        let heartbeat = self.heartbeat.as_ref()?;
        let room = self.max_message_size(now);
        Some(Unicast {
            to: to.into(),
            messages: heartbeat.messages(&self.me, self.body.as_deref(), room),
        })
    }

    fn has_just_left(&self, now: Time, peer: &Peer) -> bool {
        let lately = happened_lately(&self.timing, now, peer.last_received());
        lately
            && peer
                .body
                .as_ref()
                .is_some_and(|body| body.report.state == HostState::Left)
    }

    /// Returns whether most hosts are missing many peers that we hear from.
    ///
    /// In that case the hosts are all starting together or are overloaded, and relaying would make
    /// things worse. If only a few hosts are missing many peers, they need relays, because the
    /// other hosts' leases would expire without their acknowledgements.
    pub(super) fn is_congested(&self, now: Time) -> bool {
        let heard: Vec<&Peer> = self
            .peers
            .values()
            .filter(|peer| self.is_recent(now, peer.last_received()))
            .collect();

        let affected = heard.iter().filter(|peer| misses_many(peer, &heard));
        affected.count() * 2 > heard.len()
    }

    /// Returns whether this host must relay from `sender` to `to`. The relays are chosen from the
    /// hosts that hear from both, preferring those with the best link from `sender`.
    fn is_relay(&self, now: Time, sender: &str, to: &str) -> bool {
        let Some((from, receiver)) = self.peers.get(sender).zip(self.peers.get(to)) else {
            return false;
        };
        let Some(our_rank) = relay_rank(self.tag, self.missing(now, sender), from, receiver) else {
            return false;
        };
        if !self.is_recent(now, receiver.last_received()) {
            return false;
        }

        let candidates = self.peers.iter().filter(|(name, peer)| {
            *name != sender && *name != to && self.is_recent(now, peer.last_received())
        });
        let better = candidates
            .filter_map(|(_, peer)| {
                relay_rank(peer.tag, peer.missing_from(from.tag), from, receiver)
            })
            .filter(|rank| *rank < our_rank);
        better.take(RELAYS).count() < RELAYS
    }
}

/// Returns whether a peer gets no direct messages from many of these senders.
fn misses_many(peer: &Peer, senders: &[&Peer]) -> bool {
    let lost = senders
        .iter()
        .filter(|sender| peer.missing_from(sender.tag) > Some(Missing::Body));
    peer.missing.len() > MANY_MISSING && lost.count() > MANY_MISSING
}

/// How suitable a host is as a relay. The lowest rank is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RelayRank {
    missing_from_sender: Option<Missing>,
    tie_breaker: u16,
}

/// Ranks the host with this tag as a relay between two others. Returns `None` if it cannot be one.
fn relay_rank(
    tag: u16,
    missing_from_sender: Option<Missing>,
    sender: &Peer,
    receiver: &Peer,
) -> Option<RelayRank> {
    let hears_sender = missing_from_sender < Some(Missing::Everything);
    let reaches_receiver = receiver.missing_from(tag) <= Some(Missing::Body);
    (hears_sender && reaches_receiver).then_some(RelayRank {
        missing_from_sender,
        tie_breaker: tag ^ sender.tag ^ receiver.tag,
    })
}

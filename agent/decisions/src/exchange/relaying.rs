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
        changed: bool,
        unicasts: &mut Vec<Unicast>,
    ) {
        let Some(from) = self.peers.get(sender).filter(|_| !self.congested) else {
            return;
        };
        for (to, peer) in &self.peers {
            let missing = peer.missing_from(from.tag);
            if missing > Some(Missing::Body) && to != sender && self.is_relay(now, sender, to) {
                let messages = from.relay(sender, changed || missing == Some(Missing::Everything));
                unicasts.extend(messages.map(|messages| Unicast {
                    to: to.clone(),
                    messages,
                }));
            }
        }
    }

    /// Sends a host the messages that it reports as missing: our body, and the messages of hosts
    /// that cannot reach it.
    pub(super) fn send_missing(&mut self, now: Time, to: &str, unicasts: &mut Vec<Unicast>) {
        let misses_ours = self
            .peers
            .get(to)
            .is_some_and(|peer| peer.missing_from(self.tag) == Some(Missing::Body));
        // The first host to request the body gets it immediately. The others get it with the next
        // heartbeat. A heartbeat from before a stall is not repeated, because its outdated
        // acknowledgements would end the peer's lease.
        if misses_ours
            && std::mem::take(&mut self.body_sent)
            && self.is_recent(now, Some(self.last_sent))
        {
            let room = self.max_message_size(now);
            let messages = self
                .heartbeat
                .as_ref()
                .map(|own| own.messages(&self.me, self.body.as_deref(), room));
            unicasts.extend(messages.map(|messages| Unicast {
                to: to.into(),
                messages,
            }));
        }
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
            if (relays || repeats) && sender != to {
                let messages = from.relay(sender, true);
                unicasts.extend(messages.map(|messages| Unicast {
                    to: to.into(),
                    messages,
                }));
            }
        }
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
        let misses_many = |peer: &&&Peer| {
            let lost = || {
                heard
                    .iter()
                    .filter(|from| peer.missing_from(from.tag) > Some(Missing::Body))
            };
            peer.missing.len() > MANY_MISSING && lost().count() > MANY_MISSING
        };
        heard.iter().filter(misses_many).count() * 2 > heard.len()
    }

    /// Returns whether this host must relay from `sender` to `to`. The relays are chosen from the
    /// hosts that hear from both, preferring those with the best link from `sender`.
    fn is_relay(&self, now: Time, sender: &str, to: &str) -> bool {
        let Some((from, receiver)) = self.peers.get(sender).zip(self.peers.get(to)) else {
            return false;
        };
        let order = |missing: Option<Missing>, tag: u16| (missing, tag ^ from.tag ^ receiver.tag);
        let receives = |missing: Option<Missing>| missing < Some(Missing::Everything);
        let reaches = |tag: u16| receiver.missing_from(tag) <= Some(Missing::Body);
        let ours = self.missing(now, sender);
        if !receives(ours) || !reaches(self.tag) || !self.is_recent(now, receiver.last_received()) {
            return false;
        }
        let better = self.peers.iter().filter(|(name, peer)| {
            let missing = peer.missing_from(from.tag);
            name.as_str() != sender
                && name.as_str() != to
                && self.is_recent(now, peer.last_received())
                && receives(missing)
                && reaches(peer.tag)
                && order(missing, peer.tag) < order(ours, self.tag)
        });
        better.take(RELAYS).count() < RELAYS
    }
}

//! The transports of this host's messages: the gossip socket, chitchat, and frames on the service wire.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::libc;
use onemac_core::node::Input;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::exchange::{Outgoing, Unicast, Via};
use onemac_decisions::frames::Frames;

use crate::gossip::anti_entropy::AntiEntropy;
use crate::gossip::auth::Kind;
use crate::gossip::beacon::Beacon;
use crate::gossip::peer_message::PeerMessage;
use crate::gossip::socket::GossipSocket;
use crate::kernel::PathState;
use crate::kernel::frame_watch::FrameWatch;
use crate::observe::warnings::Warnings;

/// Keys of the warnings about the second path for reports.
const BEACON_WARNING: &str = "beacon";
const SENDING_WARNING: &str = "beacon sending";
/// Key of the warning that another cluster has our secret.
const COPIED: &str = "secret copied";
/// Time for which a failure to send on that path stays in the status: large reports may fail and small ones not.
const FAILURE_STANDS: Duration = Duration::from_secs(10);
/// Least time between two attempts to open the second path.
const REOPEN: Duration = Duration::from_secs(1);

/// All ways to other hosts.
pub struct Transports {
    /// Socket for datagrams.
    pub socket: Arc<GossipSocket>,
    /// chitchat, which spreads bodies.
    pub anti_entropy: AntiEntropy,
    /// Newest body that chitchat does not have yet, and time since which it is the newest.
    unspread: Option<(Time, Vec<u8>)>,
    /// Socket for frames on the service wire.
    pub beacon: Beacon,
    /// Watch for any frame of another machine.
    pub frame_watch: FrameWatch,
    warnings: Warnings,
    beacon_due: Time,
    pub refusals: Refusals,
}

impl Transports {
    pub fn new(
        socket: Arc<GossipSocket>,
        anti_entropy: AntiEntropy,
        beacon: Beacon,
        frame_watch: FrameWatch,
        warnings: Warnings,
    ) -> Self {
        let (unspread, beacon_due, refusals) = Default::default();
        Transports { socket, anti_entropy, unspread, beacon, frame_watch, warnings, beacon_due, refusals }
    }

    pub fn send(&self, host: &str, message: &PeerMessage) {
        self.socket.send_to_hosts(Some(host), Kind::PeerMessage, &message.encode());
    }

    /// Returns the time at which the agent or the waiting frames are due.
    pub fn due(&self, now: Time, agent: &Agent) -> Time {
        self.beacon.due(now, agent.pause()).into_iter().fold(agent.next_deadline(), Time::min)
    }

    /// Gives the agent the frames on the service wire; returns whether any was new. Forged frames and copies cause no step.
    /// No pause follows a reading with one message for each of the `others` hosts, and nothing else.
    pub fn receive_frames(&mut self, now: Time, agent: &mut Agent, others: usize) -> bool {
        let frames = self.beacon.read(now, agent.pause());
        let messages = agent.frames.read(now, &frames);
        if messages.is_empty() {
            return false;
        }
        if messages.len() == others && frames.len() == others {
            self.beacon.end_pause();
        }
        self.heard_frame(now, agent);
        agent.receive(now, messages.into_iter().map(|message| (Via::Frame, message)));
        true
    }

    /// Reports frames to the agent once a heartbeat, however many come.
    pub fn heard_frame(&mut self, now: Time, agent: &mut Agent) {
        if self.frame_watch.is_news(now) {
            agent.handle(now, Input::Frame);
        }
    }

    /// Sends a report by datagrams and frames. Returns whether one of them has left.
    pub fn send_report(&mut self, now: Time, outgoing: Outgoing, frames: &Frames, device: &str) -> bool {
        let Outgoing { messages, broadcast, unicast_to, anti_entropy } = outgoing;
        let mut left = broadcast && self.send_on_service_wire(&messages, frames, device);
        for host in &unicast_to {
            for message in &messages {
                left |= self.socket.send_to_hosts(Some(host), Kind::Report, message);
            }
        }
        self.unspread = anti_entropy.map(|body| (now, body)).or(self.unspread.take());
        left
    }

    /// Gives chitchat the newest body once it has lasted. While hosts join, each of them has another one with every heartbeat.
    pub async fn spread(&mut self, now: Time) {
        if let Some((_, body)) = self.unspread.take_if(|(since, _)| now.since(*since) >= LASTING) {
            self.anti_entropy.publish(&body).await;
        }
    }

    /// Sends messages that answer one host, or relay another one's to it.
    pub fn send_unicast(&self, Unicast { to, messages }: &Unicast) {
        for message in messages {
            self.socket.send_to_hosts(Some(to), Kind::Report, message);
        }
    }

    /// Sends frames on the service wire; returns whether all left.
    fn send_on_service_wire(&self, messages: &[Vec<u8>], frames: &Frames, device: &str) -> bool {
        let sent = messages.iter().try_for_each(|message| self.beacon.send(&frames.sign(message)));
        let Err(error) = sent else { return true };
        // The device's queue is full for a moment; or the device is down or gone, which the kernel's side reports.
        if !matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::EAGAIN | libc::ENETDOWN | libc::ENXIO))
        {
            let what = format!("cannot send layer 2 heartbeats on {device}: {error}");
            let advice = "check `ip link` (the MTU must be at least 1280); until then this host's heartbeats travel only \
                 by gossip";
            self.warnings.raise_for(SENDING_WARNING, FAILURE_STANDS, what, advice);
        }
        false
    }

    /// Follows the service device: opens the second path anew if the device has changed.
    pub fn follow_device(&mut self, now: Time, path: &PathState) {
        let PathState { up, index, name, .. } = path;
        if !up || self.beacon.is_on(*index) || now < self.beacon_due {
            return;
        }
        self.beacon_due = now + REOPEN;
        let failed = Beacon::open(*index).map(|beacon| self.beacon = beacon).err();
        let what = failed.map(|error| format!("cannot open the layer 2 heartbeat socket on {name}: {error}"));
        let advice = "the agent retries every second; until then heartbeats travel only by gossip";
        self.warnings.set(BEACON_WARNING, what, advice);
    }

    /// Updates the counts of refused datagrams. Call it about once a second.
    pub fn count_refused(&mut self, now: Time, frames: &mut Frames) {
        if frames.is_copied() {
            let what = "another cluster on this segment uses the same secret; this host ignores its messages";
            let advice = "give that cluster its own secret with `onemac keygen`";
            self.warnings.raise_for(COPIED, REFUSAL_STANDS, what, advice);
        }
        let c = &self.socket.counts;
        let all = [&c.forged, &c.replayed, &c.unknown, &c.unreadable].map(|n| n.load(Ordering::Relaxed));
        self.refusals.count(now, all);
    }
}

/// Time after which an unchanged body is worth spreading by chitchat.
const LASTING: Duration = Duration::from_secs(10);

/// Time without another one after which refused datagrams no longer matter.
const REFUSAL_STANDS: Duration = Duration::from_secs(60);

/// Refused datagrams by kind: all so far, and all until the last quiet minute.
#[derive(Debug, Default)]
pub struct Refusals {
    all: [u64; 4],
    before: [u64; 4],
    last: Time,
}

impl Refusals {
    fn count(&mut self, now: Time, all: [u64; 4]) {
        if self.all != all {
            (self.all, self.last) = (all, now);
        } else if now.since(self.last) >= REFUSAL_STANDS {
            self.before = all;
        }
    }

    /// Returns how many datagrams of late failed authentication, were replayed, came from unknown addresses, or were unreadable.
    pub fn of_late(&self) -> [u64; 4] {
        std::array::from_fn(|kind| self.all[kind] - self.before[kind])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_datagrams_are_told_for_a_minute_after_the_last() {
        let mut refusals = Refusals::default();
        let mut at = |s: u64, unknown| {
            refusals.count(Time::from_millis(s * 1000), [0, 0, unknown, 0]);
            refusals.of_late()[2]
        };
        assert_eq!([at(1, 0), at(2, 4), at(61, 4), at(62, 4)], [0, 4, 4, 0]);
        assert_eq!([at(90, 5), at(149, 6), at(208, 6), at(209, 6)], [1, 2, 2, 0]);
    }
}

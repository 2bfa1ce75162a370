//! The transports for this host's messages: the gossip socket, chitchat, and raw frames on the
//! service network.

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
use crate::kernel::monitors::frame_watch::FrameWatch;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::network::BACKUP_HEARTBEAT_FAILED;
use crate::observe::warnings::Warnings;

/// How long a send failure on the layer 2 path stays in the status. A successful send does not
/// clear it, because large reports may fail while small ones succeed.
const SEND_WARNING_DURATION: Duration = Duration::from_secs(10);
/// Minimum interval between attempts to open the layer 2 socket.
const REOPEN: Duration = Duration::from_secs(1);

/// All transports to the other hosts.
pub struct Transports {
    /// Socket for datagrams.
    pub socket: Arc<GossipSocket>,
    /// The chitchat instance, which disseminates report bodies.
    pub anti_entropy: AntiEntropy,
    /// The newest report body that has not been published to chitchat yet, and when it was
    /// produced.
    unpublished: Option<(Time, Vec<u8>)>,
    /// Socket for frames on the service network.
    pub beacon: Beacon,
    /// Watches for any frame from another machine.
    pub frame_watch: FrameWatch,
    warnings: Warnings,
    beacon_due: Time,
    pub refusals: RejectionCounts,
}

impl Transports {
    pub fn new(
        socket: Arc<GossipSocket>,
        anti_entropy: AntiEntropy,
        beacon: Beacon,
        frame_watch: FrameWatch,
        warnings: Warnings,
    ) -> Self {
        Transports {
            socket,
            anti_entropy,
            unpublished: None,
            beacon,
            frame_watch,
            warnings,
            beacon_due: Time::default(),
            refusals: RejectionCounts::default(),
        }
    }

    pub fn send(&self, host: &str, message: &PeerMessage) {
        self.send_to_each([host], message);
    }

    pub fn send_to_each<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a str>,
        message: &PeerMessage,
    ) {
        let bytes = message.encode();
        for host in hosts {
            self.socket
                .send_to_hosts(Some(host), Kind::PeerMessage, &bytes);
        }
    }

    /// Returns the earlier of the agent's next deadline and the time at which queued frames should
    /// be read.
    pub fn due(&self, now: Time, agent: &Agent) -> Time {
        self.beacon
            .next_read(now, agent.batch_delay())
            .into_iter()
            .fold(agent.next_deadline(), Time::min)
    }

    /// Passes frames from the service network to the agent, and returns whether any were new.
    /// Forged and duplicate frames do not trigger a step. The usual pause between reads is skipped
    /// if the batch contained exactly one message for each of the `others` hosts and nothing else.
    pub fn receive_frames(&mut self, now: Time, agent: &mut Agent, others: usize) -> bool {
        let frames = self.beacon.read(now, agent.batch_delay());
        let messages = agent.read_frames(&frames);
        if messages.is_empty() {
            return false;
        }

        if messages.len() == others && frames.len() == others {
            self.beacon.cancel_delay();
        }

        self.on_frame(now, agent);
        agent.receive(
            now,
            messages.into_iter().map(|message| (Via::Frame, message)),
        );
        true
    }

    /// Notifies the agent that frames are arriving, at most once per heartbeat.
    pub fn on_frame(&mut self, now: Time, agent: &mut Agent) {
        if self.frame_watch.record_frame(now) {
            agent.handle(now, Input::Frame);
        }
    }

    /// Sends a report as datagrams and frames. Returns whether at least one was sent.
    pub fn send_report(
        &mut self,
        now: Time,
        outgoing: Outgoing,
        frames: &Frames,
        device: &str,
    ) -> bool {
        let Outgoing {
            messages,
            broadcast,
            unicast_to,
            anti_entropy,
        } = outgoing;

        let mut any_sent = broadcast && self.send_frames(&messages, frames, device);
        for host in &unicast_to {
            for message in &messages {
                any_sent |= self.socket.send_to_hosts(Some(host), Kind::Report, message);
            }
        }

        if let Some(body) = anti_entropy {
            self.unpublished = Some((now, body));
        }
        any_sent
    }

    /// Publishes the newest report body to chitchat once it has been stable for a while. While
    /// hosts are joining, each host's body changes with every heartbeat.
    pub async fn publish_if_stable(&mut self, now: Time) {
        if let Some((_, body)) = self
            .unpublished
            .take_if(|(since, _)| now.since(*since) >= PUBLISH_DELAY)
        {
            self.anti_entropy.publish(&body).await;
        }
    }

    /// Sends messages to a single host, either as a reply or relayed from another host.
    pub fn send_unicast(&self, Unicast { to, messages }: &Unicast) {
        for message in messages {
            self.socket.send_to_hosts(Some(to), Kind::Report, message);
        }
    }

    /// Sends frames on the service network. Returns whether all of them were sent.
    fn send_frames(&self, messages: &[Vec<u8>], frames: &Frames, device: &str) -> bool {
        let sent = messages
            .iter()
            .try_for_each(|message| self.beacon.send(&frames.sign(message)));
        let Err(error) = sent else { return true };

        // Do not warn if the interface's queue is briefly full, or if the interface is down or
        // missing, which the kernel layer already reports.
        if !matches!(
            error.raw_os_error(),
            Some(libc::ENOBUFS | libc::EAGAIN | libc::ENETDOWN | libc::ENXIO)
        ) {
            let fault = LocalFault::HeartbeatNotSent {
                interface: device.into(),
                error: error.to_string(),
            };
            self.warnings.raise_for(SEND_WARNING_DURATION, fault);
        }
        false
    }

    /// Reopens the layer 2 socket if the service interface has changed.
    pub fn update_interface(&mut self, now: Time, path: &PathState) {
        let PathState {
            up, index, name, ..
        } = path;
        if !up || self.beacon.is_bound_to(*index) || now < self.beacon_due {
            return;
        }
        self.beacon_due = now + REOPEN;

        let fault = match Beacon::open(*index) {
            Ok(beacon) => {
                self.beacon = beacon;
                None
            }
            Err(error) => Some(LocalFault::HeartbeatSocketFailed {
                interface: name.clone(),
                error: error.to_string(),
            }),
        };
        self.warnings.set(&BACKUP_HEARTBEAT_FAILED, fault);
    }

    /// Keeps a host that is being added from being reported as a foreign one. Its address is
    /// unknown until the new configuration is active, and other warnings describe that.
    pub fn excuse_new_hosts(&self, agent: &Agent) {
        if self.socket.last_unknown_sender().is_some() && expects_unknown_senders(agent) {
            self.socket.forget_unknown_sender();
        }
    }

    /// Updates the counts of rejected datagrams. Should be called about once per second.
    pub fn update_rejection_counts(&mut self, now: Time, agent: &mut Agent) {
        if agent.take_secret_reuse_detected() {
            self.warnings
                .raise_for(REJECTION_WARNING_DURATION, LocalFault::SecretReused);
        }

        let counts = &self.socket.counts;
        let all = [
            &counts.forged,
            &counts.replayed,
            &counts.unknown,
            &counts.unreadable,
        ]
        .map(|count| count.load(Ordering::Relaxed));
        self.refusals.count(now, all);
    }
}

/// Returns whether a host of this cluster may be running although the active configuration does not
/// list it.
pub fn expects_unknown_senders(agent: &Agent) -> bool {
    agent.unlisted_hosts().next().is_some() || agent.staged().is_some()
}

/// How long a report body must remain unchanged before it is published to chitchat.
const PUBLISH_DELAY: Duration = Duration::from_secs(10);

/// Quiet period after which rejected datagrams are no longer reported. A running agent sends in
/// every round of chitchat, and this is three rounds.
const REJECTION_WARNING_DURATION: Duration = Duration::from_secs(15);

/// Counts of rejected datagrams by kind: the running totals, and the totals as of the last quiet
/// period.
#[derive(Debug, Default)]
pub struct RejectionCounts {
    all: [u64; 4],
    before: [u64; 4],
    last: Time,
}

impl RejectionCounts {
    fn count(&mut self, now: Time, all: [u64; 4]) {
        if self.all != all {
            self.all = all;
            self.last = now;
        } else if now.since(self.last) >= REJECTION_WARNING_DURATION {
            self.before = all;
        }
    }

    /// Returns how many recent datagrams failed authentication, were replayed, came from unknown
    /// addresses, or could not be decoded.
    pub fn recent(&self) -> [u64; 4] {
        std::array::from_fn(|kind| self.all[kind] - self.before[kind])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_datagrams_are_reported_until_they_stop() {
        let mut refusals = RejectionCounts::default();
        let mut at = |s: u64, unknown| {
            refusals.count(Time::from_millis(s * 1000), [0, 0, unknown, 0]);
            refusals.recent()[2]
        };
        assert_eq!([at(1, 0), at(2, 4), at(16, 4), at(17, 4)], [0, 4, 4, 0]);
        assert_eq!(
            [at(90, 5), at(104, 6), at(118, 6), at(119, 6)],
            [1, 2, 2, 0]
        );
    }
}

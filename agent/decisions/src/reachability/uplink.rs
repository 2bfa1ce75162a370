//! Detects that nothing from outside the cluster reaches this host while a silent peer may be running.
//!
//! If the uplink between two switches fails in one direction, the hosts behind it still hear each other, so they are
//! neither isolated nor short of acknowledgements. They take over all slices, and the hosts that clients can reach hear
//! them and stand by. The hosts behind the uplink must therefore stop, which harms no client because none reaches them.

use std::time::Duration;

use onemac_core::time::Time;

/// What the probes and the heartbeats show while replies are missing and a peer is silent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Silence {
    /// When a probed machine last replied.
    pub last_reply: Option<Time>,
    /// Set if a dependable machine was replying until the peer fell silent. A client frame or a reply after this time shows that
    /// they did not fail together.
    pub onset: Option<Time>,
    /// How long to wait for a client frame if they did, and otherwise.
    pub short_wait: Duration,
    pub long_wait: Duration,
}

/// Watches for client frames during a [`Silence`].
#[derive(Debug, Default)]
pub(super) struct Uplink {
    /// When the silence began.
    since: Option<Time>,
    last_client: Option<Time>,
    has_new_client: bool,
    /// Whether client frames are needed now.
    pub wants_traffic: bool,
    /// Whether the wait has passed without a client frame or a reply.
    pub is_down: bool,
}

impl Uplink {
    /// Records a client frame, which counts from the next update.
    pub fn record_client(&mut self) {
        self.has_new_client = true;
    }

    /// Returns whether there was a silence at the last update.
    pub fn is_in_doubt(&self) -> bool {
        self.since.is_some()
    }

    /// Advances to `now`.
    pub fn update(&mut self, now: Time, silence: Option<Silence>) {
        if std::mem::take(&mut self.has_new_client) {
            self.last_client = Some(now);
        }
        let Some(silence) = silence else {
            return *self = Uplink { last_client: self.last_client, ..Uplink::default() };
        };
        let last_contact = silence.last_reply.max(self.last_client);
        let is_same_fault = silence.onset.is_some_and(|onset| last_contact <= Some(onset));
        let wait = if is_same_fault { silence.short_wait } else { silence.long_wait };
        let since = *self.since.get_or_insert(now);
        let quiet = now.since(last_contact.map_or(since, |at| at.max(since)));
        // After a client frame, there is no need to capture the next ones for a while.
        self.wants_traffic = self.last_client.is_none_or(|at| at < since || now.since(at) >= wait / 2);
        self.is_down = quiet >= wait;
    }
}

//! Computes state fingerprints, so that no state is explored twice.
//!
//! Two states that differ only in absolute time behave identically, so timestamps are serialised
//! relative to the current time. Data that can no longer affect a decision is omitted. Everything
//! else in a node is included, and fields are only excluded by name. A new field in the core
//! therefore becomes part of the fingerprint automatically, and at worst the search fails to
//! terminate.
//!
//! A timer that is running must not be omitted. Consecutive states would be merged, so the timer
//! would never fire.

mod serializer;

use std::time::Duration;

use onemac_core::health::MAX_HOLD_DOWN;
use onemac_core::node::Node;
use onemac_core::time::{Time, Timing};
use serde::Serialize;

use self::serializer::Never;
use crate::config::Config;
use crate::host::Host;

/// Fields that are omitted from all fingerprints, because they are constant during a run or implied
/// by other fields.
#[rustfmt::skip]
const CONSTANT: [&str; 17] = [
    "cluster", "timing", "partition", "config", "me", "mac",
    // A checkpoint's name for its config.
    "definition",
    // No host tracks connections for the service. See [`Host`].
    "connections", "orphans", "orphaned", "orphaned_until", "served_at",
    // Sequence numbers are reserved in blocks of ten thousand.
    "seq_limit",
    // Only the most recently requested change matters, so its ID is irrelevant.
    "change_id", "id",
    // This is either the number of reports that may still be sent before the next heartbeat (the
    // limit of sixteen is never reached here) or the number of remaining connections (none are
    // tracked).
    "left",
    // This is only displayed to operators.
    "hold",
];

/// The field that records when a host last had a fault. Once the hold-down has ended, it only
/// decides whether the next fault is a repeat. The search assumes that it is, and does not wait for
/// the minute after which it no longer would be.
const LAST_FAULT: &str = "last_fault";
/// The field that records when acknowledgements were last late. It is reset whenever it starts to
/// matter.
const UNSTEADY_AT: &str = "unsteady_at";

fn is_constant(type_name: &str, field: &str) -> bool {
    match (type_name, field) {
        ("View", "id") => false,
        ("Outbox", "peers") => true,
        _ => CONSTANT.contains(&field),
    }
}

/// How far from the current time timestamps are still told apart, in nanoseconds.
struct Horizons {
    by_field: [(&'static str, i64); 7],
    default: i64,
}

/// Serialises a value and hashes it into a fingerprint.
pub struct Fingerprinter {
    out: Vec<u8>,
    now: u64,
    /// Timestamps are clamped to this distance from the current time, in nanoseconds.
    horizon: i64,
    horizons: Horizons,
    /// Whether a node is being serialised, in which case `heard` and `stamp` are omitted from its
    /// reports.
    in_node: bool,
    /// Horizons for the timers of the current node that only matter while they are running.
    timers: [(&'static str, i64); 2],
}

impl Fingerprinter {
    /// Creates a writer for the hosts of this exploration.
    pub fn new(config: &Config) -> Self {
        let horizons = time_horizons(&config.timing);
        Fingerprinter {
            out: Vec::new(),
            now: 0,
            horizon: horizons.default,
            horizons,
            in_node: false,
            timers: [(LAST_FAULT, 0), (UNSTEADY_AT, 0)],
        }
    }

    /// Returns the fingerprint of a host.
    pub fn host(&mut self, host: &Host, config: &Config) -> u128 {
        self.now = host.now(config).0;
        let flags = [host.knows_kernel, host.is_paused, host.node.is_some()];
        self.out.push(host.index);
        self.out.extend(flags.map(u8::from));
        self.write_kernel(host, config);

        // When a node wakes up, it shifts its timestamps by the time it slept. All sleeps longer
        // than a lease are equivalent: either the node's lease has expired and it starts over, or
        // it had no lease.
        let slept = (host.tick - host.last_step_tick) * config.tick_ns();
        let longest = (config.timing.lease + config.timing.heartbeat).as_nanos() as u64;
        self.out.extend(slept.min(longest).to_le_bytes());
        self.now -= slept;

        if let Some(node) = &host.node {
            self.timers = timer_horizons(node, &config.timing);
        }
        self.in_node = true;
        self.write(&host.node);
        self.in_node = false;

        self.write(&(&host.checkpoint, host.last_incarnation, &host.sent));
        self.fingerprint()
    }

    fn write_kernel(&mut self, host: &Host, config: &Config) {
        self.out.push(host.kernel.queue.len() as u8);
        self.out.push(host.kernel_replies.len() as u8);
        for &(id, ok) in &host.kernel_replies {
            let is_superseded = id == 0;
            self.out.extend([is_superseded, ok].map(u8::from));
        }

        self.write(&host.kernel.installed);
        // All expired leases are equivalent.
        self.write(&host.kernel.lease_until.max(Time(self.now - 1)));

        for (requested_at, request) in &host.kernel.queue {
            let age = host.tick - requested_at;
            self.out.push(age.min(config.max_delay) as u8);
            self.write(request);
        }
    }

    /// Returns the fingerprint of any other value.
    pub fn value(&mut self, value: &impl Serialize) -> u128 {
        self.write(value);
        self.fingerprint()
    }

    fn write(&mut self, value: &impl Serialize) {
        let _ = value.serialize(&mut *self);
    }

    fn fingerprint(&mut self) -> u128 {
        let hash = fingerprint(&self.out);
        self.out.clear();
        hash
    }

    fn field<T: ?Sized + Serialize>(
        &mut self,
        type_name: &str,
        name: &str,
        value: &T,
    ) -> Result<(), Never> {
        #[cfg(test)]
        tests::FIELDS.with_borrow_mut(|all| all.insert(name.to_owned()));

        // A report's `heard` field was evaluated on arrival, and its stamp is serialised
        // separately.
        let redundant =
            self.in_node && type_name == "Report" && (name == "heard" || name == "stamp");
        if is_constant(type_name, name) || redundant {
            return Ok(());
        }

        let Horizons { by_field, default } = self.horizons;
        self.horizon = by_field
            .iter()
            .chain(&self.timers)
            .find(|(field, _)| *field == name)
            .map_or(default, |&(_, horizon)| horizon);
        value.serialize(&mut *self)?;
        self.horizon = default;
        Ok(())
    }
}

/// Returns the distances from a node's last step beyond which no protocol rule distinguishes
/// between two timestamps.
fn time_horizons(timing: &Timing) -> Horizons {
    let heartbeat = timing.heartbeat;
    let expiry = timing.expiry();
    let silence = timing.silence_timeout();

    // A host that is heard from again has half a heartbeat to send a report, and is counted until
    // it has been silent for `silence`. After that, it no longer matters when it came back.
    let back = silence + heartbeat / 2;

    let by_field = [
        // A host that has been silent for the expiry period is down.
        ("heard", ns(expiry)),
        // A host that receives no frames for this long is isolated. The ten seconds after which a
        // lone host gives up are not modelled.
        ("last_frame", ns(silence)),
        ("back", ns(back)),
        // This timestamp only matters for hosts with a different protocol version.
        ("candidate_since", 0),
        // This is used to check whether a host came back an expiry period and two heartbeats after
        // its reply.
        ("basis", ns(expiry + heartbeat * 2 + back)),
        // A peer is on probation, or counts as just restarted, for one expiry period.
        ("constant_since", ns(expiry)),
        // A peer that has announced a takeover may carry it out after the notice period.
        ("heard_majority", ns(expiry + heartbeat * 2)),
    ];

    // No rule looks more than two expiry periods into the past or the future.
    let default = ns(expiry * 2 + timing.lease);
    Horizons { by_field, default }
}

/// Returns the fingerprint of a byte string, which is the first 128 bits of its BLAKE3 hash.
pub fn fingerprint(text: &[u8]) -> u128 {
    let mut hash = [0; 16];
    hash.copy_from_slice(&blake3::hash(text).as_bytes()[..16]);
    u128::from_le_bytes(hash)
}

/// Returns the horizons of the timestamps that only matter while their timer is running.
fn timer_horizons(node: &Node, timing: &Timing) -> [(&'static str, i64); 2] {
    let hold_down = node.is_damper_running().then_some(MAX_HOLD_DOWN);
    let settling = node
        .must_settle()
        .then_some(timing.lease.max(timing.heartbeat * 10));

    [
        (LAST_FAULT, hold_down.map_or(0, ns)),
        (UNSTEADY_AT, settling.map_or(0, ns)),
    ]
}

fn ns(duration: Duration) -> i64 {
    duration.as_nanos() as i64
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use super::*;
    use crate::store::Store;
    use crate::world::World;

    thread_local! {
        /// The names of the fields that this thread has met.
        pub(super) static FIELDS: RefCell<BTreeSet<String>> = RefCell::default();
    }

    /// If a field is renamed in the core, its rule silently stops applying and the searches no
    /// longer terminate.
    #[test]
    fn every_named_field_exists() {
        let config = Config::default();
        let timing = config.timing;
        assert!(World::settled(&mut Store::new(config, false)).is_ok());
        let horizons = time_horizons(&timing).by_field.map(|(field, _)| field);
        let named = CONSTANT
            .into_iter()
            .chain(horizons)
            .chain([LAST_FAULT, UNSTEADY_AT]);
        let missing: Vec<&str> = named
            .filter(|name| !FIELDS.with_borrow(|all| all.contains(*name)))
            .collect();
        assert!(missing.is_empty(), "a node has no fields {missing:?}");
    }
}

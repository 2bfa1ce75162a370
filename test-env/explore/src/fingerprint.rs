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

use std::fmt::Display;
use std::time::Duration;

use onemac_core::health::MAX_HOLD_DOWN;
use onemac_core::time::{Time, Timing};
use serde::ser::{self, Serialize};

use crate::config::Config;
use crate::host::Host;

/// Fields that are omitted from all fingerprints, because they are constant during a run or implied
/// by other fields.
#[rustfmt::skip]
const CONSTANT: [&str; 16] = [
    "cluster", "timing", "partition", "definition", "me", "mac",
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

fn is_constant(of: &str, field: &str) -> bool {
    match (of, field) {
        ("View", "id") => false,
        ("Outbox", "peers") => true,
        _ => CONSTANT.contains(&field),
    }
}

/// Serialises a value and hashes it into a fingerprint.
pub struct Fingerprinter {
    out: Vec<u8>,
    now: u64,
    /// Timestamps are clamped to this distance from the current time, in nanoseconds.
    horizon: i64,
    /// Values for `horizon`: overrides for specific fields by name, and the default for all other
    /// fields.
    horizons: ([(&'static str, i64); 7], i64),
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
            horizon: horizons.1,
            horizons,
            in_node: false,
            timers: [(LAST_FAULT, 0), (UNSTEADY_AT, 0)],
        }
    }

    /// Returns the fingerprint of a host.
    pub fn host(&mut self, host: &Host, config: &Config) -> u128 {
        self.now = host.now(config).0;
        let flags = [host.knows_kernel, host.paused, host.node.is_some()];
        self.out.push(host.index);
        self.out.extend(flags.map(u8::from));
        self.out.extend([
            host.kernel.queue.len() as u8,
            host.kernel_replies.len() as u8,
        ]);
        self.out.extend(
            host.kernel_replies
                .iter()
                .flat_map(|&(id, ok)| [u8::from(id == 0), u8::from(ok)]),
        );
        self.write(&host.kernel.holds);
        // All expired leases are equivalent.
        self.write(&host.kernel.lease_until.max(Time(self.now - 1)));
        for (at, request) in &host.kernel.queue {
            self.out.push((host.tick - at).min(config.max_delay) as u8);
            self.write(request);
        }
        // When a node wakes up, it shifts its timestamps by the time it slept. All sleeps longer
        // than a lease are equivalent: either the node's lease has expired and it starts over, or
        // it had no lease.
        let slept = (host.tick - host.last_step_tick) * config.tick_ns();
        let longest = (config.timing.lease + config.timing.heartbeat).as_nanos() as u64;
        self.out.extend(slept.min(longest).to_le_bytes());
        self.now -= slept;
        if let Some(node) = &host.node {
            let horizon = |is_running, length: Duration| {
                if is_running {
                    length.as_nanos() as i64
                } else {
                    0
                }
            };
            let steady = config.timing.lease.max(config.timing.heartbeat * 10);
            self.timers = [
                (LAST_FAULT, horizon(node.is_damper_running(), MAX_HOLD_DOWN)),
                (UNSTEADY_AT, horizon(node.must_settle(), steady)),
            ];
        }
        self.in_node = true;
        self.write(&host.node);
        self.in_node = false;
        self.write(&(&host.checkpoint, host.last_incarnation, &host.sent));
        self.fingerprint()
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
        of: &str,
        name: &str,
        value: &T,
    ) -> Result<(), Never> {
        #[cfg(test)]
        tests::FIELDS.with_borrow_mut(|all| all.insert(name.to_owned()));
        // A report's `heard` field was evaluated on arrival, and its stamp is serialised
        // separately.
        let redundant = self.in_node && of == "Report" && (name == "heard" || name == "stamp");
        if is_constant(of, name) || redundant {
            return Ok(());
        }
        let (by_field, default) = self.horizons;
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
fn time_horizons(timing: &Timing) -> ([(&'static str, i64); 7], i64) {
    let (heartbeat, expiry, silence) =
        (timing.heartbeat, timing.expiry(), timing.silence_timeout());
    // A host that is heard from again has half a heartbeat to send a report, and is counted until
    // it has been silent for `silence`. After that, it no longer matters when it came back.
    let back = silence + heartbeat / 2;
    let ns = |horizon: Duration| horizon.as_nanos() as i64;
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
    (by_field, ns(expiry * 2 + timing.lease))
}

/// Returns the fingerprint of a byte string, which is the first 128 bits of its BLAKE3 hash.
pub fn fingerprint(text: &[u8]) -> u128 {
    let mut hash = [0; 16];
    hash.copy_from_slice(&blake3::hash(text).as_bytes()[..16]);
    u128::from_le_bytes(hash)
}

/// Error type for the serialiser, which never fails.
#[derive(Debug)]
pub struct Never;

impl Display for Never {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("cannot be written")
    }
}

impl std::error::Error for Never {}

impl ser::Error for Never {
    fn custom<T: Display>(_: T) -> Self {
        Never
    }
}

macro_rules! plain {
    ($($method:ident: $type:ty),*) => {
        $(fn $method(self, v: $type) -> Result<(), Never> {
            self.out.extend_from_slice(&v.to_le_bytes());
            Ok(())
        })*
    };
}

impl<'w> ser::Serializer for &'w mut Fingerprinter {
    type Ok = ();
    type Error = Never;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Fields<'w>;
    type SerializeStructVariant = Fields<'w>;

    plain!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64,
           serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_f32: f32, serialize_f64: f64);

    fn serialize_bool(self, v: bool) -> Result<(), Never> {
        self.out.push(u8::from(v));
        Ok(())
    }

    fn serialize_char(self, v: char) -> Result<(), Never> {
        self.serialize_u32(v.into())
    }

    fn serialize_str(self, v: &str) -> Result<(), Never> {
        self.serialize_bytes(v.as_bytes())
    }

    fn serialize_bytes(self, v: &[u8]) -> Result<(), Never> {
        self.out.push(v.len() as u8);
        self.out.extend_from_slice(v);
        Ok(())
    }

    fn serialize_none(self) -> Result<(), Never> {
        self.out.push(0);
        Ok(())
    }

    fn serialize_some<T: ?Sized + Serialize>(self, value: &T) -> Result<(), Never> {
        self.out.push(1);
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<(), Never> {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<(), Never> {
        Ok(())
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
    ) -> Result<(), Never> {
        self.out.push(index as u8);
        Ok(())
    }

    fn serialize_newtype_struct<T: ?Sized + Serialize>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Never> {
        if name != "Time" {
            return value.serialize(self);
        }
        let from = self.out.len();
        value.serialize(&mut *self)?;
        let mut time = [0; 8];
        time.copy_from_slice(&self.out[from..]);
        self.out.truncate(from);
        let since = u64::from_le_bytes(time) as i64 - self.now as i64;
        self.serialize_i64(since.clamp(-self.horizon, self.horizon))
    }

    fn serialize_newtype_variant<T: ?Sized + Serialize>(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
        value: &T,
    ) -> Result<(), Never> {
        self.out.push(index as u8);
        value.serialize(self)
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Self, Never> {
        self.out.push(len.unwrap_or(255) as u8);
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Never> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, Never> {
        Ok(self)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self, Never> {
        self.out.push(index as u8);
        Ok(self)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self, Never> {
        self.out.push(len.unwrap_or(255) as u8);
        Ok(self)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Fields<'w>, Never> {
        Ok(Fields {
            writer: self,
            of: name,
        })
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Fields<'w>, Never> {
        self.out.push(index as u8);
        Ok(Fields {
            writer: self,
            of: name,
        })
    }
}

/// Serialises the fields of one struct.
pub struct Fields<'w> {
    writer: &'w mut Fingerprinter,
    of: &'static str,
}

impl ser::SerializeStruct for Fields<'_> {
    type Ok = ();
    type Error = Never;

    fn serialize_field<T: ?Sized + Serialize>(
        &mut self,
        key: &'static str,
        value: &T,
    ) -> Result<(), Never> {
        self.writer.field(self.of, key, value)
    }

    fn end(self) -> Result<(), Never> {
        Ok(())
    }
}

impl ser::SerializeStructVariant for Fields<'_> {
    type Ok = ();
    type Error = Never;

    fn serialize_field<T: ?Sized + Serialize>(
        &mut self,
        key: &'static str,
        value: &T,
    ) -> Result<(), Never> {
        self.writer.field(self.of, key, value)
    }

    fn end(self) -> Result<(), Never> {
        Ok(())
    }
}

impl ser::SerializeMap for &mut Fingerprinter {
    type Ok = ();
    type Error = Never;

    fn serialize_key<T: ?Sized + Serialize>(&mut self, key: &T) -> Result<(), Never> {
        key.serialize(&mut **self)
    }

    fn serialize_value<T: ?Sized + Serialize>(&mut self, value: &T) -> Result<(), Never> {
        value.serialize(&mut **self)
    }

    fn end(self) -> Result<(), Never> {
        Ok(())
    }
}

macro_rules! elements {
    ($($what:ident: $method:ident),*) => {
        $(impl ser::$what for &mut Fingerprinter {
            type Ok = ();
            type Error = Never;

            fn $method<T: ?Sized + Serialize>(&mut self, value: &T) -> Result<(), Never> {
                value.serialize(&mut **self)
            }

            fn end(self) -> Result<(), Never> {
                Ok(())
            }
        })*
    };
}

elements!(SerializeSeq: serialize_element, SerializeTuple: serialize_element,
          SerializeTupleStruct: serialize_field, SerializeTupleVariant: serialize_field);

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
        let horizons = time_horizons(&timing).0.map(|(field, _)| field);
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

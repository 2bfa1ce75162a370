//! The lease: the time for which packets are accepted without another renewal by the agent.
//!
//! Time is cut into quanta, and a set has those in which packets are accepted. A quantum is absolute time: a late
//! renewal names one that is over. Its element expires besides, by the kernel's own count: a wall clock that is set
//! back does not bring it back for longer than a lease.
//!
//! A renewal is no transaction. The agent sends tiny frames that never leave: a rule at egress knows them by a token
//! and puts the quantum that they carry into the set. Transactions would keep other programs from reading nftables.

use std::{fmt, ops::Range, time::Duration};

use super::{LEASE, Plan, drop, rule};
use crate::model::*;

/// Minimum number of quanta in a lease; one of them is lost by rounding.
const QUANTA: u128 = 16;
/// Time for which the set has room for expired quanta: they count until the kernel has removed them, which it does once
/// a second unless it is delayed.
const SWEPT_WITHIN: Duration = Duration::from_secs(8);
/// Maximum time by which an element expires early: ticks of the kernel's clock, of at most 10 ms, and rounding.
const TICKS: Duration = Duration::from_millis(21);

/// Permission to accept, for a limited time. Both limits hold: the first to come ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Time from the renewal, counted by the kernel, in whole milliseconds.
    pub timeout: Duration,
    /// The same end by the wall clock, nanoseconds since 1970: a decision that reaches the kernel late must not count
    /// from then.
    pub deadline_unix_ns: u64,
}

impl Lease {
    /// Time by which the lease may end before its deadline, where leases last `longest` at most. Up to that point an
    /// accepted renewal lasts for certain.
    pub fn early(self, longest: Duration) -> Duration {
        let quantum = Quantum::of(longest);
        let end = quantum.start(quantum.all(self).end);
        Duration::from_nanos(self.deadline_unix_ns.saturating_sub(end))
    }
}

/// A random number that only this host knows.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Token([u8; 8]);

impl Token {
    /// A token of these bytes. The first four bits are always ones, since no IP packet and no ARP message begins with such.
    pub fn new(mut bytes: [u8; 8]) -> Self {
        bytes[0] |= 0xf0;
        Self(bytes)
    }

    /// Bytes of the token in a frame.
    pub fn bytes(self) -> [u8; 8] {
        self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(not shown)")
    }
}

/// Length of the quanta: 2^bits nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quantum {
    bits: u32,
}

impl Quantum {
    /// The largest power of two that a lease of that length has at least [`QUANTA`] of.
    pub(crate) fn of(longest: Duration) -> Self {
        // nft's syntax cannot say less than 2^9.
        Self { bits: (longest.as_nanos() / QUANTA).max(1 << 9).ilog2() }
    }

    /// Mask that cuts a time down to the beginning of its quantum.
    pub(crate) fn mask(self) -> u64 {
        u64::MAX << self.bits
    }

    /// The quanta of a lease, by number: from the one in which it was given to the last whose element certainly
    /// outlasts it. Later renewals do not extend an element: if it were gone a tick too soon, no packet would be
    /// accepted until the next quantum begins.
    pub(crate) fn all(self, lease: Lease) -> Range<u64> {
        // The timeout was rounded down.
        let given = lease
            .deadline_unix_ns
            .saturating_sub((lease.timeout + Duration::from_millis(1)).as_nanos() as u64);
        (given >> self.bits)..(lease.deadline_unix_ns.saturating_sub(TICKS.as_nanos() as u64) >> self.bits)
    }

    /// Size of the set of quanta.
    fn room(self) -> u32 {
        let expired = (SWEPT_WITHIN.as_nanos() >> self.bits) as u32;
        (expired + 4 * QUANTA as u32).next_power_of_two()
    }

    /// Start of a quantum, nanoseconds since 1970: its key in the set.
    pub(crate) fn start(self, number: u64) -> u64 {
        number << self.bits
    }

    /// Number of the quantum that begins at this time.
    pub(crate) fn number(self, start: u64) -> u64 {
        start >> self.bits
    }

    /// Elements of the set for this lease.
    pub(crate) fn elements(self, lease: Option<Lease>) -> Vec<Element> {
        let Some(lease) = lease else { return Vec::new() };
        let timeout = Duration::from_millis(lease.timeout.as_millis() as u64);
        let element = |n| Element { key: Key::UnixNs(self.start(n)), timeout: Some(timeout), data: None };
        self.all(lease).map(element).collect()
    }
}

/// Replaces the lease by another, or by none. The set is flushed: deleting an element that has expired fails the
/// transaction, and changing one in place needs Linux 6.12.
pub(crate) fn edit(lease: Option<Lease>, longest: Duration) -> Edit {
    let into = Quantum::of(longest).elements(lease);
    Edit { set: LEASE.into(), key: KeyType::Time, flush: true, out: Vec::new(), into }
}

impl Plan<'_> {
    /// The set of the quanta in which packets are accepted.
    pub(super) fn lease(&self) -> Set {
        let longest = self.wanted.longest_lease;
        Set {
            name: LEASE.into(),
            key: KeyType::Time,
            size: Some(Quantum::of(longest).room()),
            timeout: Timeout::All(longest),
            data: None,
            filled: Filled::ByBoth,
            comment: "empty: this host answers nobody; the agent renews it".into(),
            why: "The times at which this host accepts packets. The agent keeps adding to them.".into(),
            elements: Quantum::of(longest).elements(self.wanted.lease),
        }
    }

    /// Rules for packets that go on under the lease, and are dropped without.
    pub(super) fn under_lease(&self, then: Vec<Statement>) -> Vec<Rule> {
        let (why, comment) = match then.last() {
            Some(Statement::Verdict(Verdict::Goto(_))) => (
                "The lease is valid if the current time, without its lowest bits, is in the set.",
                "ours, and the lease runs",
            ),
            _ => ("Return to the calling chain if the lease is valid.", "the lease runs"),
        };
        let now = Expr::TimeBits(Quantum::of(self.wanted.longest_lease).mask());
        vec![
            rule(why, comment, [vec![Statement::In(now, LEASE.into())], then].concat()),
            rule(
                "An agent that has crashed, hangs or has stopped does not renew the lease, so the host \
                 stops serving.",
                "no lease: silent",
                vec![drop()],
            ),
        ]
    }

    /// Rule for the agent's renewal frames, which have a token and a time, and never leave.
    pub(super) fn renewal(&self) -> Rule {
        let (token, quantum) = RENEWAL;
        rule(
            "A lease renewal from the agent, identified by its token. Store its time and drop the frame.",
            "the agent renews the lease",
            vec![
                Statement::Compare(Expr::Raw(token), Op::Eq, Value::Raw(self.wanted.token.0.to_vec())),
                Statement::Add(LEASE.into(), Expr::Raw(quantum)),
                drop(),
            ],
        )
    }
}

/// Places of the token and the time in a renewal frame.
const RENEWAL: (RawField, RawField) = (
    RawField { base: Base::Network, offset: 0, len: 8 },
    RawField { base: Base::Network, offset: 8, len: 8 },
);

/// Payload of a renewal frame for this quantum, behind the Ethernet header.
pub(crate) fn frame(token: Token, start: u64) -> [u8; 16] {
    let mut frame = [0; 16];
    frame[..8].copy_from_slice(&token.0);
    frame[8..].copy_from_slice(&start.to_ne_bytes());
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn every_element_outlasts_its_quantum_and_little_of_the_lease_is_lost() {
        // At 100 Hz, counted from the beginning of a tick, after the timeout was cut down to milliseconds.
        let expires_early = Duration::from_millis(10 + 1);
        for longest in [250, 800, 3_000].map(Duration::from_millis) {
            for end in (0..100).map(|n| (1 << 50) + n * 7_777_777) {
                let lease = Lease { timeout: longest, deadline_unix_ns: end };
                let early = lease.early(longest);
                assert!(early < longest / 16 + TICKS, "{early:?} of {longest:?}");
                assert!(early > expires_early, "{early:?} of {longest:?}");
            }
        }
    }

    #[test]
    fn a_quantum_is_a_sixteenth_or_less() {
        for (longest, bits) in [(20, 20), (250, 23), (800, 25), (3_000, 27), (60_000, 31)] {
            let quantum = Quantum::of(Duration::from_millis(longest));
            assert_eq!(quantum.bits, bits, "{longest} ms");
            assert_eq!(quantum.mask(), !0 << bits);
        }
    }

    #[test]
    fn a_lease_is_cut_down_to_whole_quanta() {
        let quantum = Quantum::of(Duration::from_millis(800));
        let length = 1u64 << 25;
        for end in [1_000 * length, 1_000 * length + 1, 1_001 * length - 1] {
            let end = end + 21 * MS;
            let lease = Lease { timeout: Duration::from_millis(800), deadline_unix_ns: end };
            let all = quantum.all(lease);
            assert_eq!(all.end, 1_000, "no quantum that ends after the lease, or hardly before it");
            let given = end - 800 * MS;
            assert!(quantum.start(all.start) <= given, "the moment at which it is given is part of it");
            assert!(quantum.start(all.start + 1) > given - 2 * MS, "and hardly what was before");
        }
    }

    #[test]
    fn a_lease_of_no_time_is_not_one_for_ever() {
        // The kernel would take an element without a timeout for one that never expires.
        for timeout in [Duration::ZERO, Duration::from_micros(999)] {
            for end in (0..100).map(|n| (1 << 50) + n * 7_777_777) {
                let lease = Lease { timeout, deadline_unix_ns: end };
                assert_eq!(Quantum::of(Duration::from_millis(250)).elements(Some(lease)), []);
            }
        }
    }

    #[test]
    fn a_lease_that_is_over_by_the_clock_has_no_time_to_come() {
        let quantum = Quantum::of(Duration::from_millis(800));
        assert_eq!(quantum.elements(None), []);
        let over = Lease { timeout: Duration::from_millis(800), deadline_unix_ns: 1 };
        assert_eq!(quantum.elements(Some(over)), []);
    }

    /// IP packets and ARP messages cannot be taken for renewals.
    #[test]
    fn no_token_is_the_beginning_of_a_packet() {
        for byte in 0..=255 {
            assert_eq!(Token::new([byte; 8]).bytes()[0] >> 4, 0xf);
        }
    }
}

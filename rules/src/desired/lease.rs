//! The lease: the time for which packets are accepted without a further renewal from the agent.
//!
//! Time is divided into quanta, and a set holds the quanta during which packets are accepted.
//! Quanta are absolute times, so a delayed renewal only adds quanta that have already passed. Each
//! element also has a timeout on the kernel's own clock, so setting the wall clock back cannot
//! revive it for longer than one lease.
//!
//! A renewal is not a transaction, because transactions would keep other processes from reading
//! nftables. Instead, the agent sends tiny frames that never leave the host. An egress rule
//! recognises them by a token and adds the quantum they carry to the set.
//!
//! Only root can read the token.
//!
//! nft 1.1.3 refuses to add bytes of a packet to a set of times, and would reject a saved ruleset
//! that does. The rule therefore loads `meta time`, and overwrites that register with the time from
//! the frame in a way that nft does not list. A copy of the rule that was loaded from text cannot
//! renew the lease, and the agent replaces it.

use std::{fmt, ops::Range, time::Duration};

use super::{LEASE, Plan, drop, is, is_in, is_not, join, rule};
use crate::model::*;

/// Minimum number of quanta in a lease. One of them is lost to rounding.
const QUANTA: u128 = 16;
/// How long the set has room to keep expired quanta. They count towards its size until the kernel
/// garbage-collects them, which happens once a second unless it is delayed.
const GC_ALLOWANCE: Duration = Duration::from_secs(8);
/// The longest kernel clock tick, at HZ=100.
pub(crate) const MAX_TICK: Duration = Duration::from_millis(10);

/// Time-limited permission to accept traffic. It ends when the first of its two limits is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Time from the renewal in whole milliseconds, measured by the kernel.
    pub timeout: Duration,
    /// The same end as a wall-clock time, in nanoseconds since the Unix epoch. This keeps a renewal
    /// that reaches the kernel late from extending the lease.
    pub deadline_unix_ns: u64,
}

/// A random secret, known only to this host, that authenticates lease renewals.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Token([u8; 8]);

impl Token {
    /// Creates a token from these bytes. The first four bits are forced to 1, because no IP packet
    /// or ARP message starts that way.
    pub fn new(mut bytes: [u8; 8]) -> Self {
        bytes[0] |= 0xf0;
        Self(bytes)
    }

    /// Returns the token as it appears in a frame.
    pub fn bytes(self) -> [u8; 8] {
        self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(not shown)")
    }
}

/// Length of a quantum, which is 2^bits nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quantum {
    bits: u32,
}

impl Quantum {
    /// Returns the largest power-of-two quantum that fits at least [`QUANTA`] times into a lease of
    /// this length.
    pub(crate) fn for_lease(longest: Duration) -> Self {
        // nft's syntax cannot express less than 2^9 ns.
        Self {
            bits: (longest.as_nanos() / QUANTA).max(1 << 9).ilog2(),
        }
    }

    /// Returns the mask that rounds a time down to the start of its quantum.
    pub(crate) fn mask(self) -> u64 {
        u64::MAX << self.bits
    }

    /// Returns the range of quantum numbers that a lease covers if its elements are added by a
    /// transaction, in which they get the lease's own timeout.
    pub(crate) fn range(self, lease: Lease) -> Range<u64> {
        self.range_for_timeout(lease, lease.timeout, MAX_TICK)
    }

    /// Returns the range of quantum numbers that a lease covers if its elements have this
    /// `timeout`, on a kernel whose clock has this `tick`.
    ///
    /// The range starts with the quantum in which the lease was granted. It ends with the last
    /// quantum that is within the lease and whose element is certain to outlive it. Later renewals
    /// do not extend an element, so if it expired a tick too early, no packets would be accepted
    /// until the next quantum.
    pub(crate) fn range_for_timeout(
        self,
        lease: Lease,
        timeout: Duration,
        tick: Duration,
    ) -> Range<u64> {
        // The lease's timeout was rounded down to whole milliseconds.
        let granted_at = lease
            .deadline_unix_ns
            .saturating_sub(nanos(lease.timeout + Duration::from_millis(1)));

        // The kernel rounds the timeout down to whole ticks, and counts it from the start of the
        // current tick.
        let earliest_expiry = (granted_at + nanos(timeout)).saturating_sub(nanos(tick * 2));
        let ends_at = earliest_expiry.min(lease.deadline_unix_ns);

        (granted_at >> self.bits)..(ends_at >> self.bits)
    }

    /// Returns how long before its deadline a lease ends if it covers these quanta.
    pub(crate) fn early_expiry(self, lease: Lease, quanta: &Range<u64>) -> Duration {
        Duration::from_nanos(
            lease
                .deadline_unix_ns
                .saturating_sub(self.start(quanta.end)),
        )
    }

    /// Returns the capacity of the lease set.
    fn set_capacity(self) -> u32 {
        let expired = (GC_ALLOWANCE.as_nanos() >> self.bits) as u32;
        (expired + 4 * QUANTA as u32).next_power_of_two()
    }

    /// Returns the start of a quantum in nanoseconds since the Unix epoch, which is its key in the
    /// set.
    pub(crate) fn start(self, number: u64) -> u64 {
        number << self.bits
    }

    /// Returns the number of the quantum that starts at this time.
    pub(crate) fn number(self, start: u64) -> u64 {
        start >> self.bits
    }

    /// Returns the set elements for this lease.
    pub(crate) fn elements(self, lease: Option<Lease>) -> Vec<Element> {
        let Some(lease) = lease else {
            return Vec::new();
        };

        let timeout = Duration::from_millis(lease.timeout.as_millis() as u64);
        self.range(lease)
            .map(|number| Element {
                key: Key::UnixNs(self.start(number)),
                timeout: Some(timeout),
                data: None,
            })
            .collect()
    }
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

/// Builds the edit that replaces or removes the lease. It flushes the set, because deleting an
/// expired element fails the transaction and updating one in place requires Linux 6.12.
pub(crate) fn edit(lease: Option<Lease>, longest: Duration) -> Edit {
    let into = Quantum::for_lease(longest).elements(lease);
    Edit {
        set: LEASE.into(),
        key: KeyType::Time,
        flush: true,
        out: Vec::new(),
        into,
    }
}

impl Plan<'_> {
    /// Builds the set of quanta during which packets are accepted.
    pub(super) fn lease(&self) -> Set {
        let longest = self.wanted.longest_lease;
        Set {
            name: LEASE.into(),
            key: KeyType::Time,
            size: Some(Quantum::for_lease(longest).set_capacity()),
            timeout: Timeout::All(longest),
            data: None,
            filled: ElementSource::ByBoth,
            comment: "times at which this host accepts VIP traffic; the agent renews them".into(),
            why: "The times at which this host accepts packets. The agent keeps adding to them."
                .into(),
            elements: Quantum::for_lease(longest).elements(self.wanted.lease),
        }
    }

    /// Returns rules that apply `then` while the lease is valid, and otherwise drop the packet.
    pub(super) fn under_lease(&self, then: Vec<Statement>) -> Vec<Rule> {
        let (why, comment) = match then.last() {
            Some(Statement::Verdict(Verdict::Goto(_))) => (
                "The lease is valid if the current time, without its lowest bits, is in the set.",
                "accept while the lease is valid",
            ),
            _ => (
                "Return to the calling chain if the lease is valid.",
                "the lease is valid",
            ),
        };

        vec![
            rule(why, comment, join([self.has_lease()], then)),
            rule(
                "An agent that has crashed, hangs or has stopped does not renew the lease, so the \
                 host stops serving.",
                "the lease has expired",
                vec![drop()],
            ),
        ]
    }

    /// Matches while the lease is valid.
    pub(super) fn has_lease(&self) -> Statement {
        let now = Expr::TimeBits(Quantum::for_lease(self.wanted.longest_lease).mask());
        is_in(now, LEASE)
    }

    /// Returns the rule for the agent's renewal frames, which carry a token and a time and never
    /// leave the host.
    pub(super) fn renewal(&self) -> Rule {
        let token = RawField { len: 8, ..RENEWAL };
        let first_bit = Expr::Masked32(RawField { len: 4, ..token }, 0x8000_0000);

        rule(
            "A lease renewal from the agent, identified by its token. Store its time and drop the \
             frame.",
            "lease renewal from the agent; the time is taken from the frame",
            vec![
                // The kernel tests the first bit inline, which spares other frames the slower
                // comparison of the token.
                is_not(first_bit, Value::Zero4),
                is(token, Value::Raw(self.wanted.token.0.to_vec())),
                Statement::Add(LEASE.into(), Expr::TimeAtEndOf(RENEWAL)),
                drop(),
            ],
        )
    }
}

/// The token and the time in a renewal frame.
const RENEWAL: RawField = RawField {
    base: Base::Network,
    offset: 0,
    len: 16,
};

/// Builds the payload of the renewal frame for this quantum, excluding the Ethernet header.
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
    fn elements_outlive_their_quantum_with_bounded_lease_loss() {
        // Worst case: one tick at 100 Hz, because timeouts count from the start of a tick, plus
        // truncation to milliseconds.
        let expires_early = Duration::from_millis(10 + 1);
        for longest in [250, 800, 3_000].map(Duration::from_millis) {
            for end in (0..100).map(|n| (1 << 50) + n * 7_777_777) {
                let lease = Lease {
                    timeout: longest,
                    deadline_unix_ns: end,
                };
                let quantum = Quantum::for_lease(longest);
                let early = quantum.early_expiry(lease, &quantum.range(lease));
                assert!(
                    early < longest / 16 + Duration::from_millis(21),
                    "{early:?} of {longest:?}"
                );
                assert!(early > expires_early, "{early:?} of {longest:?}");
            }
        }
    }

    /// A host keeps waiting for a failed peer for half a lease after the peer's last heartbeat,
    /// which acknowledged a report that was up to one heartbeat old. The kernel's lease must not
    /// end before that.
    #[test]
    fn shortest_lease_outlasts_the_wait_for_a_failed_peer() {
        let (heartbeat, longest) = (Duration::from_millis(10), Duration::from_millis(50));
        let quantum = Quantum::for_lease(longest);
        for tick in [1, 4, 10].map(Duration::from_millis) {
            for heard in (0..100).map(|n| (1 << 50) + n * 7_777_777) {
                let lease = Lease {
                    timeout: longest - heartbeat,
                    deadline_unix_ns: heard + 40 * MS,
                };
                let end = quantum.start(quantum.range_for_timeout(lease, longest, tick).end);
                assert!(
                    end > heard + 25 * MS,
                    "{} ns with ticks of {tick:?}",
                    end - heard
                );
                assert!(end <= lease.deadline_unix_ns);
                assert!(Duration::from_nanos(end - heard) <= longest - tick * 2);
            }
        }
    }

    #[test]
    fn quantum_is_at_most_a_sixteenth_of_the_lease() {
        for (longest, bits) in [(20, 20), (250, 23), (800, 25), (3_000, 27), (60_000, 31)] {
            let quantum = Quantum::for_lease(Duration::from_millis(longest));
            assert_eq!(quantum.bits, bits, "{longest} ms");
            assert_eq!(quantum.mask(), !0 << bits);
        }
    }

    #[test]
    fn lease_is_rounded_down_to_whole_quanta() {
        let quantum = Quantum::for_lease(Duration::from_millis(800));
        let length = 1u64 << 25;
        for end in [1_000 * length, 1_000 * length + 1, 1_001 * length - 1] {
            let end = end + 21 * MS;
            let lease = Lease {
                timeout: Duration::from_millis(800),
                deadline_unix_ns: end,
            };
            let all = quantum.range(lease);
            assert_eq!(
                all.end, 1_000,
                "no quantum that ends after the lease, or hardly before it"
            );
            let given = end - 800 * MS;
            assert!(
                quantum.start(all.start) <= given,
                "the moment at which it is given is part of it"
            );
            assert!(
                quantum.start(all.start + 1) > given - 2 * MS,
                "and hardly what was before"
            );
        }
    }

    #[test]
    fn zero_length_lease_has_no_elements() {
        // The kernel would treat an element with a zero timeout as never expiring.
        for timeout in [Duration::ZERO, Duration::from_micros(999)] {
            for end in (0..100).map(|n| (1 << 50) + n * 7_777_777) {
                let lease = Lease {
                    timeout,
                    deadline_unix_ns: end,
                };
                assert_eq!(
                    Quantum::for_lease(Duration::from_millis(250)).elements(Some(lease)),
                    []
                );
            }
        }
    }

    #[test]
    fn expired_lease_has_no_elements() {
        let quantum = Quantum::for_lease(Duration::from_millis(800));
        assert_eq!(quantum.elements(None), []);
        let over = Lease {
            timeout: Duration::from_millis(800),
            deadline_unix_ns: 1,
        };
        assert_eq!(quantum.elements(Some(over)), []);
    }

    /// IP packets and ARP messages must not be mistaken for renewals.
    #[test]
    fn token_cannot_match_an_ip_or_arp_header() {
        for byte in 0..=255 {
            assert_eq!(Token::new([byte; 8]).bytes()[0] >> 4, 0xf);
        }
    }
}

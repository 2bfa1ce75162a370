//! Renews the lease by sending frames that the rules add to the lease set, and then checking the
//! set.
//!
//! A renewal neither waits for nor delays other users of nf_tables, because sending frames and
//! reading the set do not take the transaction lock. If the frames have no effect, the renewal
//! falls back to a transaction.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    ops::Range,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use nix::time::{ClockId, clock_getres};

use crate::{
    desired::{
        DesiredState, LEASE, Lease, Token,
        lease::{MAX_TICK, Quantum, edit, frame},
    },
    model::{Family, MacAddr},
    netlink::{
        Error, Netfilter, Renewed, none_if_interrupted,
        read::{self, FoundSet},
    },
};

/// Maximum number of attempts to read the set when transactions by other processes interrupt the
/// read.
const READ_ATTEMPTS: u32 = 10;

/// Maps the start time of each quantum in the set to its remaining time in milliseconds.
type Found = BTreeMap<u64, u64>;

/// The part of [`DesiredState`] that is needed to renew the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// See [`DesiredState::lease`].
    pub lease: Option<Lease>,
    /// See [`DesiredState::interface`].
    pub interface: String,
    /// See [`DesiredState::interface_mac`].
    pub interface_mac: MacAddr,
    /// See [`DesiredState::longest_lease`].
    pub longest_lease: Duration,
    /// See [`DesiredState::token`].
    pub token: Token,
    /// VIP to which the agent sends a packet with each renewal. This lets local processes reach a
    /// server on this host that must never be active on two hosts.
    pub keepalive_vip: Option<IpAddr>,
}

impl From<&DesiredState> for Renewal {
    fn from(wanted: &DesiredState) -> Self {
        let has_single_writer = wanted.services.iter().any(|service| service.cut);
        let keepalive_vip = if has_single_writer {
            wanted.vips.first().copied()
        } else {
            None
        };

        Renewal {
            lease: wanted.lease,
            interface: wanted.interface.clone(),
            interface_mac: wanted.interface_mac,
            longest_lease: wanted.longest_lease,
            token: wanted.token,
            keepalive_vip,
        }
    }
}

impl Renewal {
    /// Returns how long before its deadline `lease` may end after it has been renewed in this way.
    pub fn early_expiry(&self, lease: Lease, renewed: Renewed) -> Duration {
        let quantum = Quantum::for_lease(self.longest_lease);
        let quanta = match renewed {
            Renewed::ByPackets => self.quanta_by_packets(lease),
            Renewed::ByCommit => quantum.range(lease),
        };
        quantum.early_expiry(lease, &quanta)
    }

    /// Returns the quanta that frames add for `lease`. Their elements get the set's default
    /// timeout.
    fn quanta_by_packets(&self, lease: Lease) -> Range<u64> {
        // The coarse clock advances once per tick.
        let tick = clock_getres(ClockId::CLOCK_MONOTONIC_COARSE).map_or(MAX_TICK, Duration::from);
        Quantum::for_lease(self.longest_lease).range_for_timeout(lease, self.longest_lease, tick)
    }
}

impl Netfilter {
    /// Makes the kernel accept traffic until the lease ends and no longer, and verifies this. A
    /// lease of `None` ends the current lease immediately.
    ///
    /// This usually needs no transaction. The rules must already be installed with the same token.
    pub fn renew(&mut self, to: impl Into<Renewal>) -> Result<Renewed, Error> {
        let to = to.into();
        match self.extend(to.clone()) {
            Err(Error::LeaseRemoved) => self.extend(to),
            result => result,
        }
    }

    /// Like [`renew`](Self::renew), but fails with [`Error::LeaseRemoved`] instead of restoring a
    /// lease that has vanished. The tables may then be those of a saved ruleset, in which a lease
    /// would activate slices that other hosts now own.
    pub fn extend(&mut self, to: Renewal) -> Result<Renewed, Error> {
        if let Some(lease) = to.lease {
            // The first attempt sends only the new quanta, and the second sends all of them.
            for _ in 0..2 {
                if self.renew_by_packets(&to, lease)? {
                    return Ok(Renewed::ByPackets);
                }
            }
        }

        let table = self.table_id(Family::Netdev);
        let edits = [edit(to.lease, to.longest_lease)];
        self.edit("renew the lease", &[(table, &edits)], &[])?;
        Ok(Renewed::ByCommit)
    }

    /// Renews the lease by sending frames, and returns whether it took effect. A second consecutive
    /// attempt assumes that no earlier elements exist.
    fn renew_by_packets(&mut self, to: &Renewal, lease: Lease) -> Result<bool, Error> {
        let quantum = Quantum::for_lease(to.longest_lease);
        let quanta = to.quanta_by_packets(lease);
        let present = std::mem::take(&mut self.frames.known_present);

        let new = quanta.clone().filter(|number| !present.contains(number));
        let frames = new.map(|number| frame(to.token, quantum.start(number)));
        // Elements beyond the new end of the lease can only be removed by a transaction.
        let sent = self.send_frames(&to.interface, to.interface_mac, frames)?;

        // If other processes commit so often that the set cannot be read, fall back to a
        // transaction.
        let Some(found) = none_if_interrupted(self.lease_elements())? else {
            return Ok(false);
        };

        let mut earlier = quanta
            .clone()
            .filter(|number| present.contains(number))
            .peekable();
        let have_all_vanished = earlier.peek().is_some()
            && earlier.all(|number| !found.contains_key(&quantum.start(number)));
        if have_all_vanished {
            return Err(Error::LeaseRemoved);
        }

        let is_in_effect = sent && is_lease_in_effect(quantum, &quanta, &found, now_unix());
        if is_in_effect {
            self.frames.known_present = quanta;
        }
        Ok(is_in_effect)
    }

    /// Ends the lease, so that the kernel immediately stops accepting traffic.
    pub fn drop_lease(&mut self) -> Result<(), Error> {
        self.edit(
            "end the lease",
            &[(self.table_id(Family::Netdev), &[edit(None, Duration::ZERO)])],
            &[],
        )
    }

    /// Returns how much longer the kernel will accept traffic by its own clock, or `None` if it is
    /// not accepting any.
    pub fn lease_left(&mut self) -> Result<Option<Duration>, Error> {
        let left = self.lease_elements()?.values().max().copied();
        Ok(left.map(Duration::from_millis))
    }

    fn lease_elements(&mut self) -> Result<Found, Error> {
        let table = self.table_id(Family::Netdev);
        let mut attempt = 1;
        loop {
            match read::remaining_timeouts(&mut self.socket, table, LEASE) {
                Err(Error::Receive { source, .. })
                    if source.kind() == std::io::ErrorKind::Interrupted
                        && attempt < READ_ATTEMPTS =>
                {
                    attempt += 1;
                }
                result => return result,
            }
        }
    }
}

fn now_unix() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Whether the kernel will accept traffic during `all` quanta, and no longer.
fn is_lease_in_effect(quantum: Quantum, all: &Range<u64>, found: &Found, now: Duration) -> bool {
    for number in all.clone() {
        let Some(left_ms) = found.get(&quantum.start(number)) else {
            return false;
        };

        // If the wall clock has been set back, elements would expire too early.
        let expires_at = now + Duration::from_millis(left_ms + 1);
        let quantum_end = Duration::from_nanos(quantum.start(number + 1));
        if expires_at < quantum_end {
            return false;
        }
    }

    found.keys().all(|start| quantum.number(*start) < all.end)
}

/// Returns the lease remaining in the kernel, or `None` if there is no lease.
pub(super) fn remaining_lease(sets: &[FoundSet], found: &Found) -> Option<Lease> {
    let longest = sets.iter().find(|set| set.name == LEASE)?.timeout?;
    let quantum = Quantum::for_lease(Duration::from_millis(longest));
    lease_at(now_unix(), quantum, found)
}

/// Returns the first contiguous run of quanta that have not passed.
///
/// A renewal that sends all its quanta, as the first one of a resumed agent does, can add one that
/// has already passed and expired. That element then stays for a whole lease, with a gap after it.
fn lease_at(now: Duration, quantum: Quantum, found: &Found) -> Option<Lease> {
    let current = quantum.number(now.as_nanos() as u64);
    let numbers: BTreeMap<u64, u64> = found
        .iter()
        .map(|(start, left_ms)| (quantum.number(*start), *left_ms))
        .filter(|(number, _)| *number >= current)
        .collect();

    let mut last = *numbers.keys().next()?;
    while numbers.contains_key(&(last + 1)) {
        last += 1;
    }

    let timeout = Duration::from_millis(numbers[&last]);
    Some(Lease {
        timeout,
        deadline_unix_ns: quantum.start(last + 1),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passed_quantum_does_not_hide_the_lease() {
        let quantum = Quantum::for_lease(Duration::from_secs(3));
        let now = Duration::from_nanos(quantum.start(110) + 1);
        let deadline = |numbers: &[u64]| {
            let found = numbers.iter().map(|&number| (quantum.start(number), 900));
            lease_at(now, quantum, &found.collect()).map(|lease| lease.deadline_unix_ns)
        };

        assert_eq!(deadline(&[100, 110, 111]), Some(quantum.start(112)));
        assert_eq!(deadline(&[109, 110, 112]), Some(quantum.start(111)));
        assert_eq!(deadline(&[100]), None);
    }
}

//! Remembers when each slice of each port was last served and tried, and counts the slices in
//! windows of time.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;

use super::Basis;

/// The lengths of the windows. Short ones find a fault quickly, and long ones find it on a quiet
/// site. They are part of the protocol.
pub const WINDOWS_S: [u16; 20] = [
    5, 10, 15, 20, 25, 30, 40, 50, 60, 70, 80, 100, 120, 160, 200, 240, 320, 400, 480, 640,
];

/// The hosts count at different moments, so a burst of clients could be in one host's window and
/// not yet, or no longer, in another's. Each window therefore ends this long ago, and a host is
/// judged by a window that is longer by this much at both ends.
pub const MARGIN: Duration = Duration::from_secs(4);

/// How long the kernel keeps a sighting, and records no other for the same slice and port.
pub const RETENTION: Duration = Duration::from_secs(6);
/// After a longer time between two readings, sightings may have expired unseen.
const MAX_READING_GAP: Duration = RETENTION.saturating_sub(Duration::from_secs(1));

/// A slice in which the kernel has seen a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sighting {
    /// The index in the list of compared ports.
    pub port: usize,
    /// The client's slice.
    pub slice: u32,
    /// When the kernel recorded it.
    pub at: Time,
}

/// The contents of the kernel's sets.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// Completed handshakes and UDP replies.
    pub served: Vec<Sighting>,
    /// SYNs and datagrams for the watched ports.
    pub tried: Vec<Sighting>,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    basis: Option<Basis>,
    /// Since when no sighting has been missed.
    since: Time,
    read_at: Time,
    served: History,
    tried: History,
}

impl Ledger {
    pub fn update(&mut self, now: Time, basis: Option<Basis>, reading: Option<&Reading>) {
        let has_gap = now.since(self.read_at) > MAX_READING_GAP;
        if basis != self.basis || has_gap {
            *self = Ledger {
                basis,
                since: now,
                ..Ledger::default()
            };
        }

        if let Some(reading) = reading {
            self.read_at = now;
            self.served.record(now, &reading.served);
            self.tried.record(now, &reading.tried);
        }
    }

    /// Returns the number of windows that the ledger covers, with their margins.
    pub fn windows(&self, now: Time) -> usize {
        windows_within(now.since(self.since + MARGIN * 2))
    }

    /// Counts the selected slices that were served, for each covered window.
    pub fn served(&self, now: Time, port: usize, is_selected: impl Fn(u32) -> bool) -> Vec<u16> {
        let ages = self.served.ages_at(now - MARGIN, port, is_selected);
        count(ages, self.windows(now))
    }

    /// Like [`Self::served`], with a margin at both ends of each window.
    pub fn served_with_margin(
        &self,
        now: Time,
        port: usize,
        is_selected: impl Fn(u32) -> bool,
    ) -> Vec<u16> {
        let ages = self.served.ages_at(now, port, is_selected);
        let ages = ages.map(|age| age.saturating_sub(MARGIN * 2));
        count(ages, self.windows(now))
    }

    /// Counts the selected slices that were tried, for each window in which the port was watched.
    pub fn tried(
        &self,
        now: Time,
        port: usize,
        watched_since: Time,
        is_selected: impl Fn(u32) -> bool,
    ) -> Vec<u16> {
        let watched_windows = windows_within(now.since(watched_since + MARGIN));
        let ages = self.tried.ages_at(now - MARGIN, port, is_selected);
        count(ages, watched_windows.min(self.windows(now)))
    }
}

fn length(window_s: u16) -> Duration {
    Duration::from_secs(window_s.into())
}

fn windows_within(time: Duration) -> usize {
    WINDOWS_S.partition_point(|window| length(*window) <= time)
}

/// Returns how many of the ages fall into each of the first windows.
fn count(ages: impl Iterator<Item = Duration>, windows: usize) -> Vec<u16> {
    let mut counts = vec![0; windows];
    for age in ages {
        if let Some(shortest) = counts.get_mut(windows_within(age)) {
            *shortest += 1;
        }
    }

    for window in 1..windows {
        counts[window] += counts[window - 1];
    }
    counts
}

/// The last sightings, by port and slice.
#[derive(Debug, Default)]
struct History(BTreeMap<(usize, u32), Seen>);

/// [`RETENTION`] exceeds [`MARGIN`], so one of two sightings is old enough for the windows.
#[derive(Debug)]
struct Seen {
    latest: Time,
    previous: Option<Time>,
}

impl History {
    fn record(&mut self, now: Time, sightings: &[Sighting]) {
        for &Sighting { port, slice, at } in sightings {
            let seen = self.0.entry((port, slice)).or_insert(Seen {
                latest: at,
                previous: None,
            });

            // Several readings find the same sighting, each with a slightly different time.
            if at.since(seen.latest) > RETENTION / 2 {
                seen.previous = Some(seen.latest);
                seen.latest = at;
            }
        }

        let longest = length(WINDOWS_S[WINDOWS_S.len() - 1]) + MARGIN * 2;
        self.0.retain(|_, seen| now.since(seen.latest) < longest);
    }

    /// Returns how long before `end` each selected slice was last seen.
    fn ages_at(
        &self,
        end: Time,
        port: usize,
        is_selected: impl Fn(u32) -> bool,
    ) -> impl Iterator<Item = Duration> {
        self.0
            .range((port, 0)..(port + 1, 0))
            .filter(move |((_, slice), _)| is_selected(*slice))
            .filter_map(move |(_, seen)| {
                let at = if seen.latest <= end {
                    seen.latest
                } else {
                    seen.previous?
                };
                Some(end.since(at))
            })
    }
}

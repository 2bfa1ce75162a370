//! Judges a run by the true state of its servers, which the agents can only estimate.

use onemac_decisions::overload::RETRY_MARGIN;

use super::checker::{RETRY_TIMEOUT_MS, TIMEOUT_MS};
use super::incident::STEADY_FROM_MS;
use super::run::{Record, Sample};
use super::server::{Condition, JITTER_PERCENT};
use crate::overload::site::FALL;

/// How long a host that is needed may stay out, in addition to the time of one retry.
const RETURN_SECONDS: usize = 20;

/// Returns whether a host that was needed has stayed out for too long.
pub fn has_lock_out(record: &Record) -> bool {
    seconds_out_beside_equal(record) > RETURN_SECONDS
        || seconds_out_beside_slower(record) > RETURN_SECONDS
}

/// Returns the longest time for which a working host was out while an equally slow one, apart from
/// its queue, fell behind.
fn seconds_out_beside_equal(record: &Record) -> usize {
    longest_lock_out(record, |out, serving| out.condition == serving.condition)
}

/// Returns the longest time for which a working host was out while a slower one fell behind.
/// The difference must exceed what chance causes.
fn seconds_out_beside_slower(record: &Record) -> usize {
    longest_lock_out(record, |out, serving| {
        let margin_ms = RETRY_MARGIN.as_millis() as u64;
        let unlucky_ms = out.response_ms.map(|ms| ms * (100 + JITTER_PERCENT) / 100);
        unlucky_ms.is_some_and(|ms| !serving.answers_within(ms + margin_ms))
    })
}

/// Counts how often a broken host got clients back while a working one served. Returns those that
/// counted as healthy, and those that served only because every check failed.
pub fn broken_returns(record: &Record) -> (usize, usize) {
    let mut as_healthy = 0;
    let mut as_last_resort = 0;

    // An agent needs `fall` checks to notice that its server is broken.
    for seconds in record.seconds.windows(FALL as usize + 1) {
        let [.., before, now] = seconds else { continue };
        if !before
            .iter()
            .any(|host| host.serves && host.response_ms.is_some())
        {
            continue;
        }

        for (host, sample) in now.iter().enumerate() {
            let is_broken = seconds
                .iter()
                .all(|hosts| hosts[host].response_ms.is_none());
            if is_broken && sample.serves && !before[host].serves {
                as_healthy += usize::from(sample.is_healthy);
                as_last_resort += usize::from(!sample.is_healthy);
            }
        }
    }
    (as_healthy, as_last_resort)
}

/// Counts how often a host lost its clients in each half of the time in which nothing changes.
pub fn steady_departures(record: &Record) -> [usize; 2] {
    let steady = &record.seconds[STEADY_FROM_MS as usize / 1000..];
    let (early, late) = steady.split_at(steady.len() / 2);

    [early, late].map(|seconds| {
        let steps = seconds
            .array_windows()
            .flat_map(|[before, now]| before.iter().zip(now));
        steps
            .filter(|(before, now)| before.serves && !now.serves)
            .count()
    })
}

fn longest_lock_out(record: &Record, should_relieve: fn(&Sample, &Sample) -> bool) -> usize {
    let mut longest = 0;
    for host in 0..record.seconds[0].len() {
        let mut has_had_errors = false;
        let mut provable_at = None;

        for (second, hosts) in record.seconds.iter().enumerate() {
            let own = &hosts[host];
            has_had_errors |= matches!(own.condition, Condition::Fails(_) | Condition::Refuses);

            let passes_retry = own.answers_within(RETRY_TIMEOUT_MS);
            let is_available = passes_retry && !(has_had_errors && own.is_held_down);
            // Beside a host that passes its check, the slow one should leave on trial instead.
            let has_fast_peer = hosts
                .iter()
                .any(|peer| peer.serves && peer.answers_within(TIMEOUT_MS));
            let is_needed = !has_fast_peer
                && hosts
                    .iter()
                    .any(|peer| peer.has_growing_queue && should_relieve(own, peer));

            if own.serves || !is_available || !is_needed {
                provable_at = None;
                continue;
            }

            // Its agent cannot know that it works before one request has got through its queue.
            let retry_seconds = own.response_ms.unwrap_or(0) as usize / 1000;
            let since = *provable_at.get_or_insert(second + retry_seconds);
            longest = longest.max(second.saturating_sub(since));
        }
    }
    longest
}

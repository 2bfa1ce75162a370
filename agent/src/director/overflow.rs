//! Polls the kernel's counters of packets whose connections did not fit in the connection table.
//!
//! This is separate from counting the connections, which is slowest when the table is full.

use std::time::Duration;

use onemac_core::time::Time;
use onemac_rules::netlink::Error;
use onemac_rules::{Forward, Forwarding};

use crate::kernel::netfilter::with_kept_socket;
use crate::util::paced::{Pace, PacedJob};

const PACE: Pace = Pace {
    min_pause: Duration::from_secs(1),
    cpu_factor: 50,
};

pub struct OverflowReader(PacedJob<Result<u64, Error>>);

impl OverflowReader {
    pub fn new() -> Self {
        OverflowReader(PacedJob::new("overflow"))
    }

    /// Returns the result of a finished reading, or starts the next one if it is due. Never waits.
    pub fn poll(&mut self, now: Time, forwards: &[Forward]) -> Option<u64> {
        if let Some(run) = self.0.take_finished() {
            return run
                .output?
                .inspect_err(|error| tracing::debug!("cannot read the overflow counters: {error}"))
                .ok();
        }
        if !self.0.is_due(now, PACE) {
            return None;
        }

        let direct: Vec<Forward> = forwards
            .iter()
            .filter(|forward| forward.method == Forwarding::Direct)
            .cloned()
            .collect();
        if !direct.is_empty() {
            self.0.start(move |_| read(&direct));
        }
        None
    }
}

fn read(forwards: &[Forward]) -> Result<u64, Error> {
    let traffic = with_kept_socket(|rules| rules.server_traffic(forwards))?;
    Ok(traffic
        .iter()
        .map(|(_, _, traffic)| traffic.overflowed)
        .sum())
}

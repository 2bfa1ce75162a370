//! Polls the kernel's counters of packets whose connections did not fit in the connection table.
//!
//! This is separate from counting the connections, which is slowest when the table is full.

use std::time::Duration;

use onemac_core::time::Time;
use onemac_rules::netlink::Error;
use onemac_rules::{Forward, Forwarding};
use tokio::task::JoinHandle;

use crate::util::clock;

/// Minimum pause between two readings, and the pause as a multiple of the CPU time that a reading
/// took.
const INTERVAL: Duration = Duration::from_secs(1);
const PAUSE: u32 = 50;

#[derive(Default)]
pub struct OverflowReader {
    due: Time,
    running: Option<JoinHandle<(Result<u64, Error>, Duration)>>,
}

impl OverflowReader {
    /// Returns the result of a finished reading, or starts the next one on another thread if it is
    /// due. Never waits.
    pub async fn poll(&mut self, now: Time, forwards: &[Forward]) -> Option<u64> {
        if let Some(finished) = self.running.take_if(|job| job.is_finished()) {
            let (packets, worked) = finished.await.ok()?;
            self.due = now + INTERVAL.max(worked * PAUSE);
            return packets
                .inspect_err(|error| tracing::debug!("cannot read the overflow counters: {error}"))
                .ok();
        }
        let direct = || {
            forwards
                .iter()
                .filter(|forward| forward.method == Forwarding::Direct)
        };
        if self.running.is_none() && now >= self.due && direct().next().is_some() {
            let direct: Vec<Forward> = direct().cloned().collect();
            self.running = Some(tokio::task::spawn_blocking(move || {
                let before = clock::thread_cpu_time();
                (
                    read(&direct),
                    clock::thread_cpu_time().saturating_sub(before),
                )
            }));
        }
        None
    }
}

fn read(forwards: &[Forward]) -> Result<u64, Error> {
    let traffic = crate::config::instance::open_netfilter()?.server_traffic(forwards)?;
    Ok(traffic
        .iter()
        .map(|(_, _, traffic)| traffic.overflowed)
        .sum())
}

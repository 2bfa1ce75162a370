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
            let (packets, cpu_time) = finished.await.ok()?;
            self.due = now + INTERVAL.max(cpu_time * PAUSE);
            return packets
                .inspect_err(|error| tracing::debug!("cannot read the overflow counters: {error}"))
                .ok();
        }

        if self.running.is_some() || now < self.due {
            return None;
        }

        let direct: Vec<Forward> = forwards
            .iter()
            .filter(|forward| forward.method == Forwarding::Direct)
            .cloned()
            .collect();
        if !direct.is_empty() {
            self.running = Some(tokio::task::spawn_blocking(move || {
                let before = clock::thread_cpu_time();
                let packets = read(&direct);
                let cpu_time = clock::thread_cpu_time().saturating_sub(before);
                (packets, cpu_time)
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

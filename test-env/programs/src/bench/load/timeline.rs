//! Follows a cluster's warnings and shares through one agent's status.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use onemac_test_env::Host;
use serde::Serialize;
use serde_json::Value;

use super::clients::Demand;

const INTERVAL: Duration = Duration::from_secs(1);

/// What the status showed during one phase.
#[derive(Default, Serialize)]
pub struct Timeline {
    pub warnings: BTreeSet<String>,
    pub slices_moved: u64,
    /// The number of hosts that had slices, for each second.
    pub serving_hosts: Vec<usize>,
}

/// Blocks until the phases are over.
pub fn record(host: &Host, phases: &[Demand]) -> Result<Vec<Timeline>> {
    let mut timelines = Vec::new();
    let mut phase_end = Instant::now();
    let mut next_sample = phase_end;
    let mut previous = Vec::new();

    for phase in phases {
        phase_end += phase.duration;
        let mut timeline = Timeline::default();
        while Instant::now() < phase_end {
            let status = host.status()?;
            let slices = slices_per_host(&status)?;
            timeline.add_warnings(&status);
            timeline.add_slices(&previous, &slices);

            previous = slices;

            // The report counts each sample as one second.
            next_sample += INTERVAL;
            sleep(next_sample.saturating_duration_since(Instant::now()));
        }
        timelines.push(timeline);
    }
    Ok(timelines)
}

impl Timeline {
    fn add_warnings(&mut self, status: &Value) {
        let warnings = status["warnings"].as_array().into_iter().flatten();
        let codes = warnings.filter_map(|warning| warning["code"].as_str());
        self.warnings.extend(codes.map(str::to_owned));
    }

    fn add_slices(&mut self, previous: &[u64], current: &[u64]) {
        for (before, now) in previous.iter().zip(current) {
            self.slices_moved += now.saturating_sub(*before);
        }

        let serving = current.iter().filter(|slices| **slices > 0);
        self.serving_hosts.push(serving.count());
    }
}

pub fn slices_per_host(status: &Value) -> Result<Vec<u64>> {
    let hosts = status["hosts"]
        .as_array()
        .context("the status has no hosts")?;
    let slices = hosts
        .iter()
        .map(|host| host["slices"]["main"].as_u64().unwrap_or(0));
    Ok(slices.collect())
}

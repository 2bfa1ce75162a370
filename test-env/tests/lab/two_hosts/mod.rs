//! Tests that a pair of hosts behind an ordinary router keeps serving.
//!
//! These tests wait for service to return and make no timing assertions. `test-env/bench/pair` measures the timings.

mod cold_boot;
mod hold_down;
mod network;
mod remote_config;
mod witness;

use std::time::Duration;

use anyhow::Result;
use onemac_test_env::dns::Prober;
use onemac_test_env::{Host, Lab, owned_slices};

const PATIENCE: Duration = Duration::from_secs(30);

fn clients(lab: &Lab) -> Prober {
    Prober::new(lab.clients(), 20, 0)
}

fn owned(host: &Host) -> u64 {
    host.status().and_then(|status| owned_slices(&status)).unwrap_or_default()
}

/// Waits until these hosts own all slices and every client gets exactly one reply.
fn wait_served_by(lab: &Lab, hosts: &[usize], clients: &Prober) -> Result<()> {
    let watch = clients.watch(Duration::from_millis(100))?;
    lab.wait_until(&format!("hosts {hosts:?} own all slices"), PATIENCE, || {
        let shares: Vec<u64> = hosts.iter().map(|host| owned(lab.host(*host))).collect();
        Ok(shares.iter().sum::<u64>() == 1024 && !shares.contains(&0))
    })?;
    lab.wait_until("clients get replies", PATIENCE, || Ok(clients.udp()?.lost() == 0))?;
    watch.stop()?.ensure_no_duplicates("while service returns")
}

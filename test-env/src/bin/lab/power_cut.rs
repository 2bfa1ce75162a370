//! Measures the outage that clients see when a host loses power.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use onemac_test_env::numbered::{Clients, Load};
use onemac_test_env::{Host, Lab};

/// Each client sends a query every 10 ms, which is the resolution of the outage measurement.
pub const QUERY_LOAD: Load = Load { v4: 50, v6: 0, interval: Duration::from_millis(10) };
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until every client is served, calls `before_cut`, and cuts the power of `victim`. Returns the longest outage
/// of any client.
pub fn cut_power(
    lab: &Lab,
    victim: &Host,
    load: Load,
    before_cut: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let clients = Clients::start(lab.clients(), load)?;
    let served = |since| {
        lab.wait_until("every client is served", TIMEOUT, || Ok(clients.all_answered_since(since))).map(drop)
    };
    served(Instant::now())?;
    before_cut()?;
    let cut = Instant::now();
    // Stop the heartbeats and the replies together. Otherwise the kernel would keep replying after the agent's last
    // heartbeat, and the outage would look shorter than it is.
    victim.silence()?;
    victim.power_off()?;
    // Replies from before the power cut are still in flight.
    sleep(load.interval * 10);
    served(Instant::now())?;
    let healed = Instant::now();
    Ok(clients.stop()?.longest_outage(cut, healed).context("no clients")?.length)
}

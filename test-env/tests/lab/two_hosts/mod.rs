//! Tests that a pair of hosts behind an ordinary router keeps serving.
//!
//! These tests wait for service to return and make no timing assertions. `test-env/bench/pair`
//! measures the timings.

mod arp_rate;
mod cold_boot;
mod disturbances;
mod hold_down;
mod network;
mod partial_faults;
mod pauses;
mod remote_config;
mod resets;
mod returns;
mod short_runs;
mod vm;
mod witness;

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, client_v4, client_v6, owned_slices};

use crate::recorded::Recorded;

/// The default timing, slowed down to a lease of 3 s. Use it if the number of heartbeats per lease
/// matters.
const SCALED_TIMING: &str = "heartbeat: 375ms, lease: 3s";
/// The heartbeat interval and the lease of [`SCALED_TIMING`].
const HEARTBEAT: Duration = Duration::from_millis(375);
const LEASE: Duration = Duration::from_secs(3);

/// Returns the plan for a pair with this link mode and these keys in `timing`.
fn plan(link: &str, timing: &str) -> Plan {
    let mut plan = Plan::hosts(2).link(link);
    plan.config.more += &format!("timing: {{ {timing} }}\n");
    plan
}

/// Starts a pair, and returns as soon as h1 knows that h2's router probes are answered. Only then
/// does h1 have a reason to yield when its own probes fail.
fn start_until_h2_is_known_to_work() -> Result<Lab> {
    let lab = Lab::build(&Plan::hosts(2))?;
    lab.start_nameservers()?;
    let h1 = Recorded::start(lab.host(1))?;
    lab.host(2).start_agent()?;
    lab.wait_settled()?;

    lab.wait_until("h1 has the result of h2's router probes", PATIENCE, || {
        let reports = h1.input_times("its router probes: IPv4 answered, IPv6 answered")?;
        Ok(!reports.is_empty())
    })?;
    Ok(lab)
}

fn clients(lab: &Lab) -> Prober {
    Prober::new(lab.clients(), 20, 0)
}

fn owned(host: &Host) -> u64 {
    host.status()
        .and_then(|status| owned_slices(&status))
        .unwrap_or_default()
}

/// Waits until these hosts own all slices and every client gets exactly one reply.
fn wait_served_by(lab: &Lab, hosts: &[usize], clients: &Prober) -> Result<()> {
    let watch = clients.watch(Duration::from_millis(100))?;
    lab.wait_until(&format!("hosts {hosts:?} own all slices"), PATIENCE, || {
        let shares: Vec<u64> = hosts.iter().map(|host| owned(lab.host(*host))).collect();
        Ok(shares.iter().sum::<u64>() == 1024 && !shares.contains(&0))
    })?;
    lab.wait_until("clients get replies", PATIENCE, || {
        Ok(clients.udp()?.lost() == 0)
    })?;
    watch.stop()?.ensure_no_duplicates("while service returns")
}

/// Waits until h2 has taken over all slices. This does not query h1, which may be paused.
fn wait_for_takeover(lab: &Lab) -> Result<()> {
    lab.wait_until("h2 takes over", PATIENCE, || Ok(owned(lab.host(2)) == 1024))
        .map(drop)
}

/// Opens connections from 20 clients for each VIP, and returns those on h1 and those on h2.
fn open_sessions(lab: &Lab) -> Result<(Vec<Session>, Vec<Session>)> {
    let open = |client| Session::open(lab.clients(), (client, 0).into());
    let clients = lab.config().vips.iter().flat_map(|vip| {
        if vip.is_ipv4() {
            client_v4(20)
        } else {
            client_v6(20)
        }
    });
    let sessions = clients.map(open).collect::<Result<Vec<_>>>()?;
    let (on_h1, on_h2): (Vec<_>, Vec<_>) = sessions
        .into_iter()
        .partition(|session| session.host() == 1);
    ensure!(!on_h1.is_empty(), "no connection is on h1");
    Ok((on_h1, on_h2))
}

/// Runs a test on a lab, and prints the agents' logs if it fails.
fn with_logs(lab: &Lab, test: impl FnOnce() -> Result<()>) -> Result<()> {
    test().inspect_err(|_| {
        lab.hosts()
            .iter()
            .for_each(|host| eprintln!("Log of {}:\n{}", host.name(), host.agent_log(60)));
    })
}

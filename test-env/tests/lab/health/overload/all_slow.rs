//! Tests which hosts serve when the pages of all of them take longer than the check's timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE};

use super::models::{Model, PORT, Workers, start_pool};
use super::{start_clients_of, wait_for_status};
use crate::health::cluster::{build, service_status, wait_owned, wait_service_moved_off};

const MODEL: Model = Model::AcceptQueue;
const SLOW_MS: u64 = 700;
/// This is longer than the queue of a slow host that has twice its share of the clients.
const FAR_SLOWER_MS: u64 = 6000;

#[test]
#[ignore = "needs root"]
fn restarted_host_of_two_returns_unless_it_is_slower() -> Result<()> {
    restarted_host_returns_unless_slower(2)
}

#[test]
#[ignore = "needs root"]
fn restarted_host_of_four_returns_unless_it_is_slower() -> Result<()> {
    restarted_host_returns_unless_slower(4)
}

fn restarted_host_returns_unless_slower(hosts: u8) -> Result<()> {
    let keys = MODEL.service_keys();
    let lab = build(
        hosts,
        &format!("  - {{ name: app, ports: [{PORT}], {keys} }}\n"),
    )?;
    let mut servers = Vec::new();
    for host in lab.hosts() {
        servers.push(Server::start(host, 0)?);
    }
    lab.start_agents()?;
    wait_all_serve(&lab)?;

    let mut clients = Vec::new();
    for host in lab.hosts() {
        clients.push(start_clients_of(&lab, host, MODEL)?);
    }
    for server in &servers {
        server.set_page_time(SLOW_MS);
    }
    let first = lab.host(1);
    wait_for_status(&lab, first, "overloaded on h1, h2")?;

    drop(servers.remove(0));
    wait_service_moved_off(&lab, first, "app", "")?;

    // The control lasts for two retries.
    let restarted = Server::start(first, FAR_SLOWER_MS)?;
    for _ in 0..3 * FAR_SLOWER_MS / 1000 {
        sleep(Duration::from_secs(1));
        ensure!(!is_healthy(first)?, "{}", first.agent_log(20));
    }

    restarted.set_page_time(SLOW_MS);
    lab.wait_until("h1 is healthy", PATIENCE, || is_healthy(first))?;
    wait_all_serve(&lab)?;

    // It is only called overloaded if its refusals no longer prevent excuses.
    wait_for_status(&lab, first, "overloaded on h1, h2")?;
    Ok(())
}

fn is_healthy(host: &Host) -> Result<bool> {
    Ok(service_status(host, "app")?["healthy"] == true)
}

fn wait_all_serve(lab: &Lab) -> Result<Duration> {
    let hosts = lab.hosts().len();
    wait_owned(lab, "app", &vec![1024 / hosts as u64; hosts])
}

struct Server {
    page_ms: Arc<AtomicU64>,
    _workers: Workers,
}

impl Server {
    fn start(host: &Host, page_ms: u64) -> Result<Self> {
        let page_ms = Arc::new(AtomicU64::new(page_ms));
        let shared = Arc::clone(&page_ms);
        let page_time = move || Duration::from_millis(shared.load(Ordering::Relaxed));

        Ok(Server {
            page_ms,
            _workers: start_pool(host.netns(), page_time)?,
        })
    }

    fn set_page_time(&self, page_ms: u64) {
        self.page_ms.store(page_ms, Ordering::Relaxed);
    }
}

//! A pair whose first host is a virtual machine that can be paused.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::numbered::{self, Clients};
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::{Hypervisor, Lab, Plan, Queue, ensure_on_time, has_warning};

use super::{PATIENCE, owned, with_logs};

pub const DATAGRAMS: numbered::Load = numbered::Load {
    v4: 10,
    v6: 10,
    interval: Duration::from_millis(200),
};

pub struct Pair {
    pub hypervisor: Hypervisor,
    pub lab: Lab,
    /// Whether any pause has stopped the agent in the middle of its work.
    was_busy: AtomicBool,
}

impl Pair {
    pub fn build(plan: &Plan) -> Result<Self> {
        let lab = Lab::build(plan)?;
        let hypervisor = Hypervisor::insert(&lab, lab.host(1))?;
        lab.start_echo_servers()?;
        lab.start_responders()?;
        Ok(Self {
            hypervisor,
            lab,
            was_busy: AtomicBool::new(false),
        })
    }

    pub fn start(plan: &Plan) -> Result<Self> {
        let pair = Self::build(plan)?;
        pair.lab.start_agents()?;
        pair.lab.wait_settled()?;
        Ok(pair)
    }

    pub fn pause(&self, queue: Queue) -> Result<()> {
        let was_idle = self.hypervisor.pause(self.lab.host(1), queue)?;
        self.was_busy.fetch_or(!was_idle, Ordering::Relaxed);
        Ok(())
    }

    pub fn resume(&self) -> Result<()> {
        self.hypervisor.resume(self.lab.host(1))
    }

    pub fn pause_for(&self, queue: Queue, length: Duration) -> Result<()> {
        self.pause(queue)?;
        sleep(length);
        self.resume()
    }

    /// Like [`Self::ensure_safe`], and also checks that h2 keeps its lease, unless h1 may have been
    /// paused while sending a report.
    pub fn ensure_harmless(&self, fault: impl FnOnce(&Clients) -> Result<()>) -> Result<()> {
        let h2 = self.lab.host(2);
        let incarnation = h2.incarnation()?;
        self.ensure_safe(fault)?;
        ensure_on_time!(
            h2.incarnation()? == incarnation || self.was_busy.load(Ordering::Relaxed),
            "the healthy host lost its lease:\n{}",
            h2.agent_log(30)
        );
        Ok(())
    }

    /// Runs `fault` under TCP and UDP traffic, and waits until both hosts serve again. Checks that
    /// no connection is broken, that no query was answered twice, and that no host suspects the
    /// MTU.
    pub fn ensure_safe(&self, fault: impl FnOnce(&Clients) -> Result<()>) -> Result<()> {
        let lab = &self.lab;
        with_logs(lab, || {
            let load = Load {
                interval: Duration::from_millis(500),
                ..Load::with_connections(40)
            };
            let pool = ConnectionPool::open_with(lab.clients(), load)?;
            let datagrams = Clients::start(lab.clients(), DATAGRAMS)?;
            fault(&datagrams)?;
            lab.wait_until("both hosts serve", PATIENCE, || {
                Ok(lab.hosts().iter().all(|host| owned(host) == 512))
            })?;
            ensure_no_mtu_warning(lab)?;
            let (before, recovered) = (pool.connections(), Instant::now());
            lab.wait_until("all clients get replies", PATIENCE, || {
                let mut connections = pool.connections().into_iter().zip(&before);
                Ok(connections
                    .all(|(now, before)| now.ended.is_some() || now.answered > before.sent)
                    && datagrams.all_answered_since(recovered))
            })?;
            pool.report().ensure_unbroken("after the fault")?;
            ensure_no_mtu_warning(lab)?;
            datagrams.stop()?.ensure_no_duplicates("during the fault")
        })
    }
}

pub fn ensure_no_mtu_warning(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let status = host.status()?;
        ensure!(
            !has_warning(&status, "mtu-too-small"),
            "{} warns: {}",
            host.name(),
            status["warnings"]
        );
    }
    Ok(())
}

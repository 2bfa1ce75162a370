//! Pauses h1 of a new pair once, and measures the effects on clients.

use std::fmt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;
use nix::sys::signal::Signal;
use onemac_test_env::clients::numbered::{self, Clients};
use onemac_test_env::clients::tcp::{ConnectionAttempt, ConnectionGenerator, ConnectionPool, Load};
use onemac_test_env::{Hypervisor, Lab, Plan, Process, Queue, Vrrp};

use super::TOLERATED_PAUSE;

/// With one byte per second, the connections' retransmissions are spread out, so some arrive at
/// every stage of a failover.
const CONNECTIONS: Load = Load {
    connections: 100,
    interval: Duration::from_secs(1),
    ..Load::DEFAULT
};
const DATAGRAMS: numbered::Load = numbered::Load {
    v4: 10,
    v6: 10,
    interval: Duration::from_millis(400),
};
const ATTEMPTS_PER_SECOND: u32 = 100;
/// A new connection counts as delayed if it takes longer than this to connect and get a reply.
const DELAY: Duration = Duration::from_millis(100);
/// For how long the pair runs before the pause, and is observed after it.
const QUIET_PERIOD: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Setup {
    Unicast,
    Relay,
    /// With `heartbeat: 50ms` and `lease: 250ms`.
    UnicastFast,
    /// With `heartbeat: 50ms` and `lease: 250ms`.
    RelayFast,
    /// With its default timing. The paused host is the master.
    Keepalived,
}

impl Setup {
    fn is_fast(self) -> bool {
        matches!(self, Self::UnicastFast | Self::RelayFast)
    }

    /// Returns how far into a pause new connections should succeed again.
    pub fn outage_target(self) -> Duration {
        Duration::from_millis(if self.is_fast() { 300 } else { 1000 })
    }

    fn plan(self) -> Plan {
        let is_relay = matches!(self, Self::Relay | Self::RelayFast);
        let mut plan =
            Plan::hosts(2)
                .default_timing()
                .link(if is_relay { "relay" } else { "unicast" });
        if self.is_fast() {
            plan.config.more += "timing: { heartbeat: 50ms, lease: 250ms }\n";
        }
        plan
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

pub struct Outcome {
    /// The established connections on the paused host and on the other one.
    pub connections: [usize; 2],
    /// How many of those have ended or still hang.
    pub broken: [usize; 2],
    /// How far into the pause the last delayed or failed connection attempt started.
    pub outage: Duration,
    pub attempts: usize,
    pub delayed_after_pause: usize,
    pub failed: usize,
    /// Failed attempts that started later than [`Setup::outage_target`].
    pub failed_after_failover: usize,
    pub duplicates: usize,
    pub peer_lost_lease: bool,
}

pub fn run(setup: Setup, pause: Duration, queue: Queue, print_logs: bool) -> Result<Outcome> {
    let lab = Lab::build(&setup.plan())?;
    let hypervisor = Hypervisor::insert(&lab, lab.host(1))?;
    let keepalived = start(&lab, setup)?;
    let signal = |signal| match keepalived.first() {
        Some(master) => master.signal_all(signal),
        None => lab.host(1).signal_agent(signal),
    };
    let peer_incarnation = || {
        keepalived
            .is_empty()
            .then(|| lab.host(2).incarnation())
            .transpose()
    };
    let pool = ConnectionPool::open_with(lab.clients(), CONNECTIONS)?;
    let datagrams = Clients::start(lab.clients(), DATAGRAMS)?;
    sleep(QUIET_PERIOD);
    let incarnation = peer_incarnation()?;
    let generator = ConnectionGenerator::start(lab.clients(), ATTEMPTS_PER_SECOND, 1)?;

    signal(Signal::SIGSTOP)?;
    hypervisor.hold(queue);
    let paused = Instant::now();
    sleep(pause);
    let resumed = Instant::now();
    hypervisor.release();
    signal(Signal::SIGCONT)?;
    sleep(QUIET_PERIOD);

    let attempts = generator.stop()?;
    let (connections, broken) = count_broken(&pool, 2 * pause + Duration::from_secs(15));
    let is_delayed = |it: &&ConnectionAttempt| {
        it.failure.is_some() || it.took.iter().take(2).sum::<Duration>() > DELAY
    };
    let delayed = || {
        attempts
            .0
            .iter()
            .filter(is_delayed)
            .map(|attempt| attempt.at)
    };
    let last_delayed = delayed().filter(|at| *at < resumed).max();
    let outcome = Outcome {
        connections,
        broken,
        outage: last_delayed.map_or(Duration::ZERO, |at| at.saturating_duration_since(paused)),
        attempts: attempts.0.len(),
        delayed_after_pause: delayed().filter(|at| *at >= resumed).count(),
        failed: attempts.failed(),
        failed_after_failover: attempts
            .between(paused + setup.outage_target(), Instant::now())
            .failed(),
        duplicates: datagrams.stop()?.duplicates().len(),
        peer_lost_lease: peer_incarnation()? != incarnation,
    };
    let is_wrong =
        broken[1] + outcome.duplicates > 0 || (broken[0] > 0 && pause <= TOLERATED_PAUSE);
    if keepalived.is_empty() && (print_logs || is_wrong || outcome.peer_lost_lease) {
        let [h1, h2] = [1, 2].map(|host| lab.host(host).agent_log(40));
        eprintln!(
            "{setup}, {pause:?}: {}\n{attempts}\nLog of h1:\n{h1}\nLog of h2:\n{h2}\n",
            pool.report()
        );
    }
    Ok(outcome)
}

/// Starts the servers, and either the agents or keepalived. Returns keepalived's processes.
fn start(lab: &Lab, setup: Setup) -> Result<Vec<Process>> {
    lab.start_echo_servers()?;
    lab.start_responders()?;
    if setup == Setup::Keepalived {
        return Vrrp {
            dual_stack: true,
            ..Vrrp::every(1000)
        }
        .start(lab.hosts());
    }
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(Vec::new())
}

/// Waits for up to `limit` until every connection has echoed a new byte or has ended. Returns the
/// number of connections on h1 and h2, and the number of those that got no such echo.
pub fn count_broken(pool: &ConnectionPool, limit: Duration) -> ([usize; 2], [usize; 2]) {
    let before = pool.connections();
    // A connection that still hangs after the limit counts as broken.
    let _ = onemac_test_env::poll_until(limit, || {
        Ok(pool
            .connections()
            .iter()
            .zip(&before)
            .all(|(now, old)| now.ended.is_some() || now.answered > old.sent))
    });
    let (mut connections, mut broken) = ([0; 2], [0; 2]);
    for (now, old) in pool.connections().iter().zip(&before) {
        let host = usize::from(now.host != Some(1));
        connections[host] += 1;
        broken[host] += usize::from(now.ended.is_some() || now.answered <= old.sent);
    }
    (connections, broken)
}

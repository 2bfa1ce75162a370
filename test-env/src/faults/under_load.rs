//! Injects faults into a real cluster under a steady load of numbered queries.
//!
//! Every fault is checked against the same invariants: no query is ever answered twice, and every
//! client is eventually served. The longest outage is reported, but it cannot fail the test.

use std::fmt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::clients::numbered::{Clients, Load, Outage};
use crate::faults::loss::{Direction, TrafficClass};
use crate::{Lab, Plan, Process, owned_slices};

/// 500 addresses that each send a query every 20 ms, for a total of 25,000 queries per second.
const LOAD: Load = Load {
    v4: 250,
    v6: 250,
    interval: Duration::from_millis(20),
};
/// Timeout for every client to be served again. After this, the cluster is considered not to have
/// recovered.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);
/// Quiet period before and after the fault.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
/// A duration longer than the expiry time of the default timing.
const EXPIRY: Duration = Duration::from_millis(1200);

/// A fault and the cluster to inject it into.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// Name of the fault.
    pub name: &'static str,
    hosts: u8,
    separate_gossip: bool,
    /// Injects the fault, and reverts it unless it clears by itself.
    inject: fn(&Lab) -> Result<()>,
}

/// Measurements from injecting a fault.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// Number of queries sent.
    pub sent: usize,
    /// Number of queries that got no reply.
    pub lost: usize,
    /// Number of queries that got more than one reply.
    pub duplicates: usize,
    /// The longest outage of any client since the fault was injected.
    pub silence: Outage,
    /// Start of that outage as Unix time, for finding it in a log.
    pub silent_from_unix: Duration,
}

/// All faults.
pub const FAULTS: &[Fault] = &[
    lan("an agent is killed", 4, |lab| {
        lab.host(2).kill_agent();
        lab.wait_settled()?;
        lab.host(2).start_agent()
    }),
    lan("an agent is stopped for less than its lease", 4, |lab| {
        pause(lab, Duration::from_millis(500))
    }),
    lan("an agent is stopped for longer than its lease", 4, |lab| {
        pause(lab, Duration::from_secs(2))
    }),
    lan("a cable is unplugged and plugged back in", 4, |lab| {
        lab.host(2).set_cable(false)?;
        wait_all_owned_by(lab, &[1, 3, 4])?;
        lab.host(2).set_cable(true)
    }),
    lan("30 % of one host's outgoing messages are lost", 4, |lab| {
        lose(lab, Direction::From, TrafficClass::AgentMessages, 30)
    }),
    lan("30 % of one host's incoming messages are lost", 4, |lab| {
        lose(lab, Direction::To, TrafficClass::AgentMessages, 30)
    }),
    lan("one host cannot send gossip", 4, |lab| {
        lose(lab, Direction::From, TrafficClass::Gossip, 100)
    }),
    lan("one host cannot receive gossip", 4, |lab| {
        lose(lab, Direction::To, TrafficClass::Gossip, 100)
    }),
    lan("one host cannot send any messages", 4, |lab| {
        lose(lab, Direction::From, TrafficClass::AgentMessages, 100)
    }),
    lan("one host cannot receive any messages", 4, |lab| {
        lose(lab, Direction::To, TrafficClass::AgentMessages, 100)
    }),
    lan("30 % of all messages are lost", 4, |lab| {
        for host in lab.hosts() {
            lab.switch().inject_loss(
                &host.port(),
                Direction::From,
                TrafficClass::AgentMessages,
                30,
            )?;
        }
        sleep(EXPIRY * 2);
        lab.switch().clear_loss()
    }),
    with_gossip_network("one host loses its gossip link", 4, |lab| {
        lab.host(2).set_gossip_cable(false)?;
        sleep(EXPIRY * 2);
        lab.host(2).set_gossip_cable(true)
    }),
    with_gossip_network("all hosts lose their gossip links", 4, |lab| {
        lab.hosts()
            .iter()
            .try_for_each(|host| host.set_gossip_cable(false))?;
        sleep(EXPIRY * 2);
        lab.hosts()
            .iter()
            .try_for_each(|host| host.set_gossip_cable(true))
    }),
    with_gossip_network(
        "one host loses its service link, but not gossip",
        4,
        |lab| {
            lab.host(2).set_cable(false)?;
            wait_all_owned_by(lab, &[1, 3, 4])?;
            lab.host(2).set_cable(true)
        },
    ),
    with_gossip_network(
        "one host's service link fails with the carrier up",
        4,
        |lab| {
            for way in [Direction::From, Direction::To] {
                lab.switch()
                    .inject_loss(&lab.host(2).port(), way, TrafficClass::Frames, 100)?;
            }
            // The host has a carrier but receives nothing, so it reports itself as isolated.
            wait_all_owned_by(lab, &[1, 3, 4])?;
            lab.switch().clear_loss()
        },
    ),
    lan("all CPUs are busy for ten seconds", 4, |lab| {
        let _busy = BusyLoops::start(lab, 6)?;
        sleep(Duration::from_secs(10));
        Ok(())
    }),
    lan("a host fails while all CPUs are busy", 4, |lab| {
        let _busy = BusyLoops::start(lab, 4)?;
        lab.host(2).power_off()?;
        lab.wait_settled()?;
        lab.host(2).power_on()?;
        lab.wait_settled().map(drop)
    }),
    lan("all agents are killed at once and restarted", 4, |lab| {
        lab.hosts().iter().for_each(crate::Host::kill_agent);
        lab.start_agents()
    }),
    lan("all hosts lose power at once", 4, |lab| {
        lab.hosts().iter().try_for_each(crate::Host::power_off)?;
        sleep(EXPIRY);
        lab.hosts().iter().try_for_each(crate::Host::power_on)
    }),
    lan("a host joins during a failover", 4, |lab| {
        stop_agents(lab, &[4])?;
        lab.host(2).power_off()?;
        // The other hosts have not detected the failure yet.
        sleep(Duration::from_millis(400));
        lab.host(4).start_agent()?;
        lab.wait_settled()?;
        lab.host(2).power_on()
    }),
    lan("two hosts join at once", 4, |lab| {
        stop_agents(lab, &[3, 4])?;
        lab.host(3).start_agent()?;
        lab.host(4).start_agent()
    }),
    lan("a host leaves gracefully and returns", 4, |lab| {
        stop_agents(lab, &[2])?;
        lab.host(2).start_agent()
    }),
];

const fn lan(name: &'static str, hosts: u8, inject: fn(&Lab) -> Result<()>) -> Fault {
    Fault {
        name,
        hosts,
        separate_gossip: false,
        inject,
    }
}

const fn with_gossip_network(
    name: &'static str,
    hosts: u8,
    inject: fn(&Lab) -> Result<()>,
) -> Fault {
    Fault {
        name,
        hosts,
        separate_gossip: true,
        inject,
    }
}

impl Fault {
    /// Injects the fault into a new cluster, waits for the cluster to recover, and checks that no
    /// query was answered twice.
    ///
    /// # Errors
    /// Returns an error if an invariant was violated or the cluster did not recover.
    pub fn run(&self) -> Result<Outcome> {
        self.run_and_inspect(|_| ())
    }

    /// Like [`Self::run`], but also calls `look` with the lab at the end.
    ///
    /// # Errors
    /// See [`Self::run`].
    pub fn run_and_inspect(&self, look: impl FnOnce(&Lab)) -> Result<Outcome> {
        let plan = Plan::hosts(self.hosts).default_timing();
        let lab = Lab::build(&if self.separate_gossip {
            plan.with_gossip_network()
        } else {
            plan
        })?;
        lab.start_responders()?;
        lab.start_agents()?;
        lab.wait_settled()?;
        let clients = Clients::start(lab.clients(), LOAD)?;
        let started = Instant::now();
        lab.wait_until("every client is served", RECOVERY_TIMEOUT, || {
            Ok(clients.all_answered_since(started))
        })?;
        sleep(QUIET_PERIOD);
        let struck = Instant::now();
        (self.inject)(&lab).with_context(|| self.name)?;
        lab.wait_settled()?;
        let settled = Instant::now();
        lab.wait_until("every client is served again", RECOVERY_TIMEOUT, || {
            Ok(clients.all_answered_since(settled))
        })?;
        sleep(QUIET_PERIOD);
        let ended = Instant::now();
        let results = clients.stop()?;
        look(&lab);
        results
            .ensure_no_duplicates(self.name)
            .inspect_err(|_| eprintln!("{}", lab.report()))?;
        let shares = results.shares();
        ensure!(
            shares.len() == usize::from(self.hosts),
            "in the end these hosts serve: {shares:?}"
        );
        let silence = results
            .longest_outage(struck, ended)
            .context("no clients")?;
        let silent_from_unix = results.unix_time(silence.from);
        let (sent, lost, duplicates) = (results.sent(), results.lost(), results.duplicates().len());
        Ok(Outcome {
            sent,
            lost,
            duplicates,
            silence,
            silent_from_unix,
        })
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            sent,
            lost,
            duplicates,
            silence,
            ..
        } = self;
        let length = silence.length.as_secs_f64();
        write!(
            out,
            "longest outage {length:.3} s; {lost} of {sent} queries lost, {duplicates} duplicate \
             replies"
        )
    }
}

fn pause(lab: &Lab, span: Duration) -> Result<()> {
    lab.host(2).signal_agent(Signal::SIGSTOP)?;
    sleep(span);
    lab.host(2).signal_agent(Signal::SIGCONT)
}

fn lose(lab: &Lab, way: Direction, what: TrafficClass, percent: u8) -> Result<()> {
    lab.switch()
        .inject_loss(&lab.host(2).port(), way, what, percent)?;
    sleep(EXPIRY * 2);
    lab.switch().clear_loss()
}

/// Makes the given hosts leave gracefully before the measurement.
fn stop_agents(lab: &Lab, hosts: &[usize]) -> Result<()> {
    for host in hosts {
        let status = lab.host(*host).stop_agent()?;
        ensure!(
            status.success(),
            "{status}:\n{}",
            lab.host(*host).agent_log(20)
        );
    }
    lab.wait_settled().map(drop)
}

fn wait_all_owned_by(lab: &Lab, hosts: &[usize]) -> Result<()> {
    let all = u64::from(lab.config().slices);
    lab.wait_until(
        "the others have divided its share",
        RECOVERY_TIMEOUT,
        || {
            let owned: Result<Vec<u64>> = hosts
                .iter()
                .map(|host| owned_slices(&lab.host(*host).status()?))
                .collect();
            Ok(owned?.iter().sum::<u64>() == all)
        },
    )
    .map(drop)
}

/// Busy-loop processes that consume CPU time. They are terminated on drop.
#[derive(Debug)]
pub struct BusyLoops {
    _loops: Vec<Process>,
}

impl BusyLoops {
    /// Starts `count` busy loops.
    ///
    /// # Errors
    /// Returns an error if a process cannot be started.
    pub fn start(lab: &Lab, count: usize) -> Result<Self> {
        let start = || {
            let mut command = std::process::Command::new("sh");
            command.args(["-c", "while :; do :; done"]);
            Process::start(command, "a busy loop", &lab.dir().join("busy.log"), false)
        };
        Ok(Self {
            _loops: (0..count).map(|_| start()).collect::<Result<_>>()?,
        })
    }
}

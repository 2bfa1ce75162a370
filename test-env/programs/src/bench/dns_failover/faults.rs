//! Lets one host of a pair fail, and counts the queries that one of its clients loses.

use std::collections::VecDeque;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::panic::resume_unwind;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::Lookup;
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch, with_exact_timing};
use onemac_test_env::{Host, Hypervisor, Lab, PATIENCE, Process, Queue, Vrrp, addr, client_v4};

use super::pair::{Link, Setup, Victim, start_onemac};

/// The interval between the client's queries, which is the resolution of the results.
const QUERY_INTERVAL: Duration = Duration::from_millis(10);
/// A query that is answered later than this is lost, as it is for the most impatient resolvers.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long the client sends queries before the fault, and in all.
const LEAD: Duration = Duration::from_millis(200);
const TRIAL: Duration = Duration::from_secs(6);

const PAUSE: Duration = Duration::from_secs(2);
const BLIP: Duration = Duration::from_millis(400);
/// keepalived never fails over in this fault, so it has to end.
const NO_RECEPTION: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    PowerCut,
    Pause,
    Blip,
    NoReception,
    ServerCrash,
}

impl Fault {
    pub const ALL: [Self; 5] = [
        Self::PowerCut,
        Self::Pause,
        Self::Blip,
        Self::NoReception,
        Self::ServerCrash,
    ];
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PowerCut => write!(out, "power cut"),
            Self::Pause => write!(out, "pause of {} s", PAUSE.as_secs_f64()),
            Self::Blip => write!(out, "blip of {} s", BLIP.as_secs_f64()),
            Self::NoReception => write!(out, "receives nothing"),
            Self::ServerCrash => write!(out, "server killed"),
        }
    }
}

/// A running pair.
pub struct Site {
    /// The index of the host that fails.
    victim: usize,
    /// One of its clients.
    client: IpAddr,
    /// One for each host, or none with onemac.
    keepalived: Vec<Process>,
    links: Vec<Hypervisor>,
    lab: Lab,
}

impl Site {
    /// Starts a pair for each setup, and returns when all of them serve.
    pub fn start_all(setups: &[Setup]) -> Result<Vec<Self>> {
        // keepalived is last in the list, and its election takes longest.
        let launched = setups.iter().rev().map(Self::launch);
        let mut sites = launched.collect::<Result<Vec<_>>>()?;
        sites.reverse();

        for (site, setup) in sites.iter_mut().zip(setups) {
            site.victim = match setup {
                Setup::Onemac { link, victim, .. } => site.index_of(*victim, *link)?,
                Setup::Keepalived { .. } => site.index_of_master()?,
            };
            site.client = site.find_client().with_context(|| setup.to_string())?;
        }
        Ok(sites)
    }

    /// Injects a fault, and returns for how long the client's queries were lost.
    pub fn strike(&self, fault: Fault) -> Result<Duration> {
        let client = || self.lab.clients().within(|| lost_time(self.client));

        thread::scope(|scope| {
            let client = scope.spawn(|| with_exact_timing(client));
            sleep(LEAD);

            // At real-time priority, the nft processes of all pairs would starve the daemons.
            match fault {
                Fault::NoReception => self.inject(fault)?,
                _ => with_exact_timing(|| self.inject(fault))?,
            }
            client.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    fn launch(setup: &Setup) -> Result<Self> {
        let mut plan = match setup {
            Setup::Onemac { link, .. } => link.plan(),
            Setup::Keepalived { .. } => Link::Flooding.plan(),
        };
        plan.config.vips = vec![addr::VIP4.into()];
        let lab = Lab::build(&plan)?;

        let insert_link = |host: &Host| Hypervisor::insert(&lab, host);
        let links = lab.hosts().iter().map(insert_link).collect::<Result<_>>()?;

        let keepalived = match setup {
            Setup::Onemac { baseline, .. } => {
                start_onemac(&lab, baseline.as_deref())?;
                Vec::new()
            }
            Setup::Keepalived { adverts_ms } => start_keepalived(&lab, *adverts_ms)?,
        };
        Ok(Self {
            victim: 0,
            client: client_v4(1)[0],
            keepalived,
            links,
            lab,
        })
    }

    fn index_of(&self, victim: Victim, link: Link) -> Result<usize> {
        self.lab.wait_passing("dns")?;
        if link == Link::Flooding {
            return Ok(0);
        }

        let status = self.lab.host(1).status()?;
        let receiver = &status["receivers"][addr::VIP4.to_string()];
        let is_victim = |host: &Host| (*receiver == host.name()) == (victim == Victim::Receiver);
        let mut hosts = self.lab.hosts().iter();
        hosts.position(is_victim).context("no host is the receiver")
    }

    fn index_of_master(&self) -> Result<usize> {
        let mut master = None;
        self.lab.wait_until("keepalived's master", PATIENCE, || {
            let answering = self.hosts_that_answer(self.client)?;
            let mut hosts = self.lab.hosts().iter();
            master = hosts.position(|host| answering == [host.name()]);
            Ok(master.is_some())
        })?;
        master.context("no host is the master")
    }

    fn find_client(&self) -> Result<IpAddr> {
        let mut candidates = client_v4(100).into_iter().cycle();
        let mut client = self.client;

        self.lab
            .wait_until("a client of the victim", PATIENCE, || {
                client = candidates.next().context("no clients")?;
                Ok(self.hosts_that_answer(client)? == [self.host().name()])
            })?;
        Ok(client)
    }

    fn hosts_that_answer(&self, client: IpAddr) -> Result<Vec<String>> {
        let mut lookup = self.lab.clients().within(|| Lookup::send(client))?;
        sleep(QUERY_INTERVAL * 2);
        Ok(lookup.outcome()?.hosts)
    }

    fn host(&self) -> &Host {
        &self.lab.hosts()[self.victim]
    }

    fn inject(&self, fault: Fault) -> Result<()> {
        let link = &self.links[self.victim];
        match fault {
            Fault::PowerCut => {
                link.hold(Queue::NONE);
                self.signal_programs(Signal::SIGKILL)?;
            }
            Fault::Pause => {
                self.signal_programs(Signal::SIGSTOP)?;
                link.hold_for(Queue::NONE, PAUSE);
                self.signal_programs(Signal::SIGCONT)?;
            }
            Fault::Blip => link.hold_for(Queue::NONE, BLIP),
            Fault::NoReception => {
                drop_at_switch(&self.lab, &format!("oifname {}", self.host().port()))?;
                sleep(NO_RECEPTION);
                repair_switch(&self.lab)?;
            }
            Fault::ServerCrash => self.host().signal_nameserver(Signal::SIGKILL)?,
        }
        Ok(())
    }

    fn signal_programs(&self, signal: Signal) -> Result<()> {
        match self.keepalived.get(self.victim) {
            Some(keepalived) => keepalived.signal_all(signal)?,
            None => self.host().signal_agent(signal)?,
        }
        self.host().signal_nameserver(signal)
    }
}

fn start_keepalived(lab: &Lab, adverts_ms: u32) -> Result<Vec<Process>> {
    // The standby does not have the VIP, so the check uses the loopback address.
    for host in lab.hosts() {
        host.start_nameserver_at(&[addr::VIP4.into(), Ipv4Addr::LOCALHOST.into()])?;
    }

    // With the defaults, the router can keep sending to the standby after a pause of the master.
    let vrrp = Vrrp {
        nopreempt: true,
        checked_port: Some(53),
        ..Vrrp::every(adverts_ms)
    };
    let start = |index| vrrp.start_on(lab.hosts(), index);
    (0..lab.hosts().len()).map(start).collect()
}

/// Sends queries from the calling thread's namespace for the length of a trial. Returns the time
/// that the lost and refused ones stand for.
fn lost_time(client: IpAddr) -> Result<Duration> {
    let queries = (TRIAL.as_millis() / QUERY_INTERVAL.as_millis()) as u32;
    let in_flight = (QUERY_TIMEOUT.as_millis() / QUERY_INTERVAL.as_millis()) as u32;
    let started = Instant::now();

    let mut pending = VecDeque::new();
    let mut answered = Vec::new();
    for tick in 0..queries + in_flight {
        sleep((started + QUERY_INTERVAL * tick).saturating_duration_since(Instant::now()));
        if tick < queries {
            pending.push_back(Lookup::send(client)?);
        }
        if tick >= in_flight {
            let mut oldest = pending.pop_front().context("no query is pending")?;
            answered.push(oldest.outcome()?.is_answered());
        }
    }

    let mut last_second = answered.iter().rev().take(in_flight as usize);
    ensure!(
        last_second.any(|is_answered| *is_answered),
        "the client has not recovered within {TRIAL:?}"
    );

    let lost = answered.iter().filter(|is_answered| !**is_answered).count();
    Ok(QUERY_INTERVAL * u32::try_from(lost)?)
}

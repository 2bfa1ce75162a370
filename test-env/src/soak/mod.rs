//! Soak test that runs real agents for hours through maintenance operations, host failures,
//! reloads, restarts, commands and floods. At regular intervals, the cluster is restored to its
//! initial state, and each host's resource usage must return to its initial level too.

mod connections;
mod event;
mod pace;

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_testkit::{Rng, progress, say};

use self::connections::Connections;
use self::event::Event;
use self::pace::Throttle;
use crate::clients::numbered::{Clients, Load};
use crate::faults::flood::{Recording, Taps, junk_frames};
use crate::lab::{Lab, Plan};
use crate::measure::inventory::{Inventory, RESOURCES, find_leaks, inventory};
use crate::measure::watch::{ProblemCounts, log_length, logged_since};
use crate::moves::{Change, Kind, Operation, Operator, Script};
use crate::wait::poll_until;
use crate::{Host, owned_slices};

const HOSTS: u8 = 4;
/// A client load of 100 queries per second.
const QUERIES: Load = Load {
    v4: 25,
    v6: 25,
    interval: Duration::from_millis(500),
};
/// A lease that is long enough not to expire because of other work on the machine.
const LEASE: &str = "3s";
/// Timeout for each wait. It is long so that a busy machine does not cause a failure.
const TIMEOUT: Duration = Duration::from_mins(5);
/// Timeout for every client to be served again.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for all work related to closed connections to finish.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long conntrack keeps closed connections.
const CONNTRACK_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a plan for four hosts with the status page enabled, so that it gets requests too.
#[must_use]
pub fn plan() -> Plan {
    let mut plan = Plan::hosts(HOSTS).lease(LEASE);
    plan.config.more += &format!("metrics: {{ listen: \"{}\" }}\n", event::PAGE);
    plan
}

/// A run of the soak test.
#[derive(Debug)]
pub struct Soak<'a> {
    lab: &'a Lab,
    operator: Operator<'a>,
    rng: Rng,
    seed: u64,
    junk: Vec<Vec<u8>>,
    pace: Throttle<'a>,
    connections: Connections<'a>,
    clients: Option<Clients>,
    periods: u64,
    verbose: bool,
    /// Resource counts of each host after the first period.
    first: Option<Vec<Inventory>>,
    numbers: QueryCounts,
    signs: ProblemCounts,
    /// How much of each host's log has been read so far.
    logged: Vec<usize>,
    done: BTreeMap<String, usize>,
    failures: Vec<String>,
}

/// Query counts since the start of the run.
#[derive(Debug, Default)]
struct QueryCounts {
    sent: usize,
    lost: usize,
    twice: usize,
}

impl<'a> Soak<'a> {
    /// Starts all processes in a lab that was built from [`plan`]. The run pauses between events to
    /// limit its usage to the fraction `cpu` of one CPU, as far as possible. If `verbose` is set,
    /// each event is printed.
    ///
    /// # Errors
    /// Returns an error if a process fails to start.
    pub fn start(lab: &'a Lab, seed: u64, cpu: f64, verbose: bool) -> Result<Self> {
        lab.start_responders()?;
        lab.start_echo_servers()?;
        let operator = Operator::prepare(lab, seed)?;
        let earlier = record_startup(lab)?;
        lab.hosts()
            .iter()
            .try_for_each(|host| host.stop_agent().map(drop))?;
        let junk = junk_frames(lab, &earlier, &record_startup(lab)?)?;
        lab.hosts()
            .iter()
            .try_for_each(shorten_conntrack_timeouts)?;
        let heads = RESOURCES
            .map(|counted| format!("{:>10}", counted.name))
            .concat();
        say!("{HOSTS} hosts, seed {seed}; memory in KiB\n  min host{heads}");
        Ok(Self {
            lab,
            operator,
            rng: Rng::new(seed),
            seed,
            junk,
            pace: Throttle::new(lab, cpu)?,
            connections: Connections::new(lab),
            clients: None,
            periods: 0,
            verbose,
            first: None,
            numbers: QueryCounts::default(),
            signs: ProblemCounts::default(),
            logged: lab.hosts().iter().map(log_length).collect::<Result<_>>()?,
            done: BTreeMap::new(),
            failures: Vec::new(),
        })
    }

    /// Returns the duration of the run so far.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.pace.elapsed()
    }

    /// Runs random events for `span`, then restores the initial state and counts resources. Errors
    /// are recorded as failures, and the run continues.
    ///
    /// # Errors
    /// Returns an error if the run cannot continue.
    pub fn run_period(&mut self, span: Duration) -> Result<()> {
        match self.try_period(span) {
            Ok(()) => Ok(()),
            Err(error) => {
                let starved = self.agents_starved()?;
                self.fail_unless_starved(format!("{error:#}"), starved);
                self.check_connections("after an error");
                self.stop_clients()?;
                self.start_over()
            }
        }
    }

    /// Returns the number of events of each kind, and the failures.
    #[must_use]
    pub fn finish(self) -> (BTreeMap<String, usize>, Vec<String>) {
        (self.done, self.failures)
    }

    fn try_period(&mut self, span: Duration) -> Result<()> {
        let until = Instant::now() + span;
        self.periods += 1;
        self.open_connections()?;
        self.clients = Some(Clients::start(self.lab.clients(), QUERIES)?);
        let seed = self.seed.wrapping_mul(1000) + self.periods;
        let mut moves = Script::random(seed, HOSTS, 1000, &Kind::ALL)
            .moves
            .into_iter();
        while Instant::now() < until {
            let event = self.next_event(&mut moves)?;
            self.run(event)?;
            self.pace.pause(until)?;
        }
        self.restore()?;
        self.close_connections("at the end of a period")?;
        self.stop_clients()?;
        self.count()
    }

    /// Stops the clients. A duplicate reply always counts as a failure.
    fn stop_clients(&mut self) -> Result<()> {
        let Some(clients) = self.clients.take() else {
            return Ok(());
        };
        let results = clients.stop()?;
        self.numbers.sent += results.sent();
        self.numbers.lost += results.lost();
        self.numbers.twice += results.duplicates().len();
        if let Err(error) = results.ensure_no_duplicates("queries") {
            self.fail(format!("{error:#}"));
        }
        Ok(())
    }

    fn fail(&mut self, what: String) {
        say!("{:5.1} FAILED: {what}", self.minutes());
        self.failures.push(what);
    }

    /// Records a failure, or only prints it if the machine stalled an agent.
    fn fail_unless_starved(&mut self, what: String, starved: bool) {
        if starved {
            say!(
                "{:5.1} ignored, because the machine stalled an agent: {what}",
                self.minutes()
            );
        } else {
            self.fail(what);
        }
    }

    /// Returns whether, since the last call, an agent has lost its lease or stalled for the length
    /// of one. In this test, only other work on the machine can cause that.
    fn agents_starved(&mut self) -> Result<bool> {
        let mut signs = ProblemCounts::default();
        for (number, (host, read)) in (1..).zip(self.lab.hosts().iter().zip(&mut self.logged)) {
            let before = std::mem::replace(read, log_length(host)?);
            let seen = signs.lease_expiries + signs.stalls;
            logged_since(host, before)?
                .iter()
                .for_each(|line| signs.record_line(line));
            if signs.lease_expiries + signs.stalls > seen {
                self.connections.allow_breakage_after_stall(number);
            }
        }
        self.signs.lease_expiries += signs.lease_expiries;
        self.signs.stalls += signs.stalls;
        Ok(signs.lease_expiries + signs.stalls > 0)
    }

    fn open_connections(&mut self) -> Result<()> {
        while let Err(error) = self.connections.open() {
            if !self.agents_starved()? {
                return Err(error);
            }
            self.fail_unless_starved(format!("{error:#}"), true);
            self.lab.settles_within(TIMEOUT)?;
        }
        Ok(())
    }

    fn minutes(&self) -> f64 {
        self.elapsed().as_secs_f64() / 60.0
    }

    /// Runs an event and checks its effects.
    fn run(&mut self, event: Event) -> Result<()> {
        let name = event.to_string();
        progress::set_message(format!("{:.1} min: {name}", self.minutes()));
        if self.verbose {
            say!("{:5.1} {name}", self.minutes());
        }
        *self.done.entry(event.kind()).or_default() += 1;
        let made = self.execute(event).and_then(|()| self.wait_served());
        let starved = self.agents_starved()?;
        self.check_connections(&name);
        if let Err(error) = made {
            self.fail_unless_starved(format!("{name}: {error:#}"), starved);
            self.start_over()?;
            return self.open_connections();
        }
        if event.is_host_failure() {
            // Replace the failed host's clients with new ones.
            self.close_connections(&name)?;
            self.open_connections()?;
        }
        Ok(())
    }

    fn wait_served(&self) -> Result<()> {
        let Some(clients) = &self.clients else {
            return Ok(());
        };
        let now = Instant::now();
        let served = || Ok(clients.all_answered_since(now));
        self.lab
            .wait_until("every client is served", RECOVERY_TIMEOUT, served)
            .map(drop)
    }

    /// A connection that breaks on a host that kept its lease is always a failure.
    fn check_connections(&mut self, what: &str) {
        if let Some(broken) = self.connections.broken() {
            self.fail(format!("{what}: {broken}"));
        }
    }

    fn close_connections(&mut self, what: &str) -> Result<()> {
        let mended = self.connections.wait_recovered();
        let starved = self.agents_starved()?;
        self.check_connections(what);
        if let Err(error) = mended.and_then(|()| self.connections.close()) {
            self.fail_unless_starved(format!("{what}: {error:#}"), starved);
        }
        Ok(())
    }

    /// Restores the initial state, in which all hosts are present and serve with the original
    /// configuration.
    fn restore(&mut self) -> Result<()> {
        for host in 1..=HOSTS {
            let back = [
                Operation::Reload(Change::Add(host)),
                Operation::Join(host),
                Operation::Resume(host),
                Operation::Reload(Change::Weight(host, 1)),
                Operation::Reload(Change::MoreVips(false)),
                Operation::Weight(host, 1),
            ];
            for what in back {
                if self.operator.model().allows(what) {
                    self.operator.perform(what, self.connections.crowd())?;
                }
            }
        }
        self.lab.settles_within(TIMEOUT)
    }

    /// Restarts all agents from a clean state after a failure.
    fn start_over(&mut self) -> Result<()> {
        self.connections.forget();
        self.lab.hosts().iter().for_each(Host::kill_agent);
        self.operator = Operator::prepare(self.lab, self.seed)?;
        for host in self.lab.hosts() {
            host.write_config(self.lab.config())?;
            host.onemac(&["clean"])?;
        }
        self.lab.start_agents()?;
        self.lab.settles_within(TIMEOUT)?;
        // Discard the baseline, because new processes use a different amount of memory.
        self.first = None;
        self.agents_starved().map(drop)
    }

    /// Waits until the cluster is idle, counts the resources, and compares them with the baseline.
    fn count(&mut self) -> Result<()> {
        progress::set_message("counting");
        if let Err(error) = poll_until(IDLE_TIMEOUT, || self.is_idle()) {
            say!("{:5.1} {error:#}", self.minutes());
        }
        sleep(CONNTRACK_TIMEOUT * 2);
        let now = self
            .lab
            .hosts()
            .iter()
            .map(inventory)
            .collect::<Result<Vec<_>>>()?;
        for (host, counted) in self.lab.hosts().iter().zip(&now) {
            let row = counted.map(|number| format!("{number:>10}")).concat();
            say!("{:5.1} {:<4}{row}", self.minutes(), host.name());
        }
        let QueryCounts { sent, lost, twice } = self.numbers;
        say!(
            "      {sent} queries sent, {lost} lost, {twice} duplicate replies; {}; {} leases \
             expired, {} stalls; {:.1} % of a CPU",
            self.connections,
            self.signs.lease_expiries,
            self.signs.stalls,
            self.pace.share()? * 100.0
        );
        let Some(first) = &self.first else {
            self.first = Some(now);
            return Ok(());
        };
        let of_host = |((host, first), now): ((&Host, &Inventory), &Inventory)| {
            find_leaks(first, now)
                .into_iter()
                .map(|what| format!("{}: {what}", host.name()))
                .collect::<Vec<_>>()
        };
        let all: Vec<String> = self
            .lab
            .hosts()
            .iter()
            .zip(first)
            .zip(&now)
            .flat_map(of_host)
            .collect();
        all.into_iter().for_each(|what| self.fail(what));
        Ok(())
    }

    fn is_idle(&self) -> Result<bool> {
        for host in self.lab.hosts() {
            let status = host.status()?;
            let services = status["services"].as_array().into_iter().flatten();
            let moving: u64 = services
                .filter_map(|service| service["moving"].as_u64())
                .sum();
            ensure!(moving == 0, "{moving} slices of {} are moving", host.name());
            ensure!(owned_slices(&status)? > 0, "{} owns nothing", host.name());
            // A status request costs as much CPU time as an idle agent uses in a second.
            sleep(Duration::from_millis(250));
        }
        Ok(true)
    }
}

/// Starts the agents and returns a recording of the messages that they exchange during startup.
fn record_startup(lab: &Lab) -> Result<Recording> {
    let taps = Taps::start(lab)?;
    lab.start_agents()?;
    lab.settles_within(TIMEOUT)?;
    taps.finish()
}

/// Shortens the conntrack timeouts for closed connections, which would otherwise be counted for
/// minutes.
fn shorten_conntrack_timeouts(host: &Host) -> Result<()> {
    let names = ["time_wait", "fin_wait", "last_ack", "close_wait", "close"];
    let names = names.map(|name| format!("net.netfilter.nf_conntrack_tcp_timeout_{name}"));
    let seconds = CONNTRACK_TIMEOUT.as_secs().to_string();
    host.netns().sysctl(
        &names
            .each_ref()
            .map(|name| (name.as_str(), seconds.as_str())),
    )
}

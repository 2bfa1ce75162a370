//! Real agents for hours among everything that may happen to them: moves, deaths, reloads, restarts, commands, floods. At regular
//! points the cluster is as in the beginning, and the hosts' resources must be too.

mod connections;
mod event;
mod pace;

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_testkit::{Dice, progress, say};

use self::connections::Connections;
use self::event::Event;
use self::pace::Pace;
use crate::flood::{Recording, Taps, junk};
use crate::inventory::{COUNTED, Inventory, grown, inventory};
use crate::lab::{Lab, Plan};
use crate::moves::{Change, Kind, Move, Operator, Script};
use crate::numbered::{Clients, Load};
use crate::wait::poll_until;
use crate::watch::{Signs, log_length, logged_since};
use crate::{Host, owned_slices};

const HOSTS: u8 = 4;
/// Clients that send a hundred numbers a second.
const QUERIES: Load = Load { v4: 25, v6: 25, every: Duration::from_millis(500) };
/// Long enough that no agent loses it because of other work on the machine.
const LEASE: &str = "3s";
/// Time limit for each wait; a busy machine is no failure.
const PATIENCE: Duration = Duration::from_secs(300);
/// Time limit until every client is served again.
const SERVED: Duration = Duration::from_secs(60);
/// Time limit until no work for ended connections is left.
const QUIET: Duration = Duration::from_secs(60);
/// Time for which the kernels keep connections that have ended.
const REMEMBERED: Duration = Duration::from_secs(2);

/// Four hosts, all with the page for people, which gets requests too.
#[must_use]
pub fn plan() -> Plan {
    let mut plan = Plan::hosts(HOSTS).lease(LEASE);
    plan.definition.more += &format!("metrics: {{ listen: \"{}\" }}\n", event::PAGE);
    plan
}

/// A run of the soak test.
#[derive(Debug)]
pub struct Soak<'a> {
    lab: &'a Lab,
    operator: Operator<'a>,
    dice: Dice,
    seed: u64,
    junk: Vec<Vec<u8>>,
    pace: Pace<'a>,
    connections: Connections<'a>,
    clients: Option<Clients>,
    periods: u64,
    verbose: bool,
    /// Resources of each host after the first period.
    first: Option<Vec<Inventory>>,
    numbers: Numbers,
    signs: Signs,
    /// Length of each host's log that has been read.
    logged: Vec<usize>,
    done: BTreeMap<String, usize>,
    failures: Vec<String>,
}

/// Counts since the beginning.
#[derive(Debug, Default)]
struct Numbers {
    sent: usize,
    lost: usize,
    twice: usize,
}

impl<'a> Soak<'a> {
    /// Starts all programs on a lab by [`plan`]. The run takes this part of a processor, as far as pauses between the events can
    /// achieve that. If `verbose`, it prints each event.
    ///
    /// # Errors
    /// When a program does not start.
    pub fn begin(lab: &'a Lab, seed: u64, cpu: f64, verbose: bool) -> Result<Self> {
        lab.start_responders()?;
        lab.start_echoes()?;
        let operator = Operator::prepare(lab, seed)?;
        let earlier = recorded(lab)?;
        lab.hosts().iter().try_for_each(|host| host.stop_agent().map(drop))?;
        let junk = junk(lab, &earlier, &recorded(lab)?)?;
        lab.hosts().iter().try_for_each(forget_soon)?;
        let heads = COUNTED.map(|counted| format!("{:>10}", counted.name)).concat();
        say!("{HOSTS} hosts, seed {seed}; memory in KiB\n  min host{heads}");
        Ok(Self {
            lab,
            operator,
            dice: Dice::new(seed),
            seed,
            junk,
            pace: Pace::begin(lab, cpu)?,
            connections: Connections::new(lab),
            clients: None,
            periods: 0,
            verbose,
            first: None,
            numbers: Numbers::default(),
            signs: Signs::default(),
            logged: lab.hosts().iter().map(log_length).collect::<Result<_>>()?,
            done: BTreeMap::new(),
            failures: Vec::new(),
        })
    }

    /// Duration of the run so far.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.pace.elapsed()
    }

    /// Makes events for this time; then restores the beginning, and counts resources. An error is recorded as a failure, and the
    /// run goes on.
    ///
    /// # Errors
    /// When the run cannot go on.
    pub fn period(&mut self, span: Duration) -> Result<()> {
        match self.try_period(span) {
            Ok(()) => Ok(()),
            Err(error) => {
                let starved = self.agents_starved()?;
                self.judge(format!("{error:#}"), starved);
                self.judge_connections("after an error");
                self.stop_clients()?;
                self.start_over()
            }
        }
    }

    /// Returns the number of events of each kind, and the failures.
    #[must_use]
    pub fn end(self) -> (BTreeMap<String, usize>, Vec<String>) {
        (self.done, self.failures)
    }

    fn try_period(&mut self, span: Duration) -> Result<()> {
        let until = Instant::now() + span;
        self.periods += 1;
        self.open_connections()?;
        self.clients = Some(Clients::start(self.lab.clients(), QUERIES)?);
        let seed = self.seed.wrapping_mul(1000) + self.periods;
        let mut moves = Script::random(seed, HOSTS, 1000, &Kind::ALL).moves.into_iter();
        while Instant::now() < until {
            let event = self.draw(&mut moves)?;
            self.run(event)?;
            self.pace.rest(until)?;
        }
        self.restore()?;
        self.close_connections("at the end of a period")?;
        self.stop_clients()?;
        self.count()
    }

    /// Stops the clients. A number that was answered twice is always a failure.
    fn stop_clients(&mut self) -> Result<()> {
        let Some(clients) = self.clients.take() else { return Ok(()) };
        let results = clients.stop()?;
        self.numbers.sent += results.sent();
        self.numbers.lost += results.lost();
        self.numbers.twice += results.twice().len();
        if let Err(error) = results.ensure_never_twice("queries") {
            self.fail(format!("{error:#}"));
        }
        Ok(())
    }

    fn fail(&mut self, what: String) {
        say!("{:5.1} FAILED: {what}", self.minutes());
        self.failures.push(what);
    }

    /// Records a failure; while the machine kept agents from running, it only prints the problem.
    fn judge(&mut self, what: String, starved: bool) {
        if starved {
            say!("{:5.1} ignored, because the machine stalled an agent: {what}", self.minutes());
        } else {
            self.fail(what);
        }
    }

    /// Whether an agent has lost its lease, or has stood still for as long, since the last call. In this test only other work on
    /// the machine can cause that.
    fn agents_starved(&mut self) -> Result<bool> {
        let mut signs = Signs::default();
        for (number, (host, read)) in (1..).zip(self.lab.hosts().iter().zip(&mut self.logged)) {
            let before = std::mem::replace(read, log_length(host)?);
            let seen = signs.lapses + signs.stalls;
            logged_since(host, before)?.iter().for_each(|line| signs.note(line));
            if signs.lapses + signs.stalls > seen {
                self.connections.excuse_starved(number);
            }
        }
        self.signs.lapses += signs.lapses;
        self.signs.stalls += signs.stalls;
        Ok(signs.lapses + signs.stalls > 0)
    }

    fn open_connections(&mut self) -> Result<()> {
        while let Err(error) = self.connections.open() {
            if !self.agents_starved()? {
                return Err(error);
            }
            self.judge(format!("{error:#}"), true);
            self.lab.settles_within(PATIENCE)?;
        }
        Ok(())
    }

    fn minutes(&self) -> f64 {
        self.elapsed().as_secs_f64() / 60.0
    }

    /// Makes an event, and checks its effects.
    fn run(&mut self, event: Event) -> Result<()> {
        let name = event.to_string();
        progress::tell(format!("{:.1} min: {name}", self.minutes()));
        if self.verbose {
            say!("{:5.1} {name}", self.minutes());
        }
        *self.done.entry(event.kind()).or_default() += 1;
        let made = self.carry_out(event).and_then(|()| self.wait_served());
        let starved = self.agents_starved()?;
        self.judge_connections(&name);
        if let Err(error) = made {
            self.judge(format!("{name}: {error:#}"), starved);
            self.start_over()?;
            return self.open_connections();
        }
        if event.is_death() {
            // The dead host's clients are gone, and new ones come.
            self.close_connections(&name)?;
            self.open_connections()?;
        }
        Ok(())
    }

    fn wait_served(&self) -> Result<()> {
        let Some(clients) = &self.clients else { return Ok(()) };
        let now = Instant::now();
        let served = || Ok(clients.all_answered_since(now));
        self.lab.wait_until("every client is served", SERVED, served).map(drop)
    }

    /// A connection that breaks on a host that kept its lease is always a failure.
    fn judge_connections(&mut self, what: &str) {
        if let Some(broken) = self.connections.broken() {
            self.fail(format!("{what}: {broken}"));
        }
    }

    fn close_connections(&mut self, what: &str) -> Result<()> {
        let mended = self.connections.wait_mended();
        let starved = self.agents_starved()?;
        self.judge_connections(what);
        if let Err(error) = mended.and_then(|()| self.connections.close()) {
            self.judge(format!("{what}: {error:#}"), starved);
        }
        Ok(())
    }

    /// Restores the beginning: all hosts are present and serve by the first definition.
    fn restore(&mut self) -> Result<()> {
        for host in 1..=HOSTS {
            let back = [
                Move::Reload(Change::Add(host)),
                Move::Join(host),
                Move::Resume(host),
                Move::Reload(Change::Weight(host, 1)),
                Move::Reload(Change::MoreVips(false)),
                Move::Weight(host, 1),
            ];
            for what in back {
                if self.operator.model().allows(what) {
                    self.operator.make(what, self.connections.crowd())?;
                }
            }
        }
        self.lab.settles_within(PATIENCE)
    }

    /// Restarts all agents from the beginning, after a failure.
    fn start_over(&mut self) -> Result<()> {
        self.connections.forget();
        self.lab.hosts().iter().for_each(Host::kill_agent);
        self.operator = Operator::prepare(self.lab, self.seed)?;
        for host in self.lab.hosts() {
            host.write_definition(self.lab.definition())?;
            host.onemac(&["clean"])?;
        }
        self.lab.start_agents()?;
        self.lab.settles_within(PATIENCE)?;
        // A new process uses another amount of memory.
        self.first = None;
        self.agents_starved().map(drop)
    }

    /// Waits until no work is under way, counts the resources, and compares them with the first count.
    fn count(&mut self) -> Result<()> {
        progress::tell("counting");
        if let Err(error) = poll_until(QUIET, || self.is_idle()) {
            say!("{:5.1} {error:#}", self.minutes());
        }
        sleep(REMEMBERED * 2);
        let now = self.lab.hosts().iter().map(inventory).collect::<Result<Vec<_>>>()?;
        for (host, counted) in self.lab.hosts().iter().zip(&now) {
            let row = counted.map(|number| format!("{number:>10}")).concat();
            say!("{:5.1} {:<4}{row}", self.minutes(), host.name());
        }
        let Numbers { sent, lost, twice } = self.numbers;
        say!(
            "      {sent} queries sent, {lost} lost, {twice} duplicate replies; {}; {} leases expired, {} stalls; {:.1} % \
             of a CPU",
            self.connections,
            self.signs.lapses,
            self.signs.stalls,
            self.pace.share()? * 100.0
        );
        let Some(first) = &self.first else {
            self.first = Some(now);
            return Ok(());
        };
        let of_host = |((host, first), now): ((&Host, &Inventory), &Inventory)| {
            grown(first, now).into_iter().map(|what| format!("{}: {what}", host.name())).collect::<Vec<_>>()
        };
        let all: Vec<String> = self.lab.hosts().iter().zip(first).zip(&now).flat_map(of_host).collect();
        all.into_iter().for_each(|what| self.fail(what));
        Ok(())
    }

    fn is_idle(&self) -> Result<bool> {
        for host in self.lab.hosts() {
            let status = host.status()?;
            let services = status["services"].as_array().into_iter().flatten();
            let moving: u64 = services.filter_map(|service| service["moving"].as_u64()).sum();
            ensure!(moving == 0, "{moving} slices of {} are moving", host.name());
            ensure!(owned_slices(&status)? > 0, "{} owns nothing", host.name());
            // A status costs as much as a second of an idle agent.
            sleep(Duration::from_millis(250));
        }
        Ok(true)
    }
}

/// Starts the agents, and returns their messages meanwhile.
fn recorded(lab: &Lab) -> Result<Recording> {
    let taps = Taps::set(lab)?;
    lab.start_agents()?;
    lab.settles_within(PATIENCE)?;
    taps.recorded()
}

/// Shortens the time for which ended connections are kept: otherwise they would be counted for minutes.
fn forget_soon(host: &Host) -> Result<()> {
    let names = ["time_wait", "fin_wait", "last_ack", "close_wait", "close"];
    let names = names.map(|name| format!("net.netfilter.nf_conntrack_tcp_timeout_{name}"));
    let seconds = REMEMBERED.as_secs().to_string();
    host.netns().sysctl(&names.each_ref().map(|name| (name.as_str(), seconds.as_str())))
}

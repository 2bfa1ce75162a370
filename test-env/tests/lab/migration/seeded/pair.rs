//! Plays events on a pair under either program, and tells when the pair has settled.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::Lab;

use super::clients::Clients;
use super::config::{Config, MASTER_DOWN};
use super::differences::Situation;
use super::event::{Action, Daemon, Event, HostState};
use super::node::Node;
use super::outcome::Outcome;
use super::scripts::{Run, Scripts};
use crate::migration::setups::Setup;
use crate::migration::{Program, compare, write_config};

/// For how long the answers and the scripts of a settled pair have not changed.
const QUIET: Duration = Duration::from_millis(1500);

pub struct Pair<'a> {
    config: &'a Config,
    program: Program,
    scripts: Scripts,
    pub clients: Clients,
    nodes: [Node<'a>; 2],
    progress: Progress,
}

/// What has happened since the last event.
struct Progress {
    began: Instant,
    startup: Duration,
    /// How many scripts each host had started before.
    earlier_runs: [usize; 2],
    /// Since when every running daemon has known the results of its checks.
    counted: Option<Instant>,
    /// The number of scripts since the event, and when it last changed.
    last_run: (usize, Instant),
}

impl Progress {
    fn new(earlier_runs: [usize; 2]) -> Self {
        let began = Instant::now();
        Progress {
            began,
            startup: Duration::ZERO,
            earlier_runs,
            counted: None,
            last_run: (0, began),
        }
    }
}

impl<'a> Pair<'a> {
    /// Writes the hosts' files, but starts no daemon.
    pub fn new(lab: &'a Lab, config: &'a Config, program: Program) -> Result<Self> {
        let scripts = Scripts::install(lab, config)?;
        let template = config.template(scripts.dir());
        for (index, host) in lab.hosts().iter().enumerate() {
            write_config(host, index, &template)?;
        }
        if program == Program::Onemac {
            // The scripts write files, which only the systemd unit would prevent.
            compare::import(lab, &Setup::with_note("Lift the sandbox"), false)?;
        }

        Ok(Pair {
            config,
            program,
            clients: Clients::start(lab, &scripts),
            scripts,
            nodes: [
                Node::new(lab.host(1), program)?,
                Node::new(lab.host(2), program)?,
            ],
            progress: Progress::new([0, 0]),
        })
    }

    pub fn play(&mut self, situation: &Situation) -> Result<()> {
        let Event { host, action } = situation.event;
        if action == Action::Boot {
            // The time that the lab needs for this is no part of the clients' wait.
            self.nodes[host].boot()?;
        }
        let earlier_runs = [self.scripts.runs(0)?.len(), self.scripts.runs(1)?.len()];
        self.progress = Progress::new(earlier_runs);

        let is_in_place = self.program == Program::Onemac && situation.restarts_in_place();
        match action {
            Action::Fail(check) => self.scripts.set_health(host, check, false),
            Action::Recover(check) => self.scripts.set_health(host, check, true),
            Action::PowerCut => self.nodes[host].cut_power(),
            Action::Boot | Action::Start => self.start(host),
            Action::Stop => self.nodes[host].stop(),
            Action::Restart if is_in_place => self.nodes[host].restart_in_place(),
            Action::Restart => self.nodes[host].stop().and_then(|()| self.start(host)),
            Action::Reload => self.nodes[host].reload(),
        }
    }

    fn start(&mut self, host: usize) -> Result<()> {
        self.scripts.forget_results(host, self.config)?;

        let launched = Instant::now();
        self.nodes[host].start()?;
        self.progress.startup = launched.elapsed();
        Ok(())
    }

    /// Returns how long the last event took to launch a daemon, which depends on the machine's speed.
    pub fn startup(&self) -> Duration {
        self.progress.startup
    }

    /// Returns what the pair has done since the last event.
    pub fn outcome(&self, hosts: &[HostState; 2]) -> Result<Outcome> {
        let attempts = self.clients.attempts_since(self.progress.began);
        let runs = [self.new_runs(0)?, self.new_runs(1)?];

        let mut interfaces: [Vec<String>; 2] = Default::default();
        for (index, node) in self.nodes.iter().enumerate() {
            // The namespace of a host without power keeps its addresses.
            if hosts[index].daemon != Daemon::PoweredOff {
                interfaces[index] = node.interfaces_with_vip()?;
            }
        }
        Ok(Outcome::new(&attempts, hosts, interfaces, runs))
    }

    fn new_runs(&self, host: usize) -> Result<Vec<Run>> {
        let mut runs = self.scripts.runs(host)?;
        Ok(runs.split_off(self.progress.earlier_runs[host]))
    }

    /// Fails with the reason unless the pair has settled. Call it regularly, because it notes when
    /// it has first seen something.
    pub fn ensure_settled(&mut self, hosts: &[HostState; 2]) -> Result<()> {
        let runs = self.new_runs(0)?.len() + self.new_runs(1)?.len();
        if runs != self.progress.last_run.0 {
            self.progress.last_run = (runs, Instant::now());
        }

        ensure!(self.have_checks_counted(hosts), "a check has yet to run");
        let counted = self.progress.counted.get_or_insert_with(Instant::now);
        let election = MASTER_DOWN + self.config.preempt_delay();
        ensure!(counted.elapsed() > election, "an election may be due");

        ensure!(
            self.progress.last_run.1.elapsed() > QUIET,
            "a script has just started"
        );
        ensure!(self.are_answers_steady(), "the answers keep changing");

        for (node, host) in self.nodes.iter().zip(hosts) {
            ensure!(
                !host.is_running() || node.has_caught_up(host.is_healthy())?,
                "an agent has not caught up"
            );
        }
        Ok(())
    }

    fn have_checks_counted(&self, hosts: &[HostState; 2]) -> bool {
        let mut running = hosts.iter().enumerate().filter(|(_, it)| it.is_running());
        running.all(|(host, state)| {
            let mut checks = self.config.checks.iter().enumerate();
            checks.all(|(index, check)| {
                let passes = !state.failing_checks.contains(&index);
                self.scripts.has_counted(host, index, *check, passes)
            })
        })
    }

    fn are_answers_steady(&self) -> bool {
        let attempts = self.clients.attempts_since(Instant::now() - QUIET);
        attempts.len() > 1 && attempts.iter().all(|it| it.answer == attempts[0].answer)
    }
}

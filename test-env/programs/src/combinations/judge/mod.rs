//! Compares what clients and operators see with the manual's promises. Every harm is a finding,
//! unless one of the [`exceptions`] allows it.

pub mod exceptions;
mod expectation;
mod persistence;
mod report;

use std::collections::BTreeSet;
use std::ops::RangeFrom;
use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::Result;
use onemac_test_env::Rng;

use self::exceptions::{ClientHarm, HostHarm};
use self::persistence::Visits;
pub use self::report::{Harm, Report, Symptom};
use crate::case::{Case, Setup};
use crate::cluster::{Cluster, EVENTUALLY, Shares};
use crate::scenario::Step;
use crate::site::kernel_state::KernelState;
use crate::traffic::{self, Client, Flow, Kind};

/// The number of flows that stay open from one step to the next.
const OPEN_FLOWS: usize = 200;

pub struct Judge<'a> {
    case: &'a Case,
    step: Step,
    /// The configuration at the beginning of the step.
    previous: &'a Setup,
    open_flows: Vec<Flow>,
    /// Connections that send nothing for several steps.
    idle_flows: Vec<Flow>,
    visits: Visits,
    /// The shares after the latest step, and whether that step has changed them.
    shares: Shares,
    have_shares_changed: bool,
    /// The number of requests that the open flows have lost in the latest step.
    losses: usize,
    source_ports: RangeFrom<u16>,
    report: Report,
    /// Whether the state of the lab is to be printed at the next finding.
    prints_lab: bool,
}

impl<'a> Judge<'a> {
    pub fn new(case: &'a Case, verbose: bool) -> Self {
        Self {
            case,
            step: Step::Start,
            previous: &case.before,
            open_flows: Vec::new(),
            idle_flows: Vec::new(),
            visits: Visits::default(),
            shares: Shares::new(),
            have_shares_changed: false,
            losses: 0,
            source_ports: 10_000..,
            report: Report::default(),
            prints_lab: verbose,
        }
    }

    pub fn begin(&mut self, step: Step) {
        self.step = step;
        if !has_open_flows(step) {
            self.open_flows.clear();
        }
    }

    /// Runs one step while the open flows keep sending, and then judges them and new clients.
    pub fn observe(
        &mut self,
        step: Step,
        cluster: &mut Cluster<'a>,
        action: impl FnOnce(&mut Cluster<'a>) -> Result<()>,
    ) -> Result<()> {
        self.previous = cluster.setup;
        if has_open_flows(step) && self.open_flows.is_empty() {
            let flows = self.judge_new_clients(cluster, &cluster.wait_settled()?)?;
            self.keep_open(cluster, flows);
        }
        self.begin(step);
        if step == Step::PowerCut {
            for flows in [&mut self.open_flows, &mut self.idle_flows] {
                flows.retain(|flow| expectation::survives_power_cut(cluster, flow));
            }
            self.idle_flows
                .retain(|flow| !expectation::may_be_rehashed(cluster, flow));
        }

        let mut flows = mem::take(&mut self.open_flows);
        let shares = traffic::talk_during(&mut flows, || {
            action(cluster)?;
            cluster.wait_settled()
        });
        let shares = shares.inspect_err(|_| self.print_lab(cluster))?;
        self.have_shares_changed = shares != self.shares;
        self.shares.clone_from(&shares);

        self.idle_flows.retain(|flow| is_served(cluster, flow));
        self.judge_open_flows(cluster, &mut flows)?;

        let new_flows =
            traffic::talk_during(&mut flows, || self.judge_new_clients(cluster, &shares))?;
        flows.extend(new_flows);
        self.keep_open(cluster, flows);
        Ok(())
    }

    /// Silences every second connection until [`Self::expect_idle_flows_alive`].
    pub fn let_flows_idle(&mut self, cluster: &Cluster) {
        let idle = self.open_flows.extract_if(.., |flow| {
            flow.source_port % 2 == 1 && expectation::survives_moves(cluster, flow)
        });
        self.idle_flows.extend(idle);
    }

    pub fn expect_idle_flows_alive(&mut self, cluster: &Cluster) -> Result<()> {
        let mut flows = mem::take(&mut self.idle_flows);
        for flow in &mut flows {
            flow.was_idle = true;
        }
        self.judge_open_flows(cluster, &mut flows)
    }

    pub fn expect_no_warning(&mut self, cluster: &Cluster) -> Result<()> {
        self.expect_none(cluster, Harm::Status, || {
            cluster.status_entries(&["warnings"])
        })
    }

    /// Closes all flows, after which no slice has a reason to be moving.
    pub fn expect_healthy(&mut self, cluster: &Cluster) -> Result<()> {
        self.open_flows.clear();
        cluster.site.flush_conntrack()?;

        self.expect_none(cluster, Harm::Status, || {
            cluster.status_entries(&["warnings", "moving"])
        })
    }

    pub fn expect_kernel_state(&mut self, cluster: &Cluster, expected: &KernelState) -> Result<()> {
        self.expect_none(cluster, Harm::KernelState, || {
            let actual = KernelState::read(cluster.site.lab.hosts())?;
            Ok(expected.differences(&actual))
        })
    }

    /// Records a harm that concerns no particular client.
    pub fn note(&mut self, cluster: &Cluster, harm: Harm, text: &str) {
        match self.host_exception(harm, text) {
            Some(name) => self.report.exceptions.extend([name]),
            None => {
                self.report
                    .add(self.symptom(harm), text.to_owned(), String::new());
                self.print_lab(cluster);
            }
        }
    }

    pub fn finish(mut self, result: Result<()>) -> Report {
        if let Err(error) = result {
            self.report.add(
                self.symptom(Harm::Aborted),
                format!("{error:#}"),
                String::new(),
            );
        }
        self.report
    }

    fn judge_open_flows(&mut self, cluster: &Cluster, flows: &mut Vec<Flow>) -> Result<()> {
        flows.retain(|flow| is_served(cluster, flow));
        let mut owners = expectation::owners(cluster, &self.shares, flows)?;
        for flow in flows.iter_mut() {
            flow.previous_owner = mem::replace(&mut flow.owner, owners.remove(&flow.source_port));
        }

        traffic::exchange(flows, |flow| self.is_news(cluster, Harm::Broken, flow));
        self.losses = flows.iter().map(Flow::losses).sum();

        for flow in flows.iter() {
            let harms = [
                (Harm::Duplicate, flow.duplicates() > 0),
                (Harm::Broken, !flow.is_answered()),
                (Harm::Moved, flow.servers().len() > 1),
                (Harm::Lost, flow.losses() > 0),
            ];
            self.note_flow(cluster, flow, &harms, "");
        }

        flows.retain(Flow::is_answered);
        flows.iter_mut().for_each(Flow::start_step);
        Ok(())
    }

    /// Returns the flows that were served as expected.
    fn judge_new_clients(&mut self, cluster: &Cluster, shares: &Shares) -> Result<Vec<Flow>> {
        let opened_at = Instant::now();
        let clients = Client::all(cluster.setup, &cluster.live_numbers());
        let mut flows = traffic::open(&cluster.site, clients, &mut self.source_ports)?;
        let owners = expectation::owners(cluster, shares, &flows)?;
        for flow in &mut flows {
            flow.owner = owners.get(&flow.source_port).cloned();
            flow.previous_owner.clone_from(&flow.owner);
        }

        traffic::exchange(&mut flows, |flow| {
            owners.contains_key(&flow.source_port) && self.is_news(cluster, Harm::Unanswered, flow)
        });

        let config = &cluster.setup.config;
        let forwards = config.router
            || config
                .services
                .iter()
                .any(|service| service.backends.is_some());
        let forwarded = if forwards {
            cluster.site.take_forwarding_log()?
        } else {
            BTreeSet::new()
        };

        flows.retain(|flow| {
            let owner = owners.get(&flow.source_port);
            let is_right = owner
                .is_some_and(|owner| expectation::is_served_by(cluster, flow, owner, &forwarded));
            let harms = [
                (Harm::Duplicate, flow.duplicates() > 0),
                (Harm::WrongServer, flow.is_answered() && !is_right),
                (
                    Harm::Reassigned,
                    self.visits.record(cluster, flow, opened_at),
                ),
                (Harm::Unanswered, !flow.is_answered() && owner.is_some()),
                // How soon clients are served after a start or a failure is a matter of timing.
                (
                    Harm::Lost,
                    flow.losses() > 0 && has_open_flows(self.step) && self.step != Step::PowerCut,
                ),
            ];

            let remark = format!(", owner: {}", owner.map_or("none", String::as_str));
            self.note_flow(cluster, flow, &harms, &remark);
            flow.is_answered() && is_right
        });
        flows.iter_mut().for_each(Flow::start_step);
        Ok(flows)
    }

    /// Keeps a sample of old and new flows. Fragments are tried only by new clients.
    fn keep_open(&mut self, cluster: &Cluster, mut flows: Vec<Flow>) {
        flows.retain(|flow| {
            matches!(flow.client.kind, Kind::Tcp | Kind::Udp)
                && self
                    .client_exception(cluster, Harm::Unanswered, flow)
                    .is_none()
        });

        let mut rng = Rng::new(self.step as u64);
        while flows.len() > OPEN_FLOWS {
            flows.swap_remove(rng.below(flows.len()));
        }
        self.open_flows = flows;
    }

    /// Waits until `list` returns nothing but exceptions, and records what remains.
    fn expect_none(
        &mut self,
        cluster: &Cluster,
        harm: Harm,
        list: impl Fn() -> Result<Vec<String>>,
    ) -> Result<()> {
        let mut flows = mem::take(&mut self.open_flows);
        let started = Instant::now();

        let remaining = traffic::talk_during(&mut flows, || -> Result<_> {
            loop {
                let lines = list()?;
                let is_allowed = lines
                    .iter()
                    .all(|line| self.host_exception(harm, line).is_some());
                if is_allowed || started.elapsed() > EVENTUALLY {
                    return Ok(lines);
                }
                thread::sleep(Duration::from_millis(250).max(started.elapsed() / 4));
            }
        })?;
        self.open_flows = flows;

        for line in remaining {
            self.note(cluster, harm, &line);
        }
        Ok(())
    }

    fn note_flow(&mut self, cluster: &Cluster, flow: &Flow, harms: &[(Harm, bool)], remark: &str) {
        for (harm, _) in harms.iter().filter(|(_, has_happened)| *has_happened) {
            if let Some(name) = self.client_exception(cluster, *harm, flow) {
                self.report.exceptions.insert(name);
            } else if self.is_news(cluster, *harm, flow) {
                let group = flow.client.group(cluster.setup);
                self.report
                    .add(self.symptom(*harm), group, format!("{flow}{remark}"));
                self.print_lab(cluster);
            }
        }
    }

    /// Returns whether this harm would be a new finding. No other is worth waiting for.
    fn is_news(&self, cluster: &Cluster, harm: Harm, flow: &Flow) -> bool {
        let group = flow.client.group(cluster.setup);
        !self.report.had_earlier(self.symptom(harm), &group)
            && self.client_exception(cluster, harm, flow).is_none()
    }

    fn client_exception(&self, cluster: &Cluster, harm: Harm, flow: &Flow) -> Option<&'static str> {
        let seen = ClientHarm {
            harm,
            step: self.step,
            flow,
            cluster,
            service: flow.client.service(cluster.setup),
            previous_service: flow.client.service(self.previous),
            previous_setup: self.previous,
            have_shares_changed: self.have_shares_changed,
            total_losses: self.losses,
        };
        seen.exception()
    }

    fn host_exception(&self, harm: Harm, text: &str) -> Option<&'static str> {
        HostHarm {
            harm,
            step: self.step,
            text,
            case: self.case,
        }
        .exception()
    }

    fn symptom(&self, harm: Harm) -> Symptom {
        Symptom {
            step: self.step,
            harm,
        }
    }

    fn print_lab(&mut self, cluster: &Cluster) {
        if mem::take(&mut self.prints_lab) {
            println!("{}", cluster.site.lab.report());
        }
    }
}

/// The operator may have removed a flow's VIP, or turned its service off.
fn is_served(cluster: &Cluster, flow: &Flow) -> bool {
    let service = flow.client.service(cluster.setup);
    flow.client.is_offered(cluster.setup) && !cluster.candidates(service).is_empty()
}

fn has_open_flows(step: Step) -> bool {
    !matches!(step, Step::Start | Step::Hang | Step::Stop)
}

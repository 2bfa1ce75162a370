//! What the tester does to a cluster, in order.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{LAB_LEASE, binary, run as run_program};

use crate::case::Case;
use crate::cluster::{Cluster, EVENTUALLY, Impairment};
use crate::judge::{Harm, Judge, Report};
use crate::site::kernel_state::KernelState;
use crate::site::{Site, real_servers};

/// The time that the manual gives the directors for sharing a connection.
const SHARING_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Start,
    Reload,
    ReloadBack,
    ServerWeight,
    Drain,
    Resume,
    Restart,
    FailedCheck,
    Recovery,
    WeightBeforeCut,
    PowerCut,
    MissedServerWeight,
    Return,
    Hang,
    Stop,
}

impl Step {
    /// Returns the value of the factor `only` that includes this step.
    pub fn part(self) -> &'static str {
        match self {
            Self::Start | Self::Stop => "start",
            Self::Reload | Self::ReloadBack => "reload",
            Self::ServerWeight | Self::Drain | Self::Resume | Self::Restart => "maintenance",
            Self::FailedCheck | Self::Recovery => "check",
            Self::WeightBeforeCut | Self::PowerCut | Self::MissedServerWeight | Self::Return => {
                "power"
            }
            Self::Hang => "hang",
        }
    }
}

/// Runs a case in a lab of its own.
pub fn run(case: &Case, verbose: bool) -> Report {
    let mut judge = Judge::new(case, verbose);
    let result = Site::build(case).and_then(|site| {
        let cluster = Cluster {
            site,
            setup: &case.before,
            impairment: Impairment::None,
        };
        Scenario {
            case,
            cluster,
            judge: &mut judge,
            pristine: KernelState::default(),
        }
        .run()
    });
    judge.finish(result)
}

struct Scenario<'a, 'j> {
    case: &'a Case,
    cluster: Cluster<'a>,
    judge: &'j mut Judge<'a>,
    /// The hosts before their agents started.
    pristine: KernelState,
}

impl<'a> Scenario<'a, '_> {
    fn run(mut self) -> Result<()> {
        let only = self.case.before.choices.get("only");
        let includes = |part| only == "all" || only == part;

        self.start()?;
        if includes("reload") {
            self.reload_and_back()?;
        }
        if includes("maintenance") {
            self.maintenance()?;
        }
        if includes("check") {
            self.failed_check()?;
        }
        self.judge.expect_healthy(&self.cluster)?;

        if includes("power") {
            self.power_cuts()?;
        }
        if includes("hang") {
            self.hang()?;
        }
        self.stop()
    }

    /// Does something while the open flows keep sending, then judges them and new clients.
    fn step(
        &mut self,
        step: Step,
        action: impl FnOnce(&mut Cluster<'a>) -> Result<()>,
    ) -> Result<()> {
        self.judge.observe(step, &mut self.cluster, action)
    }

    /// Like [`Self::step`], for an action that returns the message if onemac refuses it.
    fn refusable_step(
        &mut self,
        step: Step,
        action: impl FnOnce(&mut Cluster<'a>) -> Result<Option<String>>,
    ) -> Result<()> {
        let mut refusal = None;
        self.step(step, |cluster| {
            refusal = action(cluster)?;
            Ok(())
        })?;

        if let Some(message) = refusal {
            self.judge.note(&self.cluster, Harm::Refused, &message);
        }
        Ok(())
    }

    fn start(&mut self) -> Result<()> {
        let site = &self.cluster.site;
        for host in site.lab.hosts() {
            fs::write(host.config_path(), &self.case.before.text)?;
        }
        let file = self.cluster.subject().config_path();
        run_program(
            &binary()?.to_string_lossy(),
            &["check", &file.to_string_lossy()],
        )?;

        site.configure_proxy(&self.case.before)?;
        self.pristine = KernelState::read(site.lab.hosts())?;

        self.step(Step::Start, |cluster| cluster.site.lab.start_agents())
    }

    /// Reverting is a reload too, and its result can be compared with the cold start.
    fn reload_and_back(&mut self) -> Result<()> {
        let [before, after] = self.case.setups();
        let cold_start = KernelState::read(self.cluster.site.lab.hosts())?;

        self.refusable_step(Step::Reload, |cluster| cluster.change_to(after))?;
        self.judge.expect_no_warning(&self.cluster)?;

        self.refusable_step(Step::ReloadBack, |cluster| cluster.change_to(before))?;
        self.judge.expect_healthy(&self.cluster)?;
        self.judge.expect_kernel_state(&self.cluster, &cold_start)
    }

    fn maintenance(&mut self) -> Result<()> {
        self.set_server_weight(Step::ServerWeight, "8")?;
        self.refusable_step(Step::Drain, Cluster::drain)?;
        self.judge.let_flows_idle(&self.cluster);
        self.step(Step::Resume, |cluster| {
            cluster.impairment = Impairment::None;
            cluster.command(&["resume"])
        })?;
        self.step(Step::Restart, |cluster| cluster.command(&["restart"]))?;
        self.judge.expect_idle_flows_alive(&self.cluster)
    }

    /// Afterwards, some connections are on another real server than the hash selects.
    fn set_server_weight(&mut self, step: Step, weight: &str) -> Result<()> {
        let setup = self.cluster.setup;
        let Some(server) = setup.services().flat_map(real_servers).next() else {
            return Ok(());
        };
        self.step(step, |cluster| {
            cluster.command(&["backend", "weight", server, weight])
        })
    }

    /// Fails the first check, on a real server if its service has any, or else on the subject.
    fn failed_check(&mut self) -> Result<()> {
        let setup = self.cluster.setup;
        let Some(service) = setup.checked_service() else {
            return Ok(());
        };
        let machine = real_servers(service)
            .first()
            .copied()
            .unwrap_or(setup.choices.get("subject"));

        self.step(Step::FailedCheck, |cluster| {
            cluster.impairment = Impairment::FailedCheck {
                machine: machine.to_owned(),
                service: service.name.clone(),
            };
            cluster.site.fail_check(machine, &service.name);
            Ok(())
        })?;
        self.step(Step::Recovery, |cluster| {
            cluster.impairment = Impairment::None;
            cluster.site.pass_check(machine, &service.name)
        })
    }

    fn power_cuts(&mut self) -> Result<()> {
        // Idle connections get a cut of their own, because a later change of weights may break them.
        if self
            .cluster
            .setup
            .services()
            .any(|service| !real_servers(service).is_empty())
        {
            self.set_server_weight(Step::WeightBeforeCut, "20")?;
            sleep(SHARING_TIME);
            self.judge.let_flows_idle(&self.cluster);
            self.power_off()?;
            self.boot()?;
        }

        self.power_off()?;
        self.set_server_weight(Step::MissedServerWeight, "3")?;
        self.boot()
    }

    fn power_off(&mut self) -> Result<()> {
        let number = self.cluster.subject_number();
        self.step(Step::PowerCut, |cluster| {
            cluster.impairment = Impairment::PoweredOff;
            cluster.site.power_off(number)
        })
    }

    fn boot(&mut self) -> Result<()> {
        let number = self.cluster.subject_number();
        self.judge
            .observe(Step::Return, &mut self.cluster, |cluster| {
                cluster.site.boot(number)?;
                cluster.site.configure_proxy(cluster.setup)?;
                self.pristine.reread(cluster.subject())?;

                cluster.impairment = Impairment::None;
                cluster.subject().start_agent()
            })?;
        self.judge.expect_idle_flows_alive(&self.cluster)?;
        self.judge.expect_healthy(&self.cluster)
    }

    /// The host keeps its link, rules and servers, so only the lease keeps it from replying.
    fn hang(&mut self) -> Result<()> {
        self.step(Step::Hang, |cluster| {
            cluster.impairment = Impairment::Hung;
            cluster.subject().signal_agent(Signal::SIGSTOP)?;

            // A peer that has lost its quorum settles without waiting for the lease.
            sleep(LAB_LEASE);
            Ok(())
        })?;
        self.cluster.subject().signal_agent(Signal::SIGCONT)
    }

    fn stop(&mut self) -> Result<()> {
        self.judge.begin(Step::Stop);

        let hosts = self.cluster.site.lab.hosts();
        for host in hosts {
            host.signal_agent(Signal::SIGTERM)?;
        }
        for host in hosts {
            let status = host.wait_agent_exit(EVENTUALLY)?;
            ensure!(
                status.success(),
                "{} ended with {status}: {}",
                host.name(),
                host.agent_log(3)
            );
        }

        // The last host keeps its rules for a while, in case a new agent wants to continue.
        self.cluster.eventually(|| {
            for host in hosts {
                let has_interface = host
                    .netns()
                    .within(|| Ok(nix::net::if_::if_nametoindex("onemac0").is_ok()))?;
                ensure!(!has_interface, "{} still has onemac0", host.name());
            }
            Ok(())
        })?;
        self.judge
            .expect_kernel_state(&self.cluster, &self.pristine)
    }
}

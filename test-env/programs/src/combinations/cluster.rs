//! The running cluster: what has been done to it, and what its agents report.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use onemac_config::{AllFailed, Mode, Partition, Service};
use onemac_test_env::{CommandOutput, Host};
use serde_json::Value;

use crate::case::Setup;
use crate::site::{Site, real_servers};

/// The limit for everything that should happen eventually. No timing is judged.
pub const EVENTUALLY: Duration = Duration::from_secs(25);
/// Longer than the overlap of two owners in a handover, which the status does not show.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of slices that a host accepts, by service and host.
pub type Shares = BTreeMap<(String, String), u64>;

/// What is currently wrong. All but a real server's check concern the subject.
#[derive(Clone, PartialEq, Eq)]
pub enum Impairment {
    None,
    Drained,
    FailedCheck { machine: String, service: String },
    PoweredOff,
    Hung,
}

pub struct Cluster<'a> {
    pub site: Site<'a>,
    /// The active configuration.
    pub setup: &'a Setup,
    pub impairment: Impairment,
}

impl<'a> Cluster<'a> {
    pub fn subject_number(&self) -> u8 {
        if self.setup.choices.is("subject", "h1") {
            1
        } else {
            2
        }
    }

    /// Returns the host that the scenario operates on.
    pub fn subject(&self) -> &Host {
        self.site.lab.host(self.subject_number().into())
    }

    /// Returns the numbers of the hosts whose agents should be working.
    pub fn live_numbers(&self) -> Vec<u8> {
        let subject_is_down = matches!(self.impairment, Impairment::PoweredOff | Impairment::Hung);
        let all = (1..).take(self.setup.config.hosts.len());
        all.filter(|number| !subject_is_down || *number != self.subject_number())
            .collect()
    }

    pub fn live_hosts(&self) -> Vec<&Host> {
        let host = |number: u8| self.site.lab.host(number.into());
        self.live_numbers().into_iter().map(host).collect()
    }

    pub fn is_down(&self, machine: &str) -> bool {
        matches!(self.impairment, Impairment::PoweredOff | Impairment::Hung)
            && machine == self.subject().name()
    }

    pub fn fails_check(&self, name: &str, checked: &Service) -> bool {
        let Impairment::FailedCheck { machine, service } = &self.impairment else {
            return false;
        };
        machine == name && *service == checked.name
    }

    /// Returns the hosts that may own slices of a service, going only by the manual.
    pub fn candidates(&self, service: &Service) -> Vec<String> {
        let leader = self.setup.leader(service);
        if service.mode == Mode::Off || leader.mode == Mode::Off || !self.has_quorum() {
            return Vec::new();
        }

        let is_unhealthy =
            |host: &str| service.backends.is_none() && self.fails_check(host, service);
        let is_drained =
            |host: &str| self.impairment == Impairment::Drained && host == self.subject().name();

        let live = self.live_hosts().into_iter().map(Host::name);
        let (mut last_resort, eligible): (Vec<_>, Vec<_>) = live
            .filter(|host| leader.allows_host(host))
            .partition(|host| is_unhealthy(host) || is_drained(host));

        if service.all_failed == AllFailed::Silent {
            last_resort.retain(|host| !is_unhealthy(host));
        }
        if eligible.is_empty() {
            last_resort
        } else {
            eligible
        }
    }

    /// Asks an agent the question that `onemac owner` asks.
    pub fn owner(&self, service: &str, client: IpAddr, port: u16) -> Result<String> {
        let path = format!("/owner?service={service}&client={client}&port={port}");
        let reply = self.live_hosts()[0].query_agent(&path)?;
        let owner = reply["owner"]
            .as_str()
            .with_context(|| format!("no owner: {reply}"))?;
        Ok(owner.to_owned())
    }

    /// Runs a command that must succeed, on the subject unless that has no power.
    pub fn command(&self, arguments: &[&str]) -> Result<()> {
        let host = match self.impairment {
            Impairment::PoweredOff => self.live_hosts()[0],
            _ => self.subject(),
        };

        let output = host.onemac(arguments)?;
        ensure!(
            output.code == 0,
            "`onemac {}` failed: {output:?}",
            arguments.join(" ")
        );
        Ok(())
    }

    /// Drains the subject. Returns the message if that is refused.
    pub fn drain(&mut self) -> Result<Option<String>> {
        let output = self.subject().onemac(&["drain"])?;
        if output.code != 0 {
            return Ok(Some(output.stderr.trim().to_owned()));
        }

        self.impairment = Impairment::Drained;
        Ok(None)
    }

    /// Changes the configuration. Returns the message if the change is refused.
    pub fn change_to(&mut self, next: &'a Setup) -> Result<Option<String>> {
        let digest = self.subject().status()?["definition"].take();
        let output = if next.choices.is("change_with", "reload") || next.has_commands() {
            self.reload_each_host(next)?
        } else {
            let file = self.subject().dir().join("next.yaml");
            fs::write(&file, &next.text)?;
            self.subject().onemac(&["apply", &file.to_string_lossy()])?
        };

        if output.code == 0 {
            self.setup = next;
            self.site.configure_proxy(next)?;
            return Ok(None);
        }

        for host in self.live_hosts() {
            let is_unchanged = host.status()?["definition"] == digest
                && fs::read_to_string(host.config_path())? == self.setup.text;
            ensure!(
                is_unchanged,
                "a refusal has changed {}: {output:?}",
                host.name()
            );
        }
        Ok(Some(output.stderr.trim().to_owned()))
    }

    /// Waits until every slice is on a host that may own it, and stays there.
    pub fn wait_settled(&self) -> Result<Shares> {
        let mut previous = None;
        self.eventually(|| {
            let earlier = previous.take();
            let shares = self.settled_shares()?;
            previous = Some(shares.clone());

            ensure!(earlier == previous, "slices keep moving: {shares:?}");
            Ok(shares)
        })
    }

    /// Returns the entries of these lists in the status of every host.
    pub fn status_entries(&self, keys: &[&str]) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for host in self.live_hosts() {
            let status = host.status()?;
            for key in keys {
                lines.extend(
                    entries(&status[key]).map(|entry| format!("{}: {key}: {entry}", host.name())),
                );
            }
        }
        Ok(lines)
    }

    /// Repeats an attempt until it succeeds. [`onemac_test_env::poll_until`] would poll so often
    /// that many labs could not share a machine.
    pub fn eventually<T>(&self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let started = Instant::now();
        loop {
            for host in self.live_hosts() {
                if let Some(status) = host.agent_exit_status() {
                    bail!(
                        "{} has exited ({status}): {}",
                        host.name(),
                        host.agent_log(3)
                    );
                }
            }

            match attempt() {
                Err(_) if started.elapsed() < EVENTUALLY => thread::sleep(POLL_INTERVAL),
                result => return result,
            }
        }
    }

    fn has_quorum(&self) -> bool {
        // Only one host fails at a time, and the first host of a pair has the casting vote.
        self.setup.config.partition == Partition::Serve || self.live_numbers() != [2]
    }

    /// Stops at the first host that refuses, and restores its file.
    fn reload_each_host(&self, next: &Setup) -> Result<CommandOutput> {
        let mut hosts = self.live_hosts().into_iter().peekable();
        while let Some(host) = hosts.next() {
            fs::write(host.config_path(), &next.text)?;
            let output = host.onemac(&["reload"])?;

            if output.code != 0 {
                fs::write(host.config_path(), &self.setup.text)?;
            }
            if output.code != 0 || hosts.peek().is_none() {
                return Ok(output);
            }
        }
        bail!("no host is running")
    }

    /// Fails with the reason if the cluster has not settled.
    fn settled_shares(&self) -> Result<Shares> {
        let mut shares = Shares::new();
        for host in self.live_hosts() {
            let status = host.status()?;
            self.ensure_agreed(&host.name(), &status)?;

            for service in self.setup.services() {
                let Some(entry) =
                    entries(&status["services"]).find(|entry| entry["name"] == service.name)
                else {
                    bail!("{} does not have the service {}", host.name(), service.name);
                };
                self.ensure_at_rest(&host.name(), service, entry)?;

                let owned = entry["owned"].as_u64().unwrap_or(0);
                shares.insert((service.name.clone(), host.name()), owned);
            }
        }

        for service in self.setup.services() {
            let candidates = self.candidates(service);
            let owned: u64 = candidates
                .iter()
                .map(|host| shares[&(service.name.clone(), host.clone())])
                .sum();
            ensure!(
                candidates.is_empty() || owned == u64::from(self.setup.config.slices),
                "{candidates:?} should own all of {}: {shares:?}",
                service.name
            );
        }
        Ok(shares)
    }

    fn ensure_agreed(&self, host: &str, status: &Value) -> Result<()> {
        let alive: Vec<_> = entries(&status["hosts"])
            .filter(|peer| peer["alive"] == true)
            .collect();
        ensure!(
            alive.len() == self.live_numbers().len(),
            "{host} sees {} live hosts",
            alive.len()
        );
        if !self.has_quorum() {
            return Ok(());
        }

        ensure!(status["state"] != "joining", "{host} is joining");
        ensure!(
            status["view"]["agreed"] == true,
            "{host} has no agreed view"
        );
        ensure!(
            status["staged"].is_null(),
            "{host} has a staged configuration"
        );

        for peer in alive {
            let mut services = self
                .setup
                .services()
                .map(|service| &peer["services"][&service.name]);
            let is_ramping = services.any(|service| {
                service["check"] != "failing" && service["reduced_share"]["reason"] == "slow-start"
            });
            ensure!(!is_ramping, "{} is in its slow start", peer["name"]);
        }
        Ok(())
    }

    /// Checks that a host's handovers are over, and that its checks have caught up.
    fn ensure_at_rest(&self, host: &str, service: &Service, status: &Value) -> Result<()> {
        let name = &service.name;
        ensure!(
            status["unsettled"] == 0 || !self.has_quorum(),
            "{host} is handing over slices of {name}"
        );

        if !self
            .candidates(service)
            .iter()
            .any(|candidate| candidate == host)
        {
            ensure!(status["owned"] == 0, "{host} should own nothing of {name}");
            return Ok(());
        }

        if service.backends.is_none() || self.impairment == Impairment::None {
            let is_healthy = !self.fails_check(host, service);
            ensure!(
                status["healthy"] == is_healthy,
                "the health of {name} on {host} is wrong: {}",
                status["why"]
            );
        }

        for server in entries(&status["backends"]) {
            let Some(machine) = real_servers(service)
                .into_iter()
                .find(|machine| server["name"] == *machine)
            else {
                continue;
            };
            let is_subject = machine == self.subject().name();
            let is_healthy = match self.impairment {
                // Whether a host without a lease still works as a real server depends on the method.
                Impairment::Hung if is_subject => continue,
                Impairment::PoweredOff => !is_subject,
                _ => !self.fails_check(machine, service),
            };
            ensure!(
                server["healthy"] == is_healthy,
                "{host} is wrong about {machine}: {}",
                server["why"]
            );
        }
        Ok(())
    }
}

fn entries(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

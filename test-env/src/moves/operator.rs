//! Runs operations on a cluster and waits until they have taken effect.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::unistd::Pid;
use onemac_testkit::Rng;
use serde_json::Value;

use super::{Change, Model, Operation};
use crate::clients::tcp::ConnectionPool;
use crate::config::ClusterConfig;
use crate::host::Host;
use crate::lab::{Lab, owned_slices};
use crate::processes::agent::binary;
use crate::processes::process::find_thread;

/// Timeout for an operation. It is generous because other work may be using both CPUs.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Addresses that [`Change::MoreVips`] adds.
const MORE_VIPS: [&str; 2] = ["192.0.2.54", "2001:db8:0:1::54"];

/// A completed operation.
#[derive(Clone, Copy, Debug)]
pub struct CompletedOperation {
    /// The operation that was run.
    pub operation: Operation,
    /// The host on which the command was run, for operations that can be issued from any host.
    pub issued_on: u8,
    /// Time at which the operation started.
    pub from: Instant,
    /// Time at which it had taken effect on all hosts.
    pub to: Instant,
}

impl CompletedOperation {
    /// Returns how long the operation took to take effect on all hosts.
    #[must_use]
    pub fn duration(&self) -> Duration {
        self.to - self.from
    }
}

/// A simulated operator that runs commands on the cluster.
#[derive(Debug)]
pub struct Operator<'a> {
    lab: &'a Lab,
    model: Model,
    rng: Rng,
    config: ClusterConfig,
    vips: Vec<IpAddr>,
    /// Two binaries to switch between. Each host runs one of them.
    binaries: [PathBuf; 2],
    /// For each host, the index of its current binary in `programs`.
    runs: Vec<usize>,
}

impl<'a> Operator<'a> {
    /// Installs a separate, replaceable binary on every host. Call this before starting the agents.
    ///
    /// An upgrade installs the binary named by `ONEMAC_NEXT_BIN`, or another copy of the same
    /// binary if that is not set.
    ///
    /// # Errors
    /// Returns an error if the binary does not exist.
    pub fn prepare(lab: &'a Lab, seed: u64) -> Result<Self> {
        let first = binary()?;
        let next = std::env::var_os("ONEMAC_NEXT_BIN").map_or_else(|| first.clone(), PathBuf::from);
        let binaries = ["one", "two"].map(|name| lab.dir().join(format!("onemac-{name}")));
        for (from, to) in [first, next].iter().zip(&binaries) {
            fs::copy(from, to).with_context(|| format!("could not copy {}", from.display()))?;
        }
        for host in lab.hosts() {
            host.install_binary(&binaries[0])?;
        }
        let config = lab.config().clone();
        let hosts = u8::try_from(lab.hosts().len())?;
        let (model, rng) = (Model::new(hosts), Rng::new(seed));
        let (vips, runs) = (config.vips.clone(), vec![0; hosts.into()]);
        Ok(Self {
            lab,
            model,
            rng,
            config,
            vips,
            binaries,
            runs,
        })
    }

    /// Returns the modelled cluster state, which determines the operations that are valid next.
    #[must_use]
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Runs an operation and waits until it has taken effect on all hosts. `crowd` is needed when a
    /// host leaves, because that host's connections cannot outlive it and have to be reopened.
    ///
    /// # Errors
    /// Returns an error if the operation is not currently valid, the command fails, or the hosts do
    /// not apply it.
    pub fn perform(
        &mut self,
        operation: Operation,
        crowd: Option<&ConnectionPool>,
    ) -> Result<CompletedOperation> {
        ensure!(
            self.model.allows(operation),
            "{operation} is not possible now"
        );
        // The command can be run on any live host.
        let living = self.model.running_hosts();
        let issued_on = *self.rng.pick(&living).context("no host lives")?;
        let from = Instant::now();
        let executed = match operation {
            Operation::Restart(host) | Operation::Upgrade(host) => {
                Some((host, self.execution(host)?))
            }
            _ => None,
        };
        self.execute(operation, issued_on, crowd)
            .and_then(|()| match executed {
                Some((host, former)) => self.wait_executed(host, former),
                None => Ok(()),
            })
            .and_then(|()| {
                self.model.apply(operation);
                self.wait_applied(operation)
            })
            .with_context(|| format!("{operation}, typed at h{issued_on}"))?;
        Ok(CompletedOperation {
            operation,
            issued_on,
            from,
            to: Instant::now(),
        })
    }

    fn execute(
        &mut self,
        what: Operation,
        typed_at: u8,
        crowd: Option<&ConnectionPool>,
    ) -> Result<()> {
        let host = |number: u8| self.lab.host(number.into());
        let asked = host(typed_at);
        match what {
            Operation::Drain(number) => {
                run_command(asked, &["drain", "--host", &host(number).name()])
            }
            Operation::Resume(number) => {
                run_command(asked, &["resume", "--host", &host(number).name()])
            }
            Operation::Weight(number, weight) => run_command(
                asked,
                &["weight", &host(number).name(), &weight.to_string()],
            ),
            Operation::Leave(number) => self.leave(number, crowd),
            Operation::Join(number) => self.join(number),
            Operation::Reload(change) => {
                self.change(change);
                self.reload()
            }
            Operation::Restart(number) => run_command(host(number), &["restart"]),
            Operation::Upgrade(number) => {
                let runs = &mut self.runs[usize::from(number) - 1];
                *runs = 1 - *runs;
                let program = &self.binaries[*runs];
                host(number).install_binary(program)?;
                run_command(host(number), &["restart"])
            }
            Operation::Crash(number) => {
                host(number).kill_agent();
                host(number).start_agent()
            }
        }
    }

    fn leave(&self, number: u8, crowd: Option<&ConnectionPool>) -> Result<()> {
        let host = self.lab.host(number.into());
        let drain = ["drain", "--host", &host.name()];
        run_command(host, &drain)?;
        self.wait_agreed("the others have taken over", |status| {
            owns_nothing(status, host)
        })?;
        if let Some(crowd) = crowd {
            crowd.reconnect_from_host(number)?;
        }
        run_command(host, &[drain.as_slice(), &["--wait"]].concat())?;
        let status = host.stop_agent()?;
        ensure!(
            status.success(),
            "the agent ended with {status}:\n{}",
            host.agent_log(20)
        );
        Ok(())
    }

    fn join(&self, number: u8) -> Result<()> {
        let host = self.lab.host(number.into());
        host.write_config(&self.config)?;
        host.start_agent()?;
        self.lab.wait_until("the newcomer is heard", TIMEOUT, || {
            Ok(matches!(
                host.status()?["state"].as_str(),
                Some("serving" | "draining")
            ))
        })?;
        // Only the agent knows whether its drain has persisted across the restart.
        if host.status()?["state"] == "draining" {
            run_command(host, &["resume", "--host", &host.name()])?;
        }
        Ok(())
    }

    /// Applies the change to the configuration.
    fn change(&mut self, change: Change) {
        let name = |number: u8| format!("h{number}");
        match change {
            Change::Weight(number, weight) => {
                for member in &mut self.config.hosts {
                    if member.name == name(number) {
                        member.weight = weight;
                    }
                }
            }
            Change::MoreVips(more) => {
                let added = MORE_VIPS
                    .iter()
                    .filter_map(|vip| vip.parse().ok())
                    .filter(|_| more);
                self.config.vips = self.vips.iter().copied().chain(added).collect();
            }
            Change::Remove(number) => self
                .config
                .hosts
                .retain(|member| member.name != name(number)),
            Change::Add(number) => {
                let all = &self.lab.config().hosts;
                self.config.hosts.extend(
                    all.iter()
                        .filter(|member| member.name == name(number))
                        .cloned(),
                );
            }
        }
    }

    /// Writes the config file on all hosts first, and then reloads each of them.
    fn reload(&self) -> Result<()> {
        for host in self.lab.hosts() {
            host.write_config(&self.config)?;
        }
        let living = self.model.running_hosts();
        living
            .iter()
            .try_for_each(|number| run_command(self.lab.host((*number).into()), &["reload"]))
    }

    fn wait_applied(&self, what: Operation) -> Result<()> {
        let lab = self.lab;
        let host = |number: u8| lab.host(number.into());
        self.wait_agreed("the cluster agrees", |status| {
            Ok(self.matches_model(status, what))
        })?;
        if let Operation::Reload(Change::MoreVips(more)) = what {
            for number in self.model.running_hosts() {
                lab.wait_until("the host has the addresses", TIMEOUT, || {
                    let shown = host(number)
                        .netns()
                        .run("ip", &["-o", "addr", "show", "dev", "onemac0"])?;
                    let has = |vip: &&str| shown.contains(&format!(" {vip}/"));
                    Ok(MORE_VIPS.iter().all(|vip| has(vip) == more))
                })?;
            }
        }
        Ok(())
    }

    /// Identifies the agent's current execution by the ID of one of its threads. The process
    /// keeps its own ID when it executes a binary, but all other threads end.
    fn execution(&self, number: u8) -> Result<Pid> {
        let pid = self
            .lab
            .host(number.into())
            .agent_pid()
            .context("no agent")?;
        find_thread(pid, "netfilter")
    }

    /// Waits until the agent has re-executed itself from the currently installed binary.
    fn wait_executed(&self, number: u8, former: Pid) -> Result<()> {
        let host = self.lab.host(number.into());
        let program = host.binary_path()?;
        // Compare inodes rather than paths, because the agent has its own mounts and may see a
        // different path.
        let file = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
        let executed = || {
            ensure!(
                self.execution(number)? != former,
                "it has not been executed"
            );
            let pid = host.agent_pid().context("no agent")?;
            let executes = PathBuf::from(format!("/proc/{pid}/exe"));
            ensure!(
                file(&executes)? == file(&program)?,
                "it executes {}",
                fs::read_link(executes)?.display()
            );
            Ok(true)
        };
        self.lab
            .wait_until("the agent executes its program", TIMEOUT, executed)
            .map(drop)
    }

    /// Returns whether a status matches the model for every host.
    fn matches_model(&self, status: &Value, what: Operation) -> bool {
        let hosts: Vec<&Value> = status["hosts"].as_array().into_iter().flatten().collect();
        let defined: Vec<String> = self
            .model
            .configured_hosts()
            .iter()
            .map(|number| format!("h{number}"))
            .collect();
        let told: BTreeSet<&str> = hosts
            .iter()
            .filter_map(|host| host["name"].as_str())
            .collect();
        let may_serve = self.model.may_serve();
        defined.iter().map(String::as_str).collect::<BTreeSet<_>>() == told
            && hosts.iter().all(|host| {
                let Some(number) = host["name"]
                    .as_str()
                    .and_then(|name| name[1..].parse().ok())
                else {
                    return false;
                };
                let changed = match what {
                    Operation::Weight(changed, weight) if changed == number => {
                        host["weight"] == weight
                    }
                    Operation::Reload(Change::Weight(changed, _)) if changed == number => self
                        .model
                        .weight(number)
                        .is_none_or(|weight| host["weight"] == weight),
                    Operation::Drain(changed) | Operation::Leave(changed) if changed == number => {
                        slices(host) == 0
                    }
                    _ => true,
                };
                changed && (!may_serve.contains(&number) || slices(host) > 0)
            })
    }

    /// Waits until all running agents have the same view, every slice has exactly one owner, and
    /// `shows` accepts the status of each agent.
    fn wait_agreed(&self, what: &str, shows: impl Fn(&Value) -> Result<bool>) -> Result<Duration> {
        self.lab.wait_until(what, TIMEOUT, || {
            let mut views = BTreeSet::new();
            let mut owned = 0;
            let living: Vec<&Host> = self
                .lab
                .hosts()
                .iter()
                .filter(|host| host.agent_is_running())
                .collect();
            let names: BTreeSet<String> = living.iter().map(|host| host.name()).collect();
            for host in &living {
                let status = host.status()?;
                let name = host.name();
                ensure!(
                    status["view"]["agreed"] == true,
                    "{name} is not agreed: view {}",
                    status["view"]
                );
                let alive = status["hosts"].as_array().into_iter().flatten();
                let alive: BTreeSet<String> = alive
                    .filter(|host| host["alive"] == true)
                    .filter_map(|host| host["name"].as_str().map(str::to_owned))
                    .collect();
                ensure!(
                    alive == names,
                    "{name} believes {alive:?} alive, not {names:?}"
                );
                ensure!(shows(&status)?, "{name} does not show it: {status}");
                views.insert(status["view"]["id"].to_string());
                owned += owned_slices(&status)?;
            }
            let all = u64::from(self.config.slices);
            ensure!(
                views.len() == 1 && owned == all,
                "views {views:?}; {owned} slices of {all} are owned"
            );
            Ok(true)
        })
    }
}

fn owns_nothing(status: &Value, host: &Host) -> Result<bool> {
    let name = host.name();
    let mut hosts = status["hosts"].as_array().into_iter().flatten();
    let told = hosts.find(|told| told["name"] == name.as_str());
    Ok(slices(told.with_context(|| format!("no {name} in the status"))?) == 0)
}

/// Returns a host's total number of slices over all services, given its entry in a status.
fn slices(host: &Value) -> u64 {
    host["slices"]
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(_, count)| count.as_u64())
        .sum()
}

fn run_command(host: &Host, arguments: &[&str]) -> Result<()> {
    let ended = host.onemac(arguments)?;
    ensure!(
        ended.code == 0,
        "onemac {} on {} ended with {}: {}{}",
        arguments.join(" "),
        host.name(),
        ended.code,
        ended.stdout,
        ended.stderr
    );
    Ok(())
}

//! One cluster member of a lab.

use std::ffi::OsString;
use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde_json::Value;

use crate::agent::{Agent, binary};
use crate::bridge::Switch;
use crate::definition::Definition;
use crate::netns::Netns;
use crate::numbered::Responder;
use crate::process::{Process, shell_code, tail};
use crate::server::Server;
use crate::tcp::EchoServer;
use crate::{nameserver, topology};

/// Time limit for an orderly leave.
const LEAVE: Duration = Duration::from_secs(30);

/// A host: a namespace with a card on the switch, a directory with configuration and logs, and the
/// programs that run on it.
#[derive(Debug)]
pub struct Host {
    number: u8,
    netns: Netns,
    dir: PathBuf,
    switch: Netns,
    vips: Vec<IpAddr>,
    gossip_network: bool,
    outlives: bool,
    programs: Mutex<Programs>,
}

#[derive(Debug, Default)]
struct Programs {
    agent: Option<Agent>,
    nameserver: Option<Process>,
    responder: Option<Responder>,
    echo: Option<EchoServer>,
    /// The host's own program, if it has one.
    program: Option<PathBuf>,
}

/// Environment of an agent that differs from the usual one.
#[derive(Debug, Default)]
pub struct Surroundings {
    /// Whether the machine has the host's name, which it may change, and the agent gets no `--host`.
    pub by_machine_name: bool,
    /// Name of the agent's host in its definition, if that is not the machine's.
    pub name: Option<String>,
    /// File for its standard error, if not the log.
    pub errors: Option<Stdio>,
    /// Additional environment variables.
    pub environment: Vec<(String, OsString)>,
    /// Additional arguments.
    pub arguments: Vec<OsString>,
}

/// Result of a command of the program under test.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Exit code; 128 and the signal if a signal ended it.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Host {
    /// Builds the host and writes its files.
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn build(
        prefix: &str,
        number: u8,
        dir: &Path,
        switch: &Netns,
        definition: &Definition,
        secret: &str,
        gossip_network: bool,
        outlives: bool,
    ) -> Result<Self> {
        let name = format!("h{number}");
        let netns = topology::build_host(switch, &format!("{prefix}{name}"), number, gossip_network)?;
        let dir = dir.join(&name);
        fs::create_dir_all(dir.join("run"))?;
        let host = Self {
            number,
            netns,
            dir,
            switch: switch.clone(),
            vips: definition.vips.clone(),
            gossip_network,
            outlives,
            programs: Mutex::default(),
        };
        host.write_secret(secret, 0o600)?;
        fs::write(host.definition_path(), definition.to_string())?;
        Ok(host)
    }

    /// Name of the host in the definition.
    #[must_use]
    pub fn name(&self) -> String {
        format!("h{}", self.number)
    }

    /// Namespace of the host.
    #[must_use]
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// The host's own IPv4 address.
    #[must_use]
    pub fn v4(&self) -> Ipv4Addr {
        topology::host_v4(self.number)
    }

    /// The host's own IPv6 address.
    #[must_use]
    pub fn v6(&self) -> Ipv6Addr {
        topology::host_v6(self.number)
    }

    /// MAC address of the host's card.
    #[must_use]
    pub fn mac(&self) -> String {
        topology::host_mac(self.number)
    }

    /// The host's port on the switch.
    #[must_use]
    pub fn port(&self) -> String {
        topology::port(self.number)
    }

    /// Directory of the host's files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Run directory of the agent.
    #[must_use]
    pub fn run_dir(&self) -> PathBuf {
        self.dir.join("run")
    }

    /// Path of the host's copy of the cluster definition.
    #[must_use]
    pub fn definition_path(&self) -> PathBuf {
        self.dir.join("cluster.yaml")
    }

    /// Replaces the host's copy of the cluster definition.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write_definition(&self, definition: &Definition) -> Result<()> {
        fs::write(self.definition_path(), definition.to_string()).context("could not write the definition")
    }

    /// Replaces the host's secret, 32 bytes in hex, and the file's mode.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write_secret(&self, secret: &str, mode: u32) -> Result<()> {
        let path = self.dir.join("secret.key");
        fs::write(&path, format!("{secret}\n"))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        Ok(())
    }

    /// Gives the host a program of its own, or replaces it: in one step, as a package's upgrade does, so that a running agent
    /// keeps the former one. The file is linked, not copied.
    ///
    /// # Errors
    /// When it is on another file system, or cannot be linked for another reason.
    pub fn install_program(&self, file: &Path) -> Result<()> {
        let (new, program) = (self.dir.join("onemac.new"), self.dir.join("onemac"));
        // Renaming a file to another link of itself has no effect.
        let _ = fs::remove_file(&new);
        fs::hard_link(file, &new).and_then(|()| fs::rename(&new, &program)).with_context(|| {
            format!("could not put {} in the place of {}", file.display(), program.display())
        })?;
        self.programs.lock().program = Some(program);
        Ok(())
    }

    /// Path of the program from which the host's agent and commands are started.
    ///
    /// # Errors
    /// When there is none.
    pub fn program(&self) -> Result<PathBuf> {
        let own = self.programs.lock().program.clone();
        own.map_or_else(binary, Ok)
    }

    /// Starts the agent. The process runs when this returns; the caller waits for its work.
    ///
    /// # Errors
    /// When one runs already or the program cannot be started.
    pub fn start_agent(&self) -> Result<()> {
        self.start_agent_in(Surroundings::default())
    }

    /// As [`Self::start_agent`], in a special environment.
    ///
    /// # Errors
    /// As [`Self::start_agent`].
    pub fn start_agent_in(&self, surroundings: Surroundings) -> Result<()> {
        let program = self.program()?;
        let mut programs = self.programs.lock();
        if let Some(agent) = &mut programs.agent
            && agent.process.is_running()
        {
            bail!("{} has an agent already", self.name());
        }
        let name = surroundings.name.unwrap_or_else(|| self.name());
        let mut command = self.netns.command(if surroundings.by_machine_name { "unshare" } else { "env" });
        match surroundings.by_machine_name {
            true => command
                .args(["--uts", "sh", "-c", "hostname $0 && exec \"$@\"", &name])
                .arg(program)
                .arg("run"),
            false => command.arg(program).args(["run", "--host", &name]),
        };
        command.arg("--config").arg(self.definition_path());
        command.arg("--run-dir").arg(self.run_dir()).env("RUST_BACKTRACE", "1");
        command.args(surroundings.arguments).envs(surroundings.environment);
        let (what, log, outlives) = ("onemac run", self.agent_log_path(), self.outlives);
        let process = match surroundings.errors {
            None => Process::start(command, what, &log, outlives)?,
            Some(errors) => Process::start_with_errors_to(command, what, &log, errors, outlives)?,
        };
        programs.agent = Some(Agent { process, paused: false });
        Ok(())
    }

    /// Whether the agent was started, has not ended, and is not stopped by SIGSTOP.
    #[must_use]
    pub fn agent_is_living(&self) -> bool {
        self.programs.lock().agent.as_mut().is_some_and(|agent| !agent.paused && agent.process.is_running())
    }

    /// Exit status of the agent, if it was started and has ended by itself.
    #[must_use]
    pub fn agent_has_died(&self) -> Option<ExitStatus> {
        self.programs.lock().agent.as_mut()?.process.exit_status()
    }

    /// Process id of the agent, if one was started.
    #[must_use]
    pub fn agent_pid(&self) -> Option<Pid> {
        self.programs.lock().agent.as_ref().map(|agent| agent.process.pid())
    }

    /// Sends a signal to the agent.
    ///
    /// # Errors
    /// When none runs.
    pub fn signal_agent(&self, signal: Signal) -> Result<()> {
        let mut programs = self.programs.lock();
        let agent = programs.agent.as_mut().with_context(|| format!("{} has no agent", self.name()))?;
        agent.process.signal(signal)?;
        match signal {
            Signal::SIGSTOP => agent.paused = true,
            Signal::SIGCONT => agent.paused = false,
            _ => {}
        }
        Ok(())
    }

    /// Ends the agent with SIGTERM and waits for it.
    ///
    /// # Errors
    /// When none runs, or it does not end.
    pub fn stop_agent(&self) -> Result<ExitStatus> {
        self.signal_agent(Signal::SIGTERM)?;
        self.wait_agent_exit(LEAVE)
    }

    /// Waits until the agent ends by itself.
    ///
    /// # Errors
    /// When there is none or it still runs after `limit`.
    pub fn wait_agent_exit(&self, limit: Duration) -> Result<ExitStatus> {
        let mut agent =
            self.programs.lock().agent.take().with_context(|| format!("{} has no agent", self.name()))?;
        agent.process.wait_exit(limit)
    }

    /// Kills the agent with SIGKILL; its kernel state stays.
    pub fn kill_agent(&self) {
        self.programs.lock().agent = None;
    }

    /// The last lines of the agent's log.
    #[must_use]
    pub fn agent_log(&self, lines: usize) -> String {
        tail(&self.agent_log_path(), lines)
    }

    /// Runs another command of the program under test on this host, with its run directory, and returns the result.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn onemac(&self, arguments: &[&str]) -> Result<Ended> {
        // A program that hangs is killed after a while, so that a test ends and can report it.
        let mut command = self.netns.command("timeout");
        command.args(["-k", "1", "20"]).arg(self.program()?).args(arguments);
        command.arg("--run-dir").arg(self.run_dir());
        ended(&mut command)
    }

    /// The cluster as this host sees it.
    ///
    /// # Errors
    /// When no agent answers.
    pub fn status(&self) -> Result<Value> {
        let answer = self.onemac(&["status", "--json"])?;
        if answer.code != 0 {
            bail!("status on {} ended with {}: {}", self.name(), answer.code, answer.stderr.trim());
        }
        serde_json::from_str(&answer.stdout)
            .with_context(|| format!("status on {} printed {}", self.name(), answer.stdout))
    }

    /// As [`Self::status`], without the kernel's part, from the agent itself: starting a program for each of many agents would
    /// take their processor time.
    ///
    /// # Errors
    /// When no agent answers.
    pub fn agent_status(&self) -> Result<Value> {
        let mut stream = UnixStream::connect(self.run_dir().join("control.sock"))?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.write_all(b"GET /status HTTP/1.0\r\nhost: localhost\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let (_, body) = answer.split_once("\r\n\r\n").context("no body")?;
        serde_json::from_str(body).with_context(|| format!("{} answered {answer}", self.name()))
    }

    /// Incarnation of the host: it begins another one when its lease runs out, or when it does not run for that time.
    ///
    /// # Errors
    /// When no agent answers.
    pub fn incarnation(&self) -> Result<u64> {
        self.status()?["incarnation"].as_u64().context("no incarnation in the status")
    }

    /// Starts the nameserver and waits until it listens.
    ///
    /// # Errors
    /// When it does not.
    pub fn start_nameserver(&self) -> Result<()> {
        self.start_nameserver_at(&self.vips)
    }

    /// Starts the nameserver at these addresses and waits until it listens.
    ///
    /// # Errors
    /// When it does not.
    pub fn start_nameserver_at(&self, addresses: &[IpAddr]) -> Result<()> {
        let server = nameserver::start(&self.netns, &self.name(), addresses, &self.dir, self.outlives)?;
        self.programs.lock().nameserver = Some(server);
        Ok(())
    }

    /// Ends the nameserver at once, if it runs.
    pub fn kill_nameserver(&self) {
        drop(self.programs.lock().nameserver.take());
    }

    /// Sends a signal to the nameserver.
    ///
    /// # Errors
    /// When none runs.
    pub fn signal_nameserver(&self, signal: Signal) -> Result<()> {
        let programs = self.programs.lock();
        let nameserver =
            programs.nameserver.as_ref().with_context(|| format!("{} has no nameserver", self.name()))?;
        nameserver.signal(signal)
    }

    /// Makes the nameserver answer its clients' question with this text from now on, instead of `served`.
    ///
    /// # Errors
    /// When none runs, or it rejects the zone.
    pub fn set_nameserver_answer(&self, said: &str) -> Result<()> {
        nameserver::serve(&self.dir, said)
    }

    /// Lets the nameserver's zone expire: the answer is SERVFAIL until it is started anew.
    ///
    /// # Errors
    /// When none runs.
    pub fn expire_zone(&self) -> Result<()> {
        nameserver::expire(&self.dir)
    }

    /// Starts the [`crate::numbered`] server.
    ///
    /// # Errors
    /// When a socket cannot be opened.
    pub fn start_responder(&self) -> Result<()> {
        let responder = Responder::start(&self.netns, self.number, &self.vips)?;
        self.programs.lock().responder = Some(responder);
        Ok(())
    }

    /// Starts the [`crate::tcp`] server.
    ///
    /// # Errors
    /// When a socket cannot be opened.
    pub fn start_echo(&self) -> Result<()> {
        let echo = EchoServer::start(&self.netns, self.number, &self.vips)?;
        self.programs.lock().echo = Some(echo);
        Ok(())
    }

    /// Number of connections of the [`crate::tcp`] server; 0 without a server.
    #[must_use]
    pub fn echo_connections(&self) -> usize {
        self.programs.lock().echo.as_ref().map_or(0, EchoServer::open)
    }

    /// Ends all connections of the [`crate::tcp`] server, see [`EchoServer::cut`].
    pub fn cut_echo(&self, reset: bool) {
        if let Some(echo) = &self.programs.lock().echo {
            echo.cut(reset);
        }
    }

    /// Starts a [`Server`] on the shared and on the host's own addresses.
    ///
    /// # Errors
    /// When a socket cannot be opened.
    pub fn start_server(&self, port: u16) -> Result<Server> {
        let mut addresses = self.vips.clone();
        addresses.extend([IpAddr::from(self.v4()), IpAddr::from(self.v6())]);
        Server::start(&self.netns, &self.name(), &addresses, port)
    }

    /// Cuts the power: the agent is gone, and no frame leaves or reaches the card.
    ///
    /// # Errors
    /// When the switch has no such port.
    pub fn power_off(&self) -> Result<()> {
        self.kill_agent();
        self.ports().iter().try_for_each(|port| Switch::new(self.switch.clone()).set_port(port, false))
    }

    /// Restores the power: the host boots anew, with nothing left of its former kernel state and run directory, starts its
    /// nameserver if it had one, and then its agent.
    ///
    /// # Errors
    /// When a part does not come up.
    pub fn power_on(&self) -> Result<()> {
        let (had_nameserver, had_responder, had_echo) = {
            let mut programs = self.programs.lock();
            programs.agent = None;
            let Programs { nameserver, responder, echo, .. } = &mut *programs;
            (nameserver.take().is_some(), responder.take().is_some(), echo.take().is_some())
        };
        // The other end of the cable goes with the device; a namespace lingers while a socket is open.
        self.ports().iter().try_for_each(|port| self.switch.ip(&format!("link del {port}")).map(drop))?;
        self.netns.delete()?;
        fs::remove_dir_all(self.run_dir())?;
        fs::create_dir_all(self.run_dir())?;
        topology::build_host(&self.switch, self.netns.name(), self.number, self.gossip_network)?;
        if had_nameserver {
            self.start_nameserver()?;
        }
        if had_responder {
            self.start_responder()?;
        }
        if had_echo {
            self.start_echo()?;
        }
        self.start_agent()
    }

    /// Removes the card, with all programs running.
    ///
    /// # Errors
    /// When there is none.
    pub fn pull_card(&self) -> Result<()> {
        self.switch.ip(&format!("link del {}", self.port())).map(drop)
    }

    /// Plugs in a card again, with the host's addresses and routes, with this index or a new one.
    ///
    /// # Errors
    /// When there is one already.
    pub fn put_card(&self, index: Option<u32>) -> Result<()> {
        topology::plug_host(&self.switch, &self.netns, self.number, index)
    }

    /// Restores the host's routes, by this device.
    ///
    /// # Errors
    /// When there is no such device, or it is down.
    pub fn route_by(&self, device: &str) -> Result<()> {
        topology::route_host(&self.netns, device)
    }

    /// Unplugs the cable or plugs it in again, with all programs running.
    ///
    /// # Errors
    /// When the switch has no such port.
    pub fn set_cable(&self, plugged: bool) -> Result<()> {
        Switch::new(self.switch.clone()).set_port(&self.port(), plugged)
    }

    /// As [`Self::set_cable`], for the card on the network for gossip alone.
    ///
    /// # Errors
    /// When the host has no such card.
    pub fn set_gossip_cable(&self, plugged: bool) -> Result<()> {
        Switch::new(self.switch.clone()).set_port(&topology::gossip_port(self.number), plugged)
    }

    fn ports(&self) -> Vec<String> {
        let gossip = self.gossip_network.then(|| topology::gossip_port(self.number));
        [self.port()].into_iter().chain(gossip).collect()
    }

    /// Path of the agent's log.
    #[must_use]
    pub fn agent_log_path(&self) -> PathBuf {
        self.dir.join("agent.log")
    }

    /// Whether the agent's table of the family `inet` has this chain.
    ///
    /// # Errors
    /// When there is no such table.
    pub fn has_chain(&self, chain: &str) -> Result<bool> {
        Ok(self.netns().run("nft", &["-t", "list table inet onemac"])?.contains(&format!("chain {chain} {{")))
    }

    /// Lets the programs run on after this value is gone.
    pub(crate) fn release(self) {
        std::mem::forget(self);
    }
}

/// Runs a command to its end; a failure is a result like any other.
pub(crate) fn ended(command: &mut Command) -> Result<Ended> {
    let output =
        command.stdin(Stdio::null()).output().with_context(|| format!("could not start {command:?}"))?;
    Ok(Ended {
        code: shell_code(output.status),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

//! A host in a lab's cluster.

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

use crate::clients::numbered::Responder;
use crate::clients::tcp::EchoServer;
use crate::config::ClusterConfig;
use crate::evidence;
use crate::network::bridge::Switch;
use crate::network::netns::Netns;
use crate::network::topology;
use crate::processes::agent::{Agent, binary};
use crate::processes::process::{Process, shell_code, tail};
use crate::servers::identity::Server;
use crate::servers::nameserver;

/// Timeout for a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// A simulated host. It consists of a network namespace with an interface on the switch, a
/// directory for its configuration and logs, and the processes that run on it.
#[derive(Debug)]
pub struct Host {
    number: u8,
    netns: Netns,
    dir: PathBuf,
    switch: Netns,
    vips: Vec<IpAddr>,
    gossip_network: bool,
    outlives: bool,
    programs: Mutex<Processes>,
}

impl Drop for Host {
    /// Prints and saves the agent's log before it is deleted. Nextest shows the output only if the
    /// test fails.
    fn drop(&mut self) {
        if std::env::var_os("NEXTEST").is_some() && self.agent_log_path().exists() {
            eprintln!(
                "End of the agent's log on {}:\n{}",
                self.name(),
                self.agent_log(40)
            );
        }
        let files = [self.agent_log_path(), self.dir.join(evidence::RECORDING)];
        if let Err(error) = evidence::save(self.netns.name(), &files) {
            eprintln!(
                "Could not save the log and the recording of {}: {error}",
                self.name()
            );
        }
    }
}

#[derive(Debug, Default)]
struct Processes {
    agent: Option<Agent>,
    nameserver: Option<Process>,
    responder: Option<Responder>,
    echo: Option<EchoServer>,
    /// Path of the binary installed for this host, if any.
    program: Option<PathBuf>,
}

/// Options for starting an agent in a non-default environment.
#[derive(Debug, Default)]
pub struct AgentOptions {
    /// Whether to set the machine's hostname instead of passing `--host` to the agent. The hostname
    /// can be changed later.
    pub by_machine_name: bool,
    /// The host's name in the configuration, if it differs from the machine's name.
    pub name: Option<String>,
    /// Where to send the agent's standard error, if not to its log file.
    pub errors: Option<Stdio>,
    /// A file that the agent reads in place of the machine's boot ID, which all lab hosts share.
    pub boot_id: Option<PathBuf>,
    /// A file that the agent reads in place of `/proc/meminfo`.
    pub meminfo: Option<PathBuf>,
    /// Additional environment variables.
    pub environment: Vec<(String, OsString)>,
    /// Additional command-line arguments.
    pub arguments: Vec<OsString>,
}

/// Exit code and output of a command of the binary under test.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// Exit code, or 128 plus the signal number if the process was killed by a signal.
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
        config: &ClusterConfig,
        secret: &str,
        gossip_network: bool,
        outlives: bool,
    ) -> Result<Self> {
        let name = format!("h{number}");
        let netns =
            topology::build_host(switch, &format!("{prefix}{name}"), number, gossip_network)?;
        let dir = dir.join(&name);
        fs::create_dir_all(dir.join("run"))?;
        let host = Self {
            number,
            netns,
            dir,
            switch: switch.clone(),
            vips: config.vips.clone(),
            gossip_network,
            outlives,
            programs: Mutex::default(),
        };
        host.write_secret(secret, 0o600)?;
        fs::write(host.config_path(), config.to_string())?;
        Ok(host)
    }

    /// Returns the host's name in the configuration.
    #[must_use]
    pub fn name(&self) -> String {
        format!("h{}", self.number)
    }

    /// Returns the host's network namespace.
    #[must_use]
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Returns the host's own IPv4 address.
    #[must_use]
    pub fn v4(&self) -> Ipv4Addr {
        topology::host_v4(self.number)
    }

    /// Returns the host's own IPv6 address.
    #[must_use]
    pub fn v6(&self) -> Ipv6Addr {
        topology::host_v6(self.number)
    }

    /// Returns the MAC address of the host's interface.
    #[must_use]
    pub fn mac(&self) -> String {
        topology::host_mac(self.number)
    }

    /// Returns the names of the interfaces on which `ip address` shows an address.
    ///
    /// # Errors
    /// Returns an error if the addresses cannot be listed.
    pub fn interfaces_with(&self, address: IpAddr) -> Result<Vec<String>> {
        let target = address.to_string();
        let listing = self
            .netns
            .run("ip", &["-o", "address", "show", "to", &target])?;

        let names = listing
            .lines()
            .filter_map(|line| line.split_whitespace().nth(1));
        Ok(names.map(str::to_owned).collect())
    }

    /// Returns the name of the host's switch port.
    #[must_use]
    pub fn port(&self) -> String {
        topology::port(self.number)
    }

    /// Returns the directory that holds the host's files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the agent's run directory.
    #[must_use]
    pub fn run_dir(&self) -> PathBuf {
        self.dir.join("run")
    }

    /// Returns the path of the host's config file.
    #[must_use]
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("cluster.yaml")
    }

    /// Replaces the host's config file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write_config(&self, config: &ClusterConfig) -> Result<()> {
        fs::write(self.config_path(), config.to_string()).context("could not write the definition")
    }

    /// Replaces the host's secret (32 bytes in hex) and sets the mode of the secret file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write_secret(&self, secret: &str, mode: u32) -> Result<()> {
        let path = self.dir.join("secret.key");
        fs::write(&path, format!("{secret}\n"))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        Ok(())
    }

    /// Installs or replaces this host's own binary. The replacement is atomic, as in a package
    /// upgrade, so a running agent keeps using the old binary. The file is hard-linked rather than
    /// copied.
    ///
    /// # Errors
    /// Returns an error if the file cannot be linked, for example because it is on another file
    /// system.
    pub fn install_binary(&self, file: &Path) -> Result<()> {
        let (new, program) = (self.dir.join("onemac.new"), self.dir.join("onemac"));
        // Remove any leftover link first, because `rename` does nothing if both paths are links to
        // the same file.
        let _ = fs::remove_file(&new);
        fs::hard_link(file, &new)
            .and_then(|()| fs::rename(&new, &program))
            .with_context(|| {
                format!(
                    "could not put {} in the place of {}",
                    file.display(),
                    program.display()
                )
            })?;
        self.programs.lock().program = Some(program);
        Ok(())
    }

    /// Returns the path of the binary that runs this host's agent and commands.
    ///
    /// # Errors
    /// Returns an error if the binary does not exist.
    pub fn binary_path(&self) -> Result<PathBuf> {
        let own = self.programs.lock().program.clone();
        own.map_or_else(binary, Ok)
    }

    /// Starts the agent. This returns once the process is running, without waiting for it to become
    /// ready.
    ///
    /// # Errors
    /// Returns an error if an agent is already running or the binary cannot be started.
    pub fn start_agent(&self) -> Result<()> {
        self.start_agent_with(AgentOptions::default())
    }

    /// Like [`Self::start_agent`], but with a custom environment.
    ///
    /// # Errors
    /// See [`Self::start_agent`].
    pub fn start_agent_with(&self, surroundings: AgentOptions) -> Result<()> {
        let program = self.binary_path()?;
        let mut programs = self.programs.lock();
        if let Some(agent) = &mut programs.agent
            && agent.process.is_running()
        {
            bail!("{} has an agent already", self.name());
        }
        let name = surroundings.name.unwrap_or_else(|| self.name());
        // The agent gets systemd's limit of open files, and not the one that the lab has raised.
        let mut command = self.netns.command("prlimit");
        command.args(["--nofile=1024:", "--"]);
        for (file, target) in [
            (surroundings.boot_id, "/proc/sys/kernel/random/boot_id"),
            (surroundings.meminfo, "/proc/meminfo"),
        ] {
            let Some(file) = file else { continue };
            let script = format!("mount --bind $0 {target} && exec \"$@\"");
            command
                .args(["unshare", "--mount", "sh", "-c", &script])
                .arg(file);
        }
        match surroundings.by_machine_name {
            true => command
                .args([
                    "unshare",
                    "--uts",
                    "sh",
                    "-c",
                    "hostname $0 && exec \"$@\"",
                    &name,
                ])
                .arg(program)
                .arg("run"),
            false => command.arg(program).args(["run", "--host", &name]),
        };
        command.arg("--config").arg(self.config_path());
        command
            .arg("--run-dir")
            .arg(self.run_dir())
            .env("RUST_BACKTRACE", "1");
        if evidence::should_record(self.number)
            && !surroundings.arguments.contains(&"--record".into())
        {
            command
                .arg("--record")
                .arg(self.dir.join(evidence::RECORDING));
        }
        command
            .args(surroundings.arguments)
            .envs(surroundings.environment);
        let (what, log, outlives) = ("onemac run", self.agent_log_path(), self.outlives);
        let process = match surroundings.errors {
            None => Process::start(command, what, &log, outlives)?,
            Some(errors) => Process::start_with_stderr(command, what, &log, errors, outlives)?,
        };
        programs.agent = Some(Agent {
            process,
            paused: false,
        });
        Ok(())
    }

    /// Returns whether the agent is running and has not been suspended with SIGSTOP.
    #[must_use]
    pub fn agent_is_running(&self) -> bool {
        self.programs
            .lock()
            .agent
            .as_mut()
            .is_some_and(|agent| !agent.paused && agent.process.is_running())
    }

    /// Returns the agent's exit status if it was started and has exited on its own.
    #[must_use]
    pub fn agent_exit_status(&self) -> Option<ExitStatus> {
        self.programs.lock().agent.as_mut()?.process.exit_status()
    }

    /// Returns the agent's process ID, if one was started.
    #[must_use]
    pub fn agent_pid(&self) -> Option<Pid> {
        self.programs
            .lock()
            .agent
            .as_ref()
            .map(|agent| agent.process.pid())
    }

    /// Returns whether the kernel's lease is still valid.
    ///
    /// # Errors
    /// Returns an error if the rules are not installed.
    pub fn has_lease(&self) -> Result<bool> {
        let set = self
            .netns()
            .run("nft", &["list", "set", "netdev", "onemac", "lease"])?;
        Ok(set.contains("expires"))
    }

    /// Sends a signal to the agent.
    ///
    /// # Errors
    /// Returns an error if no agent is running.
    pub fn signal_agent(&self, signal: Signal) -> Result<()> {
        let mut programs = self.programs.lock();
        let agent = programs
            .agent
            .as_mut()
            .with_context(|| format!("{} has no agent", self.name()))?;
        agent.process.signal(signal)?;
        match signal {
            Signal::SIGSTOP => agent.paused = true,
            Signal::SIGCONT => agent.paused = false,
            _ => {}
        }
        Ok(())
    }

    /// Stops the agent with SIGTERM and waits for it to exit.
    ///
    /// # Errors
    /// Returns an error if no agent is running or it does not exit.
    pub fn stop_agent(&self) -> Result<ExitStatus> {
        self.signal_agent(Signal::SIGTERM)?;
        self.wait_agent_exit(SHUTDOWN_TIMEOUT)
    }

    /// Waits for the agent to exit on its own.
    ///
    /// # Errors
    /// Returns an error if there is no agent or it is still running after `limit`.
    pub fn wait_agent_exit(&self, limit: Duration) -> Result<ExitStatus> {
        let mut agent = self
            .programs
            .lock()
            .agent
            .take()
            .with_context(|| format!("{} has no agent", self.name()))?;
        agent.process.wait_exit(limit)
    }

    /// Lets the next agent start at once, even if the last two were killed just after their start.
    pub fn forget_short_runs(&self) {
        let _ = fs::remove_file(self.run_dir().join("short-runs.json"));
    }

    /// Kills the agent with SIGKILL, leaving its kernel state in place.
    pub fn kill_agent(&self) {
        self.programs.lock().agent = None;
    }

    /// Returns the last lines of the agent's log.
    #[must_use]
    pub fn agent_log(&self, lines: usize) -> String {
        tail(&self.agent_log_path(), lines)
    }

    /// Runs a `onemac` command on this host with the host's run directory, and returns its exit
    /// code and output.
    ///
    /// # Errors
    /// Returns an error if the command cannot be started.
    pub fn onemac(&self, arguments: &[&str]) -> Result<CommandOutput> {
        // Kill a command that hangs, so that the test can finish and report it.
        let mut command = self.netns.command("timeout");
        command
            .args(["-k", "1", "20"])
            .arg(self.binary_path()?)
            .args(arguments);
        command.arg("--run-dir").arg(self.run_dir());
        run_to_completion(&mut command)
    }

    /// Returns the cluster status as seen by this host. It comes from the control socket, because
    /// starting a program costs fifty times as much. So it lacks what `onemac status --json` adds:
    /// the kernel's packet counters, and the note about a changed config file.
    ///
    /// # Errors
    /// Returns an error if the agent does not respond.
    pub fn status(&self) -> Result<Value> {
        self.query_agent("/status")
            .with_context(|| format!("no status from {}", self.name()))
    }

    /// Returns the agent's events, oldest first.
    ///
    /// # Errors
    /// Returns an error if the agent does not respond.
    pub fn events(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.query_agent("/events")?)?)
    }

    /// Gets a JSON document from the agent's control socket.
    ///
    /// # Errors
    /// Returns an error if the agent does not respond with JSON.
    pub fn query_agent(&self, path: &str) -> Result<Value> {
        let request = format!("GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n");
        let mut stream = UnixStream::connect(self.run_dir().join("control.sock"))?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.write_all(request.as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let (_, body) = answer.split_once("\r\n\r\n").context("no body")?;
        serde_json::from_str(body).with_context(|| format!("{} answered {answer}", self.name()))
    }

    /// Returns the host's incarnation. A new incarnation starts when the lease expires, or when the
    /// agent does not run for that long.
    ///
    /// # Errors
    /// Returns an error if the agent does not respond.
    pub fn incarnation(&self) -> Result<u64> {
        self.status()?["incarnation"]
            .as_u64()
            .context("no incarnation in the status")
    }

    /// Starts the DNS server and waits until it is listening.
    ///
    /// # Errors
    /// Returns an error if the server fails to start.
    pub fn start_nameserver(&self) -> Result<()> {
        self.start_nameserver_at(&self.vips)
    }

    /// Starts the DNS server on the given addresses and waits until it is listening.
    ///
    /// # Errors
    /// Returns an error if the server fails to start.
    pub fn start_nameserver_at(&self, addresses: &[IpAddr]) -> Result<()> {
        let server = nameserver::start(
            &self.netns,
            &self.name(),
            addresses,
            &self.dir,
            self.outlives,
        )?;
        self.programs.lock().nameserver = Some(server);
        Ok(())
    }

    /// Returns the DNS server's process ID, if one was started.
    #[must_use]
    pub fn nameserver_pid(&self) -> Option<Pid> {
        self.programs.lock().nameserver.as_ref().map(Process::pid)
    }

    /// Kills the DNS server, if it is running.
    pub fn kill_nameserver(&self) {
        drop(self.programs.lock().nameserver.take());
    }

    /// Sends a signal to the DNS server.
    ///
    /// # Errors
    /// Returns an error if the server is not running.
    pub fn signal_nameserver(&self, signal: Signal) -> Result<()> {
        let programs = self.programs.lock();
        let nameserver = programs
            .nameserver
            .as_ref()
            .with_context(|| format!("{} has no nameserver", self.name()))?;
        nameserver.signal(signal)
    }

    /// Makes the DNS server reply to the clients' query with the given text instead of `served`.
    ///
    /// # Errors
    /// Returns an error if the server is not running or rejects the zone.
    pub fn set_nameserver_answer(&self, said: &str) -> Result<()> {
        nameserver::set_txt_record(&self.dir, said)
    }

    /// Expires the DNS server's zone, so that it replies with SERVFAIL until it is restarted.
    ///
    /// # Errors
    /// Returns an error if the server is not running.
    pub fn expire_zone(&self) -> Result<()> {
        nameserver::expire(&self.dir)
    }

    /// Starts the [`crate::clients::numbered`] server.
    ///
    /// # Errors
    /// Returns an error if a socket cannot be opened.
    pub fn start_responder(&self) -> Result<()> {
        let responder = Responder::start(&self.netns, self.number, &self.vips)?;
        self.programs.lock().responder = Some(responder);
        Ok(())
    }

    /// Starts the [`crate::clients::tcp`] server.
    ///
    /// # Errors
    /// Returns an error if a socket cannot be opened.
    pub fn start_echo(&self) -> Result<()> {
        let echo = EchoServer::start(&self.netns, self.number, &self.vips)?;
        self.programs.lock().echo = Some(echo);
        Ok(())
    }

    /// Returns the number of open connections on the [`crate::clients::tcp`] server, or 0 if it is not
    /// running.
    #[must_use]
    pub fn echo_connections(&self) -> usize {
        self.programs
            .lock()
            .echo
            .as_ref()
            .map_or(0, EchoServer::open)
    }

    /// Closes all connections on the [`crate::clients::tcp`] server. See [`EchoServer::close_all`].
    pub fn close_echo_connections(&self, reset: bool) {
        if let Some(echo) = &self.programs.lock().echo {
            echo.close_all(reset);
        }
    }

    /// Starts a [`Server`] on the VIPs and on the host's own addresses.
    ///
    /// # Errors
    /// Returns an error if a socket cannot be opened.
    pub fn start_server(&self, port: u16) -> Result<Server> {
        let mut addresses = self.vips.clone();
        addresses.extend([IpAddr::from(self.v4()), IpAddr::from(self.v6())]);
        Server::start(&self.netns, &self.name(), &addresses, port)
    }

    /// Simulates a power failure by killing the agent and blocking all frames to and from the host.
    ///
    /// # Errors
    /// Returns an error if the host's switch port does not exist.
    pub fn power_off(&self) -> Result<()> {
        self.kill_agent();
        self.ports()
            .iter()
            .try_for_each(|port| Switch::new(self.switch.clone()).set_port(port, false))
    }

    /// Makes the switch drop every frame from this host, on both networks at the same instant. The
    /// host keeps its carrier.
    ///
    /// # Errors
    /// Returns an error if nft rejects the rule.
    pub fn silence(&self) -> Result<()> {
        let rule = format!("iifname {{ {} }} drop", self.ports().join(", "));
        let chain =
            format!("chain prerouting {{ type filter hook prerouting priority 0; {rule}; }}");
        self.switch
            .run("nft", &[&format!("table bridge silence {{ {chain}; }}")])
            .map(drop)
    }

    /// Simulates a reboot after a power failure. The host comes up with fresh kernel state and an
    /// empty run directory, restarts its DNS server if it had one, and then starts its agent.
    ///
    /// # Errors
    /// Returns an error if any component fails to start.
    pub fn power_on(&self) -> Result<()> {
        self.boot()?;
        self.start_agent()
    }

    /// Like [`Self::power_on`], but does not start the agent.
    ///
    /// # Errors
    /// Returns an error if any component fails to start.
    pub fn boot(&self) -> Result<()> {
        let (had_nameserver, had_responder, had_echo) = {
            let mut programs = self.programs.lock();
            programs.agent = None;
            let Processes {
                nameserver,
                responder,
                echo,
                ..
            } = &mut *programs;
            (
                nameserver.take().is_some(),
                responder.take().is_some(),
                echo.take().is_some(),
            )
        };
        // Deleting the port also deletes its veth peer. The namespace itself lingers as long as a
        // socket in it is open.
        self.ports()
            .iter()
            .try_for_each(|port| self.switch.ip(&format!("link del {port}")).map(drop))?;
        self.netns.delete()?;
        fs::remove_dir_all(self.run_dir())?;
        fs::create_dir_all(self.run_dir())?;
        topology::build_host(
            &self.switch,
            self.netns.name(),
            self.number,
            self.gossip_network,
        )?;
        if had_nameserver {
            self.start_nameserver()?;
        }
        if had_responder {
            self.start_responder()?;
        }
        if had_echo {
            self.start_echo()?;
        }
        Ok(())
    }

    /// Removes the host's interface while all processes keep running.
    ///
    /// # Errors
    /// Returns an error if the interface does not exist.
    pub fn remove_nic(&self) -> Result<()> {
        self.switch
            .ip(&format!("link del {}", self.port()))
            .map(drop)
    }

    /// Adds the interface back, with the host's addresses and routes. It gets the given interface
    /// index, or a new one for `None`.
    ///
    /// # Errors
    /// Returns an error if the interface already exists.
    pub fn add_nic(&self, index: Option<u32>) -> Result<()> {
        topology::plug_host(&self.switch, &self.netns, self.number, index)
    }

    /// Restores the host's routes via the given interface.
    ///
    /// # Errors
    /// Returns an error if the interface does not exist or is down.
    pub fn restore_routes_via(&self, device: &str) -> Result<()> {
        topology::add_default_routes(&self.netns, device)
    }

    /// Returns whether the agent can enable IPv6 forwarding itself, as it does from Linux 6.17 on.
    ///
    /// # Errors
    /// Returns an error if the host's namespace does not exist.
    pub fn can_force_ipv6_forwarding(&self) -> Result<bool> {
        let setting = Path::new("/proc/sys/net/ipv6/conf/all/force_forwarding");
        self.netns.within(|| Ok(setting.exists()))
    }

    /// Does what the manual asks of an operator whose `nat` services have IPv6 clients.
    ///
    /// # Errors
    /// Returns an error if the sysctl cannot be set.
    pub fn allow_ipv6_nat(&self) -> Result<()> {
        if self.can_force_ipv6_forwarding()? {
            return Ok(());
        }
        self.netns.sysctl(&[("net.ipv6.conf.all.forwarding", "1")])
    }

    /// Runs `change` while the agent is stopped, so that the agent sees only its outcome.
    ///
    /// # Errors
    /// Returns an error if no agent is running or `change` fails.
    pub fn with_agent_paused<T>(&self, change: impl FnOnce() -> Result<T>) -> Result<T> {
        self.signal_agent(Signal::SIGSTOP)?;
        let outcome = change();
        self.signal_agent(Signal::SIGCONT)?;
        outcome
    }

    /// Plugs in or unplugs the host's cable while all processes keep running.
    ///
    /// # Errors
    /// Returns an error if the host's switch port does not exist.
    pub fn set_cable(&self, plugged: bool) -> Result<()> {
        Switch::new(self.switch.clone()).set_port(&self.port(), plugged)
    }

    /// Like [`Self::set_cable`], but for the interface on the dedicated gossip network.
    ///
    /// # Errors
    /// Returns an error if the host has no such interface.
    pub fn set_gossip_cable(&self, plugged: bool) -> Result<()> {
        Switch::new(self.switch.clone()).set_port(&topology::gossip_port(self.number), plugged)
    }

    fn ports(&self) -> Vec<String> {
        let gossip = self
            .gossip_network
            .then(|| topology::gossip_port(self.number));
        [self.port()].into_iter().chain(gossip).collect()
    }

    /// Returns the path of the agent's log.
    #[must_use]
    pub fn agent_log_path(&self) -> PathBuf {
        self.dir.join("agent.log")
    }

    /// Returns whether the agent's `inet` table contains the given chain.
    ///
    /// # Errors
    /// Returns an error if the table does not exist.
    pub fn has_chain(&self, chain: &str) -> Result<bool> {
        Ok(self
            .netns()
            .run("nft", &["-t", "list table inet onemac"])?
            .contains(&format!("chain {chain} {{")))
    }

    /// Consumes the host and leaves its processes running.
    pub(crate) fn release(self) {
        std::mem::forget(self);
    }
}

/// Runs a command to completion. A non-zero exit code is not treated as an error.
pub(crate) fn run_to_completion(command: &mut Command) -> Result<CommandOutput> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("could not start {command:?}"))?;
    Ok(CommandOutput {
        code: shell_code(output.status),
        stdout: String::from_utf8_lossy_owned(output.stdout),
        stderr: String::from_utf8_lossy_owned(output.stderr),
    })
}

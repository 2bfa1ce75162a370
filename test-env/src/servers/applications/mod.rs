//! Runs a server from Debian on three hosts, and tests it with its usual client.

mod catalog;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

pub use self::catalog::{Application, catalog};
use crate::{Host, Lab, Plan, Process, addr, client_v4, poll_until, run};

/// The number of clients.
pub const CLIENTS: usize = 30;
/// Each client is a user with its own source address, because not every program can bind to one.
const FIRST_UID: usize = 20_001;
const TIMEOUT: Duration = Duration::from_secs(90);

/// A cluster that runs one application.
#[derive(Debug)]
pub struct Deployment {
    application: Application,
    servers: Vec<Process>,
    lab: Lab,
}

impl Deployment {
    /// Starts the agents, and the servers of the named entry of the [`catalog()`].
    ///
    /// # Errors
    /// Returns an error if there is no such application, or if the cluster or a server does not
    /// start.
    pub fn start(name: &str, lease: Option<String>) -> Result<Self> {
        let application = catalog()
            .remove(name)
            .with_context(|| format!("unknown application {name}"))?;
        let mut plan = Plan::hosts(3);
        plan.config.vips.truncate(1);
        plan.config.lease = lease;
        plan.config.more = format!("services: [{}]\n", application.services);
        let mut deployment = Self {
            application,
            servers: Vec::new(),
            lab: Lab::build(&plan)?,
        };
        deployment.write_files()?;
        deployment.route_clients()?;
        if deployment.application.starts_first {
            deployment.start_servers()?;
        }
        deployment.lab.start_agents()?;
        deployment.lab.wait_settled()?;
        if !deployment.application.starts_first {
            deployment.start_servers()?;
        }
        Ok(deployment)
    }

    /// Lets every client use the server once, and returns how many succeeded.
    ///
    /// # Errors
    /// Returns an error if a client cannot be run.
    pub fn served_clients(&self) -> Result<usize> {
        let clients = Vec::from_iter(0..CLIENTS);
        clients
            .chunks(self.application.concurrency)
            .map(|batch| self.request(batch))
            .sum()
    }

    /// Returns the output of `onemac status`.
    ///
    /// # Errors
    /// Returns an error if the command cannot be run.
    pub fn status(&self) -> Result<String> {
        Ok(self.lab.host(1).onemac(&["status"])?.stdout)
    }

    /// Drains a host while every client has a session open. Returns how many sessions survived and
    /// what `onemac drain` printed, or `None` if the application has no sessions.
    ///
    /// # Errors
    /// Returns an error if a client cannot be run, or if the host cannot be drained or resumed.
    pub fn drain(&self) -> Result<Option<(usize, String)>> {
        let Some(session) = &self.application.session else {
            return Ok(None);
        };
        let sessions = (0..CLIENTS)
            .map(|client| self.start_client(client, session))
            .collect::<Result<_>>()?;
        sleep(self.application.session_setup);
        let output = self.onemac(&["drain"])?;
        let survivors = count_successes(sessions)?;
        self.onemac(&["resume"])?;
        self.lab.wait_settled()?;
        Ok(Some((survivors, output)))
    }

    /// Cuts the power of the first client's host, and returns the time until a request of that
    /// client succeeds.
    ///
    /// # Errors
    /// Returns an error if none does.
    pub fn fail_over(&self) -> Result<Duration> {
        let status = self.lab.host(1).status()?;
        let service = status["services"][0]["name"]
            .as_str()
            .context("the status lists no service")?;
        let client = client_v4(1)[0].to_string();
        let owner: Value = self
            .onemac(&["owner", &client, "--service", service, "--json"])?
            .parse()?;
        self.lab
            .host_named(owner["owner"].as_str().context("the client has no owner")?)?
            .power_off()?;
        poll_until(TIMEOUT, || Ok(self.request(&[0])? == 1))
    }

    fn onemac(&self, arguments: &[&str]) -> Result<String> {
        let output = self.lab.host(1).onemac(arguments)?;
        ensure!(output.code == 0, "onemac {arguments:?} failed: {output:?}");
        Ok(output.stdout)
    }

    fn write_files(&self) -> Result<()> {
        let path = |name: &str| self.lab.dir().join(name).display().to_string();
        ["files", "empty"]
            .into_iter()
            .map(path)
            .try_for_each(fs::create_dir)?;
        fs::write(path("files/file"), "x".repeat(3000))?;
        // More than the socket buffers of both ends hold.
        fs::File::create(path("files/large"))?.set_len(20_000_000)?;
        let (key, certificate) = (path("ca.key"), path("ca.pem"));
        let request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=applications -days 2".split(' ');
        run(
            "openssl",
            &Vec::from_iter(request.chain(["-keyout", &key, "-out", &certificate])),
        )?;
        Ok(fs::set_permissions(key, fs::Permissions::from_mode(0o644))?)
    }

    fn route_clients(&self) -> Result<()> {
        let mtu = self.application.mtu;
        let routes = (FIRST_UID..)
            .zip(client_v4(CLIENTS as u16))
            .map(|(uid, source)| {
                format!(
                    "rule add uidrange {uid}-{uid} lookup {uid}\n\
                 route add default via 203.0.113.1 src {source} mtu {mtu} table {uid}\n"
                )
            });
        self.lab.clients().ip(&routes.collect::<String>()).map(drop)
    }

    fn start_servers(&mut self) -> Result<()> {
        let start = |host: &Host| {
            let mut shell = host.netns().command("sh");
            shell.env("HOST", host.name());
            self.start_script(
                shell,
                &self.application.server,
                &format!("server-{}", host.name()),
            )
        };
        self.servers = self.lab.hosts().iter().map(start).collect::<Result<_>>()?;
        for (host, server) in self.lab.hosts().iter().zip(&self.servers) {
            let process = format!("pid={},", server.pid());
            poll_until(TIMEOUT, || {
                Ok(host.netns().run("ss", &["-Hlnptu"])?.contains(&process))
            })
            .with_context(|| format!("the server is not listening:\n{}", server.log_tail(10)))?;
        }
        // A server may still be opening its other sockets.
        sleep(Duration::from_secs(2));
        Ok(())
    }

    fn request(&self, clients: &[usize]) -> Result<usize> {
        let started = clients
            .iter()
            .map(|client| self.start_client(*client, &self.application.request));
        count_successes(started.collect::<Result<_>>()?)
    }

    fn start_client(&self, client: usize, script: &str) -> Result<Process> {
        let uid = (FIRST_UID + client).to_string();
        let mut shell = self.lab.clients().command("setpriv");
        shell.args(["--reuid", &uid, "--regid", &uid, "--clear-groups", "sh"]);
        self.start_script(shell, script, &format!("client-{client}"))
    }

    fn start_script(&self, mut shell: Command, script: &str, name: &str) -> Result<Process> {
        shell
            .args(["-c", script])
            .current_dir("/")
            .env("VIP", addr::VIP4.to_string())
            .env("DIR", self.lab.dir());
        Process::start(
            shell,
            name,
            &self.lab.dir().join(format!("{name}.log")),
            false,
        )
    }
}

fn count_successes(clients: Vec<Process>) -> Result<usize> {
    let succeeded = |mut client: Process| {
        let status = client.wait_exit(TIMEOUT)?;
        // A broken setup must not look like an outage.
        ensure!(
            !matches!(status.code(), Some(126 | 127)),
            "a client cannot run its program. Install it, and check that every user can read the \
             directories in PATH.\n{}",
            client.log_tail(3)
        );
        Ok(usize::from(status.success()))
    };
    clients.into_iter().map(succeeded).sum()
}

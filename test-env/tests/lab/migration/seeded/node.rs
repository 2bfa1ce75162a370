//! Starts, stops and signals the daemon of one host, as an operator or a power cut would.

use std::process;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use onemac_linux::sys::drop_realtime_priority;
use onemac_test_env::clients::numbered::{
    AGENT_PRIORITY, PRIORITY_ABOVE_AGENTS, set_realtime_priority,
};
use onemac_test_env::{Host, PATIENCE, Process, Server, addr, poll_until, run};

use crate::migration::probe::PORT;
use crate::migration::{Program, start_keepalived};

/// The processes of one host.
pub struct Node<'a> {
    host: &'a Host,
    program: Program,
    keepalived: Option<Process>,
    server: Server,
}

impl<'a> Node<'a> {
    pub fn new(host: &'a Host, program: Program) -> Result<Self> {
        Ok(Node {
            host,
            program,
            keepalived: None,
            server: start_server(host)?,
        })
    }

    /// Starts the daemon, and waits until an agent has opened its control socket.
    pub fn start(&mut self) -> Result<()> {
        if self.program == Program::Keepalived {
            // The agents of all labs have real-time priority, and could starve it into a failover.
            let keepalived = at_priority(AGENT_PRIORITY, || start_keepalived(self.host))?;
            self.keepalived = Some(keepalived);
            return Ok(());
        }

        self.host.start_agent()?;
        poll_until(PATIENCE, || self.host.status().map(|_| true))?;
        Ok(())
    }

    pub fn stop(&mut self) -> Result<()> {
        let status = match self.keepalived.take() {
            Some(mut keepalived) => {
                keepalived.signal(Signal::SIGTERM)?;
                keepalived.wait_exit(PATIENCE)?
            }
            None => self.host.stop_agent()?,
        };
        ensure!(status.success(), "the daemon has ended with {status}");
        Ok(())
    }

    pub fn reload(&self) -> Result<()> {
        match &self.keepalived {
            Some(keepalived) => keepalived.signal(Signal::SIGHUP),
            None => self.run_onemac("reload"),
        }
    }

    pub fn restart_in_place(&self) -> Result<()> {
        self.run_onemac("restart")
    }

    /// The daemon dies before its link, so that it cannot run a script for the lost link.
    pub fn cut_power(&mut self) -> Result<()> {
        if let Some(keepalived) = self.keepalived.take() {
            // Its VRRP process would shut down in good order if its parent died first.
            keepalived.signal_all(Signal::SIGSTOP)?;
            keepalived.signal_all(Signal::SIGKILL)?;
        }
        self.host.power_off()?;
        self.kill_scripts()
    }

    /// Boots the host, but does not start its daemon.
    pub fn boot(&mut self) -> Result<()> {
        self.host.boot()?;
        self.server = start_server(self.host)?;
        Ok(())
    }

    /// Returns whether an agent has joined, and has drawn its conclusion from its checks. It counts
    /// longer than keepalived for a weight, and holds a flapping check down.
    pub fn has_caught_up(&self, is_healthy: bool) -> Result<bool> {
        if self.program == Program::Keepalived {
            return Ok(true);
        }

        let status = self.host.status()?;
        let service = &status["services"][0];
        Ok(status["state"] == "serving"
            && status["view"]["agreed"] == true
            && service["unsettled"] == 0
            && service["healthy"] == is_healthy)
    }

    pub fn interfaces_with_vip(&self) -> Result<Vec<String>> {
        self.host.interfaces_with(addr::VIP4.into())
    }

    fn run_onemac(&self, command: &str) -> Result<()> {
        let output = self.host.onemac(&[command])?;
        ensure!(output.code == 0, "onemac {command}: {output:?}");
        Ok(())
    }

    /// A boot replaces the namespace, and the janitor would not find what is left in the old one.
    fn kill_scripts(&self) -> Result<()> {
        let listing = run("ip", &["netns", "pids", self.host.netns().name()])?;
        for word in listing.split_whitespace() {
            let id: u32 = word.parse().context("bad process ID")?;
            if id != process::id() {
                // The script may have ended by itself.
                let _ = kill(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
            }
        }
        Ok(())
    }
}

/// A busy machine must not delay the server, because that would count as the clients' wait.
fn start_server(host: &Host) -> Result<Server> {
    let start = || Server::start(host.netns(), &host.name(), &[addr::VIP4.into()], PORT);
    at_priority(PRIORITY_ABOVE_AGENTS, start)
}

/// Lets the threads and processes that `start` creates inherit a real-time priority.
fn at_priority<T>(priority: i32, start: impl FnOnce() -> Result<T>) -> Result<T> {
    set_realtime_priority(priority);
    let started = start();
    drop_realtime_priority()?;
    started
}

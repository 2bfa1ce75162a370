//! A named network namespace in which commands can be run.

use std::ops::Deref;
use std::process::Command;

use anyhow::{Context, Result};
use onemac_testkit::command;

/// These programs use only netlink. They start directly in the namespace, which saves the process
/// and the mounts with which `ip netns exec` provides a matching `/sys`.
const NETLINK_PROGRAMS: [&str; 5] = ["conntrack", "ip", "nft", "ss", "tc"];

/// A named network namespace, as managed by `ip netns`. It is not removed on drop, because the
/// janitor removes all of a lab's namespaces together.
#[derive(Clone, Debug)]
pub struct Netns {
    name: String,
    kernel: onemac_testkit::Netns,
}

impl Netns {
    /// Creates the namespace and brings up its loopback interface.
    ///
    /// # Errors
    /// Returns an error if the name is already in use or the caller is not root.
    pub fn create(name: &str) -> Result<Self> {
        command::run("ip", &["netns", "add", name])?;
        let netns = Self {
            name: name.to_owned(),
            kernel: onemac_testkit::Netns::named(name),
        };
        netns.ip("link set lo up")?;
        Ok(netns)
    }

    /// Returns the name to use with `ip netns exec`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Removes the namespace's name. The namespace itself exists until its last process has exited
    /// and its last socket is closed.
    ///
    /// # Errors
    /// Returns an error if no namespace has this name.
    pub fn delete(&self) -> Result<()> {
        command::run("ip", &["netns", "del", &self.name]).map(drop)
    }

    /// Runs a batch of `ip` commands in this namespace in a single process. Give one command per
    /// line, without the leading `ip`.
    ///
    /// # Errors
    /// Returns an error at the first line that fails. The message includes the whole batch and the
    /// line number.
    pub fn ip(&self, batch: &str) -> Result<String> {
        self.within(|| command::run_with_input(Command::new("ip").args(["-batch", "-"]), batch))
            .with_context(|| format!("in {}", self.name))
    }

    /// Returns a command that runs in this namespace, with a matching `/sys`. `ip netns exec` execs
    /// the target, so the child's process ID is that of `program`.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name, program]);
        command
    }

    /// Runs a command to completion in this namespace and returns its standard output.
    ///
    /// # Errors
    /// See [`crate::run`].
    pub fn run(&self, program: &str, args: &[&str]) -> Result<String> {
        if NETLINK_PROGRAMS.contains(&program) {
            return self
                .within(|| command::run(program, args))
                .with_context(|| format!("in {}", self.name));
        }
        command::run_command(self.command(program).args(args))
    }

    /// Reads one of an interface's statistics, such as `tx_packets`.
    ///
    /// # Errors
    /// Returns an error if there is no such interface or counter.
    pub fn interface_counter(&self, interface: &str, counter: &str) -> Result<u64> {
        let file = format!("/sys/class/net/{interface}/statistics/{counter}");
        Ok(self.run("cat", &[&file])?.trim().parse()?)
    }

    /// Returns the ID of the XDP program on an interface, if it has one.
    ///
    /// # Errors
    /// Returns an error if there is no such interface.
    pub fn xdp_program(&self, interface: &str) -> Result<Option<u64>> {
        let listing = self.run("ip", &["-j", "link", "show", interface])?;
        let links: serde_json::Value = serde_json::from_str(&listing)?;
        Ok(links[0]["xdp"]["prog"]["id"].as_u64())
    }
}

impl Deref for Netns {
    type Target = onemac_testkit::Netns;

    fn deref(&self) -> &Self::Target {
        &self.kernel
    }
}

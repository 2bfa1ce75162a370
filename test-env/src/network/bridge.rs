//! The lab's switch, with access to its forwarding table and a monitor that records every change to
//! that table.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_testkit::command;
use serde::Deserialize;

use crate::network::netns::Netns;
use crate::processes::process::Process;
use crate::wait::poll_until;

/// A lab's switch, implemented as a Linux bridge.
#[derive(Debug)]
pub struct Switch {
    netns: Netns,
}

/// One entry of the switch's forwarding table.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct FdbEntry {
    /// The MAC address.
    pub mac: String,
    /// The port on which the switch has seen the address.
    #[serde(rename = "ifname")]
    pub port: String,
    /// `permanent` for the port's own address, or empty for a learned address.
    #[serde(default)]
    pub state: String,
}

impl Switch {
    pub(crate) fn new(netns: Netns) -> Self {
        Self { netns }
    }

    /// Returns the switch's network namespace.
    #[must_use]
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Returns the forwarding table.
    ///
    /// # Errors
    /// Returns an error if the bridge cannot be queried.
    pub fn fdb(&self) -> Result<Vec<FdbEntry>> {
        let json = crate::run("bridge", &["-n", self.netns.name(), "-j", "fdb", "show"])?;
        serde_json::from_str(&json).with_context(|| format!("unexpected answer of bridge: {json}"))
    }

    /// Returns the port on which the switch has learned a MAC address, if any.
    ///
    /// # Errors
    /// Returns an error if the bridge cannot be queried.
    pub fn learned_port(&self, mac: &str) -> Result<Option<String>> {
        Ok(self
            .fdb()?
            .into_iter()
            .find(|entry| entry.mac == mac && entry.state != "permanent")
            .map(|entry| entry.port))
    }

    /// Sets a port up or down, which simulates plugging in or unplugging its cable.
    ///
    /// # Errors
    /// Returns an error if the port does not exist.
    pub fn set_port(&self, port: &str, up: bool) -> Result<()> {
        self.netns
            .ip(&format!(
                "link set {port} {}",
                if up { "up" } else { "down" }
            ))
            .map(drop)
    }

    /// Blocks all frames between two groups of ports, as if a link between two switches had failed.
    /// All other ports can still reach both groups. If `what` is not empty, only frames that match
    /// this nft expression are blocked.
    ///
    /// # Errors
    /// Returns an error if the rules cannot be installed.
    pub fn partition(&self, one: &[&str], other: &[&str], what: &str) -> Result<()> {
        let (one, other) = (one.join(", "), other.join(", "));
        let rules = format!(
            "table bridge lab {{\n chain parted {{\n  type filter hook forward priority 0\n  \
             iifname {{ {one} }} oifname {{ {other} }} {what} drop\n  \
             iifname {{ {other} }} oifname {{ {one} }} {what} drop\n }}\n}}\n"
        );
        command::run_with_input(self.netns.command("nft").args(["-f", "-"]), &rules).map(drop)
    }

    /// Removes the rules installed by [`Self::partition`].
    ///
    /// # Errors
    /// Returns an error if no such rules exist.
    pub fn heal_partition(&self) -> Result<()> {
        self.netns
            .run("nft", &["delete", "table", "bridge", "lab"])
            .map(drop)
    }

    /// Starts recording every change to the forwarding table, in the order in which the kernel
    /// reports them.
    ///
    /// # Errors
    /// Returns an error if the monitor fails to start.
    pub fn watch(&self, dir: &Path) -> Result<FdbWatch> {
        let log = dir.join("fdb.log");
        let mut command = std::process::Command::new("bridge");
        // Use `stdbuf` so that each line is written to the file immediately instead of in 4 KiB
        // blocks.
        command = {
            let mut buffered = std::process::Command::new("stdbuf");
            buffered.args(["-oL"]).arg(command.get_program());
            buffered
        };
        command.args(["-n", self.netns.name(), "monitor", "fdb"]);
        let process = Process::start(command, "bridge monitor", &log, false)?;
        let mut watch = FdbWatch {
            process,
            log,
            netns: self.netns.clone(),
            marks: 0,
        };
        watch
            .sync()
            .context("the watch on the forwarding table does not report")?;
        Ok(watch)
    }
}

/// A running monitor that records changes to the forwarding table.
#[derive(Debug)]
pub struct FdbWatch {
    process: Process,
    log: std::path::PathBuf,
    netns: Netns,
    marks: u16,
}

impl FdbWatch {
    /// Returns all changes reported so far, one per line.
    ///
    /// # Errors
    /// Returns an error if the monitor has exited or does not report a newly added marker entry,
    /// because an empty log would then prove nothing.
    pub fn changes(&mut self) -> Result<Vec<String>> {
        self.sync()?;
        let text = std::fs::read_to_string(&self.log)?;
        Ok(text
            .lines()
            .filter(|line| !line.contains(MARK))
            .map(str::to_owned)
            .collect())
    }

    /// Returns the changes that mention `mac`.
    ///
    /// # Errors
    /// See [`Self::changes`].
    pub fn changes_for_mac(&mut self, mac: &str) -> Result<Vec<String>> {
        Ok(self
            .changes()?
            .into_iter()
            .filter(|line| line.contains(mac))
            .collect())
    }

    /// Adds a unique marker entry and waits until the monitor reports it, which guarantees that all
    /// earlier changes have been reported too.
    fn sync(&mut self) -> Result<()> {
        self.marks += 1;
        let mac = format!("{MARK}{:02x}:{:02x}", self.marks >> 8, self.marks & 0xff);
        ensure!(
            self.process.is_running(),
            "bridge monitor ended: {}",
            self.process.log_tail(5)
        );
        poll_until(Duration::from_secs(20), || {
            let netns = self.netns.name();
            crate::run(
                "bridge",
                &[
                    "-n", netns, "fdb", "replace", &mac, "dev", "router", "master", "static",
                ],
            )?;
            crate::run(
                "bridge",
                &["-n", netns, "fdb", "del", &mac, "dev", "router", "master"],
            )?;
            Ok(std::fs::read_to_string(&self.log)?.contains(&mac))
        })?;
        Ok(())
    }
}

/// The first four bytes of the marker entries' MAC addresses.
const MARK: &str = "02:00:5e:77:";

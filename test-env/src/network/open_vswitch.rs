//! Replaces the lab's bridge with Debian's Open vSwitch. Its datapath runs in userspace, so no
//! kernel module is needed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use onemac_testkit::command;

use crate::lab::Lab;
use crate::network::netns::Netns;
use crate::processes::process::Process;
use crate::wait::poll_until;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Paths at which Debian's packages install these files.
const VSWITCHD: &str = "/usr/lib/openvswitch-switch/ovs-vswitchd";
const SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";

/// A running Open vSwitch with one bridge, `ovs0`. Its ports have the same names as on the lab's
/// own bridge.
#[derive(Debug)]
pub struct OpenVswitch {
    dir: PathBuf,
    processes: [Process; 2],
}

impl OpenVswitch {
    /// Starts Open vSwitch and moves all machines to it from the lab's bridge.
    ///
    /// # Errors
    /// Returns an error if Open vSwitch does not run on this machine. The message includes the end
    /// of its log.
    pub fn replace_bridge(lab: &Lab) -> Result<Self> {
        let dir = lab.dir().join("ovs");
        std::fs::create_dir(&dir)?;
        let (database, socket) = (
            dir.join("conf.db"),
            format!("unix:{}", dir.join("db.sock").display()),
        );
        command::run_command(
            Command::new("ovsdb-tool")
                .arg("create")
                .arg(&database)
                .arg(SCHEMA),
        )?;
        let netns = lab.switch().netns();
        let mut server = netns.command("ovsdb-server");
        server.arg(&database).arg(format!("--remote=p{socket}"));
        let server = start(server, "ovsdb-server", &dir)?;
        // A hardware switch never waits for a CPU, so give this one real-time priority if that is
        // permitted.
        let mut switch = netns.command("sh");
        switch.args([
            "-c",
            "chrt --rr --pid 1 $$; exec \"$@\"",
            "ovs",
            VSWITCHD,
            &socket,
        ]);
        let switch = start(switch, "ovs-vswitchd", &dir)?;
        let ovs = Self {
            dir,
            processes: [server, switch],
        };
        let says = |program: usize| {
            format!(
                "Open vSwitch does not run here:\n{}",
                ovs.processes[program].log_tail(20)
            )
        };
        poll_until(TIMEOUT, || Ok(ovs.dir.join("db.sock").exists())).with_context(|| says(0))?;
        let ports: Vec<String> = lab
            .hosts()
            .iter()
            .map(|host| host.port())
            .chain(["router".into(), "lan".into()])
            .collect();
        let make = "init -- add-br ovs0 -- set bridge ovs0 datapath_type=netdev";
        let plug: String = ports
            .iter()
            .map(|port| format!(" -- add-port ovs0 {port}"))
            .collect();
        netns.ip(&ports
            .iter()
            .map(|port| format!("link set {port} nomaster\n"))
            .collect::<String>())?;
        ovs.configure(&format!("{make}{plug}"))
            .with_context(|| says(1))?;
        // Disable checksum offload, because veth interfaces leave checksums incomplete and this
        // datapath does not fill them in.
        let machines = lab
            .hosts()
            .iter()
            .map(|host| host.netns())
            .chain([lab.router(), lab.neighbour()]);
        machines
            .into_iter()
            .try_for_each(disable_checksum_offload)?;
        Ok(ovs)
    }

    /// Runs `ovs-vsctl` with the given arguments, which waits until the switch has applied the
    /// change.
    ///
    /// # Errors
    /// Returns an error if the command is rejected or the switch does not apply it.
    pub fn configure(&self, words: &str) -> Result<String> {
        let mut vsctl = Command::new("ovs-vsctl");
        vsctl.arg(format!("--db=unix:{}", self.dir.join("db.sock").display()));
        vsctl.arg(format!("--timeout={}", TIMEOUT.as_secs()));
        command::run_command(vsctl.args(words.split_whitespace()))
    }

    /// Enables or disables flooding to a port.
    ///
    /// # Errors
    /// Returns an error if the port does not exist.
    pub fn set_flooding(&self, port: &str, on: bool) -> Result<()> {
        let bridge = format!("unix:{}", self.dir.join("ovs0.mgmt").display());
        let action = if on { "flood" } else { "no-flood" };
        command::run_command(Command::new("ovs-ofctl").args(["mod-port", &bridge, port, action]))
            .map(drop)
    }
}

fn start(mut program: Command, name: &str, dir: &Path) -> Result<Process> {
    program.arg(format!(
        "--unixctl={}",
        dir.join(format!("{name}.ctl")).display()
    ));
    for variable in ["OVS_RUNDIR", "OVS_LOGDIR", "OVS_DBDIR"] {
        program.env(variable, dir);
    }
    Process::start(program, name, &dir.join(format!("{name}.log")), false)
}

fn disable_checksum_offload(machine: &Netns) -> Result<()> {
    machine
        .run("ethtool", &["-K", "eth0", "tx", "off"])
        .map(drop)
}

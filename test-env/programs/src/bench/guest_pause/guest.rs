//! Replaces h1 of a lab with a QEMU guest, which `test-env/vm` boots.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::numbered::Responder;
use onemac_test_env::clients::tcp::EchoServer;
use onemac_test_env::{Lab, Netns, Process, addr, binary, run};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A running guest, which is powered off when this is dropped.
pub struct Guest {
    script: Process,
    monitor: PathBuf,
}

impl Guest {
    /// Starts to boot the guest. Its NIC is a tap device on the lab's switch, which queues up to
    /// `queue` frames.
    pub fn start(lab: &Lab, queue: u32) -> Result<Self> {
        let (host, switch) = (lab.host(1), lab.switch().netns());
        let (port, mac) = (host.port(), host.mac());
        host.remove_nic()?;
        switch.ip(&format!(
            "tuntap add {port} mode tap\nlink set {port} txqueuelen {queue} master br0 up"
        ))?;
        if lab.config().more.contains("link: relay") {
            lab.switch().make_strict(lab.hosts())?;
        }
        let (binaries, monitor) = (lab.dir().join("bin"), lab.dir().join("monitor"));
        fs::create_dir(&binaries)?;
        // The guest reads the host's files slowly, so it gets copies without debug information.
        for (from, name) in [
            (binary()?, "onemac"),
            (std::env::current_exe()?, "onemac-lab"),
        ] {
            run(
                "objcopy",
                &[
                    "--strip-debug",
                    &from.to_string_lossy(),
                    &binaries.join(name).to_string_lossy(),
                ],
            )?;
        }
        let qemu_options = format!(
            "-netdev tap,id=lan,ifname={port},script=no,downscript=no -device \
             virtio-net-pci,netdev=lan,mac={mac},romfile= -qmp unix:{},server=on,wait=off",
            monitor.display()
        );
        let mut command = Command::new("test-env/vm");
        command
            .arg("--")
            .arg(binaries.join("onemac-lab"))
            .args(["guest-pause", "--guest-config"]);
        command.arg(host.config_path()).arg(format!(
            "--guest-addresses={}/24,{}/64",
            host.v4(),
            host.v6()
        ));
        command.envs([
            ("VM_CPUS", "1"),
            ("VM_MEMORY", "1G"),
            ("VM_NETNS", switch.name()),
        ]);
        command
            .env("VM_QEMU_OPTIONS", qemu_options)
            .env("VM_BIN", binaries);
        Ok(Self {
            script: Process::start(command, "test-env/vm", &host.agent_log_path(), false)?,
            monitor,
        })
    }

    pub fn is_running(&mut self) -> bool {
        self.script.is_running()
    }

    /// Runs a QMP command, such as `stop` or `cont`, and waits for its result.
    pub fn execute(&self, command: &str) -> Result<()> {
        let mut socket = UnixStream::connect(&self.monitor).context("could not connect to QEMU")?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        writeln!(
            socket,
            r#"{{"execute": "qmp_capabilities"}} {{"execute": "{command}", "id": 1}}"#
        )?;
        for line in BufReader::new(socket).lines() {
            let message: Value = serde_json::from_str(&line?)?;
            ensure!(
                message["error"].is_null(),
                "QEMU rejected `{command}`: {message}"
            );
            if message["id"] == 1 {
                return Ok(());
            }
        }
        bail!("QEMU exited during `{command}`")
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // On SIGTERM, the script stops QEMU and removes its files. This fails if it has already
        // exited.
        let _ = self
            .script
            .signal(Signal::SIGTERM)
            .and_then(|()| self.script.wait_exit(TIMEOUT));
    }
}

/// Runs inside the guest: configures its NIC, and runs the servers and the agent until the guest is
/// powered off.
pub fn serve(config: &Path, addresses: &[String]) -> Result<()> {
    run("modprobe", &["virtio_net"])?;
    let netns = Netns::create("h1")?;
    netns.sysctl(&[("net.ipv6.conf.default.accept_dad", "0")])?;
    run("ip", &["link", "set", "eth0", "netns", netns.name()])?;
    let addresses: String = addresses
        .iter()
        .map(|address| format!("addr add {address} dev eth0\n"))
        .collect();
    let (router4, router6) = (addr::ROUTER4, addr::ROUTER6);
    netns.ip(&format!(
        "link set eth0 up\n{addresses}route add default via {router4}\nroute add default via \
         {router6}"
    ))?;
    let vips: [IpAddr; 2] = [addr::VIP4.into(), addr::VIP6.into()];
    let _servers = (
        EchoServer::start(&netns, 1, &vips)?,
        Responder::start(&netns, 1, &vips)?,
    );
    let mut agent = netns.command(&binary()?.to_string_lossy());
    let status = agent
        .args(["run", "--host", "h1", "--config"])
        .arg(config)
        .status()?;
    bail!("the agent has exited: {status}")
}

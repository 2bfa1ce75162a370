//! Runs firewalld on a lab host.

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, PATIENCE, PrivateDirs, Process, poll_until};

/// A real firewalld with a private D-Bus instance.
pub struct Firewalld {
    pub files: PrivateDirs,
    _daemon: Process,
    _bus: Process,
}

/// D-Bus configuration. It allows everything, because the only user of the bus is the lab's root.
const BUS: &str = "<busconfig><type>system</type><listen>unix:path=/run/dbus/system_bus_socket</listen>
<auth>EXTERNAL</auth><policy context=\"default\"><allow user=\"*\"/><allow own=\"*\"/><allow send_destination=\"*\"/>
<allow receive_sender=\"*\"/></policy></busconfig>";

impl Firewalld {
    pub fn cmd(&self, arguments: &[&str]) -> Result<String> {
        self.files.run("firewall-cmd", arguments)
    }

    pub fn start(host: &Host) -> Result<Self> {
        let files = PrivateDirs::new(host, &["/etc/firewalld", "/run", "/var/log"])?;
        files.copy(&["/etc/firewalld/firewalld.conf"], "/etc/firewalld")?;
        std::fs::create_dir_all(files.real_path("/run/dbus"))?;
        let (config, log) = (
            host.dir().join("bus.conf"),
            host.dir().join("firewalld.log"),
        );
        std::fs::write(&config, BUS)?;
        let mut bus = files.command("dbus-daemon");
        bus.args(["--nofork", "--nopidfile", "--config-file"])
            .arg(&config);
        let bus = Process::start(bus, "dbus-daemon", &log, false)?;
        let socket = files.real_path("/run/dbus/system_bus_socket");
        poll_until(PATIENCE, || Ok(socket.exists())).context("no message bus")?;
        let mut daemon = files.command("firewalld");
        daemon.args(["--nofork", "--nopid", "--log-target=console"]);
        let mut daemon = Process::start(daemon, "firewalld", &log, false)?;
        let state = || {
            files
                .run("firewall-cmd", &["--state"])
                .map(|said| said.trim() == "running")
        };
        let up = poll_until(PATIENCE, || {
            Ok(state().unwrap_or(false) || !daemon.is_running())
        });
        ensure!(
            up.is_ok() && daemon.is_running(),
            "firewalld does not run: {}",
            daemon.log_tail(20)
        );
        Ok(Self {
            files,
            _daemon: daemon,
            _bus: bus,
        })
    }
}

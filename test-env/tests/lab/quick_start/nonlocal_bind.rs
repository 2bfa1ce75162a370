//! `init` and `join` let servers bind a VIP at boot. They run with an `/etc` and a `/run` of their
//! own here, in a lab host's network namespace.

use std::fs;
use std::net::{IpAddr, TcpListener};
use std::path::PathBuf;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan, PrivateDirs, addr};

const FILE: &str = "/etc/sysctl.d/60-onemac-nonlocal-bind.conf";
const IPV4_LINE: &str = "net.ipv4.ip_nonlocal_bind=1";
const IPV6_LINE: &str = "net.ipv6.ip_nonlocal_bind=1";

/// Makes a machine look booted, even if the tests run in a container.
const BOOTED: &str = "mkdir -p /run/systemd/system; exec";

struct Machine<'a> {
    host: &'a Host,
    files: PrivateDirs,
}

impl<'a> Machine<'a> {
    fn new(host: &'a Host) -> Result<Self> {
        // A new namespace may have copied the setting from the machine that runs the tests.
        host.netns().sysctl(&[("net.ipv4.ip_nonlocal_bind", "0")])?;

        let files = PrivateDirs::new(host, &["/etc", "/run"])?;
        Ok(Machine { host, files })
    }

    /// Runs onemac after the shell words in `launcher`, and returns its output. The doctor's verdict
    /// does not matter here.
    fn run(&self, launcher: &str, arguments: &str) -> Result<String> {
        let output = self
            .files
            .command("sh")
            .args(["-ec", &format!("{launcher} \"$@\""), "sh"])
            .arg(self.host.binary_path()?)
            .args(arguments.split_whitespace())
            .output()?;

        let text = String::from_utf8(output.stdout.clone())?;
        ensure!(text.contains("This host is"), "{output:?}");
        Ok(text)
    }

    fn init(&self, launcher: &str, options: &str) -> Result<String> {
        let (name, vip) = (self.host.name(), addr::VIP4);
        let command = format!("init --host {name} --vip {vip} {options}");
        self.run(launcher, &command)
    }

    fn sysctl_file(&self) -> PathBuf {
        self.files.real_path(FILE)
    }

    fn settings(&self) -> Result<Vec<String>> {
        let text = fs::read_to_string(self.sysctl_file())?;
        let settings = text.lines().filter(|line| !line.starts_with('#'));
        Ok(settings.map(String::from).collect())
    }

    fn can_bind(&self, vip: impl Into<IpAddr>) -> Result<bool> {
        let vip = vip.into();
        let netns = self.host.netns();
        netns.within(|| Ok(TcpListener::bind((vip, 80)).is_ok()))
    }
}

#[test]
#[ignore = "needs root"]
fn init_and_join_let_servers_bind_the_vips_before_they_exist() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let (first, second) = (Machine::new(lab.host(1))?, Machine::new(lab.host(2))?);

    let options = format!("--vip {} --peer h2={}", addr::VIP6, second.host.v4());
    let created = first.init(BOOTED, &options)?;
    let join = format!("join {}", super::token_in(&created)?);
    let joined = second.run(BOOTED, &join)?;

    for (machine, output) in [(&first, &created), (&second, &joined)] {
        ensure!(output.contains(&format!("Wrote {FILE}")), "{output}");
        ensure!(machine.settings()? == [IPV4_LINE, IPV6_LINE]);
        ensure!(machine.can_bind(addr::VIP4)? && machine.can_bind(addr::VIP6)?);
    }

    // A host that has joined with an earlier release gets the file by joining again.
    fs::remove_file(second.sysctl_file())?;
    second.run(BOOTED, &join)?;
    ensure!(second.settings()? == [IPV4_LINE, IPV6_LINE]);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn init_sets_only_the_ip_version_of_its_vips() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let machine = Machine::new(lab.host(1))?;

    machine.init(BOOTED, &format!("--peer h2={}", lab.host(2).v4()))?;
    ensure!(machine.settings()? == [IPV4_LINE]);
    ensure!(!machine.can_bind(addr::VIP6)?);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn init_advises_the_setting_only_if_it_has_not_made_it() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let options = format!("--peer peer={} --service 8080", addr::NEIGHBOUR4);

    let launchers = [BOOTED, "exec env container=podman"];
    for (host, launcher) in lab.hosts().iter().zip(launchers) {
        let netns = host.netns();
        let _server = netns.within(|| Ok(TcpListener::bind((host.v4(), 8080))?))?;
        let output = Machine::new(host)?.init(launcher, &options)?;

        ensure!(output.contains("but not on VIP"), "{output}");
        let has_advice = output.contains(&format!("needs `{IPV4_LINE}`"));
        ensure!(has_advice == (launcher != BOOTED), "{output}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn init_only_prints_the_setting_unless_it_sets_up_a_host() -> Result<()> {
    let unprivileged = format!("{BOOTED} unshare --user --map-user=1000");
    let cases = [
        ("exec env container=podman", ""),
        (unprivileged.as_str(), ""),
        (BOOTED, "--config /etc/trial/cluster.yaml"),
    ];

    let lab = Lab::build(&Plan::hosts(3))?;
    for (host, (launcher, options)) in lab.hosts().iter().zip(cases) {
        let machine = Machine::new(host)?;
        let options = format!("--peer peer={} {options}", addr::NEIGHBOUR4);
        let output = machine.init(launcher, &options)?;

        ensure!(output.contains(&format!("    {IPV4_LINE}\n")), "{output}");
        ensure!(!machine.sysctl_file().exists(), "{output}");
        ensure!(!machine.can_bind(addr::VIP4)?, "{output}");
    }
    Ok(())
}

//! Tests migration from keepalived: imported configs behave like the originals, and the guide's
//! cutover and rollback work.

mod advice;
mod bridge;
mod compare;
mod cutover;
mod probe;
mod rehearsal;
mod seeded;
mod setups;
mod slow_scripts;
mod splits;
mod two_networks;

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Process};

#[derive(Clone, Copy, PartialEq)]
enum Program {
    Keepalived,
    Onemac,
}

/// Where `ip address` shows a VIP.
#[derive(Clone, Copy)]
enum Placement {
    /// Only the host that serves it has it, on this interface.
    Master(&'static str),
    /// Every host with an agent has it on `onemac0`, because the config has `vips`.
    EveryHost,
}

impl Placement {
    /// Returns the interface that has the VIP on a host whose daemon is running.
    fn interface(self, is_serving: bool) -> Option<&'static str> {
        match self {
            Placement::Master(interface) => is_serving.then_some(interface),
            Placement::EveryHost => Some("onemac0"),
        }
    }
}

/// Writes a host's keepalived.conf. In the template, `[[A|B]]` stands for A on the first host and B
/// on the second, and `HOST_DIR` for the host's directory.
pub fn write_config(host: &Host, index: usize, template: &str) -> Result<()> {
    let mut parts = template.split("[[");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for (choices, rest) in parts.filter_map(|part| part.split_once("]]")) {
        text.extend(choices.split('|').nth(index).into_iter().chain([rest]));
    }
    Ok(fs::write(
        config_path(host),
        text.replace("HOST_DIR", &host.dir().display().to_string()),
    )?)
}

/// Returns the options that give `onemac import` the hosts' addresses.
fn host_options(hosts: &[Host]) -> impl Iterator<Item = String> {
    hosts
        .iter()
        .map(|host| format!("--host={}={}", host.name(), host.v4()))
}

pub fn config_path(host: &Host) -> PathBuf {
    host.dir().join("keepalived.conf")
}

/// Reads a setup, in which `SCRIPT` stands for the path of the script with the same name.
fn read_template(name: &str) -> Result<String> {
    let setups = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab/migration/setups");
    let template = fs::read_to_string(setups.join(format!("{name}.conf")))?;
    let script = setups.join(format!("{name}.script"));
    Ok(template.replace("SCRIPT", &script.display().to_string()))
}

/// Lets a setup's instance track a script that always passes, so that its import has `addresses`.
fn with_passing_check(template: &str) -> String {
    // A busy machine must not make the script time out.
    let script = "vrrp_script passes {\nscript /bin/true\ninterval 1\ntimeout 20\n}\n";
    let tracked = "track_script {\npasses\n}\nvirtual_ipaddress {";
    script.to_owned() + &template.replace("virtual_ipaddress {", tracked)
}

/// Fails unless a host shows an address on this interface alone, or else on none.
fn ensure_shown(host: &Host, address: IpAddr, interface: Option<&str>) -> Result<()> {
    let found = host.interfaces_with(address)?;
    ensure!(
        found == interface.as_slice(),
        "{} has {address} on {found:?} instead of {interface:?}",
        host.name()
    );
    Ok(())
}

/// Starts only keepalived's VRRP process, because the lab does not require a kernel with IPVS.
pub fn start_keepalived(host: &Host) -> Result<Process> {
    let mut command = host.netns().command("keepalived");
    command.args([
        "--vrrp",
        "--dont-fork",
        "--log-console",
        "--no-syslog",
        "--config-id",
        &host.name(),
    ]);
    command.arg("--use-file").arg(config_path(host));
    for (option, name) in [("--pid", "keepalived.pid"), ("--vrrp_pid", "vrrp.pid")] {
        // After a power cut, the old file could name a process that has not been reaped yet.
        let path = host.dir().join(name);
        if path.exists() {
            fs::remove_file(&path)?;
        }
        command.arg(option).arg(path);
    }
    Process::start(
        command,
        "keepalived",
        &host.dir().join("keepalived.log"),
        false,
    )
}

//! Runs the commands of the migration guide on a live keepalived pair, under client traffic.
//!
//! The lab has no systemd and no SSH. `systemctl` starts and stops the processes directly, and
//! `scp` copies between the hosts' directories. Everything else runs in a shell as written.
//! `test-env/release-tests/migration` runs the guide under a booted systemd.

use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, Process, binary};

use super::{read_template, start_keepalived, write_config};

const GUIDE: &str = include_str!("../../../../docs/how-to/migrate-from-keepalived.md");
const CLIENTS: u16 = 20;
/// The limit is far more than a busy machine needs, but less than the time the router takes to
/// detect a stale ARP entry on its own.
const MAX_OUTAGE: Duration = Duration::from_secs(12);

#[test]
#[ignore = "needs root"]
fn guide_cutover_and_rollback_under_traffic() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let mut pair = Pair {
        lab: &lab,
        keepalived: [None, None],
    };
    for (index, host) in lab.hosts().iter().enumerate() {
        write_config(host, index, &read_template("unicast")?)?;
        fs::remove_file(host.config_path())?;
        fs::remove_file(host.dir().join("secret.key"))?;
        pair.keepalived[index] = Some(start_keepalived(host)?);
    }
    lab.start_responders()?;
    let clients = Clients::start(
        lab.clients(),
        Load {
            v4: CLIENTS,
            v6: 0,
            interval: Duration::from_millis(20),
        },
    )?;
    let wait_for_master = |what: &str| {
        let since = Instant::now();
        lab.wait_until(what, PATIENCE, || {
            Ok(clients.all_answered_since(since) && clients.served_by(1) == usize::from(CLIENTS))
        })
    };
    wait_for_master("keepalived serves on h1")?;

    let mut spans = Vec::new();
    for section in [
        "Import the configuration",
        "Rehearse the cutover",
        "Cut over",
        "Roll back",
    ] {
        let start = Instant::now();
        for (index, commands) in steps(section)? {
            for command in commands {
                pair.run(index, command)
                    .with_context(|| format!("{section}: `{command}`"))?;
            }
            // An operator takes a moment to switch terminals.
            thread::sleep(Duration::from_secs(1));
        }
        let under_onemac = section == "Cut over";
        if under_onemac {
            lab.wait_settled()?;
        }
        wait_for_master(section)?;
        for (host, keepalived) in lab.hosts().iter().zip(&pair.keepalived) {
            ensure!(
                host.agent_is_running() == under_onemac && keepalived.is_none() == under_onemac,
                "{section}: {}",
                host.name()
            );
            let has_interface = host
                .netns()
                .run("ip", &["-brief", "link"])?
                .contains("onemac0");
            ensure!(
                has_interface == under_onemac,
                "{section}: onemac0 on {}",
                host.name()
            );
        }
        spans.push((section, start, Instant::now()));
    }

    let results = clients.stop()?;
    results.ensure_no_duplicates("the migration")?;
    for (section, start, end) in spans {
        let outage = results
            .longest_outage(start, end)
            .map_or(Duration::ZERO, |silence| silence.length);
        eprintln!(
            "{section}: longest outage of any client: {} ms",
            outage.as_millis()
        );
        ensure!(outage < MAX_OUTAGE, "{section}: an outage of {outage:?}");
    }
    Ok(())
}

/// Returns the shell blocks of a section. Each consists of the index of the host named in its first
/// line, and its commands.
fn steps(section: &str) -> Result<Vec<(usize, Vec<&'static str>)>> {
    let text = GUIDE
        .split("\n## ")
        .find(|text| text.starts_with(section))
        .context("the guide has no such section")?;
    let step = |block: &'static str| {
        let mut lines = block.lines().take_while(|line| *line != "```");
        let hosts: &[usize] = match lines.next() {
            Some("# On lb1") => &[0],
            Some("# On lb2") => &[1],
            Some("# On both hosts") => &[0, 1],
            _ => bail!("the block does not name its host"),
        };
        let commands: Vec<&str> = lines.flat_map(|line| line.split(" && ")).collect();
        Ok(hosts
            .iter()
            .map(|host| (*host, commands.clone()))
            .collect::<Vec<_>>())
    };
    let steps = text
        .split("```sh\n")
        .skip(1)
        .map(step)
        .collect::<Result<Vec<_>>>()?
        .concat();
    ensure!(!steps.is_empty(), "the section `{section}` has no commands");
    Ok(steps)
}

struct Pair<'a> {
    lab: &'a Lab,
    keepalived: [Option<Process>; 2],
}

impl Pair<'_> {
    fn run(&mut self, index: usize, command: &str) -> Result<()> {
        let host = &self.lab.hosts()[index];
        match command.strip_prefix("systemctl ") {
            Some("enable --now keepalived") => {
                self.keepalived[index] = Some(start_keepalived(host)?)
            }
            Some("disable --now keepalived") => {
                let mut keepalived = self.keepalived[index]
                    .take()
                    .context("keepalived is not running")?;
                keepalived.signal(Signal::SIGTERM)?;
                keepalived.wait_exit(PATIENCE)?;
            }
            Some("enable --now onemac") => {
                host.start_agent()?;
                self.lab.wait_until("the agent to start", PATIENCE, || {
                    host.status().map(|_| true)
                })?;
            }
            Some("disable --now onemac") => {
                ensure!(host.stop_agent()?.success(), "{}", host.agent_log(10))
            }
            Some(_) => bail!("the test does not know this systemctl command"),
            None => self.shell(host, command)?,
        }
        Ok(())
    }

    fn shell(&self, host: &Host, command: &str) -> Result<()> {
        let (own, peer) = (
            host.dir().display().to_string(),
            self.lab.host(2).dir().display().to_string(),
        );
        let mut command = command
            .replace("scp ", "cp ")
            .replace("192.0.2.80", "192.0.2.53");
        // The host's directory stands for /etc/keepalived, and cannot be copied into itself.
        if let Some((source, copy)) = command
            .strip_prefix("cp -r ")
            .and_then(|rest| rest.split_once(' '))
        {
            command = format!("mkdir {copy} && cp {source}/keepalived.conf {copy}");
        }
        for directory in ["/etc/keepalived", "/etc/onemac"] {
            command = command
                .replace(&format!("lb2:{directory}"), &peer)
                .replace(directory, &own);
        }
        let command = command.replace("lb1", "h1").replace("lb2", "h2");
        let command = command.replace(
            "onemac status",
            &format!("onemac status --run-dir {}", host.run_dir().display()),
        );
        let script = format!(
            "cd '{own}'\nonemac() {{ '{}' \"$@\"; }}\n{command}",
            binary()?.display()
        );
        host.netns()
            .run("timeout", &["60", "sh", "-ec", &script])
            .map(drop)
    }
}

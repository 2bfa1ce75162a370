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
use onemac_test_env::{Host, Lab, PATIENCE, Plan, Process, addr, binary};

use super::advice::serve;
use super::{
    Placement, Program, ensure_shown, read_template, start_keepalived, with_passing_check,
    write_config,
};

const GUIDE: &str = include_str!("../../../../docs/how-to/migrate-from-keepalived.md");
const GUIDE_VIP: &str = "192.0.2.80";
const ON_MASTER: Placement = Placement::Master("eth0");
const CLIENTS: u16 = 20;
/// The limit is far more than a busy machine needs, but less than the time the router takes to
/// detect a stale ARP entry on its own.
const MAX_OUTAGE: Duration = Duration::from_secs(12);
/// The port that the guide's active-active config checks.
const CHECKED_PORT: u16 = 8080;
const SWITCH: &str = "Switch to active-active";

#[test]
#[ignore = "needs root"]
fn guide_cutover_and_rollback_under_traffic() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let mut migration = Migration::start(&lab, &read_template("unicast")?)?;

    migration.prepare()?;
    migration.cut_over(Placement::EveryHost)?;
    migration.roll_back()?;
    migration.finish()
}

#[test]
#[ignore = "needs root"]
fn guide_takes_a_pair_with_a_check_to_active_active() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let template = with_passing_check(&read_template("unicast")?);
    let mut migration = Migration::start(&lab, &template)?;

    migration.prepare()?;
    migration.cut_over(ON_MASTER)?;
    migration.roll_back()?;

    migration.cut_over(ON_MASTER)?;
    migration.switch_to_active_active()?;
    migration.finish()
}

/// A pair with clients, whose operator follows the guide.
struct Migration<'a> {
    lab: &'a Lab,
    pair: Pair<'a>,
    clients: Clients,
    /// The sections that have been followed, each with the time at which it began.
    sections: Vec<(&'static str, Instant)>,
}

impl<'a> Migration<'a> {
    fn start(lab: &'a Lab, template: &str) -> Result<Self> {
        let mut pair = Pair {
            lab,
            keepalived: [None, None],
        };
        for (index, host) in lab.hosts().iter().enumerate() {
            write_config(host, index, template)?;
            fs::remove_file(host.config_path())?;
            fs::remove_file(host.dir().join("secret.key"))?;
            pair.keepalived[index] = Some(start_keepalived(host)?);
        }

        lab.start_responders()?;
        let load = Load {
            v4: CLIENTS,
            v6: 0,
            interval: Duration::from_millis(20),
        };
        let migration = Migration {
            lab,
            pair,
            clients: Clients::start(lab.clients(), load)?,
            sections: Vec::new(),
        };
        migration.wait_for_keepalived()?;
        Ok(migration)
    }

    fn prepare(&mut self) -> Result<()> {
        for section in ["Import the configuration", "Rehearse the cutover"] {
            self.follow(section)?;
            self.wait_for_keepalived()?;
        }
        Ok(())
    }

    fn cut_over(&mut self, placement: Placement) -> Result<()> {
        self.follow("Cut over")?;
        self.pair.ensure_running(Program::Onemac)?;

        self.lab.wait_settled()?;
        self.wait_for_master()?;
        self.wait_for_placement(placement)
    }

    fn roll_back(&mut self) -> Result<()> {
        self.follow("Roll back")?;
        self.wait_for_keepalived()
    }

    fn switch_to_active_active(&mut self) -> Result<()> {
        let _servers = [
            serve(self.lab.host(1), CHECKED_PORT)?,
            serve(self.lab.host(2), CHECKED_PORT)?,
        ];
        replace_services(self.lab.host(1))?;
        self.follow(SWITCH)?;
        self.pair.ensure_running(Program::Onemac)?;

        self.lab.wait_settled()?;
        let since = Instant::now();
        self.lab.wait_until("both hosts to serve", PATIENCE, || {
            let is_shared = [1, 2].iter().all(|host| self.clients.served_by(*host) > 0);
            Ok(self.clients.all_answered_since(since) && is_shared)
        })?;
        self.wait_for_placement(Placement::EveryHost)
    }

    /// Checks what the clients have seen during each section.
    fn finish(self) -> Result<()> {
        let later_starts = self.sections.iter().skip(1).map(|(_, start)| *start);
        let ends = later_starts.chain([Instant::now()]);

        let results = self.clients.stop()?;
        results.ensure_no_duplicates("the migration")?;
        for (&(section, start), end) in self.sections.iter().zip(ends) {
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

    fn follow(&mut self, section: &'static str) -> Result<()> {
        self.sections.push((section, Instant::now()));
        for (index, commands) in steps(section)? {
            for command in commands {
                self.pair
                    .run(index, command)
                    .with_context(|| format!("{section}: `{command}`"))?;
            }
            // An operator takes a moment to switch terminals.
            thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    }

    /// Waits until keepalived serves on h1, and onemac has left no interface behind.
    fn wait_for_keepalived(&self) -> Result<()> {
        self.pair.ensure_running(Program::Keepalived)?;
        for host in self.lab.hosts() {
            self.lab.wait_until("onemac0 to be absent", PATIENCE, || {
                Ok(!host.netns().ip("link show")?.contains("onemac0"))
            })?;
        }

        self.wait_for_master()?;
        self.wait_for_placement(ON_MASTER)
    }

    fn wait_for_master(&self) -> Result<()> {
        let since = Instant::now();
        self.lab.wait_until("h1 to serve", PATIENCE, || {
            let serves_all = self.clients.served_by(1) == usize::from(CLIENTS);
            Ok(self.clients.all_answered_since(since) && serves_all)
        })?;
        Ok(())
    }

    fn wait_for_placement(&self, placement: Placement) -> Result<()> {
        let vip = addr::VIP4.into();
        self.lab.wait_until("the VIP's places", PATIENCE, || {
            ensure_shown(self.lab.host(1), vip, placement.interface(true))?;
            ensure_shown(self.lab.host(2), vip, placement.interface(false))?;
            Ok(true)
        })?;
        Ok(())
    }
}

/// Replaces the end of a host's config with the guide's active-active services.
fn replace_services(host: &Host) -> Result<()> {
    let block = section_text(SWITCH)?.split("```yaml\n").nth(1);
    let (services, _) = block
        .and_then(|block| block.split_once("```"))
        .context("the section has no config")?;
    // The lab's server does not speak HTTP.
    let services = services
        .replace(GUIDE_VIP, &addr::VIP4.to_string())
        .replace("type: http", "type: tcp");

    let config = fs::read_to_string(host.config_path())?;
    let (head, _) = config
        .split_once("\nservices:\n")
        .context("the config has no services")?;
    Ok(fs::write(
        host.config_path(),
        format!("{head}\n{services}"),
    )?)
}

fn section_text(title: &str) -> Result<&'static str> {
    let mut sections = GUIDE.split("\n## ");
    let section = sections.find(|text| text.starts_with(title));
    section.context("the guide has no such section")
}

/// Returns the shell blocks of a section. Each consists of the index of the host named in its first
/// line, and its commands.
fn steps(section: &str) -> Result<Vec<(usize, Vec<&'static str>)>> {
    let text = section_text(section)?;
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
            Some("enable --now onemac" | "start onemac") => {
                host.start_agent()?;
                self.lab.wait_until("the agent to start", PATIENCE, || {
                    host.status().map(|_| true)
                })?;
            }
            Some("disable --now onemac" | "stop onemac") => {
                ensure!(host.stop_agent()?.success(), "{}", host.agent_log(10))
            }
            Some(_) => bail!("the test does not know this systemctl command"),
            None => self.shell(host, command)?,
        }
        Ok(())
    }

    /// Fails unless this program, and not the other, is running on both hosts.
    fn ensure_running(&self, program: Program) -> Result<()> {
        let is_onemac = program == Program::Onemac;
        for (host, keepalived) in self.lab.hosts().iter().zip(&self.keepalived) {
            ensure!(
                host.agent_is_running() == is_onemac && keepalived.is_none() == is_onemac,
                "the wrong program is running on {}",
                host.name()
            );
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
            .replace(GUIDE_VIP, &addr::VIP4.to_string());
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

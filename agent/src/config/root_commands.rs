//! Finds the commands of a config that the agent refuses to run, because they would run as root and
//! another user can change their files.

use std::collections::BTreeMap;
use std::sync::mpsc::channel;
use std::time::Duration;

use nix::unistd::Uid;
use onemac_checks::{Exposure, is_root};
use onemac_config::{Check, CheckKind, ClusterConfig, Service};

use crate::util::error::Result;
use crate::util::runtime::thread;

/// How long a change waits for the files, which may be on a mount that hangs.
const EXAMINATION_LIMIT: Duration = Duration::from_secs(2);

/// A command that runs as root.
pub struct RootCommand<'a> {
    /// How messages refer to it.
    pub name: String,
    pub words: &'a [String],
    has_user_key: bool,
}

/// A command that is not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedCommand {
    pub name: String,
    /// The file that another user can change or replace.
    pub file: String,
    /// Who can write to what.
    pub why: String,
    pub advice: String,
}

impl RefusedCommand {
    fn new(command: &RootCommand<'_>, exposure: &Exposure) -> Self {
        let mut advice = exposure.remedy();
        if command.has_user_key {
            advice += &match exposure.owner() {
                Some(owner) => format!("; or set `user: {owner}`, if it does not need root"),
                None => "; or set `user`, if it does not need root".into(),
            };
        }

        RefusedCommand {
            name: command.name.clone(),
            file: exposure.file().into(),
            why: exposure.to_string(),
            advice,
        }
    }

    pub fn headline(&self) -> String {
        format!(
            "{} is refused: it runs as root, but another user can change or replace {}",
            self.name, self.file
        )
    }

    pub fn description(&self) -> String {
        format!("{} ({})", self.headline(), self.why)
    }
}

/// Fails if an agent that runs as `agent` and has this `PATH` would refuse one of the commands.
///
/// Files that do not respond are no obstacle, because they are examined again before each run.
pub fn ensure_none_refused(config: &ClusterConfig, agent: Uid, search_path: &str) -> Result<()> {
    let (report, result) = channel();
    let config = config.clone();
    let search_path = search_path.to_owned();
    thread("examiner", move || {
        let _ = report.send(refused(&config, agent, &search_path));
    })?;

    let refused = result.recv_timeout(EXAMINATION_LIMIT).unwrap_or_default();
    let refusals: Vec<String> = refused
        .iter()
        .map(|command| format!("{}; {}", command.description(), command.advice))
        .collect();

    if refusals.is_empty() {
        Ok(())
    } else {
        Err(failed!("{}", refusals.join("\n")))
    }
}

/// Returns the first refused command for each file.
pub fn refused(config: &ClusterConfig, agent: Uid, search_path: &str) -> Vec<RefusedCommand> {
    // Many real servers may have the same check.
    let mut exposures = BTreeMap::new();
    let mut refused: Vec<RefusedCommand> = Vec::new();

    for command in list(config, agent) {
        let exposure = exposures
            .entry(command.words)
            .or_insert_with(|| Exposure::of(command.words, search_path));
        if let Some(exposure) = exposure
            && !refused.iter().any(|other| other.file == exposure.file())
        {
            refused.push(RefusedCommand::new(&command, exposure));
        }
    }
    refused
}

/// Returns the commands that an agent with this user ID runs as root.
pub fn list(config: &ClusterConfig, agent: Uid) -> Vec<RootCommand<'_>> {
    if !agent.is_root() {
        return Vec::new();
    }

    let mut commands: Vec<_> = config.services.iter().flat_map(of_service).collect();
    if !config.on_event.is_empty() {
        commands.push(RootCommand {
            name: "the `on_event` command".into(),
            words: &config.on_event,
            has_user_key: false,
        });
    }
    commands
}

fn of_service(service: &Service) -> Vec<RootCommand<'_>> {
    let mut commands = Vec::new();
    let mut add = |kind: &str, words| {
        commands.push(RootCommand {
            name: format!("{kind} of service {}", service.name),
            words,
            has_user_key: true,
        });
    };

    for check in checks(service) {
        if let CheckKind::Exec { command, user } = &check.kind
            && user.as_deref().is_some_and(is_root)
        {
            add("a check", command);
        }
    }
    if let Some(signal) = &service.load_signal
        && signal.user.as_deref().is_some_and(is_root)
    {
        add("the `load_signal` command", &signal.command);
    }
    for hook in &service.role_hooks {
        if hook.user.as_deref().is_none_or(is_root) {
            add("a role hook", &hook.command);
        }
    }
    commands
}

/// Returns the checks of a service and of its real servers.
fn checks(service: &Service) -> Vec<&Check> {
    let mut checks = Vec::from_iter(&service.check);
    if let Some(backends) = &service.backends {
        checks.extend(&backends.check);
        checks.extend(backends.servers.iter().flat_map(|server| &server.check));
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_every_kind_of_command_that_runs_as_root() {
        let text = "{ cluster: c, secret_file: s, vips: [192.0.2.53], on_event: [/event],
            hosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }],
            services: [
              { name: db, ports: [1], mode: single,
                check: [{ type: exec, command: [/check], user: root },
                        { type: exec, command: [/unprivileged] }],
                role_hooks: [{ when: [active], command: [/hook] },
                             { when: [active], command: [/unprivileged], user: nobody }] },
              { name: dns, ports: [2], load_signal: { command: [/load], user: root } },
              { name: web, ports: [3], backends: { method: nat,
                check: { type: exec, command: [/pool], user: root },
                servers: [{ address: 10.0.0.1,
                            check: { type: exec, command: [/server], user: '0' } }] } }] }";
        let config = onemac_config::parse("", text).unwrap();

        let commands = list(&config, Uid::from_raw(0));
        let programs: Vec<&str> = commands.iter().map(|it| it.words[0].as_str()).collect();
        assert_eq!(
            programs,
            ["/check", "/hook", "/load", "/pool", "/server", "/event"]
        );
        assert!(list(&config, Uid::from_raw(1000)).is_empty());
    }
}

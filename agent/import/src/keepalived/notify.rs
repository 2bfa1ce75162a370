//! Converts the `notify*` scripts of instances and sync groups into role hooks.

use std::rc::Rc;
use std::time::Duration;

use onemac_config::{Role, RoleHook};

use super::Reader;
use super::command::{Command, PER_HOST_ADVICE, Purpose, shell_join};
use super::election::Candidate;
use super::syntax::Statement;
use super::tracking::Tracker;
use super::user::RunAs;
use super::vrrp::Instance;
use crate::assemble::Source;
use crate::notes::Note;
use crate::scripts::Analysis;

/// For each role, the keyword of its script and the state that is passed to the general `notify`
/// script.
const STATES: [(Role, &str, &str); 4] = [
    (Role::Active, "notify_master", "MASTER"),
    (Role::Standby, "notify_backup", "BACKUP"),
    (Role::Fault, "notify_fault", "FAULT"),
    (Role::Stopped, "notify_stop", "STOP"),
];

/// keepalived starts its scripts in order, and neither waits for them nor kills them. Scripts rely on
/// that, and often sleep until the other node has acted. This is the shortest `timeout`.
const TIMEOUT: Duration = Duration::from_millis(100);

/// keepalived also runs for another second after it has started its stop scripts. In a container,
/// they end with the daemon.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

const HOOKS: &str = "`role_hooks`: as under keepalived, a host does not wait for its own scripts \
                     or for the other host's, so a database can lose writes in a switchover. If a \
                     hook stops a database, raise its `timeout` to the time that this takes, and \
                     the new host will wait for it. Do not raise the `timeout` of any other hook";
const PRIORITY: &str = "`role_hooks`: every host passes the preferred node's configured priority \
                        to the `notify` script. Check what the script does with that fourth \
                        argument";

/// A script that runs when a node enters a state.
#[derive(Clone)]
pub(super) struct Script {
    pub(super) line: usize,
    pub(super) role: Role,
    pub(super) analysis: Rc<Analysis>,
    command: Vec<String>,
    user: String,
    /// Whether this is the general `notify` script, whose last argument is the node's priority.
    is_general: bool,
}

impl Reader<'_> {
    /// Reads the scripts of an instance or a sync group, in the order in which keepalived starts
    /// them.
    pub(super) fn notify_scripts(&mut self, block: &Statement) -> Vec<Script> {
        let mut scripts = Vec::new();
        for (role, keyword, _) in STATES {
            scripts.extend(self.notify_script(block, keyword, role));
        }

        let Some(general) = self.notify_script(block, "notify", Role::Active) else {
            return scripts;
        };
        let (kind, priority) = match block.keyword() {
            "vrrp_sync_group" => ("GROUP", "0"),
            _ => ("INSTANCE", block.value_of("priority").unwrap_or("100")),
        };

        for (role, _, state) in STATES {
            let mut script = Script {
                role,
                is_general: true,
                ..general.clone()
            };
            let arguments = [kind, block.value().unwrap_or_default(), state, priority];
            script.command.extend(arguments.map(String::from));
            scripts.push(script);
        }
        scripts
    }

    /// Reads `KEYWORD COMMAND [USER [GROUP]]`. Unlike with other settings, the first occurrence
    /// counts.
    fn notify_script(&mut self, block: &Statement, keyword: &str, role: Role) -> Option<Script> {
        let mut statements = block.all(keyword);
        let statement = statements.next()?;
        if let Some(ignored) = statements.next() {
            let what = format_args!(
                "keepalived runs only the first `{keyword}` of a block, so `{}` was not imported. \
                 If it should run too, add it to `role_hooks`",
                ignored.value().unwrap_or_default()
            );
            self.add_review_note_once(Note::new(ignored.line, what));
        }

        let text = statement.value().unwrap_or_default();
        let Command { words, analysis } =
            self.command(statement, text, keyword, Purpose::Notification)?;

        let user = self.user(RunAs::read(statement, 2));

        Some(Script {
            line: statement.line,
            role,
            analysis,
            command: words,
            user,
            is_general: false,
        })
    }
}

/// Returns the hooks of a virtual router, each with its line. All hosts run the same hooks, so they
/// are taken from the most preferred node that has any.
pub(super) fn hooks(
    ranked: &[&Candidate],
    trackers: &[Tracker],
    source: &mut Source,
) -> Vec<(usize, RoleHook)> {
    let mut instances = ranked.iter().map(|candidate| &candidate.instance);
    let Some(chosen) = instances
        .clone()
        .find(|instance| !instance.scripts.is_empty())
    else {
        return Vec::new();
    };

    if let Some(other) = instances.find(|other| !has_same_scripts(other, chosen)) {
        report_different_scripts(other, chosen, source);
    }
    source.add_review_note_once(Note::general(HOOKS));
    if chosen.scripts.iter().any(reads_priority) {
        source.add_review_note_once(Note::general(PRIORITY));
    }

    let fault_is_backup = treats_fault_as_backup(chosen, trackers, source);
    chosen
        .scripts
        .iter()
        .filter_map(|script| Some((script.line, role_hook(script, fault_is_backup)?)))
        .collect()
}

fn has_same_scripts(one: &Instance, other: &Instance) -> bool {
    let effects = one.scripts.iter().map(effect);
    effects.eq(other.scripts.iter().map(effect))
}

fn report_different_scripts(other: &Instance, chosen: &Instance, source: &mut Source) {
    let what = format_args!(
        "instance {}: the nodes have different notify scripts: this one runs {} where another \
         runs {}. All hosts run the same `role_hooks`, which were taken from the other node. \
         {PER_HOST_ADVICE}",
        other.name,
        describe_extra_scripts(&other.scripts, &chosen.scripts),
        describe_extra_scripts(&chosen.scripts, &other.scripts)
    );
    source.lost.push(Note::new(other.line, what));
}

/// Describes the `scripts` that are not among the `others`.
fn describe_extra_scripts(scripts: &[Script], others: &[Script]) -> String {
    let extra: Vec<String> = scripts
        .iter()
        .filter(|script| !others.iter().any(|other| effect(other) == effect(script)))
        .map(|script| format!("`{}` as {}", shell_join(&script.command), script.user))
        .collect();

    if extra.is_empty() {
        "nothing".into()
    } else {
        extra.join(" and ")
    }
}

fn reads_priority(script: &Script) -> bool {
    script.is_general
        && ["$4", "${4", "argv[4]"]
            .iter()
            .any(|argument| script.analysis.code.contains(argument))
}

/// Whether the role `fault` should run the scripts for BACKUP. Adds a note if that is unclear.
///
/// A weighted tracker makes a node a backup, whereas any failed check gives a host the role
/// `fault`.
fn treats_fault_as_backup(chosen: &Instance, trackers: &[Tracker], source: &mut Source) -> bool {
    let Some(tracker) = trackers.iter().find(|tracker| tracker.weight > 0) else {
        return false;
    };

    let has_fault_script = chosen
        .scripts
        .iter()
        .any(|script| script.role == Role::Fault && !script.is_general);
    let is_ambiguous = has_fault_script || trackers.iter().any(|tracker| tracker.weight == 0);
    if is_ambiguous {
        let what = format!(
            "when {} fails, keepalived runs the scripts for BACKUP, but onemac runs the \
             `role_hooks` for `fault`. Adjust their `when` if that matters",
            tracker.title()
        );
        source.lost.push(Note::new(tracker.line, what));
    }
    !is_ambiguous
}

fn role_hook(script: &Script, fault_is_backup: bool) -> Option<RoleHook> {
    let when = match script.role {
        Role::Fault if fault_is_backup => return None,
        Role::Standby if fault_is_backup => vec![Role::Standby, Role::Fault],
        role => vec![role],
    };
    // A backup whose weighted tracker fails or recovers stays a backup, and runs no script.
    let repeat = when.len() == 1;
    let timeout = match script.role {
        Role::Stopped => STOP_TIMEOUT,
        Role::Active | Role::Standby | Role::Fault => TIMEOUT,
    };

    Some(RoleHook {
        when,
        command: script.command.clone(),
        user: Some(script.user.clone()),
        timeout,
        kill: false,
        repeat,
    })
}

/// What must be the same on all nodes.
#[derive(PartialEq)]
struct Effect<'a> {
    role: Role,
    command: &'a [String],
    user: &'a str,
}

fn effect(script: &Script) -> Effect<'_> {
    let len_without_priority = script.command.len() - usize::from(script.is_general);
    Effect {
        role: script.role,
        command: &script.command[..len_without_priority],
        user: &script.user,
    }
}

/// Reports an instance that only runs scripts. Such scripts usually move an address by other means.
pub(super) fn report_without_vips(scripts: &[Script], source: &mut Source) {
    let what = "this instance has no `virtual_ipaddress`, so its scripts were not imported: a \
                service needs a VIP. If they move an address, add it as a `virtual_ipaddress` to \
                your copies of the files, and import again. For an address that a provider's API \
                moves, see docs/how-to/routed-clouds.md";
    if let Some(script) = scripts.first() {
        source.lost.push(Note::new(script.line, what));
    }
}

/// Reports scripts that cannot be imported because this cluster serves none of their instance's
/// addresses.
pub(super) fn report_unused(scripts: &[Script], source: &mut Source) {
    let what = "this script will not run, because the imported config has no VIP of its instance. \
                Add it to the `role_hooks` of a service";
    for script in scripts {
        source.lost.push(Note::new(script.line, what));
    }
}

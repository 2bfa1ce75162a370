//! Converts the `notify*` scripts of instances and sync groups into role hooks.

use std::rc::Rc;

use onemac_config::{Role, RoleHook};

use super::Reader;
use super::command::{Command, PER_HOST_ADVICE, Purpose, shell_join};
use super::election::Candidate;
use super::syntax::Statement;
use super::tracking::Tracker;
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

const HOOKS: &str = "`role_hooks`: hooks run one at a time, and each is killed after its \
                     `timeout` (60 s). A script must start anything that runs for longer in the \
                     background";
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
            _ => (
                "INSTANCE",
                block
                    .get("priority")
                    .and_then(Statement::value)
                    .unwrap_or("100"),
            ),
        };
        for (role, _, state) in STATES {
            let mut script = Script {
                role,
                is_general: true,
                ..general.clone()
            };
            script.command.extend(
                [kind, block.value().unwrap_or_default(), state, priority].map(String::from),
            );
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
            self.add_placeholder_once(Note::new(ignored.line, what));
        }
        let Command {
            words: command,
            analysis,
        } = self.command(
            statement,
            statement.value().unwrap_or_default(),
            keyword,
            Purpose::Notification,
        )?;
        let user = self.user(statement.word(2));
        if let Some(group) = statement.word(3).filter(|group| *group != user) {
            let what = "onemac runs a command with the primary group of its user. Make sure that \
                        this is sufficient";
            self.report_unsupported(
                statement,
                format_args!("the group `{group}` is ignored: {what}"),
            );
        }
        Some(Script {
            line: statement.line,
            role,
            analysis,
            command,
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
    if let Some(other) = instances.find(|other| {
        !other
            .scripts
            .iter()
            .map(effect)
            .eq(chosen.scripts.iter().map(effect))
    }) {
        let only_in = |of: &[Script], not: &[Script]| {
            let own = of
                .iter()
                .filter(|script| !not.iter().any(|it| effect(it) == effect(script)));
            let own: Vec<String> = own
                .map(|script| format!("`{}` as {}", shell_join(&script.command), script.user))
                .collect();
            if own.is_empty() {
                "nothing".into()
            } else {
                own.join(" and ")
            }
        };
        let what = format_args!(
            "instance {}: the nodes have different notify scripts: this one runs {} where another \
             runs {}. All hosts run the same `role_hooks`, which were taken from the other node. \
             {PER_HOST_ADVICE}",
            other.name,
            only_in(&other.scripts, &chosen.scripts),
            only_in(&chosen.scripts, &other.scripts)
        );
        source.lost.push(Note::new(other.line, what));
    }
    source.add_placeholder_once(Note::general(HOOKS));
    let reads_priority = |script: &Script| {
        ["$4", "${4", "argv[4]"]
            .iter()
            .any(|it| script.analysis.code.contains(it))
    };
    if chosen
        .scripts
        .iter()
        .any(|script| script.is_general && reads_priority(script))
    {
        source.add_placeholder_once(Note::general(PRIORITY));
    }
    // A weighted tracker makes a node a backup, whereas any failed check gives a host the role
    // `fault`.
    let weighted = trackers.iter().find(|tracker| tracker.weight > 0);
    let is_ambiguous = trackers.iter().any(|tracker| tracker.weight == 0)
        || chosen
            .scripts
            .iter()
            .any(|script| script.role == Role::Fault && !script.is_general);
    if let Some(tracker) = weighted.filter(|_| is_ambiguous) {
        let what = format!(
            "when {} fails, keepalived runs the scripts for BACKUP, but onemac runs the \
             `role_hooks` for `fault`. Adjust their `when` if that matters",
            tracker.title()
        );
        source.lost.push(Note::new(tracker.line, what));
    }
    let fault_is_backup = weighted.is_some() && !is_ambiguous;
    let hook = |script: &Script| {
        let when = match script.role {
            Role::Fault if fault_is_backup => return None,
            Role::Standby if fault_is_backup => vec![Role::Standby, Role::Fault],
            role => vec![role],
        };
        let (command, user) = (script.command.clone(), Some(script.user.clone()));
        // A backup whose weighted tracker fails or recovers stays a backup, and runs no script.
        let repeat = when.len() == 1;
        Some((
            script.line,
            RoleHook {
                when,
                command,
                user,
                timeout: RoleHook::TIMEOUT,
                repeat,
            },
        ))
    };
    chosen.scripts.iter().filter_map(hook).collect()
}

/// Returns what must be the same on all nodes.
fn effect(script: &Script) -> (Role, &[String], &str) {
    (
        script.role,
        &script.command[..script.command.len() - usize::from(script.is_general)],
        &script.user,
    )
}

/// Reports an instance that only runs scripts. Such scripts usually move an address by other means.
pub(super) fn report_without_vips(scripts: &[Script], source: &mut Source) {
    let what = "this instance has no `virtual_ipaddress`, so its scripts were not imported: a \
                service needs a VIP. If they move an address, add it as a `virtual_ipaddress` to \
                your copies of the files, and import again. For an address that a provider's API \
                moves, see docs/how-to/routed-clouds.md";
    source
        .lost
        .extend(scripts.first().map(|script| Note::new(script.line, what)));
}

/// Reports scripts that cannot be imported because this cluster serves none of their instance's
/// addresses.
pub(super) fn report_unused(scripts: &[Script], source: &mut Source) {
    let what = "this script will not run, because the imported config has no VIP of its instance. \
                Add it to the `role_hooks` of a service";
    source
        .lost
        .extend(scripts.iter().map(|script| Note::new(script.line, what)));
}

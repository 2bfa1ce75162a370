//! Finds weighted scripts that test a server which a notify script starts.
//!
//! Such a script always fails on the backup. That only lowers a priority under keepalived, but a
//! onemac host would be unhealthy, and could not take over.

use onemac_config::Role;

use super::notify::Script;
use super::tracking::{Kind, Tracker};
use crate::assemble::Source;
use crate::notes::Note;

/// Sets `active_only` where the scripts leave no doubt, and otherwise asks the operator.
pub(super) fn mark_active_only(trackers: &mut [Tracker], scripts: &[Script], source: &mut Source) {
    let started = started_on_master(scripts);
    let stopped_on_backup = started
        .iter()
        .find(|name| is_stopped_on_backup(scripts, name));

    for tracker in trackers {
        if tracker.weight == 0 || matches!(tracker.kind, Kind::Interface) {
            continue;
        }

        let tested = started.iter().find(|name| mentions(tracker, name));
        let title = tracker.title();
        if let Some(server) = tested
            && !may_run_on_backup(scripts, server)
            && source.services.is_empty()
        {
            tracker.active_only = true;
            let what = format_args!(
                "{title} tests {server}, which runs only on the master, so its check has \
                 `active_only: true`. A crash of {server} now always causes a failover, whereas \
                 keepalived left the VIPs on the preferred node"
            );
            source.lost.push(Note::new(tracker.line, what));
        } else if let Some(server) = tested.or(stopped_on_backup) {
            let what = format_args!(
                "a notify script starts {server}. If {title} fails on the backup for that reason, \
                 add `active_only: true` to its check. Otherwise the standby would count as \
                 unhealthy, and not take over when {server} crashes. Then also remove `preempt` \
                 and any `preempt_delay`, or a host whose {server} cannot start takes the clients \
                 from a working one"
            );
            source.unknown.push(Note::new(tracker.line, what));
        }
    }
}

fn scripts_for(scripts: &[Script], role: Role) -> impl Iterator<Item = &Script> {
    scripts.iter().filter(move |script| script.role == role)
}

/// Returns the servers that a new master starts. A restart counts if a backup stops the server.
fn started_on_master(scripts: &[Script]) -> Vec<&String> {
    let mut started = Vec::new();
    for script in scripts_for(scripts, Role::Active) {
        let servers = &script.analysis.servers;
        started.extend(&servers.started);

        let restarted = servers.restarted.iter();
        started.extend(restarted.filter(|name| is_stopped_on_backup(scripts, name)));
    }
    started
}

fn is_stopped_on_backup(scripts: &[Script], server: &str) -> bool {
    scripts_for(scripts, Role::Standby)
        .any(|script| script.analysis.servers.stopped.contains(server))
}

fn may_run_on_backup(scripts: &[Script], server: &str) -> bool {
    let is_started = scripts_for(scripts, Role::Standby)
        .map(|script| &script.analysis.servers)
        .any(|servers| servers.started.contains(server) || servers.restarted.contains(server));
    is_started || !is_stopped_on_backup(scripts, server)
}

fn mentions(tracker: &Tracker, server: &str) -> bool {
    tracker.command.iter().any(|word| word.contains(server))
        || tracker.analysis.code.contains(server)
}

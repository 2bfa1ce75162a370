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
pub(super) fn mark(trackers: &mut [Tracker], scripts: &[Script], source: &mut Source) {
    let of = |role| {
        scripts
            .iter()
            .filter(move |it| it.role == role)
            .map(|it| &it.analysis.servers)
    };
    let is_stopped = |name: &String| of(Role::Standby).any(|it| it.stopped.contains(name));
    let may_run_on_backup = |name: &String| {
        !is_stopped(name)
            || of(Role::Standby).any(|it| it.started.contains(name) || it.restarted.contains(name))
    };
    let started: Vec<&String> = of(Role::Active)
        .flat_map(|it| {
            it.started
                .iter()
                .chain(it.restarted.iter().filter(|name| is_stopped(name)))
        })
        .collect();
    for tracker in trackers
        .iter_mut()
        .filter(|it| it.weight > 0 && !matches!(it.kind, Kind::Interface))
    {
        let texts = || tracker.command.iter().chain([&tracker.analysis.code]);
        let tested = started
            .iter()
            .find(|name| texts().any(|text| text.contains(name.as_str())));
        let title = tracker.title();
        if let Some(server) =
            tested.filter(|name| !may_run_on_backup(name) && source.services.is_empty())
        {
            tracker.active_only = true;
            let what = format_args!(
                "{title} tests {server}, which runs only on the master, so its check has \
                 `active_only: true`. A crash of {server} now always causes a failover, whereas \
                 keepalived left the VIPs on the preferred node"
            );
            source.lost.push(Note::new(tracker.line, what));
        } else if let Some(server) = tested.or_else(|| started.iter().find(|name| is_stopped(name)))
        {
            let what = format_args!(
                "a notify script starts {server}. If {title} fails on the backup for that reason, \
                 add `active_only: true` to its check. Otherwise the standby would count as \
                 unhealthy, and not take over when {server} crashes"
            );
            source.unknown.push(Note::new(tracker.line, what));
        }
    }
}

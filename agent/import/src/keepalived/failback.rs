//! Finds setups in which a failed node stays out, because a script stops its keepalived.
//!
//! Database pairs rely on that: the former master has stale data when its server comes back, so the
//! imported service must not preempt.

use std::collections::BTreeSet;

use onemac_config::Role;

use super::Reader;
use super::command::split_command;
use super::syntax::Statement;
use super::tracking::Tracker;
use super::vrrp::Instance;
use crate::assemble::Source;
use crate::notes::Note;

const NO_FAILBACK: &str = "`preempt` is off, because a script stops keepalived on a failed node, \
                           which keeps the clients from returning. Fail back with `onemac \
                           switchover`. A recovered host is a standby again, so run `onemac \
                           drain` on it while its data is stale";

impl Reader<'_> {
    /// Whether the `notify_down` script of a real server stops keepalived.
    pub(super) fn notify_down_stops_keepalived(&self, file: &Statement) -> bool {
        let scripts: BTreeSet<&str> = file
            .all("virtual_server")
            .filter_map(|service| service.get("real_server")?.value_of("notify_down"))
            .collect();

        let mut commands = scripts.into_iter().flat_map(split_command);
        commands.any(|command| self.analyse(&command).controls_keepalived)
    }
}

/// Returns whether the preferred node stays out after a failure, and adds a note if so.
pub(super) fn is_manual(preferred: &Instance, trackers: &[Tracker], source: &mut Source) -> bool {
    let by_tracker = trackers
        .iter()
        .any(|tracker| tracker.analysis.controls_keepalived);
    let by_hook = preferred.scripts.iter().any(|script| {
        matches!(script.role, Role::Standby | Role::Fault) && script.analysis.controls_keepalived
    });
    let by_real_server = source.notify_down_stops_keepalived
        && source.services.iter().any(|service| service.is_master_only);

    let is_manual = by_tracker || by_hook || by_real_server;
    if is_manual {
        source.add_review_note_once(Note::new(preferred.line, NO_FAILBACK));
    }
    is_manual
}

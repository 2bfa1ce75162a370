//! Reports check scripts that end up in several services. keepalived runs a `vrrp_script` once,
//! however many instances track it, whereas each service runs its own checks.

use std::collections::{BTreeMap, HashSet};

use onemac_config::{CheckKind, Service};

use super::BuiltService;
use crate::notes::Note;

/// Maximum number of services that a note names.
const MAX_NAMES: usize = 4;

/// The tracked scripts, by name.
pub(crate) type TrackedScripts = BTreeMap<String, TrackedScript>;

/// A `vrrp_script` that at least one instance tracks.
pub(crate) struct TrackedScript {
    pub(crate) line: usize,
    /// The commands of its checks. They can differ by `reverse`, or by the node that they were
    /// taken from.
    pub(crate) commands: HashSet<Vec<String>>,
}

/// Returns a note for each script that more than one service runs.
pub(super) fn notes(scripts: &TrackedScripts, built: &[BuiltService]) -> Vec<Note> {
    let mut notes = Vec::new();
    for (name, script) in scripts {
        let services: Vec<&str> = built
            .iter()
            .filter(|built| runs(&built.service, script))
            .map(|built| built.service.name.as_str())
            .collect();

        if services.len() > 1 {
            notes.push(Note::new(script.line, describe(name, &services)));
        }
    }
    notes
}

fn runs(service: &Service, script: &TrackedScript) -> bool {
    service.check.iter().any(|check| match &check.kind {
        CheckKind::Exec { command, .. } => script.commands.contains(command),
        _ => false,
    })
}

fn describe(script: &str, services: &[&str]) -> String {
    let count = services.len();
    let mut names = services[..count.min(MAX_NAMES)].join(", ");
    if count > MAX_NAMES {
        names += ", ...";
    }

    format!(
        "script {script} will run {count} times at the same time, once for each service that \
         checks it ({names}), whereas keepalived runs a `vrrp_script` once for all instances. If \
         its runs can disturb each other, as with a scratch file, make them take turns: in each \
         check, write `command: [/usr/bin/flock, --close, SCRIPT, SCRIPT, ARGUMENTS...]` with the \
         script's path, and raise `timeout` above the time of {count} runs"
    )
}

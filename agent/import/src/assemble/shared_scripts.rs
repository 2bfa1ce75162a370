//! Reports check scripts that end up in several services. keepalived runs a `vrrp_script` once,
//! however many instances track it, whereas each service runs its own checks.
//!
//! The note suggests a lock. The wait for it counts towards the check's `timeout`, and with many
//! services a longer `interval` reduces the load. `killall -0`, `pidof` and `pgrep` need no lock.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{CheckKind, Service};

use super::BuiltService;
use crate::notes::Note;
use crate::scripts::{finds_own_copies, only_finds_process, own_file};

/// Maximum number of services that a note names.
const MAX_NAMES: usize = 4;

/// The tracked scripts, by name.
pub(crate) type TrackedScripts = BTreeMap<String, TrackedScript>;

/// A `vrrp_script` that at least one instance tracks.
pub(crate) struct TrackedScript {
    pub(crate) line: usize,
    /// The commands of its checks. They can differ by `reverse`, or by the node that they were
    /// taken from.
    pub(crate) commands: BTreeSet<Vec<String>>,
}

/// Returns a note for each script that runs more often than under keepalived.
pub(super) fn notes(scripts: &TrackedScripts, built: &[BuiltService]) -> Vec<Note> {
    let mut notes = Vec::new();
    for (name, script) in scripts {
        if script.commands.iter().any(|it| only_finds_process(it)) {
            continue;
        }

        let services: Vec<&str> = built
            .iter()
            .filter(|built| runs(&built.service, script))
            .map(|built| built.service.name.as_str())
            .collect();
        if services.len() < 2 {
            continue;
        }

        // keepalived runs a command once for each `vrrp_script` that has it. They share one note.
        let same_command: Vec<&String> = scripts
            .iter()
            .filter(|(_, other)| !other.commands.is_disjoint(&script.commands))
            .map(|(name, _)| name)
            .collect();
        if services.len() > same_command.len() && same_command.first() == Some(&name) {
            notes.push(Note::new(script.line, describe(name, script, &services)));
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

fn describe(name: &str, script: &TrackedScript, services: &[&str]) -> String {
    let count = services.len();
    let mut names = services[..count.min(MAX_NAMES)].join(", ");
    if count > MAX_NAMES {
        names += ", ...";
    }

    // A lock would not help, because the command line of a waiting flock has the pattern too.
    if script.commands.iter().any(|it| finds_own_copies(it)) {
        return format!(
            "{count} copies of script {name} will run at once, for the services {names}. `pgrep -f` \
             then finds the other copies, and can pass although the server has stopped. Start its \
             pattern with `^` and the program's full path, or use `pgrep -x` with the name of the process"
        );
    }

    // Locking a shared program, such as bash, would make unrelated checks wait for each other.
    let (lock, preparation) = match script.commands.iter().find_map(|it| own_file(it)) {
        Some(file) => (file.to_owned(), ""),
        None => (
            lock_file(name),
            ". Create it on every host, empty and readable by the check's user",
        ),
    };
    let settings: Vec<String> = script
        .commands
        .iter()
        .map(|command| locked_command(&lock, command))
        .collect();

    format!(
        "{count} copies of script {name} will run at once, one for each service that checks it \
         ({names}), whereas keepalived runs a `vrrp_script` once for all instances. If they can \
         disturb each other, as with a scratch file, make them take turns: in each check, raise \
         `timeout` above the time of {count} runs, and write {}. The path after `--close` is the \
         lock file{preparation}",
        settings.join(" or ")
    )
}

fn lock_file(script: &str) -> String {
    let name = script.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
    format!("/etc/onemac-{name}.lock")
}

/// Returns a check's `command` setting that runs the command under a lock.
fn locked_command(lock: &str, command: &[String]) -> String {
    let words: Vec<String> = command.iter().map(|word| yaml_word(word)).collect();
    format!(
        "`command: [/usr/bin/flock, --close, {}, {}]`",
        yaml_word(lock),
        words.join(", ")
    )
}

/// Quotes everything but simple paths, which YAML cannot take for anything else.
fn yaml_word(word: &str) -> String {
    let is_path_char = |c: char| c.is_ascii_alphanumeric() || "/-_.".contains(c);
    if word.starts_with('/') && word.chars().all(is_path_char) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "''"))
}

//! Finds the servers that a script starts and stops.

use std::collections::BTreeSet;

use super::base_name;

/// The names of units, init scripts or containers, by what a script does to them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Servers {
    pub(crate) started: BTreeSet<String>,
    pub(crate) restarted: BTreeSet<String>,
    pub(crate) stopped: BTreeSet<String>,
}

impl Servers {
    pub(super) fn find<'a>(commands: impl Iterator<Item = Vec<&'a str>>) -> Self {
        let mut servers = Servers::default();
        for mut words in commands {
            words.retain(|word| !word.starts_with('-'));
            let Some((verb, name)) = (0..words.len()).find_map(|start| action(&words[start..]))
            else {
                continue;
            };

            let set = match verb {
                "start" => &mut servers.started,
                "restart" => &mut servers.restarted,
                "stop" => &mut servers.stopped,
                _ => continue,
            };
            set.insert(name.trim_end_matches(".service").to_owned());
        }
        servers
    }
}

/// Returns the verb and the server of a service manager's command.
fn action<'a>(words: &[&'a str]) -> Option<(&'a str, &'a str)> {
    let (program, arguments) = words.split_first()?;
    match (base_name(program), arguments) {
        ("systemctl" | "docker" | "podman" | "supervisorctl", [verb, name, ..])
        | ("service" | "rc-service", [name, verb, ..]) => Some((verb, name)),
        (name, [verb, ..]) if program.contains("/init.d/") => Some((verb, name)),
        _ => None,
    }
}

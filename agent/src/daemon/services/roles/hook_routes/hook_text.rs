//! Reads role hooks and their scripts, to tell their routes from those that other programs add in
//! the meantime. The kernel does not record who has added a route.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;

use ipnet::IpNet;
use onemac_import::scripts::FindFile;

/// Limits the scripts and data files that are read for one service.
const MAX_FILES: usize = 32;
/// Reading one of the kernel's files can block, or have an effect.
const KERNEL_FILES: [&str; 2] = ["/proc/", "/sys/"];
/// The subcommands of `ip route` that can create a route.
const ADDING: [&str; 4] = ["add", "append", "prepend", "replace"];
/// Words that can stand between the subcommand and the destination, for `ip route` and route(8).
const QUALIFIERS: [&str; 9] = [
    "to",
    "unicast",
    "local",
    "blackhole",
    "unreachable",
    "prohibit",
    "throw",
    "-net",
    "-host",
];

/// Who has added a route that appeared while the hooks ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Hook,
    /// The hooks add a route whose destination they compute.
    Uncertain,
    OtherProgram,
}

/// The words of some commands, and of the text files that they name, directly or indirectly.
pub(super) struct HookText {
    words: Vec<String>,
}

impl HookText {
    pub(super) fn read(commands: &str, find_file: FindFile) -> Self {
        let mut words = split(commands);
        let mut pending = VecDeque::from(words.clone());
        let mut files = BTreeSet::new();

        while files.len() < MAX_FILES
            && let Some(name) = pending.pop_front()
        {
            if files.contains(&name) || KERNEL_FILES.iter().any(|root| name.starts_with(root)) {
                continue;
            }
            let Some(text) = find_file(&name).and_then(|file| file.text) else {
                continue;
            };

            let found = split(&text);
            pending.extend(found.iter().filter(|word| word.starts_with('/')).cloned());
            words.extend(found);
            files.insert(name);
        }
        HookText { words }
    }

    pub(super) fn origin(&self, destination: IpNet) -> Origin {
        let is_destination = |word: &str| match parse_network(word) {
            Some(network) => network == destination,
            None => word == "default" && destination.prefix_len() == 0,
        };

        let added = self.added_destinations();
        if added.iter().any(|word| is_destination(word)) {
            return Origin::Hook;
        }
        if added.iter().all(|word| is_literal(word)) {
            return Origin::OtherProgram;
        }

        // The destination may be the value of a variable, or an entry of a list.
        if self.words.iter().any(|word| is_destination(word)) {
            Origin::Hook
        } else {
            Origin::Uncertain
        }
    }

    /// Returns the word in the place of the destination, for each command that may add a route.
    fn added_destinations(&self) -> Vec<&str> {
        let mut destinations = Vec::new();
        for (index, [word, next]) in self.words.array_windows().enumerate() {
            if adds_route(word, next) {
                let mut arguments = self.words[index + 2..].iter().map(String::as_str);
                let destination = arguments.find(|word| !QUALIFIERS.contains(word));
                destinations.push(destination.unwrap_or_default());
            }
        }
        destinations
    }
}

/// `ip` accepts abbreviations, and a script may take the subcommand from a variable.
fn adds_route(object: &str, subcommand: &str) -> bool {
    let is_route = "route".starts_with(object) || object.ends_with("bin/route");
    let may_add = ADDING.iter().any(|name| name.starts_with(subcommand));
    is_route && (may_add || subcommand.starts_with('$'))
}

fn is_literal(destination: &str) -> bool {
    destination == "default" || parse_network(destination).is_some()
}

fn parse_network(word: &str) -> Option<IpNet> {
    let host = word.parse::<IpAddr>().map(IpNet::from);
    host.or_else(|_| word.parse()).ok()
}

/// Splits a script in any language at its punctuation, and leaves out comment lines.
fn split(text: &str) -> Vec<String> {
    text.lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"$./:_-".contains(c)))
        .filter(|word| !word.is_empty())
        .map(String::from)
        .collect()
}

#[cfg(test)]
mod tests {
    use onemac_import::scripts::File;

    use super::*;

    fn find_file(name: &str) -> Option<File> {
        let text = match name {
            "notify" => ". /etc/routes.sh",
            "/etc/routes.sh" => "logger /etc/routes.sh\nip route add 10.1.0.0/16 dev eth1",
            "/etc/networks" => "10.1.0.0/16",
            "/proc/kmsg" => panic!("this would block"),
            _ => return None,
        };
        Some(File {
            is_executable: true,
            text: Some(text.into()),
        })
    }

    fn origin(commands: &str, destination: &str) -> Origin {
        HookText::read(commands, find_file).origin(destination.parse().unwrap())
    }

    #[test]
    fn finds_the_routes_that_a_hook_names() {
        for (commands, destination) in [
            ("notify MASTER", "10.1.0.0/16"),
            ("ip r a default via 192.0.2.1", "0.0.0.0/0"),
            (
                "ip -6 route replace 2001:DB8::1 dev eth1",
                "2001:db8::1/128",
            ),
            ("/sbin/route add -net 10.1.0.0/16 eth1", "10.1.0.0/16"),
            ("run(['ip', 'route', 'add', '10.1.0.0/16'])", "10.1.0.0/16"),
            ("read n </etc/networks; ip route add $n", "10.1.0.0/16"),
        ] {
            assert_eq!(origin(commands, destination), Origin::Hook, "{commands}");
        }
    }

    #[test]
    fn other_routes_belong_to_other_programs() {
        for commands in [
            "systemctl restart nginx",
            "notify MASTER",
            "ip route add blackhole 10.2.0.0/16; ping 198.51.100.7",
            "ip route del 198.51.100.7",
            "# ip route add 198.51.100.7",
            "cat /proc/kmsg",
        ] {
            let found = origin(commands, "198.51.100.7/32");
            assert_eq!(found, Origin::OtherProgram, "{commands}");
        }
    }

    #[test]
    fn computed_destination_may_be_any_route() {
        for commands in ["ip route add 10.$n.0.0/16", "ip route \"$@\""] {
            assert_eq!(origin(commands, "10.1.0.0/16"), Origin::Uncertain);
        }
    }
}

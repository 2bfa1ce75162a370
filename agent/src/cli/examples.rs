//! Usage examples for `--help` and the manual pages.

use clap::{Command, CommandFactory};

use super::Cli;

/// Examples for each command, as pairs of command line and description.
pub(crate) const EXAMPLES: &[(&str, &[(&str, &str)])] = &[
    (
        "run",
        &[
            (
                "onemac run --config /etc/onemac/cluster.yaml",
                "Run the agent as the systemd unit does",
            ),
            (
                "onemac run --config cluster.yaml --host ns1 --record night.rec",
                "Record a run for `onemac replay`",
            ),
        ],
    ),
    (
        "init",
        &[
            (
                "onemac init --vip 192.0.2.80 --peer 192.0.2.12",
                "Share all ports of a VIP with one other host",
            ),
            (
                "onemac init --vip 192.0.2.80 --peer 192.0.2.12 --site www.example.org",
                "Set up a web cluster that checks a site and its certificate",
            ),
            (
                "onemac init --vip 192.0.2.80 --peer web2=192.0.2.12%ens18 --service web \
                 --service 25",
                "Check two services, with a peer whose interface has another name",
            ),
            (
                "onemac init --vip 192.0.2.80/24 --peer 192.0.2.12 --service web --link relay",
                "Set up a web cluster on a network that does not flood",
            ),
        ],
    ),
    (
        "join",
        &[(
            "onemac join",
            "Read the token from standard input and set up this host",
        )],
    ),
    (
        "check",
        &[(
            "onemac check /etc/onemac/cluster.yaml",
            "Validate the installed config file",
        )],
    ),
    (
        "schema",
        &[(
            "onemac schema",
            "Print the schema, to save it for your editor",
        )],
    ),
    (
        "plan",
        &[
            (
                "onemac plan cluster.yaml --host ns1",
                "Show everything that the agent would set up on ns1",
            ),
            (
                "onemac plan cluster.yaml --host ns1 --short",
                "Show a one-screen summary",
            ),
            (
                "onemac plan cluster.yaml --host ns1 --alive ns1,ns3",
                "Show the plan for when ns2 is down",
            ),
        ],
    ),
    (
        "owner",
        &[
            (
                "onemac owner 198.51.100.7",
                "Find the host that serves this client",
            ),
            (
                "onemac owner 198.51.100.7 --service dns --config cluster.yaml --alive ns1,ns3",
                "Compute the owner offline, assuming that ns2 is down",
            ),
        ],
    ),
    (
        "status",
        &[
            (
                "onemac status",
                "Show which host serves what, and any warnings",
            ),
            (
                "onemac status --verbose",
                "Add the details of the membership and the kernel",
            ),
            (
                "onemac status --check --service dns",
                "Exit with 0 if this host is serving dns",
            ),
            (
                "onemac status --nagios",
                "Report the state of the cluster to Nagios or Icinga",
            ),
        ],
    ),
    (
        "doctor",
        &[
            ("onemac doctor", "Check the running agent and its host"),
            (
                "onemac doctor /etc/onemac/cluster.yaml",
                "Check this host before the first start",
            ),
        ],
    ),
    (
        "explain",
        &[
            ("onemac explain", "List all warning codes"),
            ("onemac explain host-down", "Explain one code"),
        ],
    ),
    (
        "slices",
        &[("onemac slices", "Print a map of slice ownership")],
    ),
    (
        "events",
        &[
            ("onemac events --since 03:00", "Show events since 03:00 UTC"),
            ("onemac events --follow --json", "Stream events as JSON"),
        ],
    ),
    ("metrics", &[("onemac metrics", "Print all metrics once")]),
    (
        "clients",
        &[
            ("onemac clients", "List the busiest clients"),
            ("onemac clients --host ns2", "List those that ns2 serves"),
        ],
    ),
    ("report", &[("onemac report", "Write a bug report")]),
    ("top", &[("onemac top", "Monitor the cluster")]),
    (
        "drain",
        &[
            (
                "onemac drain --wait",
                "Drain this host and wait for its connections to close",
            ),
            (
                "onemac drain --persist --wait",
                "Drain this host for maintenance that includes a reboot",
            ),
            (
                "onemac drain ns2 --service dns",
                "Drain only the dns service on ns2",
            ),
        ],
    ),
    (
        "resume",
        &[("onemac resume ns2", "Put ns2 back in service")],
    ),
    (
        "switchover",
        &[(
            "onemac switchover lb2 --service dhcp",
            "Make lb2 the active host of dhcp",
        )],
    ),
    (
        "weight",
        &[(
            "onemac weight ns2 3",
            "Give ns2 three times the share of a host with weight 1",
        )],
    ),
    (
        "backend list",
        &[(
            "onemac backend list --service web",
            "List the real servers of web",
        )],
    ),
    (
        "backend weight",
        &[(
            "onemac backend weight 192.0.2.21 2",
            "Give a server twice the share of one with weight 1",
        )],
    ),
    (
        "backend drain",
        &[
            (
                "onemac backend drain 192.0.2.21",
                "Stop sending new connections to a server",
            ),
            (
                "onemac backend drain real1 --move-clients --wait",
                "Empty a machine before a restart",
            ),
        ],
    ),
    (
        "backend resume",
        &[(
            "onemac backend resume real1",
            "Return a drained machine to service",
        )],
    ),
    (
        "backend add",
        &[(
            "onemac backend add 192.0.2.23 --weight 2",
            "Add a server without editing the configuration",
        )],
    ),
    (
        "backend remove",
        &[(
            "onemac backend remove 192.0.2.22",
            "Remove a server and let its connections finish",
        )],
    ),
    (
        "backend reset",
        &[(
            "onemac backend reset --service web",
            "Undo all runtime changes to the servers of web",
        )],
    ),
    (
        "reload",
        &[(
            "onemac reload --wait",
            "Reload the last host and wait until the new configuration is active",
        )],
    ),
    (
        "apply",
        &[
            (
                "onemac apply",
                "Distribute this host's edited config file to all running hosts",
            ),
            (
                "onemac apply --dry-run new.yaml",
                "Show what a file would change, and whether it would be refused",
            ),
        ],
    ),
    (
        "restart",
        &[(
            "onemac restart",
            "Switch to the new binary after a package upgrade",
        )],
    ),
    (
        "replay",
        &[(
            "onemac replay night.rec",
            "Print the decisions in a recording",
        )],
    ),
    (
        "clean",
        &[("onemac clean", "Clean up after an agent that was killed")],
    ),
    (
        "keygen",
        &[
            (
                "onemac keygen /etc/onemac/secret.key",
                "Create the secret for a new cluster",
            ),
            (
                "onemac keygen --add /etc/onemac/secret.key",
                "Start a secret rotation",
            ),
        ],
    ),
    (
        "realserver plan",
        &[(
            "onemac realserver plan cluster.yaml --service web",
            "Show the required commands and why they are needed",
        )],
    ),
    (
        "realserver apply",
        &[(
            "onemac realserver apply cluster.yaml --service web",
            "Configure the real server (run this at every boot)",
        )],
    ),
    (
        "realserver clean",
        &[(
            "onemac realserver clean cluster.yaml --service web",
            "Undo the changes made by `apply`",
        )],
    ),
    (
        "import ipvsadm",
        &[(
            "onemac import ipvsadm /etc/ipvsadm.rules",
            "Convert saved IPVS rules and print the result",
        )],
    ),
    (
        "import keepalived",
        &[(
            "onemac import keepalived lb1.conf lb2.conf",
            "Convert the files of both nodes of a keepalived pair",
        )],
    ),
    (
        "completions",
        &[(
            "onemac completions bash",
            "Print the script to install as /usr/share/bash-completion/completions/onemac",
        )],
    ),
    (
        "man",
        &[
            ("onemac man backend add", "Print the page for a command"),
            (
                "onemac man onemac.yaml",
                "Print the page for the config file format",
            ),
        ],
    ),
];

/// Related commands to list for each command.
pub(crate) const RELATED: &[(&str, &[&str])] = &[
    ("run", &["check", "replay", "clean"]),
    ("init", &["join", "doctor"]),
    ("join", &["init", "doctor"]),
    ("check", &["plan", "doctor", "schema"]),
    ("schema", &["check"]),
    ("plan", &["check"]),
    ("clients", &["owner", "top"]),
    ("report", &["doctor", "events"]),
    ("owner", &["clients", "slices", "status"]),
    ("status", &["explain", "doctor", "top", "events", "metrics"]),
    ("explain", &["status", "doctor"]),
    ("doctor", &["status"]),
    ("slices", &["owner"]),
    ("events", &["status"]),
    ("metrics", &["status"]),
    ("top", &["status"]),
    ("drain", &["resume", "weight"]),
    ("resume", &["drain"]),
    ("switchover", &["drain", "resume"]),
    ("weight", &["drain"]),
    ("backend", &["realserver", "import"]),
    ("reload", &["apply", "check", "status"]),
    ("apply", &["reload", "check"]),
    ("restart", &["status"]),
    ("replay", &["run"]),
    ("keygen", &["reload"]),
    ("realserver", &["backend"]),
    ("import", &["check", "backend"]),
];

/// Formats the examples for a command, one per line.
pub(crate) fn for_command(command: &str) -> Option<String> {
    let (_, examples) = EXAMPLES.iter().find(|(name, _)| *name == command)?;
    Some(
        examples
            .iter()
            .map(|(line, about)| format!("  # {about}\n  {line}\n"))
            .collect(),
    )
}

/// Returns the CLI definition with examples added to each command's help.
pub fn command() -> Command {
    let mut root = Cli::command();
    for (words, _) in EXAMPLES {
        let text = format!("Examples:\n{}", for_command(words).unwrap_or_default());
        root = match words.split_once(' ') {
            Some((parent, name)) => root.mut_subcommand(parent, |parent| {
                parent.mut_subcommand(name, |command| command.after_help(text))
            }),
            None => root.mut_subcommand(words, |command| command.after_help(text)),
        };
    }
    root
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn every_command_has_valid_examples() {
        let mut all = command();
        all.build();
        for command in all
            .get_subcommands()
            .filter(|command| command.get_name() != "help")
        {
            let below: Vec<&str> = command
                .get_subcommands()
                .map(clap::Command::get_name)
                .filter(|name| *name != "help")
                .collect();
            let names = match below.is_empty() {
                true => vec![command.get_name().to_owned()],
                false => below
                    .iter()
                    .map(|name| format!("{} {name}", command.get_name()))
                    .collect(),
            };
            for name in names {
                assert!(for_command(&name).is_some(), "{name} has no example");
            }
        }
        for (name, examples) in EXAMPLES {
            for (line, _) in *examples {
                assert!(line.starts_with(&format!("onemac {name}")), "{line}");
                Cli::try_parse_from(line.split(' '))
                    .unwrap_or_else(|error| panic!("{line}: {error}"));
            }
        }
        let known = |name: &str| {
            all.get_subcommands()
                .any(|command| command.get_name() == name)
        };
        for (name, others) in RELATED {
            assert!(
                known(name) && others.iter().all(|other| known(other)),
                "{name}: {others:?}"
            );
        }
    }
}

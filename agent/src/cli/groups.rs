//! Lists the commands by task in `onemac --help`. clap can only list them in one block.

use clap::Command;

use crate::util::names::wrap_words;

const GROUPS: &[(&str, &[&str])] = &[
    (
        "Everyday",
        &[
            "status",
            "top",
            "events",
            "drain",
            "resume",
            "switchover",
            "weight",
        ],
    ),
    ("Setup", &["init", "join", "import", "keygen"]),
    ("Configuration", &["check", "apply", "reload", "plan"]),
    (
        "Troubleshooting",
        &[
            "doctor", "explain", "clients", "owner", "slices", "metrics", "replay", "report",
        ],
    ),
    ("Agent", &["run", "restart", "clean"]),
    ("Director mode", &["backend", "realserver"]),
    ("Reference", &["man", "completions", "schema"]),
];

const WIDTH: usize = 80;
/// The column in which the descriptions start.
const INDENT: usize = 15;

/// Replaces the list of commands in the help of `onemac` itself.
pub fn with_grouped_help(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let name_width = INDENT - 2;

    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (task, names) in GROUPS {
        text += &format!("\n{header}{task} commands:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = wrapped_description(command);
            text += &format!("  {literal}{name:name_width$}{literal:#}{about}\n");
        }
    }

    text += "\nRun `onemac help COMMAND` for a command's options and examples.\n";
    text += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(text)
}

fn wrapped_description(command: &Command) -> String {
    let about = command
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default();
    let lines = wrap_words(about.split(' '), WIDTH - INDENT, 0);
    lines.join(&format!("\n{:INDENT$}", ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let all = crate::cli::examples::command();
        let mut declared: Vec<&str> = all
            .get_subcommands()
            .filter(|it| !it.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| *names)
            .copied()
            .collect();
        declared.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, declared);
    }
}

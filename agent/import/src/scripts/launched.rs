//! Finds the files that a command line launches, through wrappers such as `timeout` and `sh -c`.

use super::{base_name, simple_commands};

const SHELLS: [&str; 4] = ["sh", "bash", "dash", "zsh"];
const OTHER_INTERPRETERS: [&str; 3] = ["python", "python3", "perl"];
/// Programs that run the rest of their command line, after their options and numeric operands.
const WRAPPERS: [&str; 6] = ["env", "timeout", "nice", "nohup", "sudo", "flock"];
/// Words of the shell that can precede a command.
const SHELL_PREFIXES: [&str; 6] = ["exec", "!", "then", "else", "do", "{"];

/// Returns the wrappers, the program and the script of a command, up to any change of user.
pub(super) fn files(mut words: &[&str]) -> Vec<String> {
    while let [first, rest @ ..] = words
        && (SHELL_PREFIXES.contains(first) || first.contains('='))
    {
        words = rest;
    }
    let Some((program, arguments)) = words.split_first() else {
        return Vec::new();
    };

    let mut found = vec![(*program).to_owned()];
    if changes_user(words) {
        return found;
    }

    let name = base_name(program);
    let is_shell = SHELLS.contains(&name);
    let operands = after_options(arguments);
    if is_shell
        && arguments
            .first()
            .is_some_and(|option| is_command_option(option))
    {
        found.extend(files_of_shell_code(operands));
    } else if is_shell || OTHER_INTERPRETERS.contains(&name) {
        let script = operands.first().filter(|script| script.starts_with('/'));
        found.extend(script.map(|script| (*script).to_owned()));
    } else if name == "flock" {
        // The first operand is the lock.
        found.extend(files(after_options(operands.get(1..).unwrap_or_default())));
    } else if WRAPPERS.contains(&name) {
        found.extend(files(operands));
    }
    found
}

/// Whether a simple command runs its program as another user.
pub(super) fn changes_user(words: &[&str]) -> bool {
    let program = words.iter().find(|word| !SHELL_PREFIXES.contains(word));
    let names_user =
        |word: &&str| word.starts_with("-u") || word.starts_with("--user") || *word == "-iu";

    match program.map(|program| base_name(program)) {
        Some("su" | "runuser" | "setpriv") => !words.contains(&"root"),
        Some("sudo") => words.iter().any(names_user) && !words.contains(&"root"),
        _ => false,
    }
}

fn after_options<'a>(words: &'a [&'a str]) -> &'a [&'a str] {
    let is_option = |word: &&&str| word.starts_with(|c: char| c == '-' || c.is_ascii_digit());
    &words[words.iter().take_while(is_option).count()..]
}

/// Whether a shell's option is `-c`, or a group such as `-ec`.
fn is_command_option(option: &str) -> bool {
    option.starts_with('-') && !option.starts_with("--") && option.ends_with('c')
}

/// Follows the first command of `sh -c CODE NAME ARGUMENT...`.
fn files_of_shell_code(operands: &[&str]) -> Vec<String> {
    let first_command = operands
        .first()
        .and_then(|code| simple_commands(code).next());

    match first_command.as_deref() {
        Some(["$@"] | ["exec", "$@"]) => files(operands.get(2..).unwrap_or_default()),
        Some(words) => files(words),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_script_behind_each_wrapper() {
        let commands: [&[&str]; 8] = [
            &["/s", "/argument"],
            &["/bin/sh", "-e", "/s", "/argument"],
            &["/bin/sh", "-c", "exec /s \"$SERVER_ADDRESS\""],
            &["/bin/sh", "-c", "! /s '/argument'"],
            &[
                "/bin/sh",
                "-c",
                "\"$@\"; [ $? -ne 1 ]",
                "sh",
                "/bin/sh",
                "-c",
                "exec /s",
            ],
            &["/usr/bin/flock", "--close", "/run/lock/s", "/s"],
            &[
                "/usr/bin/env",
                "A=1",
                "timeout",
                "-k",
                "1",
                "5s",
                "python3",
                "/s",
            ],
            &["sudo", "-n", "/s"],
        ];
        for command in commands {
            assert_eq!(files(command).last().unwrap(), "/s", "{command:?}");
        }
    }

    #[test]
    fn stops_at_a_change_of_user() {
        let commands: [&[&str]; 4] = [
            &["su", "postgres", "-c", "/s"],
            &["runuser", "-u", "postgres", "/s"],
            &["sudo", "-u", "postgres", "/s"],
            &["sudo", "--user=postgres", "/s"],
        ];
        for command in commands {
            assert_eq!(files(command), [command[0]]);
        }
    }
}

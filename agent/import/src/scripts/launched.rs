//! Finds the files that a command line launches, through wrappers such as `timeout` and `sh -c`.

use super::{base_name, simple_commands};

pub(super) const SHELLS: [&str; 6] = ["sh", "bash", "dash", "zsh", "ksh", "ash"];
const OTHER_INTERPRETERS: [&str; 3] = ["python", "python3", "perl"];
/// Programs that run the rest of their command line, after their options and numeric operands.
const WRAPPERS: [&str; 6] = ["env", "timeout", "nice", "nohup", "sudo", "flock"];
/// Words of the shell that can precede a command.
const SHELL_PREFIXES: [&str; 8] = ["exec", "!", "if", "elif", "then", "else", "do", "{"];
/// Programs that never run the files among their arguments.
const FILE_TOOLS: [&str; 31] = [
    "echo",
    "printf",
    "logger",
    "pgrep",
    "pkill",
    "pidof",
    "killall",
    "fuser",
    "lsof",
    "test",
    "cat",
    "grep",
    "head",
    "tail",
    "wc",
    "ls",
    "stat",
    "df",
    "cmp",
    "diff",
    "touch",
    "rm",
    "cp",
    "mv",
    "ln",
    "tee",
    "chmod",
    "chown",
    "mount",
    "umount",
    "mountpoint",
];

/// Whether a path that follows these words of a simple command is only printed, tested, read or
/// written.
pub(super) fn introduces_data(before: &[&str]) -> bool {
    if let Some(&(">" | ">>" | "2>" | "2>>" | "open")) = before.last() {
        return true;
    }
    // A substitution starts another command.
    if before.iter().any(|word| word.ends_with(['$', '<'])) {
        return false;
    }

    // Brackets are not words, so the test `[ -f FILE ]` starts with its operator.
    let mut words = before.iter().filter(|word| !SHELL_PREFIXES.contains(word));
    words.next().is_some_and(|first| {
        ["-e", "-f", "-r", "-s", "-w", "-x"].contains(first)
            || FILE_TOOLS.contains(&base_name(first))
    })
}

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
    let options = &arguments[..arguments.len() - operands.len()];
    if is_shell && options.iter().any(|option| is_command_option(option)) {
        found.extend(files_of_shell_code(operands));
    } else if is_shell || OTHER_INTERPRETERS.contains(&name) {
        let script = operands.first().filter(|script| script.starts_with('/'));
        found.extend(script.map(|script| (*script).to_owned()));
    } else if name == "flock" {
        // The first operand is the lock.
        match operands.get(1..).unwrap_or_default() {
            ["-c", code @ ..] => found.extend(files_of_shell_code(code)),
            command => found.extend(files(command)),
        }
    } else if WRAPPERS.contains(&name) {
        found.extend(files(operands));
    }
    found
}

/// Whether these words begin with a program that runs the rest as a user other than root.
pub(super) fn changes_user(words: &[&str]) -> bool {
    let Some((program, arguments)) = words.split_first() else {
        return false;
    };

    let user = match base_name(program) {
        "sudo" => user_option(arguments),
        "su" | "runuser" => user_option(arguments).or_else(|| user_operand(arguments)),
        "gosu" | "su-exec" | "setuidgid" => arguments.first().copied(),
        "setpriv" => arguments
            .iter()
            .find_map(|word| word.strip_prefix("--reuid=")),
        _ => None,
    };
    user.is_some_and(|user| !["root", "0"].contains(&user))
}

/// Returns the value of `-u` or `--user` among the leading options.
fn user_option<'a>(arguments: &[&'a str]) -> Option<&'a str> {
    let options = arguments.iter().take_while(|word| word.starts_with('-'));
    options.enumerate().find_map(|(index, option)| {
        let is_short = !option.starts_with("--");
        if *option == "--user" || (is_short && option.ends_with('u')) {
            return arguments.get(index + 1).copied();
        }
        option.strip_prefix("--user=").or(option.strip_prefix("-u"))
    })
}

/// Returns the user of `su [OPTION...] USER -c COMMAND`, or of `su -c COMMAND USER`.
fn user_operand<'a>(arguments: &[&'a str]) -> Option<&'a str> {
    let is_name = |word: &&str| !word.starts_with('-') && !word.contains('/');
    arguments.iter().copied().find(is_name)
}

/// Skips options, durations and the names of signals.
fn after_options<'a>(words: &'a [&'a str]) -> &'a [&'a str] {
    let is_option = |word: &&&str| {
        word.starts_with(|c: char| c == '-' || c.is_ascii_digit())
            || word.chars().all(|c| c.is_ascii_uppercase())
    };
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
        let commands: [&[&str]; 12] = [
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
            &["sudo", "/s", "-u", "monitor"],
            &["timeout", "-s", "KILL", "5", "/s"],
            &["flock", "-n", "/run/lock/s", "-c", "/s argument"],
            &["bash", "-e", "-c", "/s argument"],
        ];
        for command in commands {
            assert_eq!(files(command).last().unwrap(), "/s", "{command:?}");
        }
    }

    fn analyse_code(code: &str) -> super::super::Analysis {
        let find = |_: &str| {
            Some(super::super::File {
                is_executable: true,
                text: Some(String::new()),
            })
        };
        super::super::analyse(&["/bin/sh", "-c", code].map(String::from), Some(find))
    }

    #[test]
    fn script_behind_a_change_of_user_is_not_among_the_called_files() {
        let is_called = |code| analyse_code(code).called_files.contains(&"/s".to_owned());
        assert!(is_called("true; /s -u monitor"));
        assert!(!is_called("su postgres -c /s"));
        assert!(!is_called(
            "true; if timeout 5 sudo -u postgres /s; then true; fi"
        ));
    }

    #[test]
    fn file_that_is_only_tested_or_written_is_not_called() {
        let is_called = |code| {
            let analysis = analyse_code(&format!("true\n{code}"));
            analysis.called_files.contains(&"/s".to_owned())
        };
        for code in [
            "if [ ! -f /s ]; then true; fi",
            "grep -q up /s",
            "date >> /s",
            "pgrep -f /s",
            "echo \"please run /s\"",
        ] {
            assert!(!is_called(code), "{code}");
        }
        for code in [
            "[ -x /s ] && /s",
            "test \"$(/s)\" = up",
            "echo \"state: $(/s)\"",
            "sh -e /s",
            "ionice /s",
        ] {
            assert!(is_called(code), "{code}");
        }
    }

    #[test]
    fn file_that_is_only_named_is_not_certain_to_run() {
        let analysis = analyse_code("true\n. /library\nif timeout 5 /s; then exportfs /share; fi");
        assert!(analysis.runs("/library") && analysis.runs("/s") && !analysis.runs("/share"));
    }

    #[test]
    fn only_a_start_counts_as_starting_a_server() {
        let starts = |code: &str| analyse_code(&format!("true\n{code}")).starts("nginx");
        for code in [
            "systemctl start haproxy nginx.service",
            "service nginx restart",
            "MASTER) /usr/sbin/nginx ;;",
        ] {
            assert!(starts(code), "{code}");
        }
        for code in [
            "/etc/init.d/nginx stop",
            "nginx -s reload",
            "systemctl disable --now nginx",
            "cp a /etc/nginx",
            "echo start nginx",
        ] {
            assert!(!starts(code), "{code}");
        }
    }

    #[test]
    fn stops_at_a_change_of_user() {
        let commands: [&[&str]; 5] = [
            &["setpriv", "--reuid=postgres", "/s"],
            &["su", "postgres", "-c", "/s"],
            &["runuser", "-u", "postgres", "/s"],
            &["sudo", "-Hu", "postgres", "/s"],
            &["sudo", "--user=postgres", "/s"],
        ];
        for command in commands {
            assert!(changes_user(command), "{command:?}");
            assert_eq!(files(command), [command[0]]);
        }
        assert!(!changes_user(&["su", "-", "-c", "/s"]));
    }
}

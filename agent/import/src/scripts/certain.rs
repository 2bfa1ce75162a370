//! Finds the files that a command certainly runs, on this host and as its own user.
//!
//! Root refuses to run a script that calls such a file if another user can change it. A wrong guess
//! would break a failover, so a file counts only where a program stands, or behind a program that
//! is known to run it as it is. Conditions are not evaluated.

use std::collections::{BTreeMap, BTreeSet};

use super::launched::{SHELLS, changes_user};
use super::shell::{self, Input};
use super::{base_name, interpreter};

/// How deeply code within code is followed, as in `sh -c "eval …"`.
const MAX_DEPTH: usize = 8;

const INTERPRETERS: [&str; 5] = ["python", "perl", "ruby", "php", "node"];
/// Words of the shell that can precede a command.
const KEYWORDS: [&str; 9] = [
    "!", "{", "if", "elif", "then", "else", "do", "while", "until",
];
/// Commands of the shell whose arguments are assignments.
const DECLARATIONS: [&str; 5] = ["export", "local", "readonly", "declare", "typeset"];

/// A program that runs the rest of its command line.
struct Wrapper {
    name: &'static str,
    /// The options whose value is the next word.
    valued_options: &'static [&'static str],
    /// How many operands precede the command.
    operands: usize,
}

const fn wrapper(
    name: &'static str,
    valued_options: &'static [&'static str],
    operands: usize,
) -> Wrapper {
    Wrapper {
        name,
        valued_options,
        operands,
    }
}

const WRAPPERS: [Wrapper; 16] = [
    wrapper("chrt", &[], 1),
    wrapper("command", &[], 0),
    wrapper("env", &["-u", "--unset", "-C", "--chdir"], 0),
    wrapper("exec", &["-a"], 0),
    wrapper("flock", &["-w", "--wait", "--timeout", "-E"], 1),
    wrapper("ionice", &["-c", "--class", "-n", "--classdata"], 0),
    wrapper("nice", &["-n", "--adjustment"], 0),
    wrapper("nohup", &[], 0),
    wrapper("setsid", &[], 0),
    wrapper("stdbuf", &["-i", "-o", "-e"], 0),
    wrapper("systemd-cat", &["-t", "--identifier", "-p"], 0),
    wrapper("systemd-run", &["-u", "--unit", "-E", "--description"], 0),
    wrapper("taskset", &[], 1),
    wrapper("time", &["-f", "--format", "-o", "--output"], 0),
    wrapper("timeout", &["-k", "--kill-after", "-s", "--signal"], 1),
    wrapper("xargs", &["-a", "-d", "-I", "-L", "-n", "-P"], 0),
];

/// Returns the files that a command and its script run or source. `script` is the script's text.
pub(super) fn files(command: &[&str], script: &str) -> BTreeSet<String> {
    if changes_user(command) {
        return BTreeSet::new();
    }

    let mut search = Search::default();
    search.files.extend(interpreter(script).map(String::from));
    search.follow_command(command, None);

    if is_shell_script(command, script) {
        search.follow_code(script);
    } else {
        search.files.extend(calls_in_other_language(script));
    }
    search.files
}

#[derive(Default)]
struct Search {
    files: BTreeSet<String>,
    /// Each variable's latest value.
    variables: BTreeMap<String, String>,
    depth: usize,
}

impl Search {
    fn follow_code(&mut self, code: &str) {
        for command in shell::commands(code) {
            let words = Vec::from_iter(command.words.iter().map(String::as_str));
            if restarts_as_other_user(&words) {
                return;
            }
            self.follow_command(&words, command.input.as_ref());
        }
    }

    fn follow_command(&mut self, words: &[&str], input: Option<&Input>) {
        let [program, arguments @ ..] = self.skip_prefixes(words) else {
            return;
        };
        if self.depth == MAX_DEPTH {
            return;
        }

        // A variable with several words may change the user, as in `RUN="nice sudo -u app"`.
        let program = self.add(program);
        if program.contains(char::is_whitespace) {
            return;
        }

        self.depth += 1;
        self.follow_arguments(base_name(&program), arguments, input);
        self.depth -= 1;
    }

    /// Skips keywords and assignments, and records the latter.
    fn skip_prefixes<'a>(&mut self, mut words: &'a [&'a str]) -> &'a [&'a str] {
        loop {
            words = match words {
                ["function", _, rest @ ..] => rest,
                [first, rest @ ..] if KEYWORDS.contains(first) || self.assign(first) => rest,
                _ => return words,
            };
        }
    }

    fn follow_arguments(&mut self, program: &str, arguments: &[&str], input: Option<&Input>) {
        match (program, arguments) {
            ("." | "source", [file, ..]) => {
                self.add(file);
            }
            ("eval", _) => self.follow_code(&arguments.join(" ")),
            ("trap", [code, ..]) => self.follow_code(code),
            ("command", ["-v" | "-V", ..]) => {}
            ("ip", ["netns" | "vrf", "exec", _, command @ ..]) => {
                self.follow_command(command, input);
            }
            _ if DECLARATIONS.contains(&program) => {
                for argument in arguments {
                    self.assign(argument);
                }
            }
            _ if SHELLS.contains(&program) => self.follow_shell(arguments, input),
            _ if is_interpreter(program) => {
                let (options, operands) = split_options(arguments, &[]);
                if !has_short_option(options, &['c', 'e', 'm'])
                    && let Some(script) = operands.first()
                {
                    self.add(script);
                }
            }
            _ => self.follow_wrapper(program, arguments, input),
        }
    }

    fn follow_shell(&mut self, arguments: &[&str], input: Option<&Input>) {
        let (options, operands) = split_options(arguments, &["-o", "-eo", "-euo", "-O"]);
        // With -n, the shell only checks the syntax.
        if has_short_option(options, &['n']) {
            return;
        }

        let operand = operands.first();
        let script = operand.filter(|_| !has_short_option(options, &['s']));
        match (script, input) {
            (Some(code), _) if has_short_option(options, &['c']) => self.follow_code(code),
            (Some(file), _) => {
                self.add(file);
            }
            (None, Some(Input::File(file))) => {
                self.add(file);
            }
            (None, Some(Input::Text(code))) => self.follow_code(code),
            (None, None) => {}
        }
    }

    fn follow_wrapper(&mut self, program: &str, arguments: &[&str], input: Option<&Input>) {
        let Some(wrapper) = WRAPPERS.iter().find(|wrapper| wrapper.name == program) else {
            return;
        };

        let (options, operands) = split_options(arguments, wrapper.valued_options);
        if program == "systemd-run" && options.iter().any(|it| may_change_unit_user(it)) {
            return;
        }

        match operands.get(wrapper.operands..).unwrap_or_default() {
            ["-c" | "--command", code, ..] if program == "flock" => self.follow_code(code),
            command => self.follow_command(command, input),
        }
    }

    /// Records a word if it is an assignment, and returns whether it is.
    fn assign(&mut self, word: &str) -> bool {
        let Some((name, value)) = word.split_once('=') else {
            return false;
        };
        if !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return false;
        }

        self.variables.insert(name.into(), value.trim().into());
        true
    }

    /// Adds the file that a word stands for. Returns the word, or its value if it is a variable.
    fn add(&mut self, word: &str) -> String {
        let variable = word.strip_prefix('$');
        let value = variable.and_then(|name| self.variables.get(name.trim_matches(['{', '}'])));
        let Some(value) = value else {
            self.files.insert(word.into());
            return word.into();
        };

        let first_word = value.split_whitespace().next();
        self.files.extend(first_word.map(String::from));
        value.clone()
    }
}

/// Splits arguments into the leading options with their values, and the rest.
fn split_options<'a>(
    arguments: &'a [&'a str],
    valued_options: &[&str],
) -> (&'a [&'a str], &'a [&'a str]) {
    let mut length = 0;
    while let Some(option) = arguments.get(length).filter(|it| it.starts_with('-')) {
        length += 1 + usize::from(valued_options.contains(option));
    }
    arguments.split_at(length.min(arguments.len()))
}

fn has_short_option(options: &[&str], letters: &[char]) -> bool {
    let mut groups = options.iter().filter_map(|word| word.strip_prefix('-'));
    groups.any(|group| !group.starts_with('-') && group.contains(letters))
}

/// Whether an option of `systemd-run` can select another user, machine or root directory.
fn may_change_unit_user(option: &str) -> bool {
    const PREFIXES: [&str; 8] = [
        "--uid", "--user", "--prop", "-p", "--host", "-H", "--mach", "-M",
    ];
    PREFIXES.iter().any(|prefix| option.starts_with(prefix))
}

/// Whether a script starts itself again as another user, who then runs the rest of it.
fn restarts_as_other_user(words: &[&str]) -> bool {
    const OWN_NAMES: [&str; 3] = ["$0", "${0}", "${BASH_SOURCE"];
    let command = words
        .iter()
        .position(|word| !KEYWORDS.contains(word) && *word != "exec");
    let command = &words[command.unwrap_or_default()..];

    // Elsewhere in a word, `$0` is more likely a field of awk or part of a message.
    let runs_itself = |word: &&str| {
        let code = word
            .trim_start_matches("exec ")
            .trim_start_matches(['"', '\'']);
        OWN_NAMES.iter().any(|name| code.starts_with(name))
    };
    changes_user(command) && command.iter().any(runs_itself)
}

fn is_interpreter(program: &str) -> bool {
    let without_version = program.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    INTERPRETERS.contains(&without_version)
}

fn is_shell_script(command: &[&str], script: &str) -> bool {
    let program = base_name(command.first().copied().unwrap_or_default());
    let shebang = script.lines().next().and_then(|it| it.strip_prefix("#!"));

    match shebang {
        _ if is_interpreter(program) => false,
        Some(line) => line
            .split_whitespace()
            .any(|word| SHELLS.contains(&base_name(word))),
        None => true,
    }
}

/// Returns the programs in calls such as `os.system("/path")` and `subprocess.run(["/path"])`,
/// unless the script may change its user.
fn calls_in_other_language(script: &str) -> Vec<String> {
    const CALLS: [&str; 8] = [
        "system",
        "os.system",
        "os.popen",
        "subprocess.run",
        "subprocess.call",
        "subprocess.check_call",
        "subprocess.check_output",
        "subprocess.Popen",
    ];
    const USER_CHANGES: [&str; 6] = ["setuid", "seteuid", "setreuid", "setresuid", "user=", "$>"];
    if USER_CHANGES.iter().any(|change| script.contains(change)) {
        return Vec::new();
    }

    let mut programs = Vec::new();
    let lines = script.lines().map(str::trim_start);
    for line in lines.filter(|line| !line.starts_with('#')) {
        let Some((before, string)) = line.split_once(['"', '\'']) else {
            continue;
        };

        let call = before.trim_end_matches(['(', '[', ' ']);
        let function = call.rsplit([' ', '(', '=']).next().unwrap_or_default();
        if CALLS.contains(&function) {
            programs.extend(string.split(['"', '\'', ' ']).next().map(String::from));
        }
    }
    programs
}

#[cfg(test)]
mod tests {
    use crate::scripts::{Analysis, File, analyse};

    fn analyse_hook(command: &[&str], script: &str) -> Analysis {
        let find = |path: &str| {
            let text = if path == "/hook" { script } else { "" };
            Some(File {
                is_executable: true,
                text: Some(text.into()),
            })
        };
        let command = Vec::from_iter(command.iter().map(ToString::to_string));
        analyse(&command, Some(find))
    }

    /// Returns whether `/s` is among the called files, and whether it is among the named ones.
    fn classify(command: &[&str], script: &str) -> (bool, bool) {
        let analysis = analyse_hook(command, script);
        let has_it = |files: &[String]| files.iter().any(|file| file == "/s");
        (
            has_it(&analysis.called_files),
            has_it(&analysis.named_files),
        )
    }

    #[test]
    fn script_that_root_certainly_runs_is_called() {
        for code in [
            "/s",
            "\"/s\" argument",
            "cd /d && A='x y' /s 2>&1 | logger",
            ">/dev/null 2>&1 /s",
            "A=1 \\\n  /s",
            "# it's a comment\n/s",
            "echo \"it's $# long\"; /s",
            "su app -c 'cd /d; true'; /s",
            "su app <<-END\n\tit's here\n\tEND\n/s",
            "su app -c \"echo $(/s)\"",
            "su app <<END\necho `/s`\nEND",
            "while ! /s; do sleep 1; done",
            "case $1 in\n  a|b) true ;;\n  (MASTER) /s ;;\nesac",
            "case $1 in a) true ;; esac; /s",
            "start() { /s; }",
            "function start {\n/s\n}",
            "(cd /d; /s) &",
            "n=$((1 << (2 + $#)))\n/s",
            "[[ $1 =~ ^(a|b)$ && -n $(/s) ]]",
            "diff <(/s) /f",
            "S=\"/s\"\n${S} start",
            "S=\"/s start\"\n$S",
            "SH=/bin/sh\n$SH /s",
            "name=${1%)}\n/s",
            "grep -F '[[' /f\n/s",
            "source /s",
            "bash -o pipefail /s",
            "/usr/bin/python3 -u /s",
            "sh -ec 'cd /d; /s'",
            "bash <<'END'\n/s\nEND",
            "sh < /s",
            "eval \"/s start\"",
            "trap '/s' EXIT",
            "exec nice -n 5 timeout -s KILL $LIMIT env A=1 setsid /s",
            "flock -w 5 /lock -c 'true; /s'",
            "ip netns exec blue /s",
            "systemd-run --unit start /s",
            "[ $UID = 0 ] || exec sudo \"$0\"\n/s",
            "#!/usr/bin/python3\nsubprocess.run([\"/s\", \"start\"])",
            "#!/usr/bin/perl\nsystem('/s start');",
        ] {
            assert_eq!(classify(&["/hook"], code), (true, false), "{code}");
        }
    }

    #[test]
    fn script_that_root_may_not_run_is_only_named() {
        for code in [
            "su - app -c \"cd /d; /s\"",
            "su - app -c 'cd /d &&\n/s'",
            "su app -c \"echo \\\"a\\\"; /s \\$(/s)\"",
            "su app <<END\n/s\nEND",
            "su app <<'END'\necho $(/s)\nEND",
            "cat <<A <<B | su app\n/s\nA\n/s\nB",
            "su app -c \\\n  \"/s start\"",
            "sudo -u app \\\n  /s",
            "sudo /s",
            "sudo -u app sh -c 'true; /s'",
            "timeout 5 runuser -u app -- /s",
            "ssh peer 'true; /s'",
            "gosu app /s",
            "setpriv --reuid app /s",
            "systemd-run --uid=app /s",
            "systemd-run -p User=app /s",
            "docker exec app /s",
            "chroot /d /s",
            "as_app /s",
            "$SU /s",
            "RUN='nice sudo -u app'\n$RUN /s",
            "RUN='systemd-run --uid=app'\n$RUN /s",
            "RUN='sudo -u app /bin/sh'\n$RUN /s",
            "S=\"/s\"\nsu app -c \"$S\"",
            "scripts=(\n  /s\n)",
            "case $1 in\n  /s|/t) true ;;\n  /s) true ;;\nesac",
            "[[ -n $1 && /s -nt /t ]]",
            "true # ; /s\nssh peer /s",
            "sh -n /s",
            "command -v /s",
            "flock /s true",
            "[ $UID = 0 ] && exec gosu app \"$0\" \"$@\"\n/s",
            "#!/usr/bin/python3\nsubprocess.run([\"su\", \"app\", \"-c\",\n\"/s\"])",
            "#!/usr/bin/python3\nsubprocess.run([\"/s\"], user=\"app\")",
        ] {
            assert_eq!(classify(&["/hook"], code), (false, true), "{code}");
        }
    }

    #[test]
    fn calls_of_a_script_that_runs_as_another_user_are_only_named() {
        let command = ["sudo", "--user=app", "/hook"];
        assert_eq!(classify(&command, "/s"), (false, true));
    }
}

//! Finds what would keep a check or a notify script from working under onemac. The importer and
//! `onemac doctor` share this.
//!
//! Scripts are not parsed, but searched line by line for well-known commands. A finding is likely
//! but not certain, and a script without findings may still fail. Only `certain` follows the shell's
//! syntax, because a command can be refused for what it finds.

mod addresses;
mod certain;
mod harmless;
mod launched;
mod named_hosts;
mod servers;
mod shell;

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use onemac_config::base_name;

pub use named_hosts::NamedHosts;
pub(crate) use named_hosts::is_same_host;
use servers::Servers;

/// The command that turns on the systemd drop-in for scripts.
pub const INSTALL_DROP_IN: &str = "install -D -m 644 /usr/share/onemac/scripts.conf \
                                   /etc/systemd/system/onemac.service.d/scripts.conf";
/// The file that [`INSTALL_DROP_IN`] creates.
pub(crate) const INSTALLED_DROP_IN: &str = "/etc/systemd/system/onemac.service.d/scripts.conf";

/// The command with which a script finds out whether it runs on the active host.
pub const IS_ACTIVE: &str = "onemac status --check --service NAME";

/// Directories of the distribution's own scripts, which are not read when another script calls
/// them.
const SYSTEM: [&str; 7] = [
    "/bin",
    "/sbin",
    "/lib",
    "/usr/bin",
    "/usr/sbin",
    "/usr/lib",
    "/etc/init.d",
];
/// Programs that run the script named among their arguments.
const INTERPRETERS: [&str; 9] = [
    "sh", "bash", "dash", "zsh", "python", "python3", "perl", "sudo", "timeout",
];
/// Programs that fail or hang in the sandbox of the systemd unit.
const RESTRICTED: [&str; 17] = [
    "mail", "mailx", "sendmail", "mutt", "msmtp", "ssh", "scp", "rsync", "sudo", "su", "runuser",
    "lsof", "fuser", "mount", "umount", "modprobe", "nohup",
];
/// Directories that `ProtectHome=` and `PrivateTmp=` hide.
const HIDDEN: [&str; 4] = ["/root", "/home", "/tmp", "/var/tmp"];
/// Prefixes of the paths that a script can write to in the sandbox.
const WRITABLE: [&str; 5] = [
    "/dev/",
    "/etc/onemac/",
    "/proc/sys/net/",
    "/run/onemac/",
    "/run/onemac@",
];

const MAX_FURTHER_FILES: usize = 16;
const MAX_VARIABLES: usize = 16;

/// A file on the machine.
#[derive(Clone, Debug)]
pub struct File {
    /// Whether the file can be executed.
    pub is_executable: bool,
    /// The contents, unless the file is a binary or cannot be read.
    pub text: Option<String>,
}

/// Looks up a file by its absolute path, or a program by its name. Returns `None` if it does not
/// exist.
pub type FindFile = fn(&str) -> Option<File>;

/// The reason why a command cannot be started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CannotRun {
    /// This program, script or interpreter does not exist.
    Missing(String),
    /// This file lacks the permission to be executed.
    NotExecutable(String),
}

/// What a command and its script were found to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Analysis {
    /// Why the command cannot be started, if it cannot.
    pub cannot_run: Option<CannotRun>,
    /// Whether it is a script without a `#!` line, which the kernel does not execute.
    pub(crate) lacks_shebang: bool,
    /// Whether it stops, kills, starts or restarts keepalived.
    pub controls_keepalived: bool,
    /// Whether it tests that keepalived is running.
    pub tests_keepalived: bool,
    /// Whether it searches the host's addresses, as scripts do to find out if they run on the
    /// master.
    pub searches_addresses: bool,
    /// Whether that search finds a VIP only if it has a label such as `eth0:1`.
    pub needs_label: bool,
    /// Something it does that the sandbox of the systemd unit prevents, phrased to follow "it".
    pub needs_drop_in: Option<String>,
    /// Whether it seems to move an address through a hosting provider's API.
    pub(crate) calls_provider: bool,
    pub(crate) servers: Servers,
    /// The program, and any programs and the script that it wraps.
    pub own_files: Vec<String>,
    /// The interpreter in the script's `#!` line, and the scripts that it certainly sources or calls,
    /// on this host and without a change of user.
    pub called_files: Vec<String>,
    /// The other scripts that it names, such as those behind `su` or `ssh`.
    pub named_files: Vec<String>,
    /// Every program and file that it certainly runs, whether or not that was looked up.
    run_files: BTreeSet<String>,
    /// The command line and the scripts, without comments.
    pub(crate) code: String,
}

impl Analysis {
    /// Whether the command or its scripts run a program of this name, or start such a unit or
    /// container.
    #[must_use]
    pub fn starts(&self, name: &str) -> bool {
        const OTHER_ACTIONS: [&str; 8] = [
            "stop", "disable", "mask", "quit", "reload", "reopen", "status", "-t",
        ];
        const STARTS: [&str; 4] = ["start", "restart", "reload-or-restart", "--now"];
        let is_it = |word: &&str| {
            let unit = base_name(word).trim_end_matches(".service");
            unit.split('@').next() == Some(name)
        };

        // A parenthesis ends the pattern in an arm of `case`.
        let lines = self.code.split(['\n', ')']);
        lines.flat_map(simple_commands).any(|words| {
            let has_any = |wanted: &[&str]| words.iter().any(|word| wanted.contains(word));
            let is_program = launched::files(&words)
                .iter()
                .any(|file| base_name(file) == name);
            let is_started_unit = has_any(&STARTS) && words.iter().any(is_it);

            (is_program || is_started_unit) && !has_any(&OTHER_ACTIONS) && !is_message(&words)
        })
    }

    /// Whether the command or its scripts certainly run or source this file, and do not just name it.
    #[must_use]
    pub fn runs(&self, file: &str) -> bool {
        self.run_files.contains(file)
    }

    /// Whether the command or its scripts list the host's addresses, for any purpose.
    pub(crate) fn lists_addresses(&self) -> bool {
        addresses::lists(&self.code)
    }

    /// Searches the analysed `command` and its scripts for hosts.
    #[must_use]
    pub fn named_hosts(&self, command: &[String]) -> NamedHosts {
        // `code` lacks the variables that `env` sets.
        NamedHosts::in_code(&format!("{}\n{}", command.join(" "), self.code))
    }
}

/// Examines a command, its script, and the scripts that these source or call by absolute path.
/// `find` looks up a file. Without it, only the command line is examined.
#[must_use]
pub fn analyse(command: &[String], find: Option<impl Fn(&str) -> Option<File>>) -> Analysis {
    let find = find.as_ref();
    let command = without_env(command);
    let (script, cannot_run) = match find.map(|find| read_script(command, find)) {
        Some(Ok(script)) => (script, None),
        Some(Err(why)) => (String::new(), Some(why)),
        None => (String::new(), None),
    };

    let mut text = format!("{}\n{script}", command.join(" "));
    let mut further_files = Vec::from_iter(interpreter(&script).map(String::from));
    if let Some(find) = find {
        for (path, further) in further_scripts(&text, find) {
            further_files.push(path);
            text.extend(["\n", &further]);
        }
    }
    let code = code_only(&text);

    // A script that asks the agent may keep its old test, so that it also works under keepalived.
    let is_adapted = code.contains("onemac status") || code.contains("ONEMAC_ROLE");

    let commands = code
        .split('\n')
        .flat_map(simple_commands)
        .filter(|words| !is_message(words));
    let keepalived_names = names_of_keepalived(commands.clone().flatten());

    let words = Vec::from_iter(command.iter().map(String::as_str));
    let own_files = launched::files(&words);
    let mut run_files = certain::files(&words, &script);
    run_files.extend(own_files.iter().cloned());
    let (called_files, named_files) = further_files
        .into_iter()
        .partition(|file| run_files.contains(file));

    // What the sandbox of the systemd unit prevents has to be allowed in a drop-in file.
    let needs_drop_in = commands
        .clone()
        .find_map(|words| restricted_program(&words))
        .or_else(|| code.lines().find_map(restricted_file));

    let controls_keepalived = commands
        .clone()
        .any(|words| controls_keepalived(&words, &keepalived_names));
    let tests_keepalived = !is_adapted
        && commands
            .clone()
            .any(|words| tests_keepalived(&words, &keepalived_names));

    let searches_addresses = !is_adapted && addresses::searches(&code);

    Analysis {
        cannot_run,
        lacks_shebang: lacks_shebang(command, &script),
        controls_keepalived,
        tests_keepalived,
        searches_addresses,
        needs_label: searches_addresses && addresses::needs_label(&code),
        calls_provider: addresses::calls_provider(&code),
        servers: Servers::find(commands),
        own_files,
        called_files,
        named_files,
        run_files,
        needs_drop_in,
        code,
    }
}

/// Removes comments, indentation, printed messages and the opening quotes of assigned values.
fn code_only(text: &str) -> String {
    let lines: Vec<String> = text.lines().map(without_message).collect();
    let text = lines.join("\n").replace("=\"", "=").replace("='", "=");

    let code: Vec<&str> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with('#'))
        .collect();
    code.join("\n")
}

/// Returns the command that `env` runs, or the whole command if `env` has options.
#[must_use]
pub fn without_env(command: &[String]) -> &[String] {
    let Some(rest) = command.strip_prefix(&["/usr/bin/env".to_owned()]) else {
        return command;
    };
    let program = rest
        .iter()
        .position(|word| word.starts_with('-') || !word.contains('='));
    match program {
        Some(index) if !rest[index].starts_with('-') => &rest[index..],
        _ => command,
    }
}

/// Returns the file that a command runs, unless it is one of the distribution's programs.
pub(crate) fn own_file(command: &[String]) -> Option<&str> {
    let (program, arguments) = without_env(command).split_first()?;
    let path = if INTERPRETERS.contains(&base_name(program)) {
        script_argument(arguments)?
    } else {
        program
    };
    (path.starts_with('/') && !is_under(path, &SYSTEM)).then_some(path)
}

/// Whether a command does nothing but look for a process, and cannot find another run of itself.
pub(crate) fn only_finds_process(command: &[String]) -> bool {
    let Some((program, arguments)) = without_env(command).split_first() else {
        return false;
    };
    match base_name(program) {
        "pidof" => true,
        "pgrep" => !pgrep_matches_itself(arguments),
        "killall" => arguments.iter().any(|word| word == "-0"),
        _ => false,
    }
}

/// Whether pgrep searches whole command lines for a pattern that is also in its own.
fn pgrep_matches_itself(arguments: &[String]) -> bool {
    let has_option = |short: char, long: &str| {
        arguments.iter().any(|word| match word.strip_prefix("--") {
            Some(name) => name == long,
            // The letters after an option such as -u are its value.
            None => word.strip_prefix('-').is_some_and(|letters| {
                let mut options = letters.chars().take_while(|it| !"dgGPstuUF".contains(*it));
                options.any(|option| option == short)
            }),
        })
    };

    // Neither `^haproxy` nor `[h]aproxy` matches the command line that it is part of.
    let excludes_itself = arguments.iter().any(|word| word.starts_with(['^', '[']));
    has_option('f', "full") && !has_option('x', "exact") && !excludes_itself
}

/// Whether a command is a pgrep that takes another run of itself for the process that it seeks.
pub(crate) fn finds_own_copies(command: &[String]) -> bool {
    match without_env(command).split_first() {
        Some((program, arguments)) => {
            base_name(program) == "pgrep" && pgrep_matches_itself(arguments)
        }
        None => false,
    }
}

/// Returns the text of the script that a command runs, which is empty for a binary.
fn read_script(
    command: &[String],
    find: impl Fn(&str) -> Option<File>,
) -> Result<String, CannotRun> {
    let Some((program, arguments)) = command.split_first() else {
        return Ok(String::new());
    };
    let file = require(program, &find)?;
    if !file.is_executable {
        return Err(CannotRun::NotExecutable(program.clone()));
    }

    if INTERPRETERS.contains(&base_name(program)) {
        let Some(path) = script_argument(arguments) else {
            return Ok(String::new());
        };
        return Ok(require(path, &find)?.text.unwrap_or_default());
    }

    let text = file.text.unwrap_or_default();
    if let Some(interpreter) = interpreter(&text) {
        if let Some(path) = interpreter.strip_suffix('\r') {
            return Err(CannotRun::Missing(format!("{path}^M (a Windows line end)")));
        }
        require(interpreter, &find)?;
    }
    Ok(text)
}

/// Returns the program in a script's `#!` line, as the kernel reads it.
fn interpreter(script: &str) -> Option<&str> {
    let line = script.strip_prefix("#!")?.split('\n').next()?;
    line.split([' ', '\t']).find(|word| !word.is_empty())
}

fn lacks_shebang(command: &[String], script: &str) -> bool {
    let names_interpreter = command
        .first()
        .is_some_and(|program| INTERPRETERS.contains(&base_name(program)));
    !names_interpreter && !script.is_empty() && interpreter(script).is_none()
}

fn require(path: &str, find: impl Fn(&str) -> Option<File>) -> Result<File, CannotRun> {
    find(path).ok_or_else(|| CannotRun::Missing(path.to_owned()))
}

/// Returns the script among an interpreter's arguments, if it is a literal, absolute path.
fn script_argument(arguments: &[String]) -> Option<&str> {
    let operand = arguments
        .iter()
        .find(|word| !word.starts_with(|c: char| c == '-' || c.is_ascii_digit()))?;
    let path = operand.split([' ', ';', '|', '&', '>']).next()?;
    (path.starts_with('/') && !path.contains(['$', '*'])).then_some(path)
}

/// Splits a line at shell operators, and each part into words without quotes.
fn simple_commands(line: &str) -> impl Iterator<Item = Vec<&str>> + Clone {
    let line = line.split(" # ").next().unwrap_or_default();
    line.split([';', '|', '&', '`']).map(|part| {
        part.split(|c: char| c.is_whitespace() || "'\"(),[]".contains(c))
            .filter(|word| !word.is_empty())
            .collect()
    })
}

/// Whether a command only prints its arguments.
fn is_message(words: &[&str]) -> bool {
    let program = words
        .iter()
        .find(|word| !["then", "else", "do", "{"].contains(word));
    program.is_some_and(|program| {
        ["echo", "printf", "logger", "log", "print"].contains(&base_name(program))
    })
}

/// Returns the path and the text of each script that these lines source or call by its absolute
/// path.
fn further_scripts(text: &str, find: impl Fn(&str) -> Option<File>) -> Vec<(String, String)> {
    let commands = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .flat_map(simple_commands);

    let mut scripts = Vec::new();
    let mut seen = HashSet::new();
    for words in commands {
        let preceding_words = [""].iter().chain(&words);
        for (position, (before, path)) in preceding_words.zip(&words).enumerate() {
            if !path.starts_with('/') || launched::introduces_data(&words[..position]) {
                continue;
            }

            let is_sourced = [".", "source"].contains(before);
            // Reading a file of the kernel may block.
            let is_skipped = is_under(path, &["/dev", "/proc", "/sys"])
                || (is_under(path, &SYSTEM) && !is_sourced);
            if is_skipped || seen.len() == MAX_FURTHER_FILES || !seen.insert(*path) {
                continue;
            }

            let is_run = is_sourced || INTERPRETERS.contains(&base_name(before));
            if let Some(file) = find(path)
                && (is_run || file.is_executable)
                && let Some(text) = file.text
            {
                scripts.push(((*path).to_owned(), text));
            }
        }
    }
    scripts
}

fn is_under(path: &str, directories: &[&str]) -> bool {
    directories
        .iter()
        .any(|directory| Path::new(path).starts_with(directory))
}

/// Removes the quoted text that a line prints, which may look like commands.
fn without_message(line: &str) -> String {
    let message = ["echo \"", "logger \""]
        .iter()
        .find_map(|start| line.split_once(start));
    if let Some((before, rest)) = message
        && let Some((text, after)) = rest.split_once('"')
        && !text.contains("$(")
    {
        return format!("{before}echo{after}");
    }
    line.into()
}

/// Returns the words that stand for keepalived: its own names, and the variables that are assigned
/// one of them.
fn names_of_keepalived<'a>(words: impl Iterator<Item = &'a str>) -> Vec<String> {
    const NAMES: [&str; 3] = ["keepalived", "keepalived.service", "keepalived.pid"];
    let assignments = words.filter_map(|word| word.split_once('='));
    let variables = assignments
        .filter(|(_, value)| NAMES.contains(&base_name(value)))
        .take(MAX_VARIABLES);
    let variables = variables.flat_map(|(name, _)| [format!("${name}"), format!("${{{name}}}")]);

    NAMES
        .map(String::from)
        .into_iter()
        .chain(variables)
        .collect()
}

/// Whether any word, without its directory, is one of `names`.
fn mentions(words: &[&str], names: &[impl AsRef<str>]) -> bool {
    words
        .iter()
        .any(|word| names.iter().any(|name| name.as_ref() == base_name(word)))
}

fn controls_keepalived(words: &[&str], keepalived: &[String]) -> bool {
    // Signal 0 only tests whether the process exists.
    let kills = mentions(words, &["kill", "killall", "pkill"]) && !mentions(words, &["-0"]);
    mentions(words, keepalived) && (kills || mentions(words, &["stop", "start", "restart"]))
}

fn tests_keepalived(words: &[&str], keepalived: &[String]) -> bool {
    const TESTS: [&str; 7] = ["pidof", "pgrep", "ps", "grep", "status", "is-active", "-0"];
    // `grep -v keepalived` only keeps a script in /etc/keepalived from finding itself.
    !words.contains(&"-v") && mentions(words, &TESTS) && mentions(words, keepalived)
}

fn restricted_program(words: &[&str]) -> Option<String> {
    let has_flag_p = words
        .iter()
        .any(|word| word.starts_with('-') && !word.starts_with("--") && word.contains('p'));

    for (index, word) in words.iter().enumerate() {
        if index > 0 && !precedes_program(words[index - 1]) {
            continue;
        }

        let has_path = words
            .get(index + 1)
            .is_some_and(|next| next.starts_with('/'));
        match base_name(word) {
            name if RESTRICTED.contains(&name) => return Some(format!("runs `{name}`")),
            name @ ("ss" | "netstat") if has_flag_p => return Some(format!("runs `{name} -p`")),
            "pidof" if has_path => return Some("runs `pidof` with a path".into()),
            _ => {}
        }
    }
    None
}

/// Whether the word after this one is the name of a program. `$` is what remains of `$(`.
fn precedes_program(word: &str) -> bool {
    ["if", "then", "else", "do", "!", "{", "exec", "-c"].contains(&word) || word.ends_with('$')
}

fn restricted_file(line: &str) -> Option<String> {
    for path in line.split(|c: char| c.is_whitespace() || "'\"=<>".contains(c)) {
        if let Some(hidden) = HIDDEN.iter().find(|hidden| is_under(path, &[hidden])) {
            return Some(format!("uses {hidden}"));
        }
    }

    let redirections = line
        .match_indices('>')
        .filter(|(index, _)| !ends_in_placeholder(&line[..*index]))
        .map(|(index, _)| &line[index + 1..]);
    let mut targets = redirections.chain(line.split("tee ").skip(1));
    targets.any(is_read_only).then(|| "writes to a file".into())
}

/// Whether a `>` after this text closes a placeholder, as in the usage `<version>/<cluster>`.
fn ends_in_placeholder(text: &str) -> bool {
    text.trim_end_matches(|c: char| c.is_alphanumeric() || "-_".contains(c))
        .ends_with('<')
}

/// Whether the target of a redirection or of `tee` may be read-only in the sandbox.
fn is_read_only(target: &str) -> bool {
    let target = target
        .trim_start_matches("-a ")
        .trim_start_matches([' ', '"']);
    target.starts_with(['/', '$']) && !WRITABLE.iter().any(|prefix| target.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> Analysis {
        analyse(
            &["/bin/sh".into(), "-c".into(), text.into()],
            None::<FindFile>,
        )
    }

    #[test]
    fn finds_commands_that_control_keepalived() {
        for text in [
            "pidof nginx || systemctl stop keepalived.service",
            "if [ $n -eq 0 ]; then /etc/init.d/keepalived stop; fi",
            "killall keepalived",
            "true\nSVC=\"keepalived\"\nsystemctl stop ${SVC}",
            "kill $(cat /run/keepalived.pid)",
            "true\nos.system('service keepalived restart')",
        ] {
            assert!(line(text).controls_keepalived, "{text}");
        }
        for text in [
            "true\n# systemctl stop keepalived",
            "true\nlogger 'cannot stop keepalived'",
            "killall -0 keepalived",
            "/etc/keepalived/notify.sh stop",
            "systemctl stop nginx; pidof keepalived",
        ] {
            assert!(!line(text).controls_keepalived, "{text}");
        }
    }

    #[test]
    fn finds_what_the_sandbox_prevents() {
        for (text, expected) in [
            (
                "true\necho up | /usr/bin/mail -s up root",
                Some("runs `mail`"),
            ),
            ("n=$(ss -ltnp | grep -c nginx)", Some("runs `ss -p`")),
            ("pidof /usr/sbin/nginx", Some("runs `pidof` with a path")),
            ("date >> \"$LOG\"", Some("writes to a file")),
            ("date | tee -a /var/log/state", Some("writes to a file")),
            ("cat >>/run/onemac.log", Some("writes to a file")),
            ("cat >>/run/onemac/events", None),
            ("die 'give <version>/<cluster>'", None),
            ("sort </etc/hosts >/var/hosts", Some("writes to a file")),
            ("echo active >/etc/onemac/role", None),
            ("test -f /tmp/up", Some("uses /tmp")),
            ("ss -ltn | grep -q :80 >/dev/null 2>&1", None),
            ("systemctl is-active ssh && pidof mail", None),
            ("/opt/tmp/check /rooted", None),
            ("true\necho \"down; sudo is not needed\"", None),
        ] {
            assert_eq!(line(text).needs_drop_in.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn finds_a_search_for_the_vip() {
        for (text, expected) in [
            ("if ip -4 addr show eth0 | grep -q $1; then :; fi", true),
            ("n=`/sbin/ifconfig | grep -c eth0:1`", true),
            ("ifconfig eth0:1 | awk '/inet/ {print $2}'", true),
            ("hostname -I | grep -qw 192.0.2.80", true),
            ("test -n \"$(ip -o -f inet a s to $1)\"", true),
            ("all=$(ip a)\ncase $all in *2001:db8::80*) ;; esac", true),
            ("if vip in check_output(['ip', 'addr']):", true),
            ("ip route | grep -q default", false),
            (
                "if ip a | grep -q ${V}; then\ncurl -s https://${V}:6443/ || errorExit \"no ${V}\"\nfi",
                false,
            ),
            (
                "if ip a | grep -q $V; then nc -z $V 80 || exit 1; fi",
                false,
            ),
            ("if ip a | grep -q $V; then curl $V; promote; fi", true),
            ("if ip a | grep -q $V; then curl $V || reboot; fi", true),
            ("if ip a | grep -q $V; then curl $V; else exit 1; fi", true),
            ("if ip a | grep -q $V; then curl -XPUT $V/promote; fi", true),
            ("if ip a | grep -q $V; then curl localhost; fi", true),
            ("if ! ip a | grep -q $V; then curl $V; fi", true),
            ("ip address | logger\narping -U $VIP", false),
            (
                "own=$(ip a | awk '{print $4}')\nlogger $own has $VIP",
                false,
            ),
            ("own=$(ip a | awk '{print $4}')\n[ $own = $VIP ]", true),
            ("# use onemac status\nip a | grep -q $VIP", true),
            ("ip addr add 192.0.2.9/24 dev eth1", false),
            ("ifconfig eth1 192.0.2.9 up", false),
            ("own=$(ip a | grep -v 127.0.0.1 | awk '{print $2}')", false),
            (
                "onemac status --check || ip a show eth0 | grep -q $VIP",
                false,
            ),
        ] {
            assert_eq!(
                line(&format!("true\n{text}")).searches_addresses,
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn function_that_only_probes_the_vip_is_harmless() {
        for (body, call, expected) in [
            ("curl -s \"$1\" || errorExit down", "try https://$V/", false),
            ("curl -s \"$1\"\npromote", "try https://$V/", true),
            ("curl -XPUT \"$1\"", "try https://$V/", true),
            ("curl -s \"$1\"", "try https://$V/ || reboot", true),
            ("curl -s \"$1\"", "other https://$V/", true),
        ] {
            let text =
                format!("true\ntry() {{\n{body}\n}}\nif ip a | grep -q $V; then\n{call}\nfi");
            assert_eq!(line(&text).searches_addresses, expected, "{text}");
        }
    }

    #[test]
    fn finds_a_test_for_keepalived() {
        for text in [
            "killall -0 keepalived",
            "ps ax | grep keepalived",
            "systemctl is-active keepalived",
        ] {
            assert!(line(text).tests_keepalived, "{text}");
        }
        for text in [
            "ps ax | grep -v keepalived | grep nginx",
            "/etc/keepalived/web status",
        ] {
            assert!(!line(text).tests_keepalived, "{text}");
        }
    }

    #[test]
    fn reads_the_script_behind_a_command() {
        let find: FindFile = |path| {
            let (is_executable, text) = match path {
                "/bin/sh" | "bash" | "/usr/bin/env" => (true, None),
                "/plain" => (false, Some("pkill keepalived")),
                "/sources" => (true, Some(". /plain")),
                "/calls" => (true, Some("true && bash /plain")),
                "/python2" => (true, Some("#!/usr/bin/python2\n")),
                _ => return None,
            };
            Some(File {
                is_executable,
                text: text.map(String::from),
            })
        };
        let of = |command: &str| {
            analyse(
                &command.split(' ').map(String::from).collect::<Vec<_>>(),
                Some(find),
            )
        };
        assert!(
            of("/usr/bin/env bash /plain").controls_keepalived
                && of("/sources").controls_keepalived
        );
        assert!(of("/usr/bin/env A=1 bash /plain").controls_keepalived);
        assert!(of("/calls").controls_keepalived);
        assert_eq!(of("/usr/bin/env -i A=1 /sources").cannot_run, None);
        assert_eq!(
            of("/plain").cannot_run,
            Some(CannotRun::NotExecutable("/plain".into()))
        );
        for (command, missing) in [
            ("/usr/bin/env killall", "killall"),
            ("/bin/sh /gone", "/gone"),
            ("/python2", "/usr/bin/python2"),
        ] {
            assert_eq!(
                of(command).cannot_run,
                Some(CannotRun::Missing(missing.into()))
            );
        }
    }
}

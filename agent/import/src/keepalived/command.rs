//! Converts keepalived's commands.

use std::rc::Rc;

use super::Reader;
use super::syntax::Statement;

use crate::notes::Note;
use crate::scripts::{
    self, Analysis, CannotRun, File, FindFile, INSTALL_DROP_IN, INSTALLED_DROP_IN, IS_ACTIVE,
};
use crate::words::words;

/// The binary used to look up commands by name, because a config requires an absolute path.
pub(super) const ENV_BINARY: &str = "/usr/bin/env";
/// The shell for commands that use shell syntax. `[[` and `/dev/tcp` require bash.
const SHELL: &str = "/bin/bash";

/// The user as which keepalived runs scripts by default, if it exists.
pub(super) const SCRIPT_USER: &str = "keepalived_script";

/// The advice for a command that differs between the nodes.
pub(super) const PER_HOST_ADVICE: &str = "For each command that must differ, give each host a \
                                          script at the same path that runs its own command, and \
                                          enter that path as `command`";

/// What keepalived runs a command for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Tracker,
    RealServerCheck,
    Notification,
}

/// A converted command.
pub(super) struct Command {
    pub(super) words: Vec<String>,
    pub(super) analysis: Rc<Analysis>,
}

/// The files of a node: those in the copy of its `/etc/keepalived`, and otherwise this machine's.
#[derive(Clone, Copy)]
pub(super) struct NodeFiles<'a> {
    pub(super) find: FindFile,
    pub(super) copy: Option<&'a str>,
}

impl NodeFiles<'_> {
    fn get(self, path: &str) -> Option<File> {
        let copied = self.copy.zip(path.strip_prefix("/etc/keepalived/"));
        copied
            .and_then(|(copy, name)| (self.find)(&format!("{copy}/{name}")))
            .or_else(|| (self.find)(path))
    }
}

impl Reader<'_> {
    pub(super) fn analyse(&self, command: &[String]) -> Analysis {
        scripts::analyse(
            command,
            self.files.map(|files| move |path: &str| files.get(path)),
        )
    }

    /// Returns the user to run a command as: its own, or else keepalived's default.
    pub(super) fn user(&mut self, own: Option<&str>) -> String {
        let users = self.files.and_then(|files| files.get("/etc/passwd")?.text);
        let exists = |user: &str| {
            Some(
                users
                    .as_ref()?
                    .lines()
                    .any(|line| line.split(':').next() == Some(user)),
            )
        };
        let default = if exists(SCRIPT_USER) == Some(true) {
            SCRIPT_USER
        } else {
            "root"
        };
        let user = own
            .or(self.script_user.as_deref())
            .unwrap_or(default)
            .to_owned();
        if exists(&user) == Some(false) {
            self.source.unknown.push(Note::general(format_args!(
                "scripts run as the user {user}, who is not in this machine's /etc/passwd. If the \
                 nodes lack that user too, keepalived ignores those scripts, but under onemac \
                 they fail. Change their `user`, or remove them"
            )));
        }
        user
    }

    /// Converts the command in a statement, and reports what would keep it from working. `owner`
    /// identifies it in notes. Returns `None` if keepalived does not run it.
    pub(super) fn command(
        &mut self,
        statement: &Statement,
        text: &str,
        owner: &str,
        purpose: Purpose,
    ) -> Option<Command> {
        let mut words = self.read(
            statement,
            command(text).map_err(|what| format!("{owner}: {what}")),
        )?;
        if needs_shell(text) {
            let what = format!(
                "`{text}` uses shell syntax. keepalived 2 runs commands without a shell, but the \
                 imported config runs it in bash, so its result may differ. Test the command \
                 before you start the agent"
            );
            self.report_unsupported(statement, what);
            words = vec![SHELL.into(), "-c".into(), text.into()];
        }
        let analysis = self.analyse(&words);
        // Several hooks often run one script, and pass the state as its last argument.
        let is_state = |word: &String| {
            ["master", "backup", "fault"].contains(&word.to_ascii_lowercase().as_str())
        };
        if self.examined.insert(
            words
                .iter()
                .filter(|word| !is_state(word))
                .cloned()
                .collect(),
        ) {
            self.report_script(statement, &analysis, owner, purpose);
            self.report_sandbox(statement, &analysis, owner);
        }
        let is_ignored = matches!(analysis.cannot_run, Some(CannotRun::NotExecutable(_)));
        (!is_ignored).then(|| Command {
            words,
            analysis: Rc::new(analysis),
        })
    }

    fn report_script(
        &mut self,
        statement: &Statement,
        analysis: &Analysis,
        owner: &str,
        purpose: Purpose,
    ) {
        let (effect, setting) = match purpose {
            Purpose::Tracker => (
                "the check fails on every host, which can leave clients unserved",
                "the check",
            ),
            Purpose::RealServerCheck => ("every real server counts as down", "the check"),
            Purpose::Notification => ("the hook fails and raises a warning", "the hook"),
        };
        match &analysis.cannot_run {
            Some(CannotRun::Missing(file)) => self.source.unknown.push(Note::new(
                statement.line,
                format_args!(
                    "{owner}: {file} does not exist on this machine, so it could not be examined. \
                     If it is missing on the nodes too, keepalived has been running without it, \
                     but under onemac {effect}. Install it, or remove {setting}"
                ),
            )),
            Some(CannotRun::NotExecutable(file)) => self.source.unknown.push(Note::new(
                statement.line,
                format_args!(
                    "{owner}: {file} is not executable here. keepalived ignores such a script, so \
                     {setting} was left out. If it is executable on the nodes, or should be, run \
                     `chmod +x {file}` and import again"
                ),
            )),
            None => {}
        }
        if analysis.controls_keepalived {
            let what = match purpose {
                Purpose::Tracker => {
                    "Under onemac that causes no failover: only the script's exit status counts. \
                     Copy the script, replace that command with `exit 1`, and enter the copy as \
                     the check's `command`. If the script sleeps or restarts the server, also \
                     raise `timeout` above its longest run, because a timeout now counts as a \
                     failure"
                }
                _ => {
                    "That has no effect on onemac, and a keepalived that is started again would \
                     compete for the VIPs. Remove that command"
                }
            };
            self.report_unsupported(
                statement,
                format_args!("{owner} stops or restarts keepalived. {what}"),
            );
        } else if analysis.tests_keepalived {
            let what = format_args!(
                "{owner} tests whether keepalived is running, which it will not be after the \
                 cutover. Remove that test, or {setting}"
            );
            self.report_unsupported(statement, what);
        }
        if analysis.searches_addresses {
            let instead = match purpose {
                Purpose::Tracker => {
                    ", or move that part to a second check with `active_only: true`"
                }
                Purpose::Notification => ", or test whether $ONEMAC_ROLE is `active`",
                Purpose::RealServerCheck => "",
            };
            let what = format_args!(
                "{owner} searches the host's addresses, but under onemac every host has the VIP, \
                 on the interface onemac0. To find out whether the host is active, run \
                 `{IS_ACTIVE}` instead{instead}"
            );
            self.report_unsupported(statement, what);
        }
    }

    fn report_sandbox(&mut self, statement: &Statement, analysis: &Analysis, owner: &str) {
        let is_installed = self
            .files
            .is_some_and(|files| files.get(INSTALLED_DROP_IN).is_some());
        if let Some(reason) = analysis
            .needs_drop_in
            .as_ref()
            .filter(|_| !is_installed && !self.needs_drop_in)
        {
            self.needs_drop_in = true;
            let what = format_args!(
                "{owner} {reason}, which the sandbox of onemac's systemd unit prevents. Lift the \
                 sandbox on every host: `{INSTALL_DROP_IN}`"
            );
            self.report_unsupported(statement, what);
        }
    }
}

/// Whether a command has pipes, lists, redirections or substitutions outside quotes.
fn needs_shell(text: &str) -> bool {
    let mut quote = None;
    let unquoted = |c: char| {
        match quote {
            Some(end) if c == end => quote = None,
            None if c == '"' || c == '\'' => quote = Some(c),
            None => return c,
            Some(_) => {}
        }
        '_'
    };
    text.chars()
        .map(unquoted)
        .collect::<String>()
        .split_whitespace()
        .any(|word| {
            word.contains(['|', '`', '<', '>'])
                || word.contains("&&")
                || word.contains("$(")
                || word.ends_with(';')
                || word == "[["
        })
}

fn command(text: &str) -> Result<Vec<String>, String> {
    let mut words = words(text).map_err(|what| format!("`{text}`: {what}"))?;
    match words.first() {
        None => return Err("the command is empty".into()),
        Some(program) if program.starts_with('/') => {}
        Some(_) => words.insert(0, ENV_BINARY.to_owned()),
    }
    Ok(words)
}

/// Wraps a command so that its exit status is inverted.
pub(super) fn negate(command: &[String]) -> Vec<String> {
    vec![
        "/bin/sh".into(),
        "-c".into(),
        format!("! {}", shell_join(command)),
    ]
}

/// Formats a command as a shell command line, with quoting.
pub(super) fn shell_join(words: &[String]) -> String {
    words
        .iter()
        .map(|word| quoted(word))
        .collect::<Vec<_>>()
        .join(" ")
}

pub(super) fn quoted(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.:=,@%+".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Rewrites a command that names a specific server so that it works for any server. A service has a
/// single check, which gets the server's address from an environment variable.
pub(super) fn for_any_server(command: Vec<String>, address: &str) -> Vec<String> {
    let (mut script, mut named) = ("exec".to_owned(), false);
    for word in &command {
        // Match whole addresses only: 10.0.0.12 does not contain 10.0.0.1.
        let is_part = |c: char| c.is_ascii_hexdigit() || c == '.';
        let whole = word.match_indices(address).find(|(at, _)| {
            !word[..*at].ends_with(is_part) && !word[at + address.len()..].starts_with(is_part)
        });
        script += &match whole {
            Some((at, _)) => {
                named = true;
                let (before, after) = (&word[..at], &word[at + address.len()..]);
                let [before, after] = [before, after].map(|text| {
                    if text.is_empty() {
                        "".into()
                    } else {
                        quoted(text)
                    }
                });
                format!(" {before}\"$SERVER_ADDRESS\"{after}")
            }
            None => format!(" {}", quoted(word)),
        };
    }
    if named {
        vec!["/bin/sh".into(), "-c".into(), script]
    } else {
        command
    }
}

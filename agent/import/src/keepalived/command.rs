//! Converts keepalived's commands.

use super::Reader;
use super::syntax::Statement;

use crate::notes::Note;
use crate::scripts::{self, Analysis, CannotRun, INSTALL_DROP_IN, INSTALLED_DROP_IN};
use crate::words::words;

/// The binary used to look up commands by name, because a config requires an absolute path.
pub(super) const ENV_BINARY: &str = "/usr/bin/env";
/// The shell for commands that use shell syntax. `[[` and `/dev/tcp` require bash.
const SHELL: &str = "/bin/bash";

/// The advice for a command that differs between the nodes.
pub(super) const PER_HOST_ADVICE: &str = "For each command that must differ, give each host a script at the same path that runs its own \
                                          command, and enter that path as `command`";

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
    pub(super) controls_keepalived: bool,
}

impl Reader<'_> {
    /// Converts the command in a statement, and reports what would keep it from working. `owner` identifies it in notes.
    pub(super) fn command(
        &mut self,
        statement: &Statement,
        text: &str,
        owner: &str,
        purpose: Purpose,
    ) -> Option<Command> {
        let mut words = self.read(statement, command(text).map_err(|what| format!("{owner}: {what}")))?;
        if needs_shell(text) {
            let what = format!(
                "`{text}` uses shell syntax. keepalived 2 runs commands without a shell, but the imported config runs it in bash, so its \
                 result may differ. Test the command before you start the agent"
            );
            self.report_unsupported(statement, what);
            words = vec![SHELL.into(), "-c".into(), text.into()];
        }
        let analysis = scripts::analyse(&words, self.find_file);
        self.report_script(statement, &analysis, owner, purpose);
        self.report_sandbox(statement, &analysis, owner);
        Some(Command { words, controls_keepalived: analysis.controls_keepalived })
    }

    fn report_script(&mut self, statement: &Statement, analysis: &Analysis, owner: &str, purpose: Purpose) {
        let (effect, setting) = match purpose {
            Purpose::Tracker => {
                ("the check fails on every host, which can leave clients unserved", "the check")
            }
            Purpose::RealServerCheck => ("every real server counts as down", "the check"),
            Purpose::Notification => ("the hook fails and raises a warning", "the hook"),
        };
        match &analysis.cannot_run {
            Some(CannotRun::Missing(file)) => self.source.unknown.push(Note::new(
                statement.line,
                format_args!(
                    "{owner}: {file} does not exist on this machine, so it could not be examined. If it is missing on the nodes \
                     too, keepalived has been running without it, but under onemac {effect}. Install it, or remove {setting}"
                ),
            )),
            Some(CannotRun::NotExecutable(file)) => self.report_unsupported(
                statement,
                format_args!(
                    "{owner}: {file} is not executable. keepalived ignores such a script, but under onemac {effect}. Test it and \
                     run `chmod +x {file}`, or remove {setting}"
                ),
            ),
            None => {}
        }
        if analysis.controls_keepalived {
            let what = match purpose {
                Purpose::Tracker => {
                    "Under onemac that causes no failover: only the script's exit status counts. Copy the script, replace that \
                     command with `exit 1`, and enter the copy as the check's `command`. If the script sleeps or restarts the server, \
                     also raise `timeout` and `interval` above its longest run, because a timeout now counts as a failure"
                }
                _ => {
                    "That has no effect on onemac, and a keepalived that is started again would compete for the VIPs. Remove that command"
                }
            };
            self.report_unsupported(statement, format_args!("{owner} stops or restarts keepalived. {what}"));
        }
        if analysis.searches_addresses {
            let what = format_args!(
                "{owner} searches the host's addresses. If it looks for the VIP to find the master, note that under onemac every \
                 host has the VIP, on the interface onemac0. A check's own connections to the VIP always reach this host, so that part may stay if the server runs \
                 on every host. Otherwise move it to a second check with `active_only: true`"
            );
            self.add_placeholder_once(Note::new(statement.line, what));
        }
    }

    fn report_sandbox(&mut self, statement: &Statement, analysis: &Analysis, owner: &str) {
        let is_installed = self.find_file.is_some_and(|find| find(INSTALLED_DROP_IN).is_some());
        if let Some(reason) = analysis.needs_drop_in.as_ref().filter(|_| !is_installed && !self.needs_drop_in)
        {
            self.needs_drop_in = true;
            let what = format_args!(
                "{owner} {reason}, which the sandbox of onemac's systemd unit prevents. Lift the sandbox on every host: \
                 `{INSTALL_DROP_IN}`"
            );
            self.report_unsupported(statement, what);
        }
        self.add_placeholder_once(Note::general(format_args!(
            "scripts need the systemd drop-in on every host to run as they do under keepalived: `{INSTALL_DROP_IN}`"
        )));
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
    text.chars().map(unquoted).collect::<String>().split_whitespace().any(|word| {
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
    vec!["/bin/sh".into(), "-c".into(), format!("! {}", shell_join(command))]
}

/// Formats a command as a shell command line, with quoting.
pub(super) fn shell_join(words: &[String]) -> String {
    words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ")
}

pub(super) fn quoted(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.:=,@%+".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Rewrites a command that names a specific server so that it works for any server. A service has a single check, which
/// gets the server's address from an environment variable.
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
                let [before, after] =
                    [before, after].map(|text| if text.is_empty() { "".into() } else { quoted(text) });
                format!(" {before}\"$SERVER_ADDRESS\"{after}")
            }
            None => format!(" {}", quoted(word)),
        };
    }
    if named { vec!["/bin/sh".into(), "-c".into(), script] } else { command }
}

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

impl Purpose {
    /// What notes call the command's counterpart in the config.
    fn setting(self) -> &'static str {
        match self {
            Purpose::Tracker | Purpose::RealServerCheck => "the check",
            Purpose::Notification => "the hook",
        }
    }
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
    pub(super) fn get(self, path: &str) -> Option<File> {
        if let Some(copy) = self.copy
            && let Some(name) = path.strip_prefix("/etc/keepalived/")
            && let Some(file) = (self.find)(&format!("{copy}/{name}"))
        {
            return Some(file);
        }
        (self.find)(path)
    }
}

impl Reader<'_> {
    pub(super) fn analyse(&self, command: &[String]) -> Analysis {
        scripts::analyse(
            command,
            self.files.map(|files| move |path: &str| files.get(path)),
        )
    }

    /// Converts the command in a statement, and reports what would keep it from working. `owner`
    /// identifies it in notes. Returns `None` if it cannot be parsed, or if keepalived does not run
    /// it because its file is not executable.
    pub(super) fn command(
        &mut self,
        statement: &Statement,
        text: &str,
        owner: &str,
        purpose: Purpose,
    ) -> Option<Command> {
        let parsed = split_command(text).map_err(|what| format!("{owner}: {what}"));
        let mut words = self.read(statement, parsed)?;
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
        // Report each command only once. Several hooks often run one script, and pass the state as
        // its last argument.
        let without_state = words.iter().filter(|word| !is_vrrp_state(word)).cloned();
        if self.examined.insert(without_state.collect()) {
            self.report_cannot_run(statement, &analysis, owner, purpose);
            if analysis.lacks_shebang {
                self.report_missing_shebang(statement, owner, purpose);
            }
            self.report_keepalived_use(statement, &analysis, owner, purpose);
            if analysis.searches_addresses {
                self.report_address_search(statement, &analysis, owner, purpose);
            }
            self.report_sandbox(statement, &analysis, owner);
        }

        if matches!(analysis.cannot_run, Some(CannotRun::NotExecutable(_))) {
            return None;
        }
        Some(Command {
            words,
            analysis: Rc::new(analysis),
        })
    }

    fn report_cannot_run(
        &mut self,
        statement: &Statement,
        analysis: &Analysis,
        owner: &str,
        purpose: Purpose,
    ) {
        let setting = purpose.setting();
        let effect = match purpose {
            Purpose::Tracker => "the check fails on every host, which can leave clients unserved",
            Purpose::RealServerCheck => "every real server counts as down",
            Purpose::Notification => "the hook fails and raises a warning",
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
                     {setting} was left out for this node. If it is executable on the nodes, or \
                     should be, run `chmod +x {file}` and import again"
                ),
            )),
            None => {}
        }
    }

    fn report_missing_shebang(&mut self, statement: &Statement, owner: &str, purpose: Purpose) {
        let setting = purpose.setting();
        let what = format_args!(
            "{owner} does not start with a valid `#!` line. Debian's keepalived counts such a \
             script as passed without running it, but onemac runs it with /bin/sh. Test it and \
             give it a first line such as `#!/bin/bash`, or remove {setting}"
        );
        self.report_unsupported(statement, what);
    }

    fn report_keepalived_use(
        &mut self,
        statement: &Statement,
        analysis: &Analysis,
        owner: &str,
        purpose: Purpose,
    ) {
        if analysis.controls_keepalived {
            let what = match purpose {
                Purpose::Tracker => {
                    "Under onemac that causes no failover: only the script's exit status counts. \
                     Copy the script, replace that command with `exit 1`, and enter the copy as \
                     the check's `command`. If the script sleeps or restarts the server, also \
                     raise `timeout` above its longest run, because a timeout now counts as a \
                     failure. Leave `preempt` off, or clients return to the failed host"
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
            let setting = purpose.setting();
            let what = format_args!(
                "{owner} tests whether keepalived is running, which it will not be after the \
                 cutover. Remove that test, or {setting}"
            );
            self.report_unsupported(statement, what);
        }
    }

    fn report_address_search(
        &mut self,
        statement: &Statement,
        analysis: &Analysis,
        owner: &str,
        purpose: Purpose,
    ) {
        let instead = match purpose {
            Purpose::Tracker => ", or move that part to a second check with `active_only: true`",
            Purpose::Notification => ", or test whether $ONEMAC_ROLE is `active`",
            Purpose::RealServerCheck => "",
        };

        let (notes, obstacle) = if analysis.needs_label {
            let obstacle = "onemac does not give the VIP the label that it relies on";
            (&mut self.source.lost, obstacle)
        } else {
            let obstacle = "with this config every host has the VIP, on the interface onemac0";
            (&mut self.source.lost_with_vips, obstacle)
        };

        let what = format_args!(
            "{owner} searches the host's addresses, but {obstacle}. To find out whether the host \
             is active, run `{IS_ACTIVE}` instead{instead}"
        );
        notes.push(Note::new(statement.line, what));
    }

    fn report_sandbox(&mut self, statement: &Statement, analysis: &Analysis, owner: &str) {
        let is_installed = self
            .files
            .is_some_and(|files| files.get(INSTALLED_DROP_IN).is_some());
        if is_installed || self.needs_drop_in {
            return;
        }

        if let Some(reason) = &analysis.needs_drop_in {
            self.needs_drop_in = true;
            let what = format_args!(
                "{owner} {reason}, which the sandbox of onemac's systemd unit prevents. Lift the \
                 sandbox on every host: `{INSTALL_DROP_IN}`"
            );
            self.report_unsupported(statement, what);
        }
    }
}

fn is_vrrp_state(word: &str) -> bool {
    ["master", "backup", "fault"].contains(&word.to_ascii_lowercase().as_str())
}

/// Whether a command has pipes, lists, redirections or substitutions outside quotes.
fn needs_shell(text: &str) -> bool {
    mask_quoted(text).split_whitespace().any(|word| {
        word.contains(['|', '`', '<', '>'])
            || word.contains("&&")
            || word.contains("$(")
            || word.ends_with(';')
            || word == "[["
    })
}

/// Replaces quotation marks, and each character between them, with `_`.
fn mask_quoted(text: &str) -> String {
    let mut masked = String::new();
    let mut quote = None;
    for c in text.chars() {
        match quote {
            Some(end) if c == end => quote = None,
            None if c == '"' || c == '\'' => quote = Some(c),
            None => {
                masked.push(c);
                continue;
            }
            Some(_) => {}
        }
        masked.push('_');
    }
    masked
}

/// Splits a command into words, of which the first is an absolute path.
pub(super) fn split_command(text: &str) -> Result<Vec<String>, String> {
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

fn quoted(text: &str) -> String {
    // NUL is the only error. It is left to the validation of the imported config.
    let quoter = shlex::Quoter::new().allow_nul(true);
    quoter.quote(text).unwrap_or_default().into_owned()
}

/// Rewrites a command that names a specific server so that it works for any server. A service has a
/// single check, which gets the server's address from an environment variable.
pub(super) fn for_any_server(command: Vec<String>, address: &str) -> Vec<String> {
    let mut script = "exec".to_owned();
    let mut names_server = false;
    for word in &command {
        script.push(' ');
        let Some((before, after)) = split_at_address(word, address) else {
            script += &quoted(word);
            continue;
        };

        names_server = true;
        if !before.is_empty() {
            script += &quoted(before);
        }
        script += "\"$SERVER_ADDRESS\"";
        if !after.is_empty() {
            script += &quoted(after);
        }
    }

    if names_server {
        vec!["/bin/sh".into(), "-c".into(), script]
    } else {
        command
    }
}

/// Returns the text before and after the first occurrence of `address`.
fn split_at_address<'a>(word: &'a str, address: &str) -> Option<(&'a str, &'a str)> {
    // Match whole addresses only: 10.0.0.12 does not contain 10.0.0.1.
    word.match_indices(address)
        .map(|(start, _)| (&word[..start], &word[start + address.len()..]))
        .find(|(before, after)| {
            !before.ends_with(is_address_char) && !after.starts_with(is_address_char)
        })
}

fn is_address_char(c: char) -> bool {
    c.is_ascii_hexdigit() || c == '.'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_back_the_joined_words() {
        let hard = ["", "a b", "it's", "\"$HOME\"", r"^a\.b$", "`id`;*", "é!"].map(String::from);
        let line = shell_join(&hard);

        let script = format!("printf '%s\\n' {line}");
        let mut shell = std::process::Command::new("/bin/sh");
        let output = shell.args(["-c", &script]).output().unwrap();

        assert_eq!(output.stdout, (hard.join("\n") + "\n").as_bytes());
        // The importer splits its own commands again to find the scripts in them.
        assert_eq!(words(&line).unwrap(), hard);
    }
}

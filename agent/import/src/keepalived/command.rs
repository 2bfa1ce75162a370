//! Converts keepalived's commands.

use super::Reader;
use super::syntax::Statement;

use crate::words::words;

/// The binary used to look up commands by name, because a config requires an absolute path.
const ENV_BINARY: &str = "/usr/bin/env";
/// The shell for commands that use shell syntax. `[[` and `/dev/tcp` require bash.
const SHELL: &str = "/bin/bash";

impl Reader<'_> {
    /// Splits the command in a statement into words. `owner` identifies the enclosing block in notes.
    pub(super) fn command(&mut self, statement: &Statement, text: &str, owner: &str) -> Option<Vec<String>> {
        let words = self.read(statement, command(text).map_err(|what| format!("{owner}: {what}")))?;
        if let Some(directory) = hidden_directory(text) {
            let what = format_args!(
                "{owner} uses {directory}, which onemac's systemd unit hides from checks and hooks. Move the script and the files \
                 that it reads elsewhere, such as /usr/local/bin and /run, and update `command`"
            );
            self.report_unsupported(statement, what);
        }
        if !needs_shell(text) {
            return Some(words);
        }
        let what = format!(
            "`{text}` uses shell syntax. keepalived 2 runs commands without a shell, but the imported config runs it in bash, so its \
             result may differ. Test the command before you start the agent"
        );
        self.report_unsupported(statement, what);
        Some(vec![SHELL.into(), "-c".into(), text.into()])
    }
}

/// Returns the first directory in a command that `ProtectHome` or `PrivateTmp` would hide.
fn hidden_directory(text: &str) -> Option<&'static str> {
    let mut paths = text.split(|c: char| c.is_whitespace() || "'\"=<>".contains(c));
    paths.find_map(|path| {
        ["/root", "/home", "/tmp", "/var/tmp"]
            .into_iter()
            .find(|hidden| std::path::Path::new(path).starts_with(hidden))
    })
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

fn quoted(text: &str) -> String {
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

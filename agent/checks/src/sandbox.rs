//! Explains commands that fail because of the user they run as or the sandbox of the systemd unit,
//! and not because the service is down.

use std::path::Path;
use std::{env, fs};

use crate::failure::Note;

/// The environment variable and its value with which the drop-in lifts the restrictions that the
/// agent itself puts on commands.
pub const UNRESTRICTED: (&str, &str) = ("ONEMAC_SCRIPTS", "unrestricted");

/// The advice for a command that the sandbox may have broken.
pub const DROP_IN_ADVICE: &str =
    "install the drop-in /usr/share/onemac/scripts.conf, whose first lines say how";

/// Directories that `ProtectHome=` and `PrivateTmp=` hide.
const HIDDEN: [&str; 5] = ["/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/"];
/// Programs that are known to work in the sandbox.
const UNAFFECTED: [&str; 3] = ["pgrep", "killall", "systemctl"];
/// Phrases with which a command reports that it lacks a permission.
const DENIED: [&str; 4] = [
    "not permitted",
    "permission denied",
    "access denied",
    "must be root",
];

/// Whether commands run as they do under keepalived.
pub(crate) fn scripts_are_unrestricted() -> bool {
    env::var_os(UNRESTRICTED.0).is_some_and(|value| value == UNRESTRICTED.1)
}

/// Whether systemd started this process.
pub(crate) fn is_systemd_unit() -> bool {
    env::var_os("INVOCATION_ID").is_some()
}

/// The restrictions under which a command ran.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sandbox<'a> {
    /// The user of the command; `None` for root.
    user: Option<&'a str>,
    /// Whether the restrictions of the systemd unit apply.
    is_sandboxed: bool,
    /// Whether `/proc` hides the processes of other users.
    hides_processes: bool,
}

impl<'a> Sandbox<'a> {
    /// Detects the restrictions for a command that runs as `user`, where `None` means root.
    pub(crate) fn detect(user: Option<&'a str>) -> Self {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let cannot_gain_privileges = nix::sys::prctl::get_no_new_privs().unwrap_or(false);

        Sandbox {
            user,
            is_sandboxed: is_systemd_unit()
                && cannot_gain_privileges
                && !scripts_are_unrestricted(),
            hides_processes: hides_processes(&mounts),
        }
    }

    /// Returns a note for a failure with this output, if the restrictions may explain it.
    pub(crate) fn note(self, command: &[String], output: &str) -> Option<Note> {
        match self.hint(command, output) {
            Some(hint) => Some(Note::Restriction(hint)),
            // Commands such as `ss -p` and `mail` fail or hang without a message.
            None if self.is_sandboxed && !is_unaffected(command) => Some(Note::Sandboxed),
            None => None,
        }
    }

    /// Returns the likely cause and fix, if there is a sign of a particular restriction.
    fn hint(self, command: &[String], output: &str) -> Option<String> {
        let output = output.to_ascii_lowercase();
        if self.is_sandboxed
            && let Some(restriction) = evident_restriction(&output)
        {
            return Some(sandbox_hint(restriction));
        }

        if self.hides_processes && (output.is_empty() || output.contains("no process")) {
            return Some(
                "the command cannot see other users' processes (hidepid on /proc, or \
                 ProtectProc=); set `user` to the user of the process it looks for"
                    .into(),
            );
        }

        let is_denied = contains_any(&output, &DENIED);
        // With -q or 2>/dev/null, a refused signal leaves no output.
        let may_be_refused_signal = output.is_empty() && sends_null_signal(command);
        let needs_privileges =
            is_denied || output.contains("no new privileges") || may_be_refused_signal;

        match self.user {
            Some(user) if needs_privileges => Some(format!(
                "the command runs as {user}; set `user: root` if it needs privileges"
            )),
            None if is_denied && self.is_sandboxed => Some(sandbox_hint("limits what root may do")),
            _ => None,
        }
    }
}

/// Returns the restriction of the sandbox that a command's lowercase output points to.
fn evident_restriction(output: &str) -> Option<&'static str> {
    let is_inaccessible =
        contains_any(output, &DENIED) || contains_any(output, &["no such file", "not found"]);

    if is_inaccessible && output.split(' ').any(is_hidden_path) {
        Some("hides /home, /root and /tmp")
    } else if output.contains("read-only file system") {
        Some("makes the file system read-only")
    } else if output.contains("no new privileges") {
        Some("does not allow sudo")
    } else {
        None
    }
}

fn sandbox_hint(restriction: &str) -> String {
    format!("the sandbox of the systemd unit {restriction}; {DROP_IN_ADVICE}")
}

fn contains_any(text: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| text.contains(phrase))
}

fn is_hidden_path(word: &str) -> bool {
    let path = word.trim_start_matches(['\'', '"']);
    HIDDEN.iter().any(|directory| path.starts_with(directory))
}

/// Whether a command looks for a process the way `killall -0` does.
fn sends_null_signal(command: &[String]) -> bool {
    let words: Vec<&str> = command
        .iter()
        .flat_map(|argument| argument.split_whitespace())
        .collect();
    words.contains(&"-0") && words.iter().any(|word| word.contains("kill"))
}

/// Whether a command is known to work in the sandbox.
#[must_use]
pub fn is_unaffected(command: &[String]) -> bool {
    let program = command
        .iter()
        .find(|word| *word != "/usr/bin/env" && !word.contains('='));
    program.is_some_and(|program| {
        UNAFFECTED
            .iter()
            .any(|known| Path::new(program).ends_with(known))
    })
}

/// Whether the topmost mount on `/proc` has the `hidepid` option, which the kernel only lists when
/// it is on.
fn hides_processes(mounts: &str) -> bool {
    mounts
        .lines()
        .rfind(|mount| mount.split(' ').nth(1) == Some("/proc"))
        .is_some_and(|mount| mount.contains("hidepid="))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: Sandbox<'_> = Sandbox {
        user: Some("nobody"),
        is_sandboxed: true,
        hides_processes: false,
    };

    fn hint(sandbox: Sandbox<'_>, command: &str, output: &str) -> String {
        let command: Vec<String> = command.split(' ').map(String::from).collect();
        let note = sandbox.note(&command, output);
        note.map(|note| note.to_string()).unwrap_or_default()
    }

    #[test]
    fn suggests_fix_for_missing_privileges() {
        let refused = "haproxy(7): Operation not permitted haproxy: no process found";
        assert!(hint(UNIT, "killall -0 haproxy", refused).contains("`user: root`"));
        assert!(hint(UNIT, "killall -q -0 haproxy", "").contains("`user: root`"));
        assert!(
            hint(UNIT, "ping", "ping: socket: Operation not permitted").contains("`user: root`")
        );
        let root = Sandbox { user: None, ..UNIT };
        assert!(hint(root, "cat", "cat: /run/a/pid: Permission denied").contains("scripts.conf"));
    }

    #[test]
    fn suggests_fix_for_hidden_files_and_processes() {
        let missing = "setpriv: failed to execute /root/check.sh: No such file or directory";
        assert!(hint(UNIT, "/root/check.sh", missing).contains("hides /home"));
        assert_eq!(
            hint(
                Sandbox {
                    is_sandboxed: false,
                    ..UNIT
                },
                "/root/check.sh",
                missing
            ),
            ""
        );
        assert!(
            hint(UNIT, "touch", "touch: /var/a: Read-only file system")
                .contains("read-only; install the drop-in")
        );
        assert!(
            hint(
                Sandbox {
                    hides_processes: true,
                    ..UNIT
                },
                "pgrep nginx",
                ""
            )
            .contains("hidepid")
        );
    }

    #[test]
    fn service_that_is_down_gets_no_hint() {
        assert_eq!(hint(UNIT, "pgrep nginx", ""), "");
        assert_eq!(
            hint(UNIT, "killall -0 haproxy", "haproxy: no process found"),
            ""
        );
    }

    #[test]
    fn silent_failure_names_the_drop_in_only_in_the_sandbox() {
        assert!(hint(UNIT, "/etc/keepalived/check.sh", "").contains("scripts.conf"));
        assert_eq!(
            hint(
                Sandbox {
                    is_sandboxed: false,
                    ..UNIT
                },
                "/etc/keepalived/check.sh",
                ""
            ),
            ""
        );
    }

    #[test]
    fn uses_topmost_proc_mount() {
        let (open, hidden) = (
            "proc /proc proc rw 0 0\n",
            "proc /proc proc rw,hidepid=invisible 0 0\n",
        );
        assert!(hides_processes(&[open, hidden].concat()));
        assert!(!hides_processes(&[hidden, open].concat()));
    }
}

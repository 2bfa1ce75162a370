//! Explains exec checks that fail because of the user they run as or the sandbox of the systemd unit, and not because the service
//! is down.

use std::fs;

/// Directories that `ProtectHome=` and `PrivateTmp=` hide.
const HIDDEN: [&str; 5] = ["/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/"];

/// The restrictions under which a command ran.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sandbox<'a> {
    /// The user of the command; `None` for root.
    pub(crate) user: Option<&'a str>,
    /// Whether systemd started the agent.
    pub(crate) is_unit: bool,
    /// Whether `/proc` hides the processes of other users.
    pub(crate) hides_processes: bool,
}

impl<'a> Sandbox<'a> {
    /// Detects the restrictions for a command that runs as `user`, where `None` means root.
    pub(crate) fn detect(user: Option<&'a str>) -> Self {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        Sandbox {
            user,
            is_unit: std::env::var_os("INVOCATION_ID").is_some(),
            hides_processes: hides_processes(&mounts),
        }
    }

    /// Returns the likely cause and fix for a failure with this output, if the restrictions explain it.
    pub(crate) fn hint(self, command: &[String], output: &str) -> Option<String> {
        let output = output.to_ascii_lowercase();
        let says = |phrases: &[&str]| phrases.iter().any(|phrase| output.contains(phrase));
        let is_denied = says(&[
            "not permitted",
            "permission denied",
            "access denied",
            "must be root",
            "no new privileges",
        ]);
        let is_hidden =
            |word: &str| HIDDEN.iter().any(|dir| word.trim_start_matches(['\'', '"']).starts_with(dir));
        if self.is_unit
            && (is_denied || says(&["no such file", "not found"]))
            && output.split(' ').any(is_hidden)
        {
            return Some(
                "the systemd unit hides /home, /root and /tmp; move the file, for example to /usr/local"
                    .into(),
            );
        }
        if self.is_unit && says(&["read-only file system"]) {
            return Some(
                "the systemd unit makes the file system read-only; add ReadWritePaths= with `systemctl edit`"
                    .into(),
            );
        }
        if self.hides_processes && (output.is_empty() || says(&["no process"])) {
            return Some(
                "the command cannot see other users' processes (hidepid on /proc, or ProtectProc=); set `user` to the user of the \
                 process it looks for"
                    .into(),
            );
        }
        // With -q or 2>/dev/null, a refused signal leaves no output.
        let words = || command.iter().flat_map(|argument| argument.split_whitespace());
        let sends_signal = || words().any(|word| word == "-0") && words().any(|word| word.contains("kill"));
        match self.user {
            Some(user) if is_denied || output.is_empty() && sends_signal() => {
                Some(format!("the command runs as {user}; set `user: root` if it needs privileges"))
            }
            None if is_denied && self.is_unit => Some(
                "the systemd unit limits root's capabilities; set `user` to the owner of the file or process, or extend \
                 CapabilityBoundingSet= with `systemctl edit`"
                    .into(),
            ),
            _ => None,
        }
    }
}

/// Whether the topmost mount on `/proc` has the `hidepid` option, which the kernel only lists when it is on.
fn hides_processes(mounts: &str) -> bool {
    mounts
        .lines()
        .rfind(|mount| mount.split(' ').nth(1) == Some("/proc"))
        .is_some_and(|mount| mount.contains("hidepid="))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: Sandbox<'_> = Sandbox { user: Some("nobody"), is_unit: true, hides_processes: false };

    fn hint(sandbox: Sandbox<'_>, command: &str, output: &str) -> String {
        sandbox.hint(&[command.to_owned()], output).unwrap_or_default()
    }

    #[test]
    fn suggests_fix_for_missing_privileges() {
        let refused = "haproxy(7): Operation not permitted haproxy: no process found";
        assert!(hint(UNIT, "killall -0 haproxy", refused).contains("`user: root`"));
        assert!(hint(UNIT, "killall -q -0 haproxy", "").contains("`user: root`"));
        assert!(hint(UNIT, "ping", "ping: socket: Operation not permitted").contains("`user: root`"));
        let root = Sandbox { user: None, ..UNIT };
        assert!(hint(root, "cat", "cat: /run/a/pid: Permission denied").contains("CapabilityBoundingSet="));
    }

    #[test]
    fn suggests_fix_for_hidden_files_and_processes() {
        let missing = "setpriv: failed to execute /root/check.sh: No such file or directory";
        assert!(hint(UNIT, "/root/check.sh", missing).contains("hides /home"));
        assert_eq!(hint(Sandbox { is_unit: false, ..UNIT }, "/root/check.sh", missing), "");
        assert!(hint(UNIT, "touch", "touch: /var/a: Read-only file system").contains("ReadWritePaths="));
        assert!(hint(Sandbox { hides_processes: true, ..UNIT }, "pgrep nginx", "").contains("hidepid"));
    }

    #[test]
    fn service_that_is_down_gets_no_hint() {
        assert_eq!(hint(UNIT, "pgrep nginx", ""), "");
        assert_eq!(hint(UNIT, "killall -0 haproxy", "haproxy: no process found"), "");
        assert_eq!(hint(UNIT, "cat", "cat: /run/nginx.pid: No such file or directory"), "");
    }

    #[test]
    fn uses_topmost_proc_mount() {
        let (open, hidden) = ("proc /proc proc rw 0 0\n", "proc /proc proc rw,hidepid=invisible 0 0\n");
        assert!(hides_processes(&[open, hidden].concat()));
        assert!(!hides_processes(&[hidden, open].concat()));
    }
}

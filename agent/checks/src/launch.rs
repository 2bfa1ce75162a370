//! Builds the command line and the environment with which a command is started.
//!
//! Commands are started with posix_spawn and never with fork, because fork holds the allocator and memory map locks and
//! would block the agent's main loop. posix_spawn cannot run code before exec, so setpriv(1) is used to change the
//! user.

use std::fs;
use std::path::Path;

use rustix::process::{getegid, geteuid};

use crate::failure::io_text;
use crate::own_address::LOCAL_CHECK_GID;

/// The user that checks run as by default.
pub(crate) const USER: &str = "nobody";
/// Group for a numeric user ID that is not in `/etc/passwd`. This is Debian's `nogroup`.
const NOGROUP: u32 = 65534;
/// Paths at which util-linux installs setpriv.
const SETPRIV: [&str; 2] = ["/usr/bin/setpriv", "/bin/setpriv"];
/// The `PATH` of every command.
pub const COMMAND_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Environment of every command.
pub const COMMAND_ENVIRONMENT: [(&str, &str); 2] = [("PATH", COMMAND_PATH), ("LC_ALL", "C.UTF-8")];

/// How to start a command.
#[derive(Clone, Copy, Debug)]
pub struct Launch<'a> {
    /// The user to run it as, or `None` for the default user of checks.
    pub user: Option<&'a str>,
    /// Whether it is a health check, whose packets for a VIP must stay on this host.
    pub is_check: bool,
    /// Whether a command of another user may gain privileges, as `sudo` and `sendmail` do.
    pub is_unrestricted: bool,
}

impl Launch<'_> {
    /// Returns the program and the arguments to put in front of the command.
    ///
    /// # Errors
    /// Returns a message for the operator if setpriv or the user is missing.
    pub fn prefix(self) -> Result<Vec<String>, String> {
        let Some(setpriv) = SETPRIV.iter().find(|path| Path::new(path).exists()) else {
            return Err(format!("cannot start the command: {} is missing; install util-linux", SETPRIV[0]));
        };
        // Kill the command when the agent exits.
        let mut words = vec![(*setpriv).to_owned(), "--pdeathsig=KILL".into()];
        let identity = identity(self.user)?;
        if let Some((uid, _)) = identity {
            words.extend([format!("--reuid={uid}"), "--inh-caps=-all".into()]);
            words.extend((!self.is_unrestricted).then(|| "--no-new-privs".into()));
        }
        match identity.map_or(getegid().as_raw(), |(_, gid)| gid) {
            // The nftables rules keep this group's packets for a VIP on this host. The user's own group is retained for
            // file access.
            gid if self.is_check && geteuid().is_root() => {
                words.extend([format!("--regid={LOCAL_CHECK_GID}"), format!("--groups={gid}")]);
            }
            gid if identity.is_some() => words.extend([format!("--regid={gid}"), "--clear-groups".into()]),
            _ => {}
        }
        Ok(words)
    }
}

/// Returns the user and group IDs to switch to, or `None` to keep the agent's own.
fn identity(user: Option<&str>) -> Result<Option<(u32, u32)>, String> {
    let own = geteuid();
    if user.is_none() && !own.is_root() {
        return Ok(None);
    }
    let user = user.unwrap_or(USER);
    let (uid, gid) = look_up_user(user)?;
    match (uid == own.as_raw(), own.is_root()) {
        (true, _) => Ok(None),
        (false, true) => Ok(Some((uid, gid))),
        (false, false) => Err(format!("the agent must run as root to run a command as {user}")),
    }
}

/// Returns the user ID and group ID with which a command runs as `user`.
///
/// Only `/etc/passwd` is read, because lookups in other user databases may hang.
///
/// # Errors
///
/// Returns a message for the operator if the file cannot be read or does not list the name.
pub fn look_up_user(user: &str) -> Result<(u32, u32), String> {
    let users =
        fs::read_to_string("/etc/passwd").map_err(|e| format!("cannot read /etc/passwd: {}", io_text(&e)))?;
    find_user(&users, user).ok_or_else(|| {
        format!("user {user} does not exist in /etc/passwd; for an LDAP or NIS user, give the numeric ID")
    })
}

/// Looks up a user by name or numeric ID in the contents of `/etc/passwd`.
fn find_user(users: &str, user: &str) -> Option<(u32, u32)> {
    let number = user.parse().ok();
    let known = users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let (name, uid, gid) = (fields.next()?, fields.nth(1)?.parse().ok()?, fields.next()?.parse().ok()?);
        (name == user || number == Some(uid)).then_some((uid, gid))
    });
    known.or(number.map(|uid| (uid, NOGROUP)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_by_name_and_number() {
        let users =
            "root:x:0:0:root:/root:/bin/sh\nbroken\nnobody:x:65534:65533:nobody:/:/usr/sbin/nologin\n";
        assert_eq!(find_user(users, "nobody"), Some((65534, 65533)));
        assert_eq!(find_user(users, "65534"), Some((65534, 65533)));
        assert_eq!(find_user(users, "1234"), Some((1234, NOGROUP)));
        assert_eq!(find_user(users, "x"), None);
    }
}

//! Builds the command line and the environment with which a command is started.
//!
//! Commands are started with posix_spawn and never with fork, because fork holds the allocator and
//! memory map locks and would block the agent's main loop. posix_spawn cannot run code before exec,
//! so setpriv(1) is used to change the user.

use std::path::Path;
use std::{env, fs};

use onemac_config::program_name;
use rustix::process::{getegid, geteuid};

use crate::failure::io_text;
use crate::own_address::LOCAL_CHECK_GID;

/// The user that checks run as by default.
pub(crate) const USER: &str = "nobody";
/// Group for a numeric user ID that is not in `/etc/passwd`. This is Debian's `nogroup`.
const NOGROUP: u32 = 65534;
/// Paths at which util-linux installs setpriv.
const SETPRIV: [&str; 2] = ["/usr/bin/setpriv", "/bin/setpriv"];
/// Programs whose first argument is a file to run.
const INTERPRETERS: [&str; 6] = ["sh", "bash", "dash", "python", "python3", "perl"];
/// Directories that are on the `PATH` of every command.
const STANDARD_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the `PATH` of commands: the absolute directories of the unit's `PATH`, and then the
/// standard ones that it lacks. `None` stands for the `PATH` of this process.
#[must_use]
pub fn command_path(of_unit: Option<String>) -> String {
    let inherited = of_unit
        .or_else(|| env::var("PATH").ok())
        .unwrap_or_default();

    let mut directories = Vec::new();
    for directory in inherited.split(':').chain(STANDARD_PATH.split(':')) {
        if directory.starts_with('/') && !directories.contains(&directory) {
            directories.push(directory);
        }
    }
    directories.join(":")
}

/// Returns the variables that every command gets. `user` is as in [`Launch`], and `path` comes from
/// [`command_path`].
#[must_use]
pub fn command_environment(user: Option<&str>, path: &str) -> [(&'static str, String); 3] {
    let default = if geteuid().is_root() {
        USER.into()
    } else {
        geteuid().as_raw().to_string()
    };
    let home = look_up_user(user.unwrap_or(&default))
        .ok()
        .and_then(|account| account.home);

    [
        ("PATH", path.into()),
        ("HOME", home.unwrap_or_else(|| "/".into())),
        ("LC_ALL", "C.UTF-8".into()),
    ]
}

/// A user that commands run as.
#[derive(Debug, PartialEq, Eq)]
pub struct Account {
    uid: u32,
    gid: u32,
    home: Option<String>,
}

impl Account {
    /// Whether the user has the ID 0, under whatever name.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }
}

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
            return Err(format!(
                "cannot start the command: {} is missing; install util-linux",
                SETPRIV[0]
            ));
        };

        // A check is killed when the agent exits. A hook may be meant to outlive it, and otherwise
        // needs time to clean up.
        let death_signal = if self.is_check { "KILL" } else { "clear" };
        let mut words = vec![(*setpriv).to_owned(), format!("--pdeathsig={death_signal}")];

        let identity = identity(self.user)?;
        if let Some(Account { uid, .. }) = identity {
            words.push(format!("--reuid={uid}"));
            words.push("--inh-caps=-all".into());
            if !self.is_unrestricted {
                words.push("--no-new-privs".into());
            }
        }

        let gid = match &identity {
            Some(account) => account.gid,
            None => getegid().as_raw(),
        };
        if self.is_check && geteuid().is_root() {
            // The nftables rules keep this group's packets for a VIP on this host. The user's own
            // group is retained for file access.
            words.push(format!("--regid={LOCAL_CHECK_GID}"));
            words.push(format!("--groups={gid}"));
        } else if identity.is_some() {
            words.push(format!("--regid={gid}"));
            words.push("--clear-groups".into());
        }
        Ok(words)
    }
}

/// Returns a note if a command cannot start because it lacks the commas between its arguments. In
/// YAML, `[/usr/bin/pgrep nginx]` is a list with one entry.
#[must_use]
pub fn unsplit_command(command: &[String]) -> Option<String> {
    let entry = files_to_run(command)
        .into_iter()
        .find(|entry| is_unsplit(entry))?;
    let program = program_name(entry);

    Some(format!(
        "the command cannot start, because the words after {program} count as part of its file \
         name; separate the arguments with commas, as in `[{program}, ARGUMENT]`"
    ))
}

/// Returns the entries that name a file to run: the first, the program behind `env` or `sudo`, and
/// an interpreter's script.
fn files_to_run(command: &[String]) -> Vec<&str> {
    let Some((program, arguments)) = command.split_first() else {
        return Vec::new();
    };

    let next = match program.rsplit('/').next() {
        Some("env" | "sudo") => arguments.iter().position(|word| !is_assignment(word)),
        Some(name) if INTERPRETERS.contains(&name) => Some(0),
        _ => None,
    };
    let inner = next.map_or(&[][..], |index| &arguments[index..]);

    // What follows an option may be a shell's command line.
    let mut files = vec![program.as_str()];
    if inner.first().is_some_and(|word| !word.starts_with('-')) {
        files.extend(files_to_run(inner));
    }
    files
}

fn is_assignment(word: &str) -> bool {
    program_name(word).contains('=')
}

/// Whether an entry has several words, and is neither the path of a file nor on the `PATH`.
fn is_unsplit(entry: &str) -> bool {
    if program_name(entry) == entry {
        return false;
    }

    // The command's user may be able to enter a directory that the agent cannot.
    let is_path = match Path::new("/").join(entry).try_exists() {
        Ok(exists) => exists,
        Err(error) => error.kind() == std::io::ErrorKind::PermissionDenied,
    };
    let exists_in = |directory: &str| Path::new(directory).join(entry).exists();
    !is_path && !command_path(None).split(':').any(exists_in)
}

/// Returns the account to switch to, or `None` to keep the agent's own.
fn identity(user: Option<&str>) -> Result<Option<Account>, String> {
    let own = geteuid();
    if user.is_none() && !own.is_root() {
        return Ok(None);
    }

    let user = user.unwrap_or(USER);
    let account = look_up_user(user)?;
    if account.uid == own.as_raw() {
        Ok(None)
    } else if own.is_root() {
        Ok(Some(account))
    } else {
        Err(format!(
            "the agent must run as root to run a command as {user}"
        ))
    }
}

/// Returns the account with which a command runs as `user`.
///
/// Only `/etc/passwd` is read, because lookups in other user databases may hang.
///
/// # Errors
///
/// Returns a message for the operator if the file cannot be read or does not list the name.
pub fn look_up_user(user: &str) -> Result<Account, String> {
    let users = fs::read_to_string("/etc/passwd")
        .map_err(|e| format!("cannot read /etc/passwd: {}", io_text(&e)))?;

    find_user(&users, user).ok_or_else(|| {
        format!(
            "user {user} does not exist in /etc/passwd; for an LDAP or NIS user, give the numeric \
             ID"
        )
    })
}

/// Looks up a user by name or numeric ID in the contents of `/etc/passwd`.
fn find_user(users: &str, user: &str) -> Option<Account> {
    let numeric_id = user.parse().ok();
    for (name, account) in users.lines().filter_map(parse_passwd_line) {
        if name == user || numeric_id == Some(account.uid) {
            return Some(account);
        }
    }

    numeric_id.map(|uid| Account {
        uid,
        gid: NOGROUP,
        home: None,
    })
}

/// Parses `name:password:uid:gid:comment:home:shell` into the name and the account.
fn parse_passwd_line(line: &str) -> Option<(&str, Account)> {
    let mut fields = line.split(':');
    let name = fields.next()?;
    let uid = fields.nth(1)?.parse().ok()?;
    let gid = fields.next()?.parse().ok()?;
    let home = fields
        .nth(1)
        .filter(|home| !home.is_empty())
        .map(Into::into);

    Some((name, Account { uid, gid, home }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_of_the_unit_comes_first_and_is_completed() {
        assert_eq!(
            command_path(Some("/snap/bin::.:/usr/bin".into())),
            "/snap/bin:/usr/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin:/bin"
        );
    }

    #[test]
    fn users_are_found_by_name_and_number() {
        let users = "root:x:0:0:root:/root:/bin/sh\nbroken\nnobody:x:65534:65533:nobody:/none:/usr/sbin/nologin\n";
        let nobody = Some(Account {
            uid: 65534,
            gid: 65533,
            home: Some("/none".into()),
        });
        assert_eq!(find_user(users, "nobody"), nobody);
        assert_eq!(find_user(users, "65534"), nobody);
        assert_eq!(
            find_user(users, "1234"),
            Some(Account {
                uid: 1234,
                gid: NOGROUP,
                home: None
            })
        );
        assert_eq!(find_user(users, "x"), None);
    }
}

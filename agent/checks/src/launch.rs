//! Builds the command line and the environment with which a command is started.
//!
//! Commands are started with posix_spawn and never with fork, because fork holds the allocator and
//! memory map locks and would block the agent's main loop. posix_spawn cannot run code before exec,
//! so setpriv(1) is used to change the user.

use std::path::Path;
use std::{env, fs};

use onemac_config::{base_name, program_name};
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
    let home = look_up_user(without_group(user.unwrap_or(&default)))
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
    /// `USER` or `USER:GROUP` to run it as, or `None` for the default user of checks.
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
    /// Returns a message for the operator if setpriv, the user or the group is missing.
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
        if let Some(Account { uid, .. }) = identity
            && uid != geteuid().as_raw()
        {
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
            // The nftables rules keep this group's packets for a VIP on this host. The account's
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

    let next = match base_name(program) {
        "env" | "sudo" => arguments.iter().position(|word| !is_assignment(word)),
        name if INTERPRETERS.contains(&name) => Some(0),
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
    let keeps_group = !user.contains(':') || account.gid == getegid().as_raw();
    if account.uid == own.as_raw() && keeps_group {
        Ok(None)
    } else if own.is_root() {
        Ok(Some(account))
    } else {
        Err(format!(
            "the agent must run as root to run a command as {user}"
        ))
    }
}

/// Returns the first part of `USER:GROUP`.
pub(crate) fn without_group(user: &str) -> &str {
    user.split_once(':').map_or(user, |(name, _)| name)
}

/// Returns the account with which a command runs as `USER` or `USER:GROUP`. The group replaces the
/// user's primary group.
///
/// Only `/etc/passwd` and `/etc/group` are read, because lookups in other user databases may hang.
///
/// # Errors
///
/// Returns a message for the operator if a file cannot be read or does not list the name.
pub fn look_up_user(user: &str) -> Result<Account, String> {
    let name = without_group(user);
    let mut account = find_user(&read_database("/etc/passwd")?, name).ok_or_else(|| {
        format!(
            "user {name} does not exist in /etc/passwd; for an LDAP or NIS user, give the numeric \
             ID"
        )
    })?;

    if let Some((_, group)) = user.split_once(':') {
        account.gid = look_up_group(group)?;
    }
    Ok(account)
}

fn look_up_group(group: &str) -> Result<u32, String> {
    if let Ok(gid) = group.parse() {
        return Ok(gid);
    }

    find_group(&read_database("/etc/group")?, group).ok_or_else(|| {
        format!(
            "group {group} does not exist in /etc/group; for an LDAP or NIS group, give the \
             numeric ID"
        )
    })
}

fn read_database(path: &str) -> Result<String, String> {
    fs::read_to_string(path).map_err(|e| format!("cannot read {path}: {}", io_text(&e)))
}

/// Looks up a name in the contents of `/etc/group`, whose lines are `name:password:gid:members`.
fn find_group(groups: &str, group: &str) -> Option<u32> {
    let line = groups
        .lines()
        .find(|line| line.split(':').next() == Some(group))?;
    line.split(':').nth(2)?.parse().ok()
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
    fn groups_are_found_by_their_whole_name() {
        let groups = "broken\nstaff2:x:51:\nstaff:x:50:bob,eve\n";
        assert_eq!(find_group(groups, "staff"), Some(50));
        assert_eq!(find_group(groups, "bob"), None);
        assert_eq!(find_group(groups, "broken"), None);
    }

    #[test]
    fn root_with_any_group_counts_as_root() {
        for user in ["root:root", "0:33", "root:no-such-group"] {
            assert!(crate::is_root(user), "{user}");
        }
        assert!(!crate::is_root("65534:root"));
    }

    #[test]
    fn hook_gets_the_group_as_its_primary_one() {
        let options = |user| {
            let launch = Launch {
                user: Some(user),
                is_check: false,
                is_unrestricted: false,
            };
            launch.prefix().map(|words| words[2..].join(" "))
        };

        if !geteuid().is_root() {
            assert!(
                options("root:4242")
                    .unwrap_err()
                    .contains("must run as root")
            );
            return;
        }
        assert_eq!(options("root:4242").unwrap(), "--regid=4242 --clear-groups");
        assert_eq!(
            options("1234:4242").unwrap(),
            "--reuid=1234 --inh-caps=-all --no-new-privs --regid=4242 --clear-groups"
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

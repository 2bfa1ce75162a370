//! Finds out whether another user can change the files that a command would run as root.

mod examiner;
mod files;
mod mounts;
mod users;
mod writers;

use std::fmt;
use std::path::Path;

use onemac_import::scripts::{Analysis, File, analyse};
use rustix::process::geteuid;

pub(crate) use self::examiner::Examiner;
pub use self::files::find_program;
use self::files::locate;
use self::mounts::Mounts;
use self::writers::{Flaw, Writer};
use crate::launch::{look_up_user, without_group};

/// The reason why root must not run a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exposure {
    /// The first of the command's files that is affected.
    file: String,
    /// Everything that has to be corrected, which is never nothing.
    flaws: Vec<Flaw>,
}

impl Exposure {
    /// Examines the program, the script behind a wrapper, the scripts that it certainly sources or
    /// calls, and the directories and links on the way to them. `search_path` is the command's
    /// `PATH`.
    ///
    /// This blocks for as long as a mount with one of these files hangs.
    #[must_use]
    pub fn of(command: &[String], search_path: &str) -> Option<Self> {
        let mounts = Mounts::default();
        let analysis = analyse_files(command, search_path, &mounts);
        let files = [analysis.own_files, analysis.called_files].concat();
        Self::of_files(files, search_path, &mounts)
    }

    /// Examines each script that a command names, but that root does not certainly run. Such a
    /// script is no reason to refuse the command.
    #[must_use]
    pub fn of_named_scripts(command: &[String], search_path: &str) -> Vec<Self> {
        let mounts = Mounts::default();
        let files = analyse_files(command, search_path, &mounts).named_files;
        files
            .into_iter()
            .filter_map(|file| Self::of_files(vec![file], search_path, &mounts))
            .collect()
    }

    fn of_files(files: Vec<String>, search_path: &str, mounts: &Mounts) -> Option<Self> {
        let mut first_file = None;
        let mut flaws = Vec::new();

        for file in files {
            let Some(path) = locate(&file, search_path) else {
                continue;
            };
            mounts.await_response(&path);

            for flaw in writers::find(&path) {
                if !flaws.contains(&flaw) && !mounts.is_read_only(&flaw.path) {
                    first_file.get_or_insert_with(|| file.clone());
                    flaws.push(flaw);
                }
            }
        }
        first_file.map(|file| Exposure { file, flaws })
    }

    /// Returns the file that another user can change or replace.
    #[must_use]
    pub fn file(&self) -> &str {
        &self.file
    }

    /// Says how to correct the owners and modes.
    #[must_use]
    pub fn remedy(&self) -> String {
        let commands: Option<Vec<String>> = self.flaws.iter().map(Flaw::remedy).collect();
        match commands {
            Some(commands) => format!("read the script, and run `{}`", commands.join(" && ")),
            None => "read the script, and use a copy in a directory that only root can write to, \
                     such as /etc/onemac"
                .into(),
        }
    }

    /// Returns the name of the user who owns the script, or else one of its directories.
    #[must_use]
    pub fn owner(&self) -> Option<String> {
        self.flaws.iter().rev().find_map(|flaw| match flaw.writer {
            Writer::Owner(uid) => Some(users::user_name(uid)),
            _ => None,
        })
    }
}

/// Says who can write to what.
impl fmt::Display for Exposure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flaws: Vec<String> = self.flaws.iter().map(Flaw::to_string).collect();
        f.write_str(&flaws.join(", and "))
    }
}

/// Whether this name or ID stands for the user ID 0, with whatever group.
#[must_use]
pub fn is_root(user: &str) -> bool {
    look_up_user(without_group(user)).is_ok_and(|account| account.is_root())
}

/// Whether this process would run a command as root. `user` is as in [`crate::Launch`].
fn runs_as_root(user: Option<&str>) -> bool {
    geteuid().is_root() && user.is_some_and(is_root)
}

/// A path on a network file system is opened only if the command certainly runs it. Scripts often
/// name a mount in order to test or release it, and must not be held up when it hangs.
fn analyse_files(command: &[String], search_path: &str, mounts: &Mounts) -> Analysis {
    let analyse_with = |may_be_remote: &dyn Fn(&str) -> bool| {
        let find = |name: &str| -> Option<File> {
            let path = Path::new(name);
            if mounts.is_remote(path) && !may_be_remote(name) {
                return None;
            }

            mounts.await_response(path);
            find_program(name, search_path)
        };
        analyse(command, Some(find))
    };

    let mut analysis = analyse_with(&|_| false);
    // Each round finds one more level: the script, and then those that it calls.
    for _ in 0..2 {
        if mounts.has_found_remote() {
            analysis = analyse_with(&|name| analysis.runs(name));
        }
    }
    analysis
}

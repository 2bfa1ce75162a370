//! Converts the user and the group as which keepalived runs a command.

use super::Reader;
use super::syntax::Statement;
use crate::notes::Note;

/// The user as which keepalived runs scripts by default, if it exists.
pub(super) const SCRIPT_USER: &str = "keepalived_script";

/// keepalived's `USER [GROUP]`.
#[derive(Clone)]
pub(super) struct RunAs {
    user: String,
    group: Option<String>,
}

impl RunAs {
    /// Stands for a user with its primary group.
    pub(super) fn user(name: &str) -> Self {
        RunAs {
            user: name.to_owned(),
            group: None,
        }
    }

    /// Reads the words of a statement from `index` on.
    pub(super) fn read(statement: &Statement, index: usize) -> Option<Self> {
        let user = statement.word(index)?;
        let group = statement
            .word(index + 1)
            .map(|group| group.trim_start_matches(':'))
            .filter(|group| !group.is_empty());

        Some(RunAs {
            user: user.to_owned(),
            group: group.map(str::to_owned),
        })
    }
}

impl Reader<'_> {
    /// Returns the `user` of a command: its own, or else keepalived's default.
    pub(super) fn user(&mut self, own: Option<RunAs>) -> String {
        let RunAs { user, group } = own.unwrap_or_else(|| self.default_user());

        self.report_if_unlisted("user", &user, "/etc/passwd");
        if let Some(line) = self.supplementary_groups_line
            && user != "root"
        {
            let only = match &group {
                Some(group) => format!("the group {group}"),
                None => format!("the primary group of {user}"),
            };
            let what = format!(
                "`set_supplementary_groups`: scripts get only {only}. If one needs another group, \
                 as for Docker's socket, set `user: {user}:GROUP`"
            );
            self.source.lost.push(Note::new(line, what));
        }

        let Some(group) = group else { return user };
        self.report_if_unlisted("group", &group, "/etc/group");
        format!("{user}:{group}")
    }

    fn default_user(&self) -> RunAs {
        match &self.script_user {
            Some(configured) => configured.clone(),
            None if self.is_listed(SCRIPT_USER, "/etc/passwd") == Some(true) => {
                RunAs::user(SCRIPT_USER)
            }
            None => RunAs::user("root"),
        }
    }

    fn report_if_unlisted(&mut self, kind: &str, name: &str, database: &str) {
        if self.is_listed(name, database) == Some(false) {
            self.source.unknown.push(Note::general(format_args!(
                "scripts run as the {kind} {name}, which is not in this machine's {database}. If \
                 the nodes lack that {kind} too, keepalived ignores those scripts, but under \
                 onemac they fail. Change their `user`, or remove them"
            )));
        }
    }

    /// Returns `None` if the file cannot be read.
    fn is_listed(&self, name: &str, database: &str) -> Option<bool> {
        let entries = self.files?.get(database)?.text?;
        let mut names = entries.lines().map(|line| line.split(':').next());
        Some(names.any(|listed| listed == Some(name)))
    }
}

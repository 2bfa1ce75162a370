//! Keeps this host's latest roles until the next reboot, so that the first hooks of an agent get
//! their `ONEMAC_PREVIOUS_ROLE` too.
//!
//! Release 0.12.0 neither updates nor removes the file, so it counts only if it has the run number
//! of the last agent. Otherwise only the roles whose hooks have succeeded are known.

use std::collections::BTreeMap;
use std::path::Path;

use onemac_config::Role;
use onemac_decisions::roles::Transition;
use serde::{Deserialize, Serialize};

use super::hook_thread::{completed_roles, parse_role};
use crate::storage::boot_file::BootFile;
use crate::storage::catalog::{LAST_ROLES, LAST_RUN};

/// This host's latest role in one service.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastRole {
    role: String,
    /// The previous role that its hooks get if the next agent runs them again. If they have not
    /// succeeded, that is the one of their first attempt, so that a demotion is retried as such.
    previous: Option<String>,
}

impl LastRole {
    /// Returns a role that has no hooks left to retry.
    fn completed(role: Role) -> Self {
        LastRole {
            role: role.to_string(),
            previous: Some(role.to_string()),
        }
    }

    fn previous_for(&self, next: Role) -> Option<Role> {
        let role = parse_role(&self.role)?;
        if role == next {
            parse_role(self.previous.as_deref()?)
        } else {
            Some(role)
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    /// The run number of the agent that has written the file.
    run: Option<u64>,
    roles: BTreeMap<String, LastRole>,
}

/// Returns the roles of the last agent in this boot. Call this before taking a run number.
pub fn load(run_dir: &Path) -> BTreeMap<String, LastRole> {
    let last_run: u64 = BootFile::open(run_dir, &LAST_RUN).value;
    let file = BootFile::<Stored>::open(run_dir, &LAST_ROLES);
    let completed = completed_roles(run_dir).into_iter();

    match file.value.run {
        Some(run) if run == last_run => {
            let mut roles = file.value.roles;
            for (service, role) in completed {
                let last = roles.get_mut(&service);
                if let Some(last) = last.filter(|last| parse_role(&last.role) == Some(role)) {
                    *last = LastRole::completed(role);
                }
            }
            roles
        }
        // The directory has outlasted a reboot, which the completed roles do not show.
        None if file.path().exists() => BTreeMap::new(),
        _ => completed
            .map(|(service, role)| (service, LastRole::completed(role)))
            .collect(),
    }
}

/// Stores the result of [`load`] under a new run number, in case that agent cannot start.
pub fn store(run_dir: &Path, run: u64, roles: BTreeMap<String, LastRole>) {
    let run = Some(run);
    let _ = BootFile::new(run_dir, &LAST_ROLES, Stored { run, roles }).write();
}

/// The roles of a running agent.
pub(super) struct LastRoles {
    file: BootFile<Stored>,
    has_changed: bool,
    /// For each service, the role before the first one that it has had under this agent.
    before_first: BTreeMap<String, Option<Role>>,
}

impl LastRoles {
    /// Continues with what [`store`] has written for this run.
    pub fn open(run_dir: &Path, run: u64) -> Self {
        let mut file = BootFile::<Stored>::open(run_dir, &LAST_ROLES);
        if file.value.run.replace(run) != Some(run) {
            file.value.roles.clear();
        }

        LastRoles {
            file,
            has_changed: false,
            before_first: BTreeMap::new(),
        }
    }

    pub fn record(&mut self, transition: &Transition) {
        let Transition { service, role, .. } = transition;
        if transition.previous.is_none() {
            let last = self.file.value.roles.get(service);
            let before = last.and_then(|last| last.previous_for(*role));
            self.before_first.insert(service.clone(), before);
        }

        let last = if transition.hooks.is_empty() {
            LastRole::completed(*role)
        } else {
            LastRole {
                role: role.to_string(),
                previous: self.previous(transition).map(|role| role.to_string()),
            }
        };
        self.file.value.roles.insert(service.clone(), last);
        self.has_changed = true;
    }

    /// Returns the previous role for the hooks of a recorded transition.
    pub fn previous(&self, transition: &Transition) -> Option<Role> {
        let before_first = || *self.before_first.get(&transition.service)?;
        transition.previous.or_else(before_first)
    }

    /// Writes the file if a role has been recorded since the last call.
    pub fn save(&mut self) {
        // An outdated file would be worse than none.
        if std::mem::take(&mut self.has_changed) && self.file.write().is_err() {
            let _ = self.file.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use onemac_config::Role::{Active, Standby, Stopped};
    use onemac_config::RoleHook;

    use super::*;
    use crate::daemon::process::run_files::next_incarnation;
    use crate::storage::catalog::ROLES;
    use crate::util::files::boot_id;

    /// Runs an agent that takes these roles. Returns the previous role that its first hooks get.
    fn run_agent(dir: &Path, roles: &[Role]) -> Option<Role> {
        let inherited = load(dir);
        let run = next_incarnation(dir).unwrap();
        store(dir, run, inherited);
        ROLES.remove(dir);

        let mut last_roles = LastRoles::open(dir, run);
        let mut previous = None;
        let mut given = Vec::new();
        for &role in roles {
            let transition = transition(previous.replace(role), role);
            last_roles.record(&transition);
            given.push(last_roles.previous(&transition));
        }
        last_roles.save();
        *given.first()?
    }

    fn transition(previous: Option<Role>, role: Role) -> Transition {
        let hook = RoleHook {
            when: vec![role],
            command: vec!["/bin/true".into()],
            user: None,
            timeout: Duration::ZERO,
            kill: true,
            repeat: true,
        };
        Transition {
            service: "db".into(),
            role,
            previous,
            is_event: true,
            ends_split_brain: false,
            hooks: vec![hook],
        }
    }

    fn complete_hooks(dir: &Path, role: Role) {
        fs::write(ROLES.path(dir), format!(r#"{{"db":"{role}"}}"#)).unwrap();
    }

    #[test]
    fn next_agent_knows_the_last_role_even_if_its_hooks_have_failed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(run_agent(dir.path(), &[Standby, Active]), None);
        assert_eq!(run_agent(dir.path(), &[Standby, Stopped]), Some(Active));
        assert_eq!(run_agent(dir.path(), &[Standby]), Some(Stopped));
    }

    #[test]
    fn demotion_is_repeated_as_such_only_until_it_has_succeeded() {
        let dir = tempfile::tempdir().unwrap();
        run_agent(dir.path(), &[Active, Standby]);
        assert_eq!(run_agent(dir.path(), &[Standby]), Some(Active));

        complete_hooks(dir.path(), Standby);
        run_agent(dir.path(), &[]);
        assert_eq!(run_agent(dir.path(), &[Standby]), Some(Standby));
    }

    #[test]
    fn previous_release_passes_on_its_completed_role() {
        let dir = tempfile::tempdir().unwrap();

        // The second round follows a rollback, which leaves an outdated file.
        for _ in 0..2 {
            next_incarnation(dir.path()).unwrap();
            complete_hooks(dir.path(), Active);
            assert_eq!(run_agent(dir.path(), &[Standby, Stopped]), Some(Active));
        }
    }

    #[test]
    fn roles_of_another_boot_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        run_agent(dir.path(), &[Active]);
        complete_hooks(dir.path(), Active);

        let path = LAST_ROLES.path(dir.path());
        let text = fs::read_to_string(&path).unwrap();
        fs::write(path, text.replace(&boot_id(), "other")).unwrap();
        assert_eq!(run_agent(dir.path(), &[Standby]), None);
    }
}

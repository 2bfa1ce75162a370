//! Identifies a role hook without its arguments and variables, which may hold secrets.

use onemac_config::{Keyword, Role, RoleHook, program_name};
use onemac_import::scripts::without_env;
use serde::{Deserialize, Serialize};

/// A hook of a service, as it runs for one role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookId {
    pub service: String,
    role: String,
    pub program: String,
    digest: String,
}

impl HookId {
    pub fn new(service: &str, role: Role, hook: &RoleHook) -> Self {
        let program = without_env(&hook.command).first();
        HookId {
            service: service.to_owned(),
            role: role.to_string(),
            program: program_name(program.map_or("", String::as_str)).to_owned(),
            digest: digest(hook),
        }
    }

    /// Returns `None` for a role that another release has recorded, and this one lacks.
    pub fn role(&self) -> Option<Role> {
        parse_role(&self.role)
    }

    /// Returns whether both are the same hook, for whichever role.
    pub fn is_same_command(&self, other: &HookId) -> bool {
        self.service == other.service && self.digest == other.digest
    }

    pub fn matches(&self, hook: &RoleHook) -> bool {
        self.digest == digest(hook)
    }
}

pub fn parse_role(word: &str) -> Option<Role> {
    Role::ALL.iter().copied().find(|role| role.as_str() == word)
}

fn digest(hook: &RoleHook) -> String {
    let user = hook.user.as_deref().unwrap_or_default();
    let text = format!("{user}\0{}", hook.command.join("\0"));
    blake3::hash(text.as_bytes()).to_string()
}

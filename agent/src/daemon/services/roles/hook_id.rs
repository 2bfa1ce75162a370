//! Names a role hook without its arguments and variables, which may hold secrets.

use std::fmt;

use onemac_config::{Role, RoleHook, program_name};
use onemac_import::scripts::without_env;

/// A hook of a service, as it runs for one role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookId {
    pub service: String,
    pub role: Role,
    pub program: String,
}

impl HookId {
    pub fn new(service: &str, role: Role, hook: &RoleHook) -> Self {
        let program = without_env(&hook.command).first();
        HookId {
            service: service.to_owned(),
            role,
            program: program_name(program.map_or("", String::as_str)).to_owned(),
        }
    }
}

impl fmt::Display for HookId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the `{}` hook {} of service {}",
            self.role, self.program, self.service
        )
    }
}

//! Checks that the commands, users and interfaces of active/standby services exist on this host. A role hook would
//! otherwise fail for the first time during a failover.

use std::os::unix::fs::PermissionsExt;

use nix::net::if_::if_nametoindex;
use onemac_checks::look_up_user;
use onemac_config::{ClusterConfig, RoleHook};

use super::Report;

pub fn check(report: &mut Report, config: &ClusterConfig) {
    for service in &config.services {
        let name = &service.name;
        for (why, advice) in service.role_hooks.iter().filter_map(hook_problem) {
            report.bad(format!("a role hook of service {name} cannot run"), why, advice);
        }
        for interface in service.track_interfaces.iter().filter(|it| if_nametoindex(it.as_str()).is_err()) {
            report.note(
                format!("service {name} tracks the interface {interface}, which does not exist"),
                "this host counts as unhealthy for the service until that interface is up",
                "correct `track_interfaces`, unless the interface is created later",
            );
        }
    }
}

/// Returns why a hook cannot run, and how to fix that.
fn hook_problem(hook: &RoleHook) -> Option<(String, &'static str)> {
    let path = hook.command.first()?;
    let is_executable = match std::fs::metadata(path) {
        Ok(file) => file.is_file() && file.permissions().mode() & 0o111 != 0,
        // An unprivileged doctor may be unable to look.
        Err(error) => error.kind() == std::io::ErrorKind::PermissionDenied,
    };
    if !is_executable {
        let advice =
            "install the script and make it executable; give each argument as a separate entry of `command`";
        return Some((format!("`{path}` is not an executable file"), advice));
    }
    let why = look_up_user(hook.user.as_deref()?).err()?;
    Some((why, "create the user, or correct `user`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_missing_commands_and_users() {
        let problem = |command: &str, user: Option<&str>| {
            let (command, user) = (vec![command.to_owned()], user.map(str::to_owned));
            let hook = RoleHook { when: Vec::new(), command, user, timeout: RoleHook::TIMEOUT };
            hook_problem(&hook).map(|(why, _)| why)
        };
        assert_eq!(problem("/bin/sh", Some("root")), None);
        assert_eq!(problem("/bin/sh", Some("54321")), None);
        assert_eq!(problem("/bin/sh master", None).unwrap(), "`/bin/sh master` is not an executable file");
        assert_eq!(
            problem("/bin/sh", Some("no-such-user")).unwrap(),
            "user no-such-user does not exist in /etc/passwd; for an LDAP or NIS user, give the numeric ID"
        );
    }
}

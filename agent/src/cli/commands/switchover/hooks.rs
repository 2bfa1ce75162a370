//! Waits for the role hooks of a switchover: the old host's `standby` hooks, and the new host's
//! `active` hooks.
//!
//! The hosts enforce the timeouts, and report a hook with `kill: false` as ended at its timeout.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_config::{ClusterConfig, Keyword, Role, Service};

use super::plan::{Plan, is_active};
use super::{POLL, TIMEOUT};
use crate::cli::commands::inspect;
use crate::cli::commands::progress::Progress;
use crate::control::messages::{Hooks, Host, State, Status};
use crate::util::error::Result;

/// The hooks of one service on one host.
struct Awaited {
    host: String,
    service: String,
    role: Role,
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The hooks may take this many seconds, apart from a wait for the other host.
    Pending(u32),
    Succeeded,
    Failed(String),
}

pub struct HookWait {
    /// The old host's hooks come first, as they do in time.
    awaited: Vec<Awaited>,
    /// Later hooks may end a host's warning, so the failures are collected as they appear.
    failures: BTreeSet<String>,
}

impl HookWait {
    /// `before` is the status from which the plan was made.
    pub fn new(config: &ClusterConfig, before: &Status, plan: &Plan) -> Self {
        let old_hosts = plan.stepping_down.iter().map(|host| (host, Role::Standby));

        let mut awaited = Vec::new();
        for (host, role) in old_hosts.chain([(&plan.target, Role::Active)]) {
            let services = config.group_of(&plan.service);
            awaited.extend(services.filter_map(|it| Awaited::new(before, host, it, role)));
        }

        HookWait {
            awaited,
            failures: BTreeSet::new(),
        }
    }

    /// Fails if a hook has failed, or if its host does not report its end.
    pub fn wait(mut self, run_dir: &Path) -> Result<()> {
        if self.awaited.is_empty() {
            return Ok(());
        }

        let mut progress = Progress::new();
        let mut last_pending = None;
        let mut changed_at = Instant::now();
        loop {
            let pending = self.update(&inspect::status(run_dir)?);
            let has_changed = last_pending.as_ref() != Some(&pending);
            if has_changed {
                changed_at = Instant::now();
            }

            if let Some((hooks, _)) = pending.first() {
                let timeouts_s = pending.iter().map(|(_, limit_s)| u64::from(*limit_s)).sum();
                if changed_at.elapsed() > Duration::from_secs(timeouts_s) + TIMEOUT {
                    self.failures
                        .insert(format!("{hooks} have not ended in time"));
                    break;
                }
                progress.update(format!("waiting for {hooks}"));
            } else if !has_changed {
                // Release 0.12.0 reports a failure only just after the hook's end.
                break;
            }

            last_pending = Some(pending);
            sleep(POLL);
        }

        if self.failures.is_empty() {
            return Ok(());
        }
        Err(failed!(
            "{}; the switchover has not been undone, so check the servers on both hosts, and see \
             `onemac status` there",
            Vec::from_iter(self.failures).join(", and ")
        ))
    }

    /// Notes the failures. Returns the hooks that have not ended, each with its limit in seconds.
    fn update(&mut self, status: &Status) -> Vec<(String, u32)> {
        let mut pending = Vec::new();
        for awaited in &self.awaited {
            match awaited.outcome(status) {
                Outcome::Pending(limit_s) => pending.push((awaited.describe(), limit_s)),
                Outcome::Succeeded => {}
                Outcome::Failed(why) => {
                    self.failures.insert(why);
                }
            }
        }
        pending
    }
}

impl Awaited {
    /// Returns `None` if the service has no hooks for that role.
    fn new(before: &Status, host: &str, service: &Service, role: Role) -> Option<Self> {
        let hooks = &service.role_hooks;
        if !hooks.iter().any(|hook| hook.when.contains(&role)) {
            return None;
        }

        reported_hooks(before, host, &service.name)?;
        Some(Awaited {
            host: host.into(),
            service: service.name.clone(),
            role,
        })
    }

    fn outcome(&self, status: &Status) -> Outcome {
        let Awaited { service, role, .. } = self;
        let Some((host, hooks)) = reported_hooks(status, &self.host, service) else {
            return Outcome::Failed(format!("a reload has removed {}", self.describe()));
        };
        let name = &host.name;

        let has_lost_role = *role == Role::Active && !is_active(host, service);
        if has_lost_role {
            return Outcome::Failed(format!("{name} is no longer active for {service}"));
        }

        // A host has the slices a moment before it lists its hooks, and stops listing them once it
        // has stepped down.
        let pending_s = match (role, hooks.pending_s) {
            (Role::Active, None) => Some(0),
            (Role::Active, Some(0)) => None,
            (_, pending_s) => pending_s.filter(|_| host.state != State::Left),
        };

        match pending_s {
            Some(limit_s) if host.alive => Outcome::Pending(limit_s),
            Some(_) => Outcome::Failed(format!(
                "{name} went down before its `{role}` hooks of {service} had ended"
            )),
            None => match failed_role(hooks, *role) {
                Some(failed) => Outcome::Failed(format!(
                    "the `{failed}` hook of {service} has failed on {name}"
                )),
                None => Outcome::Succeeded,
            },
        }
    }

    fn describe(&self) -> String {
        format!(
            "the `{}` hooks of {} on {}",
            self.role, self.service, self.host
        )
    }
}

fn reported_hooks<'a>(
    status: &'a Status,
    host: &str,
    service: &str,
) -> Option<(&'a Host, &'a Hooks)> {
    let host = status.hosts.iter().find(|it| it.name == host)?;
    Some((host, host.services.get(service)?.hooks.as_ref()?))
}

/// Returns the role in a host's warning, if that concerns its change to `role`. A demotion may stop
/// the server, and a failure of the `fault` hooks then replaces that of the `standby` hooks.
fn failed_role(hooks: &Hooks, role: Role) -> Option<&str> {
    let failed = hooks.failed_role.as_deref()?;
    let is_promotion = failed == Role::Active.as_str();
    (is_promotion == (role == Role::Active)).then_some(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::messages::example;

    /// Returns a status in which b is active for `dns`, and both hosts report this of their hooks.
    fn status(pending_s: Option<u32>, failed_role: Option<&str>) -> Status {
        let mut status = example();
        status.hosts[0].slices.clear();
        for host in &mut status.hosts {
            host.services.get_mut("dns").unwrap().hooks = Some(Hooks {
                pending_s,
                failed_role: failed_role.map(String::from),
            });
        }
        status
    }

    fn outcome(host: &str, role: Role, status: &Status) -> Outcome {
        let awaited = Awaited {
            host: host.into(),
            service: "dns".into(),
            role,
        };
        awaited.outcome(status)
    }

    fn has_failed(outcome: &Outcome, words: &str) -> bool {
        matches!(outcome, Outcome::Failed(why) if why.contains(words))
    }

    #[test]
    fn hooks_are_pending_until_the_host_reports_their_end() {
        use Outcome::{Pending, Succeeded};

        for (pending_s, old, new) in [
            (None, Succeeded, Pending(0)),
            (Some(0), Pending(0), Succeeded),
            (Some(60), Pending(60), Pending(60)),
        ] {
            let status = status(pending_s, None);
            assert_eq!(outcome("a", Role::Standby, &status), old);
            assert_eq!(outcome("b", Role::Active, &status), new);
        }
    }

    #[test]
    fn only_a_failure_of_the_ended_hooks_counts() {
        let new = |pending_s, role| outcome("b", Role::Active, &status(pending_s, Some(role)));

        assert_eq!(new(Some(60), "active"), Outcome::Pending(60));
        assert_eq!(new(Some(0), "standby"), Outcome::Succeeded);
        assert!(has_failed(&new(Some(0), "active"), "has failed on b"));
    }

    #[test]
    fn failure_of_the_fault_hooks_counts_on_the_old_host() {
        let old = |role| outcome("a", Role::Standby, &status(None, Some(role)));

        assert!(has_failed(&old("fault"), "`fault` hook of dns has failed"));
        assert_eq!(old("active"), Outcome::Succeeded);
    }

    #[test]
    fn wait_ends_if_a_host_goes_down_or_loses_the_service() {
        let mut status = status(Some(60), None);
        status.hosts[0].alive = false;
        status.hosts[1].slices.clear();

        assert!(has_failed(
            &outcome("a", Role::Standby, &status),
            "a went down"
        ));
        assert!(has_failed(
            &outcome("b", Role::Active, &status),
            "no longer active"
        ));
    }

    #[test]
    fn repeated_failure_of_a_hook_without_kill_counts() {
        let text = "{ cluster: c, secret_file: s, vips: [192.0.2.53], hosts: [{ name: b, gossip: \
                    '192.0.2.1:7946', interface: eth0 }], services: [{ name: dns, ports: [53], \
                    mode: single, role_hooks: [{ when: [active], command: [/a], kill: false }] }] }";
        let config = onemac_config::parse("", text).unwrap();
        let service = config.service("dns").unwrap();
        let status = status(Some(0), Some("active"));

        let awaited = Awaited::new(&status, "b", service, Role::Active).unwrap();
        assert!(has_failed(&awaited.outcome(&status), "failed"));
        assert!(Awaited::new(&status, "a", service, Role::Standby).is_none());
    }
}

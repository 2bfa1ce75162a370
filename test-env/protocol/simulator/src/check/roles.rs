//! Checks that two hosts are never active for one service, that a host becomes active only if the
//! hosts have chosen it, and that the right one is active once the faults have ended. A host is
//! active from its transition to `active` until the one to another role.
//!
//! In a planned move, it also checks that no host starts its `active` hooks before those of the old
//! host have ended.
//!
//! These are the exceptions:
//! - Those that apply to the owners of slices, which `owners.rs` lists.
//! - An agent runs no hooks while it is dead, is paused, or waits for its kernel to install a
//!   config. Its host counts as active only until its lease expires.
//! - An agent that starts after a crash runs no hooks for a service that its config lacks.

use onemac_config::Role;
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};

use super::owners::{has_outdated_lease, has_undetectable_lease, pairs};
use crate::config::{Config, RunKind};
use crate::name::name;
use crate::world::{HookJob, Host, Severity, Violation, World};

/// Checker for services that have two active hosts.
#[derive(Debug, Default)]
pub(super) struct ActiveHosts {
    tolerates_partitions: bool,
    /// Whether a host has become active since the last check.
    pub is_due: bool,
}

impl ActiveHosts {
    /// Creates the checker. `can_partition` specifies whether the run may cut links.
    pub(super) fn new(config: &Config, can_partition: bool) -> Self {
        ActiveHosts {
            tolerates_partitions: can_partition && config.partition == Partition::Serve,
            is_due: false,
        }
    }

    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        self.is_due = false;

        for service in world.config.services.iter().filter(|it| is_single(it)) {
            let service = &service.name;
            let mut active: Vec<usize> = (0..world.hosts.len()).collect();
            active.retain(|&host| is_active(&world.hosts[host], service));

            for (first, second) in pairs(active.len()) {
                let (a, b) = (active[first], active[second]);
                if !self.is_tolerated(world, a, b) {
                    let text = format!("{} and {} are both active for {service}", name(a), name(b));
                    return Err(world.violation(Severity::Safety, "never two active hosts", text));
                }
            }
        }
        check_hook_order(world)
    }

    fn is_tolerated(&self, world: &World, a: usize, b: usize) -> bool {
        let is_partitioned =
            self.tolerates_partitions && world.knowledge.is_tolerated(a, b, world.now);

        is_partitioned
            || has_outdated_lease(world, [a, b])
            || has_undetectable_lease(world, [a, b])
            || is_fenced_without_hooks(world, &world.hosts[a])
            || is_fenced_without_hooks(world, &world.hosts[b])
    }
}

/// Other kinds of runs have faults that make a host give up on a peer whose hooks are running.
fn check_hook_order(world: &World) -> Result<(), Violation> {
    if !matches!(world.config.kind, RunKind::Operator | RunKind::Admin) {
        return Ok(());
    }

    for (next, machine) in world.hosts.iter().enumerate() {
        let jobs = machine.hooks.queue.iter();
        for job in jobs.filter(|job| job.role == Role::Active && job.has_commands) {
            let mut others = world.other_hosts(next).map(|(old, _)| old);
            if let Some(old) = others.find(|old| is_overtaken(world, *old, next, job)) {
                let (old, next, service) = (name(old), name(next), &job.service);
                let text = format!("{next} starts {service} while {old} is still stopping it");
                let property = "the old host's hooks end first";
                return Err(world.violation(Severity::Safety, property, text));
            }
        }
    }
    Ok(())
}

/// Returns whether the host `old` has unfinished hooks that the `active` hooks of `next` had to
/// wait for.
fn is_overtaken(world: &World, old: usize, next: usize, active: &HookJob) -> bool {
    let Some(agent) = &world.hosts[next].node else {
        return false;
    };
    let has_failed = world.hosts[old].node.is_some() && !agent.is_peer_alive(&name(old));

    let mut jobs = world.hosts[old].hooks.queue.iter();
    let is_stepping_down = jobs.any(|job| {
        job.service == active.service
            && job.planned_in.is_some()
            && job.queued_at < active.queued_at
    });
    is_stepping_down && !has_failed
}

/// Checks that a host that has just become active was chosen for the service. Having its slices is
/// not enough, because it may have had them since before the service was active/standby.
pub(super) fn check_activation(world: &World, host: usize, service: &str) -> Result<(), Violation> {
    if world.hosts[host].chosen_for.contains(service) {
        return Ok(());
    }

    let text = format!("no agreed table names {} for {service}", name(host));
    Err(world.violation(Severity::Safety, "only a chosen host becomes active", text))
}

/// A role ends without hooks when its service becomes active/active.
fn is_active(host: &Host, service: &str) -> bool {
    let has_ended = host.node.as_ref().is_some_and(|agent| {
        let configured = agent.configs().active().service(service);
        configured.is_some_and(|it| it.mode == onemac_config::Mode::Shared)
    });
    host.roles.get(service) == Some(&Role::Active) && !has_ended
}

/// Returns whether a host has no lease, and its agent cannot run the hooks that would say so.
fn is_fenced_without_hooks(world: &World, host: &Host) -> bool {
    // This is cleared when the agent has caught up with its pause.
    let is_paused = host.paused_until > 0;

    let cannot_run_hooks = host.node.is_none() || is_paused || host.kernel.is_installing_config();
    cannot_run_hooks && !host.has_lease(world.now)
}

/// Checks that in a cluster that has recovered, the host that serves a service is active, and that
/// all other running hosts are standbys.
pub fn check_after_recovery(world: &World) -> Result<(), Violation> {
    let services = world.config.services_in(&world.cluster);
    for (index, service) in services.filter(|(_, service)| is_single(service)) {
        let service = &service.name;
        for (host, machine) in world.hosts.iter().enumerate() {
            let first_slice = world.config.slices_of(index).start;
            let expected = if world.accepted_slices(host).contains(first_slice) {
                Role::Active
            } else {
                Role::Standby
            };

            if machine.node.as_ref().is_some_and(|it| it.has_held_hooks()) {
                let text = format!("{} still waits with its `active` hooks", name(host));
                let property = "one host becomes active";
                return Err(world.violation(Severity::PermanentOutage, property, text));
            }

            let role = machine.roles.get(service);
            if machine.node.is_some() && role != Some(&expected) {
                let text = format!("{} is {role:?} for {service}, not {expected:?}", name(host));
                let property = "one host becomes active";
                return Err(world.violation(Severity::PermanentOutage, property, text));
            }
        }
    }
    Ok(())
}

fn is_single(service: &Service) -> bool {
    matches!(service.mode, Mode::Single { .. })
}

//! Checks that at least one host is serving regardless of what an admin does, and that a cluster
//! never starts serving while a foreign host owns the VIP.

use crate::clock::{MS, SimTime};
use crate::config::RunKind;
use crate::name::name;
use crate::world::{Host, Severity, Violation, World};

#[derive(Debug, Default)]
pub(super) struct Served {
    /// Time of the last action, or the last time at which all slices were served or no host was
    /// able to serve.
    since: SimTime,
    /// Whether the VIP has been free of foreign owners at any point.
    was_free: bool,
    /// Whether the current outage has exceeded the bound.
    pub is_overdue: bool,
}

impl Served {
    pub(super) fn on_disturbance(&mut self, now: SimTime) {
        self.since = now;
    }

    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        // An agent can ask for the VIP before the first check.
        self.was_free |= world.foreign_owners == 0 || world.has_started_on_free_vip;

        if !self.was_free {
            self.since = world.now;
            check_nothing_is_served(world)
        } else if world.config.kind == RunKind::Admin {
            self.check_everything_is_served(world)
        } else {
            Ok(())
        }
    }

    fn check_everything_is_served(&mut self, world: &World) -> Result<(), Violation> {
        let required = world
            .config
            .slices_where(|it| is_in_every_config(world, it));
        let unserved = required.minus(&world.slices_reaching(|_| true)).len();
        let running_host = match world.hosts.iter().position(Host::is_staying) {
            Some(host) if unserved > 0 => name(host),
            _ => {
                self.since = world.now;
                self.is_overdue = false;
                return Ok(());
            }
        };

        let elapsed = world.now - self.since;
        if self.is_overdue || elapsed <= world.config.recovery_bound() {
            return Ok(());
        }

        self.is_overdue = true;
        let ms = elapsed / MS;
        let text =
            format!("{unserved} slices are unserved for {ms} ms, though {running_host} runs");
        Err(world.violation(Severity::TimeBound, "at least one host serves", text))
    }
}

/// Returns whether all running agents have a service. Otherwise its ports may belong to `default`.
fn is_in_every_config(world: &World, service: &str) -> bool {
    let mut agents = world.hosts.iter().filter_map(|host| host.node.as_ref());
    agents.all(|agent| agent.configs().active().service(service).is_some())
}

fn check_nothing_is_served(world: &World) -> Result<(), Violation> {
    if world.slices_served_by(|_| true).is_empty() {
        return Ok(());
    }

    let text = "the cluster has begun to serve while another machine has its address".into();
    Err(world.violation(Severity::Safety, "never two owners", text))
}

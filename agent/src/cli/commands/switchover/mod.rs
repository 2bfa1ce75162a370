//! `onemac switchover`, which moves an active/standby service to a named host by draining it on the
//! others.

mod hooks;
mod plan;

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use self::hooks::HookWait;
use self::plan::{Plan, check_state};
use super::progress::Progress;
use super::{admin, inspect};
use crate::control::config_drift;
use crate::control::messages::{AdminCommand, CheckState, CommandRequest, Host, Status};
use crate::util::error::Result;
use crate::util::names::{format_age, pluralize};
use crate::util::runtime::runtime;

const POLL: Duration = Duration::from_millis(200);
/// Maximum time to wait for each step.
const TIMEOUT: Duration = Duration::from_secs(30);

pub fn switchover(run_dir: &Path, host: &str, service: Option<&str>) -> Result<()> {
    let status = inspect::status(run_dir)?;
    let config = runtime()?.block_on(config_drift::active_config(run_dir))?;
    let plan = Plan::new(&config, &status, host, service)?;
    let Plan {
        service, target, ..
    } = &plan;

    let mut drained = Vec::new();
    let moved = move_service(run_dir, &plan, status.slices, &mut drained);

    // After a failure, undo every drain.
    let (kept, to_resume): (Vec<&str>, Vec<&str>) = drained
        .into_iter()
        .partition(|host| moved.is_ok() && plan.stay_drained.iter().any(|other| other == host));
    let resumed = resume_all(run_dir, &to_resume, service);
    moved?;
    resumed?;

    wait_until_active(run_dir, &plan, status.slices)?;
    println!("{target} is active for {service}");
    report_remaining_connections(
        &inspect::status(run_dir)?,
        &plan,
        config.timing.drain_timeout,
    );

    for host in kept {
        println!(
            "{service} stays drained on {host}, which would otherwise take it back (`preempt`); \
             it serves only if no other host can. To switch back, run `onemac switchover {host} \
             --service {service}`"
        );
    }

    HookWait::new(&config, &status, &plan).wait(run_dir)
}

/// Points out the hosts that still have established connections of the service.
fn report_remaining_connections(status: &Status, plan: &Plan, drain_timeout: Duration) {
    for host in &status.hosts {
        let service = host.services.get(&plan.service);
        let moving = service.map_or(0, |service| service.moving);
        if moving == 0 || host.connections == 0 {
            continue;
        }

        // The host's count covers all services.
        let connections = if moving == host.moving {
            pluralize(host.connections, "open connection")
        } else {
            "open connections".into()
        };
        println!(
            "{} still has {connections}, which may stay there for up to {} \
             (`timing.drain_timeout`). If all clients of {} must be on one host, give it \
             `cut_connections: true`",
            host.name,
            format_age(drain_timeout.as_secs()),
            plan.service
        );
    }
}

/// Carries out the plan, and adds each host that may have a new drain to `drained`.
fn move_service<'a>(
    run_dir: &Path,
    plan: &'a Plan,
    slices: u32,
    drained: &mut Vec<&'a str>,
) -> Result<()> {
    let Plan {
        service, target, ..
    } = plan;
    if plan.is_target_drained {
        resume(run_dir, target, service)?;
        wait_for(run_dir, target, "resumed", |host| {
            !host.drained.contains(service)
        })?;
    }

    for barred in &plan.bars {
        println!("lifting the bar on {target}, which is a second primary of {barred}");
        lift_bar(run_dir, target, barred)?;
    }
    for waiting in &plan.boot_waits {
        println!("ending the wait of {target} for the last active host of {waiting}");
        lift_bar(run_dir, target, waiting)?;
    }

    for host in &plan.drain {
        println!("draining {service} on {host}");
        if plan.drained_before.as_ref() != Some(host) {
            drained.push(host);
        }
        let drain = AdminCommand::Drain {
            service: Some(service.clone()),
        };
        send(run_dir, host, drain)?;
        wait_for(run_dir, host, "drained", |host| {
            !host.alive || host.drained.contains(service)
        })?;
    }

    wait_until_active(run_dir, plan, slices)
}

fn lift_bar(run_dir: &Path, host: &str, service: &str) -> Result<()> {
    let command = AdminCommand::LiftBar {
        service: service.into(),
    };
    send(run_dir, host, command)?;

    wait_for(run_dir, host, "eligible", |host| {
        check_state(host, service) == Some(CheckState::Passing)
    })
}

fn wait_until_active(run_dir: &Path, plan: &Plan, slices: u32) -> Result<()> {
    wait_for(run_dir, &plan.target, "active", |host| {
        host.slices.get(&plan.service) == Some(&slices)
    })
}

/// Resumes the service on every host, even after an error. Returns the first error.
fn resume_all(run_dir: &Path, hosts: &[&str], service: &str) -> Result<()> {
    let mut result = Ok(());
    for host in hosts {
        let resumed = resume(run_dir, host, service);
        result = result.and(resumed);
    }
    result
}

fn resume(run_dir: &Path, host: &str, service: &str) -> Result<()> {
    println!("resuming {service} on {host}");
    let service = Some(service.into());
    send(run_dir, host, AdminCommand::Resume { service })
}

fn send(run_dir: &Path, host: &str, command: AdminCommand) -> Result<()> {
    let host = Some(host.into());
    admin::send(run_dir, "/order", &CommandRequest { host, command })?;
    Ok(())
}

/// Waits until a host is in some state and the cluster agrees on it. This must hold for two polls
/// in a row, because a host's report can arrive just before the view that follows from it.
fn wait_for(
    run_dir: &Path,
    name: &str,
    state: &str,
    is_in_state: impl Fn(&Host) -> bool,
) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    let mut progress = Progress::new();
    let mut was_reached = false;

    while Instant::now() < deadline {
        let status = inspect::status(run_dir)?;
        let is_reached = status.view.agreed
            && status
                .hosts
                .iter()
                .any(|host| host.name == name && is_in_state(host));
        if is_reached && was_reached {
            return Ok(());
        }
        was_reached = is_reached;

        progress.update_if_terminal(format!("waiting for {name} to become {state}"));
        sleep(POLL);
    }

    Err(failed!(
        "{name} did not become {state} within {} s; see `onemac status`",
        TIMEOUT.as_secs()
    ))
}

//! `onemac switchover`, which moves an active/standby service to a named host by draining it on the
//! others.

mod plan;

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use self::plan::Plan;
use super::progress::Progress;
use super::{admin, inspect};
use crate::control::config_drift;
use crate::control::messages::{AdminCommand, CommandRequest, Host};
use crate::util::error::Result;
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
    let stays = |host: &&str| moved.is_ok() && plan.stay_drained.iter().any(|other| other == host);
    let (kept, undone): (Vec<&str>, Vec<&str>) = drained.into_iter().partition(stays);
    let resumed: Vec<Result<()>> = undone
        .iter()
        .map(|host| resume(run_dir, host, service))
        .collect();
    moved?;
    resumed.into_iter().collect::<Result<()>>()?;
    wait_until_active(run_dir, &plan, status.slices)?;
    println!("{target} is active for {service}");
    for host in kept {
        println!(
            "{service} stays drained on {host}, which would otherwise take it back (`preempt`); \
             it serves only if no other host can. To switch back, run `onemac switchover {host} \
             --service {service}`"
        );
    }
    Ok(())
}

/// Carries out the plan, and adds each host that may have been drained to `drained`.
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
    for host in &plan.drain {
        println!("draining {service} on {host}");
        drained.push(host);
        send(
            run_dir,
            host,
            AdminCommand::Drain {
                service: Some(service.clone()),
            },
        )?;
        wait_for(run_dir, host, "drained", |host| {
            !host.alive || host.drained.contains(service)
        })?;
    }
    wait_until_active(run_dir, plan, slices)
}

fn wait_until_active(
    run_dir: &Path,
    Plan {
        service, target, ..
    }: &Plan,
    slices: u32,
) -> Result<()> {
    wait_for(run_dir, target, "active", |host| {
        host.slices.get(service) == Some(&slices)
    })
}

fn resume(run_dir: &Path, host: &str, service: &str) -> Result<()> {
    println!("resuming {service} on {host}");
    send(
        run_dir,
        host,
        AdminCommand::Resume {
            service: Some(service.into()),
        },
    )
}

fn send(run_dir: &Path, host: &str, command: AdminCommand) -> Result<()> {
    admin::send(
        run_dir,
        "/order",
        &CommandRequest {
            host: Some(host.into()),
            command,
        },
    )
    .map(drop)
}

/// Waits until a host is in some state and the cluster agrees on it. This must hold for two polls
/// in a row, because a host's report can arrive just before the view that follows from it.
fn wait_for(
    run_dir: &Path,
    name: &str,
    state: &str,
    is_reached: impl Fn(&Host) -> bool,
) -> Result<()> {
    let (deadline, mut progress, mut was_reached) =
        (Instant::now() + TIMEOUT, Progress::new(), false);
    while Instant::now() < deadline {
        let status = inspect::status(run_dir)?;
        let is_reached = status.view.agreed
            && status
                .hosts
                .iter()
                .any(|host| host.name == name && is_reached(host));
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

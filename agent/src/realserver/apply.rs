//! Applies and reverts a real server's setup plan.

use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::plan::{LOOPBACK, Plan, Step};
use super::record::Record;
use crate::kernel::interfaces::link::Links;
use crate::kernel::sysctl;
use crate::observe::warnings::Warnings;
use crate::storage::boot_file::create_directory;
use crate::storage::catalog::REAL_SERVER_STEPS;
use crate::util::error::Result;
use crate::util::files::Origin;

/// Returns the directory that records the applied steps. It is separate from an agent's files in
/// the same run directory, and is specific to the network namespace because several real servers
/// may share one file system.
fn directory(run_dir: &Path) -> PathBuf {
    let number: String = Origin::current()
        .namespace
        .chars()
        .filter(char::is_ascii_digit)
        .collect();
    run_dir.join("realserver").join(number)
}

/// Returns this machine's addresses, each with its interface name.
pub async fn own_addresses() -> Result<Vec<(IpAddr, String)>> {
    Links::open()?.all_addresses().await
}

/// Applies the plan to this machine and returns the changes. Steps from an earlier plan for the
/// service that are not in this one are reverted. If the first plan for a service fails, it is
/// rolled back completely.
pub async fn apply(plan: &Plan, service: &str, run_dir: &Path) -> Result<Vec<String>> {
    let _lock = acquire_lock(run_dir)?;
    let is_first_plan = Record::load(&directory(run_dir), &REAL_SERVER_STEPS)
        .is_ok_and(|record| !record.value.contains_key(service));

    let applied = apply_plan(plan, service, run_dir).await;
    if is_first_plan && applied.is_err() {
        revert(service, run_dir).await?;
    }
    applied
}

async fn apply_plan(plan: &Plan, service: &str, run_dir: &Path) -> Result<Vec<String>> {
    let links = Links::open()?;
    if let Some(device) = crate::config::instance::agent_interfaces().first() {
        return Err(failed!(
            "interface {device} exists, so an onemac agent is running or has run on this machine; \
             cluster hosts do not need `onemac realserver` (use `onemac clean` to remove what a \
             crashed agent left behind)"
        ));
    }
    ensure_no_vip_conflict(&links, plan).await?;

    let dir = directory(run_dir);
    let mut record = Record::load(&dir, &REAL_SERVER_STEPS)?;
    let wanted: Vec<&Step> = plan.tunnels.iter().chain(&plan.steps).collect();
    let mut changed = undo_steps_except(&links, &mut record, service, &wanted).await?;

    for step in &plan.tunnels {
        apply_step(&links, &mut record, service, step, &mut changed).await?;
    }

    if !plan.settings.is_empty() {
        // Record the service even if it needed no steps, because it still depends on its sysctls.
        record.value.entry(service.to_owned()).or_default();
        record.save()?;
    }
    let mut sysctls = sysctl::SavedSysctls::load(&dir, &Warnings::default())?;
    changed.extend(sysctls.apply(&plan.settings)?);

    for step in &plan.steps {
        apply_step(&links, &mut record, service, step, &mut changed).await?;
    }
    Ok(changed)
}

/// Fails if a VIP is configured on another interface, where it would respond to ARP.
async fn ensure_no_vip_conflict(links: &Links, plan: &Plan) -> Result<()> {
    for (address, device) in links.all_addresses().await? {
        let is_vip = plan
            .steps
            .iter()
            .any(|step| matches!(step, Step::Address { address: vip, .. } if *vip == address));
        // Allow both loopback and our own interfaces, since another service may need the address on
        // the other one.
        let is_allowed = device == LOOPBACK || device.starts_with("onemac-");

        if is_vip && !is_allowed {
            return Err(failed!(
                "VIP {address} is configured on {device}, so this machine would answer ARP for \
                 it; remove it with `ip address del {address} dev {device}`"
            ));
        }
    }
    Ok(())
}

/// Applies a step unless it is already in effect. Only steps that we applied are recorded as ours.
async fn apply_step(
    links: &Links,
    record: &mut Record,
    service: &str,
    step: &Step,
    changed: &mut Vec<String>,
) -> Result<()> {
    if let Step::Tunnel { name, local, .. } = step {
        ensure_no_tunnel_conflict(record, name, *local)?;
    }

    let is_in_effect = links.is_done(step).await?;
    if is_in_effect && !record.has(step) {
        return Ok(());
    }

    // Record the step before applying it, so that an interrupted run leaves no unrecorded changes.
    let steps = record.value.entry(service.to_owned()).or_default();
    if !steps.contains(step) {
        steps.push(step.clone());
        record.save()?;
    }

    if !is_in_effect {
        links.apply_step(step).await?;
        changed.push(step.to_string());
    }
    Ok(())
}

/// Fails if a service has recorded this tunnel with another local address.
fn ensure_no_tunnel_conflict(record: &Record, tunnel: &str, address: IpAddr) -> Result<()> {
    for (service, steps) in &record.value {
        for step in steps {
            if let Step::Tunnel { name, local, .. } = step
                && name == tunnel
                && *local != address
            {
                return Err(failed!(
                    "tunnel {name} already has a different local address for service {service}; \
                     apply or clean that service first"
                ));
            }
        }
    }
    Ok(())
}

/// Forgets a service's steps other than `kept`, last one first, and reverts those that no other
/// service needs. Returns the changes.
async fn undo_steps_except(
    links: &Links,
    record: &mut Record,
    service: &str,
    kept: &[&Step],
) -> Result<Vec<String>> {
    let recorded = record.value.get(service).cloned().unwrap_or_default();

    let mut changed = Vec::new();
    for step in recorded.iter().rev().filter(|step| !kept.contains(step)) {
        forget(record, service, step)?;
        if !record.has(step) && links.undo(step).await? {
            changed.push(format!("undone: {step}"));
        }
    }
    Ok(changed)
}

fn forget(record: &mut Record, service: &str, step: &Step) -> Result<()> {
    if let Some(steps) = record.value.get_mut(service) {
        steps.retain(|other| other != step);
    }
    record.save()
}

/// Reverts the steps that `apply` made for a service, except those that another service needs, and
/// returns the changes. Removing the last service also restores the original sysctls.
pub async fn clean(service: &str, run_dir: &Path) -> Result<Vec<String>> {
    let _lock = acquire_lock(run_dir)?;
    revert(service, run_dir).await
}

/// Acquires a lock so that concurrent commands cannot overwrite each other's recorded steps.
fn acquire_lock(run_dir: &Path) -> Result<File> {
    let dir = directory(run_dir);
    create_directory(&dir)?;

    let path = dir.join("lock");
    let locked = File::create(&path).and_then(|file| file.lock().map(|()| file));
    locked.map_err(cannot!("lock {}", path.display()))
}

async fn revert(service: &str, run_dir: &Path) -> Result<Vec<String>> {
    let links = Links::open()?;
    let dir = directory(run_dir);
    let mut record = Record::load(&dir, &REAL_SERVER_STEPS)?;

    let mut removed = undo_steps_except(&links, &mut record, service, &[]).await?;
    record.value.remove(service);
    record.save()?;

    if record.value.is_empty() {
        let mut sysctls = sysctl::SavedSysctls::load(&dir, &Warnings::default())?;
        for path in sysctls.paths() {
            removed.push(format!("restored {path}"));
        }
        sysctls.restore()?;
    }
    Ok(removed)
}

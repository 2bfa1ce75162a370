//! Applies and reverts a real server's setup plan.

use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::plan::{LOOPBACK, Plan, Step};
use super::record::Record;
use crate::kernel::link::Links;
use crate::kernel::sysctl;
use crate::observe::warnings::Warnings;
use crate::storage::kernel_objects::create_directory;
use crate::util::error::Result;
use crate::util::files::Origin;

const FILE: &str = "steps.json";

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
    let _turn = acquire_lock(run_dir)?;
    let is_new = |record: Record| !record.value.contains_key(service);
    let new = Record::load(&directory(run_dir), FILE).is_ok_and(is_new);
    let applied = apply_plan(plan, service, run_dir).await;
    if new && applied.is_err() {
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
    let mut record = Record::load(&dir, FILE)?;
    let wanted: Vec<&Step> = plan.tunnels.iter().chain(&plan.steps).collect();
    let mut changed = Vec::new();
    let former = record.value.get(service).cloned().unwrap_or_default();
    for old in former.iter().rev().filter(|old| !wanted.contains(old)) {
        forget(&mut record, service, old)?;
        if !record.has(old) && links.undo(old).await? {
            changed.push(format!("undone: {old}"));
        }
    }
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
        let is_wanted =
            |step: &&Step| matches!(step, Step::Address { address: vip, .. } if *vip == address);
        // Allow both loopback and our own interfaces, since another service may need the address on
        // the other one.
        if device != LOOPBACK
            && !device.starts_with("onemac-")
            && plan.steps.iter().any(|s| is_wanted(&s))
        {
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
        let is_other = |made: &Step| matches!(made, Step::Tunnel { name: its, local: at, .. } if its == name && at != local);
        if let Some((other, _)) = record
            .value
            .iter()
            .find(|(_, steps)| steps.iter().any(is_other))
        {
            return Err(failed!(
                "tunnel {name} already has a different local address for service {other}; apply \
                 or clean that service first"
            ));
        }
    }
    let there = links.is_done(step).await?;
    if there && !record.has(step) {
        return Ok(());
    }
    // Record the step before applying it, so that an interrupted run leaves no unrecorded changes.
    let steps = record.value.entry(service.to_owned()).or_default();
    if !steps.contains(step) {
        steps.push(step.clone());
        record.save()?;
    }
    if !there {
        links.apply_step(step).await?;
        changed.push(step.to_string());
    }
    Ok(())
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
    let _turn = acquire_lock(run_dir)?;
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
    let mut record = Record::load(&dir, FILE)?;
    let mut removed = Vec::new();
    for step in record
        .value
        .get(service)
        .cloned()
        .unwrap_or_default()
        .iter()
        .rev()
    {
        forget(&mut record, service, step)?;
        if !record.has(step) && links.undo(step).await? {
            removed.push(format!("undone: {step}"));
        }
    }
    record.value.remove(service);
    record.save()?;
    if record.value.is_empty() {
        let mut sysctls = sysctl::SavedSysctls::load(&dir, &Warnings::default())?;
        removed.extend(
            sysctls
                .paths()
                .iter()
                .map(|path| format!("restored {path}")),
        );
        sysctls.restore()?;
    }
    Ok(removed)
}

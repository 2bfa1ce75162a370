//! `onemac apply`: distributes a configuration to all hosts.

use std::fs;
use std::path::Path;

use onemac_decisions::configs::{RUN_RELOAD, describe};

use super::admin;
use super::inspect::query;
use crate::config::setup;
use crate::control::messages::{AdminCommand, CommandRequest, Status};
use crate::daemon::run_files;
use crate::util::error::{Failure, Result};

/// Maximum size of a configuration in bytes. It must fit in one datagram together with the headers.
const MAX_CONFIG_BYTES: usize = 60_000;

/// Sends a configuration to every other live host and then to this one. It takes effect once all of them have it. If
/// any host rejects it, the hosts that accepted it are rolled back.
pub fn apply(run_dir: &Path, file: &Path, force: bool) -> Result<()> {
    let config = setup::load_config(file)?;
    let text = fs::read_to_string(file).map_err(Failure::failed)?;
    if text.len() > MAX_CONFIG_BYTES {
        return Err(failed!(
            "{} is too large to distribute (over {MAX_CONFIG_BYTES} bytes); copy it to every host and run `onemac reload` on each",
            file.display()
        ));
    }
    let status: Status = query(run_dir, "/status")?;
    if !status.protocol.waits_for.is_empty() {
        return Err(failed!(
            "an older release that cannot receive a configuration is running on {}; copy the file to every host and run \
             `onemac reload` on each",
            status.protocol.waits_for.join(", ")
        ));
    }
    for line in run_files::active_config(run_dir).iter().flat_map(|before| describe(before, &config)) {
        println!("{line}");
    }
    let tell = |host: &str, command: AdminCommand| -> Result<()> {
        let said = admin::send(run_dir, "/order", &CommandRequest { host: Some(host.into()), command })?;
        println!("{host}: {}", said.split(RUN_RELOAD).next().unwrap_or_default());
        Ok(())
    };
    let others = status.hosts.iter().filter(|host| host.alive && host.name != status.host);
    // Include removed hosts that are still running, because the configuration takes effect only when every live host
    // has it.
    let others = others.map(|host| &host.name).chain(&status.leaving);
    let hosts: Vec<&str> = others.chain([&status.host]).map(String::as_str).collect();
    for (at, host) in hosts.iter().enumerate() {
        let Err(why) = tell(host, AdminCommand::Apply { config: text.clone(), force }) else { continue };
        for taken in &hosts[..at] {
            if let Err(error) = tell(taken, AdminCommand::Rollback { config: text.clone() }) {
                eprintln!("onemac: cannot roll back {taken}, which still has the new config file: {error}");
            }
        }
        let serves = status.hosts.iter().any(|own| own.name == status.host && status.share(own) > 0.0);
        let new = if serves {
            ""
        } else {
            ". If this host is new to the cluster, run `onemac apply` on a host that is \
             already serving"
        };
        return Err(failed!(
            "{host} rejected the configuration, so it was not applied on any host: {why}{new}"
        ));
    }
    let away = config.hosts.iter().map(|host| host.name.as_str()).filter(|host| !hosts.contains(host));
    let away: Vec<&str> = away.collect();
    if !away.is_empty() {
        println!(
            "not applied on {} (not running); an existing host receives the new configuration when it returns, but a new \
             host needs a copy of the file",
            away.join(", ")
        );
    }
    admin::wait_until_config_active(run_dir)
}

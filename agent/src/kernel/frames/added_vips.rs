//! Duplicate address detection for the VIPs that a new configuration adds to a running cluster.
//!
//! The ARP budget allows only a few probes per second, so many VIPs take longer than a command waits
//! for the agent. `onemac apply` and `onemac reload` therefore probe before they send their request,
//! and the agent does so only for SIGHUP.

use std::io;
use std::net::IpAddr;

use nix::ifaddrs::getifaddrs;
use onemac_config::{ClusterConfig, Link};
use onemac_rules::MacAddr;

use super::conflict::{Occasion, Targets, probe_vips};
use crate::config::instance::names;
use crate::observe::conditions::codes::config::{CONFIG_MISMATCH, HOST_NOT_IN_CONFIG};
use crate::observe::status::{State, Status};
use crate::util::addresses;
use crate::util::error::Result;
use crate::util::names::join_with_and;

/// Fails if a VIP that `new` adds is already in use. Returns a note if that could not be tested.
/// This blocks while it probes.
pub fn ensure_unused(agent: &Status, new: &ClusterConfig) -> Result<Option<String>> {
    let served: Vec<IpAddr> = addresses::list(Some(&names().vip_interface)).collect();
    let mut added = new.vips.clone();
    added.retain(|vip| !agent.vips.contains(vip) && !served.contains(vip));
    if added.is_empty() {
        return Ok(None);
    }

    // In another network namespace, an interface with the same name leads to another network.
    if !agent.vips.iter().any(|vip| served.contains(vip)) {
        return Ok(Some(untested(
            &added,
            "the agent's VIPs are not configured here",
        )));
    }
    if new.link == Link::Relay && may_lag_behind_peers(agent) {
        let why = "in relay mode, a peer that already has the new file replies like any other \
                   machine";
        return Ok(Some(untested(&added, why)));
    }

    match find_users(&agent.interface, new, &added) {
        Ok(users) if users.is_empty() => Ok(None),
        Ok(users) => Err(failed!(
            "{}; nothing was changed. Correct `vips`, or remove the address there first (if \
             keepalived has it, from keepalived's configuration). To add it anyway, use --force",
            users.join("; ")
        )),
        Err(error) => {
            let why = format!("cannot send probes on {}: {error}", agent.interface);
            Ok(Some(untested(&added, &why)))
        }
    }
}

/// Whether the other hosts may have activated a configuration that this one has missed.
fn may_lag_behind_peers(agent: &Status) -> bool {
    let codes = [CONFIG_MISMATCH.id, HOST_NOT_IN_CONFIG.id];
    let mut warnings = agent.warnings.iter();
    agent.state == State::Joining || warnings.any(|warning| codes.contains(&warning.code.as_str()))
}

/// Describes each of the addresses that is in use.
fn find_users(interface: &str, new: &ClusterConfig, added: &[IpAddr]) -> io::Result<Vec<String>> {
    // A host does not answer its own probes.
    let local: Vec<String> = addresses::list(None)
        .filter(|address| added.contains(address))
        .map(|vip| format!("the new VIP {vip} is already used by an interface of this host"))
        .collect();
    if !local.is_empty() {
        return Ok(local);
    }

    let targets = Targets {
        interface: interface.into(),
        interface_mac: mac_of(interface)?,
        vips: added.to_vec(),
        cluster_mac: Some(MacAddr(new.mac.octets())),
    };
    let holders = probe_vips(&targets, Occasion::Other)?.others;
    let users = holders.iter().map(|(vip, mac)| {
        format!("the new VIP {vip} is already used by the machine {mac} on {interface}")
    });
    Ok(users.collect())
}

fn mac_of(interface: &str) -> io::Result<MacAddr> {
    getifaddrs()?
        .filter(|entry| entry.interface_name == interface)
        .find_map(|entry| entry.address?.as_link_addr()?.addr())
        .map(MacAddr)
        .ok_or_else(|| io::Error::other("there is no such interface"))
}

fn untested(vips: &[IpAddr], why: &str) -> String {
    let vips: Vec<String> = vips.iter().map(ToString::to_string).collect();
    format!(
        "did not test whether another machine uses {}: {why}",
        join_with_and(&vips)
    )
}

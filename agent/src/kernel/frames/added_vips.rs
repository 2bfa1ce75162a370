//! Duplicate address detection for the VIPs and floating addresses that a new configuration adds to
//! a running cluster.
//!
//! The ARP budget allows only a few probes per second, so many VIPs take longer than a command waits
//! for the agent. `onemac apply` and `onemac reload` therefore probe before they send their request,
//! and the agent does so only for SIGHUP.
//!
//! The probe takes a second for every four IPv4 addresses. If it cannot run, the configuration is
//! accepted with a note.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use onemac_config::{ClusterConfig, Link};
use onemac_decisions::delivery::relay::moves_vips_by_hook;
use onemac_rules::MacAddr;

use super::conflict::{Occasion, Targets, probe_vips};
use crate::config::instance::names;
use crate::kernel::interfaces::internal::{self, ExternalNetwork};
use crate::kernel::service_addresses::interface_index;
use crate::observe::conditions::codes::config::{CONFIG_MISMATCH, HOST_NOT_IN_CONFIG};
use crate::observe::status::{State, Status};
use crate::util::addresses;
use crate::util::error::Result;
use crate::util::names::join_with_and;
use crate::util::runtime::runtime;

/// Fails if a VIP that `new` adds is already in use. Returns a note if the test leaves doubt.
/// This blocks while it probes.
pub fn ensure_unused(agent: &Status, new: &ClusterConfig) -> Result<Option<String>> {
    let served: Vec<IpAddr> = addresses::list(Some(&names().vip_interface)).collect();
    let is_known = |vip: &IpAddr| {
        agent.vips.contains(vip)
            || served.contains(vip)
            || agent.service_with_address(*vip).is_some()
    };
    let mut added = new.client_addresses();
    added.retain(|vip| !is_known(vip));
    if added.is_empty() {
        return Ok(None);
    }

    // In another network namespace, an interface with the same name leads to another network.
    if !is_in_namespace_of(agent, &served) {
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

    ensure_not_local(&added)?;
    match probe(agent, new, &added) {
        Ok(replies) => evaluate(&replies, &agent.interface),
        Err(error) => {
            let why = format!("cannot send probes on {}: {error}", agent.interface);
            Ok(Some(untested(&added, &why)))
        }
    }
}

/// `served` has the addresses of the local macvlan interface.
fn is_in_namespace_of(agent: &Status, served: &[IpAddr]) -> bool {
    let vips = agent.vips_of_every_host();
    if vips.is_empty() {
        return interface_index(&names().vip_interface).is_some();
    }
    vips.iter().any(|vip| served.contains(vip))
}

/// A machine that answers for an added VIP.
struct Reply {
    vip: IpAddr,
    mac: MacAddr,
    /// Whether it is the router of a routed network, which answers for every address.
    is_proxy: bool,
}

/// Whether the other hosts may have activated a configuration that this one has missed.
fn may_lag_behind_peers(agent: &Status) -> bool {
    let codes = [CONFIG_MISMATCH.id, HOST_NOT_IN_CONFIG.id];
    let mut warnings = agent.warnings.iter();
    agent.state == State::Joining || warnings.any(|warning| codes.contains(&warning.code.as_str()))
}

/// A host does not answer its own probes, so its addresses are looked up instead.
fn ensure_not_local(added: &[IpAddr]) -> Result<()> {
    let users: Vec<String> = addresses::list(None)
        .filter(|address| added.contains(address))
        .map(|vip| format!("the new VIP {vip} is already used by an interface of this host"))
        .collect();
    ensure_no_users(&users)
}

/// Returns the machines that answer for the added VIPs.
fn probe(agent: &Status, new: &ClusterConfig, added: &[IpAddr]) -> io::Result<Vec<Reply>> {
    let holders = holders_of(&agent.interface, new, added)?;

    let mut routers = BTreeSet::new();
    if !holders.is_empty() && may_be_routed(agent, new) {
        // If the routers are unknown, every reply counts.
        let addresses = router_addresses(agent, new).unwrap_or_default();
        routers = holders_of(&agent.interface, new, &addresses).unwrap_or_default();
    }

    let replies = holders.into_iter().map(|(vip, mac)| {
        let is_from_router = routers.iter().any(|(_, router_mac)| *router_mac == mac);
        let is_routers_own_address = routers.contains(&(vip, mac));
        Reply {
            vip,
            mac,
            is_proxy: is_from_router && !is_routers_own_address,
        }
    });
    Ok(replies.collect())
}

/// Many pairs on ordinary networks have hooks too, and there a router answers only for addresses
/// that it uses. A relayed packet that has arrived shows such a network.
pub fn may_be_routed(agent: &Status, new: &ClusterConfig) -> bool {
    let mut relay_tests = agent.hosts.iter().map(|host| host.relay_test.as_deref());
    moves_vips_by_hook(new) && !relay_tests.any(|result| result == Some("passed"))
}

/// Probes the addresses, and returns each with the MAC address of every machine that replies.
fn holders_of(
    interface: &str,
    config: &ClusterConfig,
    addresses: &[IpAddr],
) -> io::Result<BTreeSet<(IpAddr, MacAddr)>> {
    let targets = Targets {
        interface: interface.into(),
        interface_mac: mac_of(interface)?,
        vips: addresses.to_vec(),
        cluster_mac: Some(MacAddr(config.mac.octets())),
    };
    Ok(probe_vips(&targets, Occasion::Other)?.replies)
}

fn router_addresses(agent: &Status, new: &ClusterConfig) -> Result<Vec<IpAddr>> {
    let name = &agent.interface;
    let external = ExternalNetwork {
        service: if_nametoindex(name.as_str()).map_err(cannot!("find the interface {name}"))?,
        name: name.clone(),
        client_addresses: agent.vips.clone(),
        hosts: new.hosts.iter().map(|host| host.gossip.ip()).collect(),
    };
    runtime()?.block_on(internal::routers(&external))
}

/// Fails if a reply shows that a VIP is in use. Returns a note about the replies that do not.
fn evaluate(replies: &[Reply], interface: &str) -> Result<Option<String>> {
    let mut users = Vec::new();
    let mut proxied = Vec::new();
    for Reply { vip, mac, is_proxy } in replies {
        if *is_proxy {
            proxied.push(vip.to_string());
        } else {
            users.push(format!(
                "the new VIP {vip} is already used by the machine {mac} on {interface}"
            ));
        }
    }
    ensure_no_users(&users)?;

    proxied.dedup();
    Ok((!proxied.is_empty()).then(|| {
        format!(
            "ignored the router's reply for {}, because a role hook moves the VIPs, and the router \
             of a routed network answers for every address. Make sure that no other machine uses \
             a VIP that you add",
            join_with_and(&proxied)
        )
    }))
}

fn ensure_no_users(users: &[String]) -> Result<()> {
    if users.is_empty() {
        return Ok(());
    }
    Err(failed!(
        "{}; nothing was changed. Correct the file, or remove the address there first (if \
         keepalived has it, from keepalived's configuration). To add it anyway, use --force",
        users.join("; ")
    ))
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

//! Notes servers that are bound to a VIP now, but will fail to bind it at the next boot, when they
//! start before the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_config::ClusterConfig;
use onemac_import::scripts::analyse;

use super::{Listener, read};
use crate::config::setup;
use crate::doctor::process::{self, Owner};
use crate::doctor::unit::{is_under_systemd, output_of};
use crate::doctor::{Report, Site, dnsmasq, find_program};
use crate::kernel::sysctl;
use crate::observe::conditions::ServerFault;
use crate::util::names::join_abbreviated;

/// Programs that bind each address when it appears.
const FOLLOW_ADDRESSES: [&str; 2] = ["named", "ntpd"];

pub fn check(report: &mut Report, site: &Site<'_>) {
    let config = site.config;
    let mut listeners = read(site.agent.map(|agent| agent.process.pid));
    listeners.retain(|listener| {
        config.is_client_address(listener.address)
            && listener.is_server()
            && listener.port != setup::probe_port(config)
    });
    if listeners.is_empty() {
        return;
    }

    let owners = process::owners(&listeners.iter().map(|listener| listener.inode).collect());
    let mut vips_by_server = BTreeMap::<_, BTreeSet<String>>::new();
    for listener in &listeners {
        let Some(owner) = owners.get(&listener.inode) else {
            continue;
        };

        if owner.program == ServerFault::POSTFIX {
            note_postfix(report);
        } else if needs_vip_at_boot(config, listener, owner) {
            let server = (owner.program.as_str(), nonlocal_bind(listener.address));
            vips_by_server
                .entry(server)
                .or_default()
                .insert(listener.address.to_string());
        }
    }

    for ((program, setting), vips) in vips_by_server {
        note_unless_set(
            report,
            program,
            &join_abbreviated(&Vec::from_iter(vips)),
            setting,
        );
    }
}

/// Returns whether a server will be able to bind this VIP at the next boot.
pub(super) fn has_nonlocal_bind(vip: IpAddr) -> bool {
    is_set_for_good(nonlocal_bind(vip))
}

fn needs_vip_at_boot(config: &ClusterConfig, listener: &Listener, owner: &Owner) -> bool {
    let follows_addresses =
        FOLLOW_ADDRESSES.contains(&owner.program.as_str()) || dnsmasq::binds_dynamically(owner);

    owner.binds_freely != Some(true)
        && !follows_addresses
        && !is_started_by_hook(config, listener, owner)
}

/// Whether a role hook of the socket's service, or of a linked one, seems to start the server.
fn is_started_by_hook(config: &ClusterConfig, listener: &Listener, owner: &Owner) -> bool {
    let name = setup::service_at(config, listener.address, listener.protocol, listener.port);
    let unit = unit_of(owner);

    config
        .group_of(name)
        .flat_map(|service| &service.role_hooks)
        .map(|hook| analyse(&hook.command, Some(find_program)))
        .any(|hook| {
            hook.starts(&owner.program) || unit.as_ref().is_some_and(|unit| hook.starts(unit))
        })
}

/// Returns the name of a process's systemd service, without its instance and suffix.
fn unit_of(owner: &Owner) -> Option<String> {
    let groups = std::fs::read_to_string(format!("/proc/{}/cgroup", owner.pid)).ok()?;
    let unit = groups
        .split(['/', '\n'])
        .find_map(|group| group.strip_suffix(".service"))?;
    unit.split('@').next().map(String::from)
}

/// Returns the name of the sysctl that allows binding this address without having it.
fn nonlocal_bind(vip: IpAddr) -> &'static str {
    match vip {
        IpAddr::V4(_) => "net.ipv4.ip_nonlocal_bind",
        IpAddr::V6(_) => "net.ipv6.ip_nonlocal_bind",
    }
}

fn note_unless_set(report: &mut Report, program: &str, vips: &str, setting: &str) {
    if is_set_for_good(setting) {
        return;
    }

    let state = if is_set_now(setting) {
        "is set now, but by no file in /etc/sysctl.d (systemd does not read /etc/sysctl.conf)"
    } else {
        "is 0"
    };
    report.note(
        format!("{program} listens on the VIP {vips}, and will fail to bind it at the next boot"),
        format!("servers start before the agent adds the VIPs, and {setting} {state}"),
        format!(
            "run `echo {setting}=1 | tee -a /etc/sysctl.d/zz-nonlocal-bind.conf | sysctl -p -`, or \
             let it listen on the wildcard address; ordering it after the agent's unit does not \
             work. A server that uses IP_FREEBIND, or that a role hook starts, needs nothing"
        ),
    );
}

fn is_set_for_good(setting: &str) -> bool {
    is_set_at_boot(setting).unwrap_or_else(|| is_set_now(setting))
}

fn is_set_now(setting: &str) -> bool {
    sysctl::read(&setting.replace('.', "/")).is_ok_and(|value| value != 0)
}

/// Returns `None` if systemd does not apply the sysctls of this network namespace.
fn is_set_at_boot(setting: &str) -> Option<bool> {
    if !is_under_systemd() {
        return None;
    }

    let files = output_of("systemd-analyze", &["cat-config", "sysctl.d"])?;
    Some(last_value(&files, setting).is_some_and(|value| value != "0"))
}

/// Returns the value that the concatenated files of sysctl.d(5) give to a setting.
fn last_value<'a>(files: &'a str, setting: &str) -> Option<&'a str> {
    files.lines().rev().find_map(|line| {
        let (key, value) = line.split_once('=')?;
        let key = key.trim().trim_start_matches('-').replace('/', ".");
        (key == setting).then(|| value.trim())
    })
}

fn note_postfix(report: &mut Report) {
    report.note(
        "Postfix has a VIP as its listening address",
        "with the VIP in `inet_interfaces`, it does not start at boot, even with \
         ip_nonlocal_bind, and may use the VIP as the source of its deliveries",
        "set `inet_interfaces = all` in main.cf, and restart Postfix",
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_assignment_of_a_sysctl_counts() {
        let value = |files| last_value(files, "net.ipv4.ip_nonlocal_bind");
        assert_eq!(
            value("net.ipv4.ip_nonlocal_bind=1\n-net/ipv4/ip_nonlocal_bind = 0"),
            Some("0")
        );
        assert_eq!(
            value("#net.ipv4.ip_nonlocal_bind=1\nnet.ipv6.ip_nonlocal_bind=1"),
            None
        );
    }
}

//! Notes `exec` checks that test one particular host. They pass everywhere in the rehearsal, but
//! fail everywhere when that host does. That can be intended, so it is not counted as a problem.

use std::net::IpAddr;
use std::slice;

use onemac_import::scripts::{NamedHosts, analyse};

use crate::doctor::{Report, Site, find_program};
use crate::util::addresses;

const ADVICE: &str = "unless that is intended, give each host a script at the same path that \
                      tests its own address, and enter that path as the check's `command`";

/// `name` is how messages refer to the check.
pub fn check(report: &mut Report, site: &Site<'_>, name: &str, command: &[String]) {
    let named = analyse(command, Some(find_program)).named_hosts(command);
    let hosts = site.config.hosts.iter();
    for peer in hosts.filter(|host| host.name != site.host.name) {
        if let Some(word) = named.find(slice::from_ref(&peer.name), &[peer.gossip.ip()]) {
            report.note(
                format!("{name} names {word}, which is the host {}", peer.name),
                format!(
                    "if it tests that host's server, it fails here too when {} fails, so this \
                     host does not take over",
                    peer.name
                ),
                ADVICE,
            );
        }
    }

    // Each host has its own copy of a script, but the command line is the same everywhere.
    let in_command = NamedHosts::in_command(command);
    if site.config.hosts.len() > 1
        && let Some(address) = in_command.find(&[], &addresses_unknown_to_peers(site))
    {
        report.note(
            format!("{name} names {address}, which is this host's own address"),
            "all hosts run the same command. Unless the others have that address too, the check \
             depends on this host, and none takes over when it fails",
            ADVICE,
        );
    }
}

/// Returns this host's addresses that the config does not list, such as its IPv6 address or one on
/// a second network. The rehearsal on another host cannot recognise those.
fn addresses_unknown_to_peers(site: &Site<'_>) -> Vec<IpAddr> {
    let config = site.config;
    let mut listed = config.vips.clone();
    listed.push(site.host.gossip.ip());
    listed.extend(config.service_addresses().map(|(_, entry)| entry.address));

    addresses::list(None)
        .filter(|address| !listed.contains(address))
        .collect()
}

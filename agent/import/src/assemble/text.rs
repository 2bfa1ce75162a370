//! Renders the config as YAML.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use onemac_config::{
    Affinity, GOSSIP_PLACEHOLDER, GOSSIP_PORT, Service, address_fault, is_agent_interface,
    services_to_yaml,
};

use super::{BuiltService, Director};
use crate::global_settings::GlobalSettings;
use crate::lvs::VirtualService;
use crate::notes::Note;

/// A host in the generated config.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) name: String,
    /// The host's address or, if that is unknown, one that lets the rest of the config be
    /// validated.
    gossip: IpAddr,
    is_known: bool,
    pub(super) interface: String,
}

/// Returns the directors from the source as hosts, adding placeholders so that there are at least
/// two.
pub(super) fn hosts(
    directors: &[Director],
    interface: Option<&str>,
    vips: &[IpAddr],
    services: &[VirtualService],
    to_review: &mut Vec<Note>,
) -> Vec<Host> {
    let mut known: Vec<Director> = directors
        .iter()
        .map(|director| sanitize(director, vips))
        .collect();
    let interface = interface.filter(|name| is_valid_interface(name));
    note_missing_host_details(&known, interface, to_review);

    if !has_unique_names(&known) {
        for host in &mut known {
            host.name = None;
        }
    }
    known.resize(known.len().max(2), Director::default());

    let mut free_addresses = unused_addresses(&known, vips, services);
    let default_interface = interface.unwrap_or("eth0");
    let mut hosts = Vec::new();
    for (index, director) in known.into_iter().enumerate() {
        let gossip = director.address.or_else(|| free_addresses.next());
        hosts.push(Host {
            name: director
                .name
                .unwrap_or_else(|| format!("director{}", index + 1)),
            is_known: director.address.is_some(),
            gossip: gossip.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            interface: director
                .interface
                .unwrap_or_else(|| default_interface.to_owned()),
        });
    }
    hosts
}

fn note_missing_host_details(
    known: &[Director],
    interface: Option<&str>,
    to_review: &mut Vec<Note>,
) {
    let lacks_address = known.iter().any(|director| director.address.is_none());
    let lacks_interface =
        interface.is_none() && known.iter().any(|director| director.interface.is_none());
    if known.len() < 2 || lacks_interface || lacks_address {
        to_review.push(Note::general(
            "`hosts`: enter each host's name, its own IP address (`gossip`) and the interface on \
             which clients arrive, or import again with `--host NAME=ADDRESS` for each host. \
             `onemac check` fails until every address is filled in",
        ));
    } else if known.iter().any(|director| director.name.is_none()) {
        to_review.push(Note::general(
            "`hosts`: replace the placeholder names with the hostnames, here and in `services`",
        ));
    }
}

fn has_unique_names(hosts: &[Director]) -> bool {
    let mut names = HashSet::new();
    hosts
        .iter()
        .filter_map(|host| host.name.as_ref())
        .all(|name| names.insert(name.to_ascii_lowercase()))
}

/// Returns addresses that are reserved for documentation (RFC 5737) and not used in the config.
fn unused_addresses(
    known: &[Director],
    vips: &[IpAddr],
    services: &[VirtualService],
) -> impl Iterator<Item = IpAddr> + use<> {
    let servers = services
        .iter()
        .flat_map(|service| service.servers.iter().map(|server| server.address));
    let named = known.iter().filter_map(|director| director.address);
    let used: HashSet<IpAddr> = vips.iter().copied().chain(servers).chain(named).collect();

    (11..=254)
        .map(|last| IpAddr::V4(Ipv4Addr::new(192, 0, 2, last)))
        .chain((1..=254).map(|last| IpAddr::V4(Ipv4Addr::new(198, 51, 100, last))))
        .filter(move |address| !used.contains(address))
}

/// Returns a copy of the director without any name or address that the config parser would reject.
fn sanitize(director: &Director, vips: &[IpAddr]) -> Director {
    Director {
        name: director.name.as_deref().and_then(valid_hostname),
        is_named_after_file: director.is_named_after_file,
        address: director
            .address
            .filter(|address| address_fault(*address).is_none() && !vips.contains(address)),
        interface: director
            .interface
            .clone()
            .filter(|name| is_valid_interface(name)),
    }
}

/// Replaces the characters that a hostname cannot have. Returns `None` if it is still invalid.
pub(crate) fn valid_hostname(name: &str) -> Option<String> {
    let mut name = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    name.truncate(63);

    let is_valid = name
        .split('.')
        .all(|part| !part.is_empty() && part.trim_matches('-') == part);
    is_valid.then_some(name)
}

pub(crate) fn is_valid_interface(name: &str) -> bool {
    (1..=15).contains(&name.len())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && !is_agent_interface(name)
        && !["lo", "all", "default", ".", ".."].contains(&name)
}

/// A generated config, before it is rendered as YAML.
#[derive(Clone)]
pub(super) struct ConfigText {
    /// The VIPs with their prefix lengths.
    pub(super) vips: Vec<(IpAddr, Option<u8>)>,
    pub(super) hosts: Vec<Host>,
    pub(super) port_offset: u16,
    pub(super) globals: GlobalSettings,
    pub(super) built: Vec<BuiltService>,
}

/// A removable part of the generated config.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// `sync` and `ipvs_timeouts`.
    General,
    /// The check of the service with this index.
    Check(usize),
    /// The role hooks of the service with this index.
    Hooks(usize),
    /// The `addresses` of the service with this index.
    Addresses(usize),
    /// The `routes` of the service with this index.
    Routes(usize),
    Service(usize),
}

/// What to write for a host whose address is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnknownAddress {
    Placeholder,
    Example,
}

fn format_vip(&(vip, prefix): &(IpAddr, Option<u8>)) -> String {
    let text = prefix.map_or_else(|| vip.to_string(), |length| format!("{vip}/{length}"));
    if vip.is_ipv6() {
        format!("\"{text}\"")
    } else {
        text
    }
}

impl ConfigText {
    /// Returns the config for the operator, with a placeholder for each unknown address.
    pub(super) fn text(&self) -> String {
        self.render(UnknownAddress::Placeholder)
    }

    /// Returns the config with an unused address in place of each placeholder.
    pub(super) fn text_for_validation(&self) -> String {
        self.render(UnknownAddress::Example)
    }

    fn render(&self, unknown: UnknownAddress) -> String {
        let mut out = String::from("cluster: imported\nsecret_file: secret.key\n");
        let vips: Vec<String> = self.vips.iter().map(format_vip).collect();
        if !vips.is_empty() {
            // Writing to a String does not fail.
            let _ = writeln!(out, "vips: [{}]", vips.join(", "));
        }

        out += "hosts:\n";
        let port = GOSSIP_PORT + self.port_offset;
        for host in &self.hosts {
            let Host {
                name, interface, ..
            } = host;
            let gossip = if !host.is_known && unknown == UnknownAddress::Placeholder {
                format!("{GOSSIP_PLACEHOLDER}{name}:{port}")
            } else {
                std::net::SocketAddr::new(host.gossip, port).to_string()
            };
            let _ = writeln!(
                out,
                "  - {{ name: {name}, gossip: \"{gossip}\", interface: \"{interface}\" }}"
            );
        }

        out += &self.globals.to_yaml();

        let services: Vec<Service> = self
            .built
            .iter()
            .map(|built| built.service.clone())
            .collect();
        if !services.is_empty() {
            let _ = write!(
                out,
                "services:\n{}",
                services_to_yaml(&services, Affinity::Client)
            );
        }
        out
    }

    /// Returns the part that a 1-based line of the YAML belongs to.
    pub(super) fn part(&self, yaml: &str, line: usize) -> Option<Part> {
        let mut lines = yaml.lines().take(line);
        // This consumes the global settings, and leaves only the lines of services.
        let last_global_line = lines
            .by_ref()
            .take_while(|line| *line != "services:")
            .last()
            .unwrap_or_default();
        let Some(last) = lines.clone().last() else {
            let is_general = ["sync:", "ipvs_timeouts:"]
                .iter()
                .any(|key| last_global_line.starts_with(key));
            return is_general.then_some(Part::General);
        };

        let index = lines
            .filter(|line| line.starts_with("  - name: "))
            .count()
            .checked_sub(1)?;
        let words: Vec<&str> = last.split_whitespace().collect();
        Some(match words[..] {
            ["check:", ..] | ["-", "{", "type:", ..] => Part::Check(index),
            ["role_hooks:"] | ["-", "{", "when:", ..] => Part::Hooks(index),
            ["addresses:", ..] | ["-", "{", "address:", _, "interface:", ..] => {
                Part::Addresses(index)
            }
            ["routes:", ..] | ["-", "{", "to:", ..] => Part::Routes(index),
            _ => Part::Service(index),
        })
    }

    /// Removes a part and returns its line in the source file and its description, or `None` if
    /// there is no such service or check. [`Part::Check`] removes one check at a time: the one that
    /// the real servers share, or else the service's last one.
    pub(super) fn remove_part(&mut self, part: Part) -> Option<(Option<usize>, String)> {
        match part {
            Part::General => {
                self.globals.drop_ipvs_settings();
                Some((None, "connection synchronisation and IPVS timeouts".into()))
            }
            Part::Check(index) => {
                let BuiltService { line, service } = self.built.get_mut(index)?;
                let server_check = service
                    .backends
                    .as_mut()
                    .and_then(|backends| backends.check.take());
                if server_check.is_none() {
                    service.check.pop()?;
                }

                Some((
                    Some(*line),
                    format!("the check of the service {}", service.name),
                ))
            }
            Part::Hooks(index) => {
                let BuiltService { line, service } = self.built.get_mut(index)?;
                service.role_hooks.clear();
                Some((
                    Some(*line),
                    format!("the role hooks of the service {}", service.name),
                ))
            }
            Part::Addresses(index) => {
                let BuiltService { line, service } = self.built.get_mut(index)?;
                service.addresses.clear();
                Some((
                    Some(*line),
                    format!(
                        "the addresses of the service {} on other interfaces",
                        service.name
                    ),
                ))
            }
            Part::Routes(index) => {
                let BuiltService { line, service } = self.built.get_mut(index)?;
                service.routes.clear();
                Some((
                    Some(*line),
                    format!("the routes of the service {}", service.name),
                ))
            }
            Part::Service(index) => {
                if index >= self.built.len() {
                    return None;
                }

                let BuiltService { line, service } = self.built.remove(index);
                Some((Some(line), format!("the service {}", service.name)))
            }
        }
    }
}

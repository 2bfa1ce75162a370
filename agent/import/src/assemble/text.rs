//! Renders the config as YAML.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use onemac_config::{
    Affinity, GOSSIP_PLACEHOLDER, GOSSIP_PORT, Service, address_fault, is_agent_interface,
    services_to_yaml,
};

use super::{Built, Director};
use crate::global_settings::GlobalSettings;
use crate::lvs::VirtualService;
use crate::notes::Note;

/// A host in the generated config.
pub(super) struct Host {
    pub(super) name: String,
    /// The host's address or, if that is unknown, one that lets the rest of the config be
    /// validated.
    gossip: IpAddr,
    is_known: bool,
    interface: String,
}

/// Returns the directors from the source as hosts, adding placeholders so that there are at least
/// two.
pub(super) fn hosts(
    directors: &[Director],
    interface: Option<&str>,
    vips: &[IpAddr],
    services: &[VirtualService],
    placeholders: &mut Vec<Note>,
) -> Vec<Host> {
    let mut known: Vec<Director> = directors
        .iter()
        .map(|director| sanitize(director, vips))
        .collect();
    let interface = interface.filter(|name| is_valid_interface(name));
    if known.len() > 1
        && interface.is_some()
        && known.iter().all(|director| director.address.is_some())
    {
        if known.iter().any(|director| director.name.is_none()) {
            placeholders.push(Note::general(
                "`hosts`: replace the placeholder names with the hostnames, here and in `services`",
            ));
        }
    } else {
        placeholders.push(Note::general(
            "`hosts`: enter each host's name, its own IP address (`gossip`) and the interface on \
             which clients arrive. `onemac check` fails until every address is filled in",
        ));
    }
    let mut names = HashSet::new();
    if !known
        .iter()
        .filter_map(|host| host.name.as_ref())
        .all(|name| names.insert(name.to_ascii_lowercase()))
    {
        known.iter_mut().for_each(|host| host.name = None);
    }
    known.resize(known.len().max(2), Director::default());
    let servers = services
        .iter()
        .flat_map(|service| service.servers.iter().map(|server| server.address));
    let named = known.iter().filter_map(|director| director.address);
    let used: HashSet<IpAddr> = vips.iter().copied().chain(servers).chain(named).collect();
    // Use addresses that are reserved for documentation (RFC 5737).
    let mut free = (11..=254)
        .map(|last| IpAddr::V4(Ipv4Addr::new(192, 0, 2, last)))
        .chain((1..=254).map(|last| IpAddr::V4(Ipv4Addr::new(198, 51, 100, last))))
        .filter(|address| !used.contains(address));
    let mut host = |(index, director): (usize, Director)| Host {
        name: director
            .name
            .unwrap_or_else(|| format!("director{}", index + 1)),
        is_known: director.address.is_some(),
        gossip: director
            .address
            .or_else(|| free.next())
            .unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        interface: director
            .interface
            .unwrap_or_else(|| interface.unwrap_or("eth0").to_owned()),
    };
    known.into_iter().enumerate().map(&mut host).collect()
}

/// Returns a copy of the director without any name or address that the config parser would reject.
fn sanitize(director: &Director, vips: &[IpAddr]) -> Director {
    let fits = |c: char| {
        if c.is_ascii_alphanumeric() || c == '.' {
            c
        } else {
            '-'
        }
    };
    let name = director
        .name
        .as_ref()
        .map(|name| name.chars().map(fits).take(63).collect::<String>());
    let is_right = |name: &String| {
        name.split('.')
            .all(|part| !part.is_empty() && part.trim_matches('-') == part)
    };
    Director {
        name: name.filter(is_right),
        address: director
            .address
            .filter(|address| address_fault(*address).is_none() && !vips.contains(address)),
        interface: director
            .interface
            .clone()
            .filter(|name| is_valid_interface(name)),
    }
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
pub(super) struct ConfigText {
    /// The VIPs with their prefix lengths.
    pub(super) vips: Vec<(IpAddr, Option<u8>)>,
    pub(super) hosts: Vec<Host>,
    pub(super) port_offset: u16,
    pub(super) general: GlobalSettings,
    pub(super) built: Vec<Built>,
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
    Service(usize),
}

impl ConfigText {
    /// Returns the config for the operator, with a placeholder for each unknown address.
    pub(super) fn text(&self) -> String {
        self.render(true)
    }

    /// Returns the config with an unused address in place of each placeholder.
    pub(super) fn text_for_validation(&self) -> String {
        self.render(false)
    }

    fn render(&self, with_placeholders: bool) -> String {
        let services: Vec<Service> = self
            .built
            .iter()
            .map(|(_, service)| service.clone())
            .collect();
        let mut out = String::from("cluster: imported\nsecret_file: secret.key\n");
        let vip = |(vip, prefix): &(IpAddr, Option<u8>)| {
            let text = prefix.map_or_else(|| vip.to_string(), |length| format!("{vip}/{length}"));
            if vip.is_ipv6() {
                format!("\"{text}\"")
            } else {
                text
            }
        };
        let vips: Vec<String> = self.vips.iter().map(vip).collect();
        // Writing to a String does not fail.
        let _ = writeln!(out, "vips: [{}]\nhosts:", vips.join(", "));
        for Host {
            name,
            gossip,
            is_known,
            interface,
        } in &self.hosts
        {
            let port = GOSSIP_PORT + self.port_offset;
            let gossip = match with_placeholders && !is_known {
                true => format!("{GOSSIP_PLACEHOLDER}{name}:{port}"),
                false => std::net::SocketAddr::new(*gossip, port).to_string(),
            };
            let _ = writeln!(
                out,
                "  - {{ name: {name}, gossip: \"{gossip}\", interface: \"{interface}\" }}"
            );
        }
        out += &self.general.to_yaml();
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
        let before = lines
            .by_ref()
            .take_while(|line| *line != "services:")
            .last()
            .unwrap_or_default();
        let Some(last) = lines.clone().last() else {
            let is_general = ["sync:", "ipvs_timeouts:"]
                .iter()
                .any(|key| before.starts_with(key));
            return is_general.then_some(Part::General);
        };
        let index = lines
            .filter(|line| line.starts_with("  - name: "))
            .count()
            .checked_sub(1)?;
        Some(match last.split_whitespace().collect::<Vec<_>>()[..] {
            ["check:", ..] | ["-", "{", "type:", ..] => Part::Check(index),
            ["role_hooks:"] | ["-", "{", "when:", ..] => Part::Hooks(index),
            ["addresses:", ..] | ["-", "{", "address:", _, "interface:", ..] => {
                Part::Addresses(index)
            }
            _ => Part::Service(index),
        })
    }

    /// Removes a part and returns its line in the source file and its description.
    pub(super) fn remove_part(&mut self, part: Part) -> Option<(Option<usize>, String)> {
        match part {
            Part::General => {
                self.general.drop_ipvs_settings();
                Some((None, "connection synchronisation and IPVS timeouts".into()))
            }
            Part::Check(index) => {
                let (line, service) = self.built.get_mut(index)?;
                let of_servers = service
                    .backends
                    .as_mut()
                    .and_then(|backends| backends.check.take());
                of_servers.or_else(|| service.check.pop())?;
                Some((
                    Some(*line),
                    format!("the check of the service {}", service.name),
                ))
            }
            Part::Hooks(index) => {
                let (line, service) = self.built.get_mut(index)?;
                service.role_hooks.clear();
                Some((
                    Some(*line),
                    format!("the role hooks of the service {}", service.name),
                ))
            }
            Part::Addresses(index) => {
                let (line, service) = self.built.get_mut(index)?;
                service.addresses.clear();
                Some((
                    Some(*line),
                    format!(
                        "the addresses of the service {} on other interfaces",
                        service.name
                    ),
                ))
            }
            Part::Service(index) => {
                let (line, service) =
                    (index < self.built.len()).then(|| self.built.remove(index))?;
                Some((Some(line), format!("the service {}", service.name)))
            }
        }
    }
}

//! Writes the definition's text, with a comment on top that lists the placeholders to fill in.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use onemac_definition::{Affinity, Service, address_fault, is_agents_device, services_to_yaml};

use super::{Built, Director};
use crate::general::General;
use crate::lvs::Virtual;
use crate::notes::Note;

/// The port on which agents listen for each other by convention.
const GOSSIP_PORT: u16 = 7946;

/// A cluster host of the definition.
pub(super) struct Host {
    pub(super) name: String,
    gossip: IpAddr,
    interface: String,
}

/// The directors of the source, or two placeholders.
pub(super) fn hosts(
    directors: &[Director],
    interface: Option<&str>,
    vips: &[IpAddr],
    services: &[Virtual],
    placeholders: &mut Vec<Note>,
) -> Vec<Host> {
    let is_shared = |director: &&Director| director.address.is_some_and(|address| vips.contains(&address));
    let mut known: Vec<Director> =
        directors.iter().filter(|director| !is_shared(director)).map(fit).collect();
    let interface = interface.filter(|name| is_device(name));
    if known.len() > 1 && interface.is_some() && known.iter().all(|director| director.address.is_some()) {
        if known.iter().any(|director| director.name.is_none()) {
            placeholders
                .push(Note::general("`hosts`: write the names of these machines (`hostname` on each)"));
        }
    } else {
        placeholders.push(Note::general(
            "`hosts`: write the machines that forward, each with its name, its own address and the device on which clients arrive",
        ));
    }
    known.resize(known.len().max(2), Director { name: None, address: None });
    let servers = services.iter().flat_map(|service| service.servers.iter().map(|server| server.address));
    let named = known.iter().filter_map(|director| director.address);
    let used: HashSet<IpAddr> = vips.iter().copied().chain(servers).chain(named).collect();
    // Addresses for examples (RFC 5737).
    let mut free = (11..=254)
        .map(|last| IpAddr::V4(Ipv4Addr::new(192, 0, 2, last)))
        .chain((1..=254).map(|last| IpAddr::V4(Ipv4Addr::new(198, 51, 100, last))))
        .filter(|address| !used.contains(address));
    let mut host = |(index, director): (usize, Director)| Host {
        name: director.name.unwrap_or_else(|| format!("director{}", index + 1)),
        gossip: director.address.or_else(|| free.next()).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        interface: interface.unwrap_or("eth0").to_owned(),
    };
    known.into_iter().enumerate().map(&mut host).collect()
}

/// The director without a name or an address that a definition would refuse.
fn fit(director: &Director) -> Director {
    let fits = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' };
    let name = director.name.as_ref().map(|name| name.chars().map(fits).take(63).collect::<String>());
    let is_right =
        |name: &String| name.split('.').all(|part| !part.is_empty() && part.trim_matches('-') == part);
    Director {
        name: name.filter(is_right),
        address: director.address.filter(|address| address_fault(*address).is_none()),
    }
}

fn is_device(name: &str) -> bool {
    (1..=15).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && !is_agents_device(name)
        && !["lo", "all", "default", ".", ".."].contains(&name)
}

/// A definition that is not printed yet.
pub(super) struct Definition {
    pub(super) program: &'static str,
    pub(super) vips: Vec<IpAddr>,
    pub(super) hosts: Vec<Host>,
    pub(super) port_offset: u16,
    pub(super) general: General,
    pub(super) built: Vec<Built>,
    pub(super) placeholders: Vec<Note>,
}

/// A part of a definition that can be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// `sync` and `ipvs_timeouts`.
    General,
    /// The check of the service with this index.
    Check(usize),
    Service(usize),
}

impl Definition {
    pub(super) fn text(&self) -> String {
        let services: Vec<Service> = self.built.iter().map(|(_, service)| service.clone()).collect();
        let mut out =
            format!("# Made by `onemac import {}`. Fill in before the first `onemac run`:\n", self.program);
        // Writing to a String does not fail.
        for wish in
            ["`cluster`: a name for the cluster", "`secret_file`: make it with `onemac keygen secret.key`"]
                .into_iter()
                .chain(self.placeholders.iter().map(|note| note.what.as_str()))
        {
            let _ = writeln!(out, "#   {wish}");
        }
        out += "\ncluster: imported\nsecret_file: secret.key\n";
        let vip = |vip: &IpAddr| if vip.is_ipv6() { format!("\"{vip}\"") } else { vip.to_string() };
        let vips: Vec<String> = self.vips.iter().map(vip).collect();
        let _ = writeln!(out, "vips: [{}]\nhosts:", vips.join(", "));
        for Host { name, gossip, interface } in &self.hosts {
            let gossip = std::net::SocketAddr::new(*gossip, GOSSIP_PORT + self.port_offset);
            let _ = writeln!(out, "  - {{ name: {name}, gossip: \"{gossip}\", interface: \"{interface}\" }}");
        }
        out += &self.general.to_yaml();
        if !services.is_empty() {
            let _ = write!(out, "services:\n{}", services_to_yaml(&services, Affinity::Client));
        }
        out
    }

    /// The part to which a line of the text belongs; lines count from 1.
    pub(super) fn part(&self, yaml: &str, line: usize) -> Option<Part> {
        let mut lines = yaml.lines().take(line);
        let before = lines.by_ref().take_while(|line| *line != "services:").last().unwrap_or_default();
        let Some(last) = lines.clone().last() else {
            let is_general = ["sync:", "ipvs_timeouts:"].iter().any(|key| before.starts_with(key));
            return is_general.then_some(Part::General);
        };
        let index = lines.filter(|line| line.starts_with("  - name: ")).count().checked_sub(1)?;
        Some(if last.trim_start().starts_with("check: ") { Part::Check(index) } else { Part::Service(index) })
    }

    /// Removes a part; returns its line in the source and its description.
    pub(super) fn take_out(&mut self, part: Part) -> Option<(Option<usize>, String)> {
        match part {
            Part::General => {
                self.general = General::default();
                Some((None, "the synchronisation and timeouts of connections".into()))
            }
            Part::Check(index) => {
                let (line, service) = self.built.get_mut(index)?;
                let of_servers = service.backends.as_mut().and_then(|backends| backends.check.take());
                of_servers.or_else(|| service.check.take())?;
                Some((Some(*line), format!("the check of the service {}", service.name)))
            }
            Part::Service(index) => {
                let (line, service) = (index < self.built.len()).then(|| self.built.remove(index))?;
                Some((Some(line), format!("the service {}", service.name)))
            }
        }
    }
}

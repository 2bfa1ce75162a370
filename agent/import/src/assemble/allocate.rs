//! Gives each service a unique name, and traffic that does not overlap with any other service.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use onemac_config::{AllFailed, Backends, MAX_PORTS, Mode, PortRange, Protocol, Service};

use super::merge::{Draft, MarkMatch, PortMatch, TrafficMatch};
use crate::lvs::{Target, VirtualService};
use crate::notes::Note;
use crate::ports;

const MAX_NAME_LEN: usize = 32;

/// Names, ports and marks that are in use.
pub(super) struct Taken {
    names: HashSet<String>,
    /// Ports of the virtual services.
    ports: HashMap<(Protocol, IpAddr), Vec<u16>>,
    /// The same ports, regardless of protocol and address.
    used: HashSet<u16>,
    /// Unused ports for the firewall mark services whose real ports cannot be inferred.
    placeholder_ports: Vec<u16>,
    marks: HashSet<u32>,
    /// The ports of firewall mark services, and whether their clients use IPv6.
    marked: HashSet<(u16, bool)>,
    /// Placeholders for the addresses whose packets get a mark.
    placeholder_vips: Vec<IpAddr>,
}

impl Taken {
    /// Records the ports and marks of `services`, and sets aside one unused port for each firewall
    /// mark service, in case its real port cannot be inferred.
    pub(super) fn new(
        services: &[VirtualService],
        drafts: &[Draft],
        placeholder_vips: Vec<IpAddr>,
    ) -> Self {
        let mut ports: HashMap<_, Vec<u16>> = HashMap::new();
        let mut used = HashSet::new();
        let mut marks = HashSet::new();
        for service in services {
            match service.target {
                Target::Address {
                    protocol,
                    address,
                    port,
                } => {
                    ports.entry((protocol, address)).or_default().push(port);
                    used.insert(port);
                }
                Target::Mark { mark, .. } => {
                    marks.insert(mark);
                }
            }
        }

        // Choose these first, because services that cover all remaining ports must exclude them.
        let mark_services = drafts
            .iter()
            .filter(|draft| matches!(draft.traffic, TrafficMatch::Mark(_)));
        let free_ports = (1..=u16::MAX).filter(|port| !used.contains(port));
        let placeholder_ports = free_ports.take(mark_services.count()).collect();

        Taken {
            names: HashSet::new(),
            ports,
            used,
            placeholder_ports,
            marks,
            marked: HashSet::new(),
            placeholder_vips,
        }
    }

    /// Reserves a unique service name of 1 to 32 characters from `[a-z0-9-]`.
    pub(super) fn reserve_name(&mut self, preferred: &str) -> String {
        let preferred = label(preferred);

        let mut name = preferred.clone();
        let mut number = 2;
        while self.names.contains(&name) {
            let suffix = format!("-{number}");
            let stem_len = preferred.len().min(MAX_NAME_LEN - suffix.len());
            name = format!("{}{suffix}", &preferred[..stem_len]);
            number += 1;
        }

        self.names.insert(name.clone());
        name
    }

    fn reserve_mark(&mut self) -> Option<u32> {
        let mark = (1..).find(|mark| !self.marks.contains(mark))?;
        self.marks.insert(mark);
        Some(mark)
    }

    /// Completes a draft with a name and ports. Returns `None` and adds a note if that fails.
    pub(super) fn service(
        &mut self,
        draft: Draft,
        vips: &[IpAddr],
        to_review: &mut Vec<Note>,
        lost: &mut Vec<Note>,
    ) -> Option<Service> {
        match &draft.traffic {
            TrafficMatch::Mark(traffic) => {
                Some(self.fwmark_service(&draft, *traffic, vips, to_review))
            }
            TrafficMatch::Port(traffic) => self.port_service(&draft, traffic, vips, lost),
        }
    }

    /// Builds the service for one port or, for port 0, for all ports that the other virtual
    /// services leave free. Returns `None` and adds a note if that leaves no range or too many.
    fn port_service(
        &mut self,
        draft: &Draft,
        traffic: &PortMatch,
        vips: &[IpAddr],
        lost: &mut Vec<Note>,
    ) -> Option<Service> {
        let PortMatch {
            port,
            protocols,
            addresses,
        } = traffic;
        let is_all_ports = *port == 0;

        let ranges = if is_all_ports {
            // Drafts for all ports are never merged, so there is one protocol and one address.
            self.unused_ranges(protocols[0], addresses[0])
        } else {
            vec![PortRange::single(*port)]
        };
        if ranges.is_empty() || ranges.len() > MAX_PORTS {
            let what = "the service for all ports is skipped: the other services split it into \
                        too many port ranges";
            lost.push(Note::new(draft.line, what));
            return None;
        }

        let name = match &draft.name {
            Some(name) => self.reserve_name(name),
            None if is_all_ports => self.reserve_name("all-ports"),
            None => self.reserve_name(&ports::service_name(*port, protocols)),
        };
        // A client must reach the same server on all ports, which requires a firewall mark.
        let fwmark = if is_all_ports {
            self.reserve_mark()
        } else {
            None
        };
        let served = vips.iter().copied().filter(|vip| addresses.contains(vip));

        Some(Service {
            name,
            ports: ranges,
            protocols: protocols.clone(),
            // An empty list means all VIPs.
            vips: if addresses.len() == vips.len() {
                Vec::new()
            } else {
                served.collect()
            },
            all_failed: all_failed(&draft.backends),
            backends: Some(Backends {
                fwmark,
                ..draft.backends.clone()
            }),
            ..Service::default()
        })
    }

    /// Builds a firewall mark service. The file does not say which packets get the mark, so the
    /// port is guessed from the real servers. If that fails or the port is taken, the service gets
    /// a placeholder port and `mode: off`.
    fn fwmark_service(
        &mut self,
        draft: &Draft,
        traffic: MarkMatch,
        vips: &[IpAddr],
        to_review: &mut Vec<Note>,
    ) -> Service {
        let MarkMatch { mark, ipv6, .. } = traffic;
        let name = match &draft.name {
            Some(name) => self.reserve_name(name),
            None => self.reserve_name(&format!("mark-{mark}")),
        };

        let inferred_port = traffic
            .port
            .filter(|port| self.reserve_marked_port(*port, ipv6));
        let port = inferred_port
            .or_else(|| self.placeholder_ports.pop())
            .unwrap_or(1);
        let what = match inferred_port {
            Some(port) => format!(
                "service {name}: port {port} was taken from its real servers. Enter all `ports` \
                 and `protocols` that get the firewall mark {mark}; onemac sets the mark itself"
            ),
            None => format!(
                "service {name}: replace port {port} with the `ports` and `protocols` that get \
                 the firewall mark {mark}, and remove `mode: off`; onemac sets the mark itself"
            ),
        };
        to_review.push(Note::new(draft.line, what));

        let mut service_vips = of_family(&self.placeholder_vips, ipv6);
        if service_vips.is_empty() {
            service_vips = of_family(vips, ipv6);
        }

        let mut backends = without_port(draft.backends.clone(), port);
        backends.fwmark = Some(mark);

        Service {
            name,
            ports: vec![PortRange::single(port)],
            mode: if inferred_port.is_some() {
                Mode::Shared
            } else {
                Mode::Off
            },
            // An empty list means all VIPs.
            vips: if service_vips.len() == vips.len() {
                Vec::new()
            } else {
                service_vips
            },
            protocols: vec![traffic.protocol],
            all_failed: all_failed(&draft.backends),
            backends: Some(backends),
            ..Service::default()
        }
    }

    /// Reserves a port for a firewall mark service. Returns whether it was free.
    fn reserve_marked_port(&mut self, port: u16, ipv6: bool) -> bool {
        !self.used.contains(&port) && self.marked.insert((port, ipv6))
    }

    /// Returns the port ranges of an address that no service uses.
    fn unused_ranges(&self, protocol: Protocol, address: IpAddr) -> Vec<PortRange> {
        const PAST_LAST_PORT: u32 = 65_536;

        let mut used = self
            .ports
            .get(&(protocol, address))
            .cloned()
            .unwrap_or_default();
        used.extend(&self.placeholder_ports);
        used.retain(|port| *port != 0);
        used.sort_unstable();

        let mut ranges = Vec::new();
        let mut first = 1_u32;
        for port in used.into_iter().map(u32::from).chain([PAST_LAST_PORT]) {
            if first < port
                && let (Ok(first), Ok(last)) = (u16::try_from(first), u16::try_from(port - 1))
            {
                ranges.push(PortRange { first, last });
            }
            first = port + 1;
        }
        ranges
    }
}

/// Preserves the original behaviour: if all real servers fail, clients get no reply unless there is
/// a sorry server.
fn all_failed(backends: &Backends) -> AllFailed {
    let is_checked =
        backends.check.is_some() || backends.servers.iter().any(|server| server.check.is_some());
    if is_checked && backends.sorry.is_none() {
        AllFailed::Silent
    } else {
        AllFailed::Serve
    }
}

fn of_family(vips: &[IpAddr], ipv6: bool) -> Vec<IpAddr> {
    vips.iter()
        .copied()
        .filter(|vip| vip.is_ipv6() == ipv6)
        .collect()
}

/// Removes explicit ports from real servers and their checks where they equal the service's port.
fn without_port(mut backends: Backends, port: u16) -> Backends {
    let own = backends
        .servers
        .iter_mut()
        .filter_map(|server| server.check.as_mut());
    for check in own.chain(&mut backends.check) {
        check.port = check.port.filter(|check_port| *check_port != port);
    }

    for server in &mut backends.servers {
        server.port = server.port.filter(|own| *own != port);
    }
    backends
}

/// Converts a name to 1 to 32 characters from `[a-z0-9-]`, avoiding the reserved name `default`.
fn label(preferred: &str) -> String {
    let mut label = preferred.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    label.make_ascii_lowercase();
    label.truncate(MAX_NAME_LEN);

    match label.as_str() {
        "" | "default" => "service".to_owned(),
        _ => label,
    }
}

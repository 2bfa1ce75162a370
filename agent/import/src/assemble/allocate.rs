//! Gives each service a unique name, and traffic that does not overlap with any other service.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use onemac_config::{AllFailed, Backends, MAX_PORTS, Mode, PortRange, Protocol, Service};

use super::merge::{Draft, TrafficMatch};
use crate::lvs::{Target, VirtualService};
use crate::notes::Note;
use crate::ports;

/// Names, ports and marks that are in use.
pub(super) struct Taken {
    names: HashSet<String>,
    /// Ports of the virtual services.
    ports: HashMap<(Protocol, IpAddr), Vec<u16>>,
    /// Ports of all services, including the placeholders for the ports of firewall marks, which are
    /// not in the file.
    used: HashSet<u16>,
    placeholder_ports: Vec<u16>,
    marks: HashSet<u32>,
    /// The ports of firewall mark services, and whether their clients use IPv6.
    marked: HashSet<(u16, bool)>,
    /// Placeholders for the addresses whose packets get a mark.
    placeholder_vips: Vec<IpAddr>,
}

impl Taken {
    pub(super) fn new(
        services: &[VirtualService],
        drafts: &[Draft],
        placeholder_vips: Vec<IpAddr>,
    ) -> Self {
        let mut ports: HashMap<_, Vec<u16>> = HashMap::new();
        let (mut used, mut marks) = (HashSet::new(), HashSet::new());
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
                Target::Mark { mark, .. } => drop(marks.insert(mark)),
            }
        }
        let mut taken = Taken {
            names: HashSet::new(),
            ports,
            used,
            placeholder_ports: Vec::new(),
            marks,
            marked: HashSet::new(),
            placeholder_vips,
        };
        // Choose these first, because services that cover all remaining ports must exclude them.
        let unknown = drafts
            .iter()
            .filter(|draft| matches!(draft.reach, TrafficMatch::Mark { .. }))
            .count();
        let free = (1..=u16::MAX).filter(|port| !taken.used.contains(port));
        taken.placeholder_ports = free.take(unknown).collect();
        taken
    }

    /// Reserves a unique service name of 1 to 32 characters from `[a-z0-9-]`.
    pub(super) fn name(&mut self, preferred: &str) -> String {
        let preferred = label(preferred);
        let numbered = (2..).map(|n| {
            let end = format!("-{n}");
            format!("{}{end}", &preferred[..preferred.len().min(32 - end.len())])
        });
        let free = std::iter::once(preferred.clone())
            .chain(numbered)
            .find(|name| !self.names.contains(name));
        let name = free.unwrap_or(preferred);
        self.names.insert(name.clone());
        name
    }

    fn free_mark(&mut self) -> Option<u32> {
        let mark = (1..).find(|mark| !self.marks.contains(mark))?;
        self.marks.insert(mark);
        Some(mark)
    }

    pub(super) fn service(
        &mut self,
        draft: Draft,
        vips: &[IpAddr],
        placeholders: &mut Vec<Note>,
        lost: &mut Vec<Note>,
    ) -> Option<Service> {
        let Draft {
            line,
            name,
            reach,
            backends,
        } = draft;
        // Preserve the original behaviour: if all real servers fail, clients get no reply unless
        // there is a sorry server.
        let is_checked = backends.check.is_some()
            || backends.servers.iter().any(|server| server.check.is_some());
        let all_failed = match &backends.sorry {
            None if is_checked => AllFailed::Silent,
            _ => AllFailed::Serve,
        };
        let service = Service {
            all_failed,
            ..Service::default()
        };
        match reach {
            TrafficMatch::Mark {
                mark,
                port,
                protocol,
                ipv6,
            } => Some(self.fwmark_service(
                (line, name),
                (mark, port, ipv6),
                Service {
                    protocols: vec![protocol],
                    backends: Some(backends),
                    ..service
                },
                vips,
                placeholders,
            )),
            TrafficMatch::Port {
                port,
                protocols,
                addresses,
            } => {
                let ranges = if port == 0 {
                    self.rest(protocols[0], addresses[0])
                } else {
                    vec![PortRange::single(port)]
                };
                if ranges.is_empty() || ranges.len() > MAX_PORTS {
                    let what = "the service for all ports is skipped: the other services split it \
                                into too many port ranges";
                    lost.push(Note::new(line, what));
                    return None;
                }
                let preferred = name.unwrap_or_else(|| match port {
                    0 => "all-ports".to_owned(),
                    port => ports::service_name(port, &protocols),
                });
                // A client must reach the same server on all ports, which requires a firewall mark.
                let fwmark = if port == 0 { self.free_mark() } else { None };
                let served = vips.iter().copied().filter(|vip| addresses.contains(vip));
                Some(Service {
                    name: self.name(&preferred),
                    ports: ranges,
                    protocols,
                    vips: if addresses.len() == vips.len() {
                        Vec::new()
                    } else {
                        served.collect()
                    },
                    backends: Some(Backends { fwmark, ..backends }),
                    ..service
                })
            }
        }
    }

    /// Builds a firewall mark service. The file does not say which packets get the mark, so the
    /// port is guessed from the real servers.
    fn fwmark_service(
        &mut self,
        (line, name): (usize, Option<String>),
        (mark, port, ipv6): (u32, Option<u16>, bool),
        service: Service,
        vips: &[IpAddr],
        placeholders: &mut Vec<Note>,
    ) -> Service {
        let name = self.name(&name.unwrap_or_else(|| format!("mark-{mark}")));
        let known =
            port.filter(|port| !self.used.contains(port) && self.marked.insert((*port, ipv6)));
        let port = known.or_else(|| self.placeholder_ports.pop()).unwrap_or(1);
        let what = match known {
            Some(port) => format!(
                "service {name}: port {port} was taken from its real servers. Enter all `ports` \
                 and `protocols` that get the firewall mark {mark}; onemac sets the mark itself"
            ),
            None => format!(
                "service {name}: replace port {port} with the `ports` and `protocols` that get \
                 the firewall mark {mark}, and remove `mode: off`; onemac sets the mark itself"
            ),
        };
        placeholders.push(Note::new(line, what));
        let of_family = |vips: &[IpAddr]| {
            vips.iter()
                .copied()
                .filter(|vip| vip.is_ipv6() == ipv6)
                .collect()
        };
        let stand_ins: Vec<IpAddr> = of_family(&self.placeholder_vips);
        let own = if stand_ins.is_empty() {
            of_family(vips)
        } else {
            stand_ins
        };
        let backends = service.backends.map(|backends| {
            without_port(
                Backends {
                    fwmark: Some(mark),
                    ..backends
                },
                port,
            )
        });
        Service {
            name,
            ports: vec![PortRange::single(port)],
            mode: if known.is_some() {
                Mode::Shared
            } else {
                Mode::Off
            },
            vips: if own.len() == vips.len() {
                Vec::new()
            } else {
                own
            },
            backends,
            ..service
        }
    }

    /// Returns the port ranges of an address that no service uses.
    fn rest(&self, protocol: Protocol, address: IpAddr) -> Vec<PortRange> {
        let mut single = self
            .ports
            .get(&(protocol, address))
            .cloned()
            .unwrap_or_default();
        single.extend(&self.placeholder_ports);
        single.sort_unstable();
        let mut ranges = Vec::new();
        let mut first = 1_u32;
        for port in single
            .into_iter()
            .filter(|port| *port != 0)
            .map(u32::from)
            .chain([65_536])
        {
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
    let fit = |c: char| {
        if c.is_ascii_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let label: String = preferred.chars().map(fit).take(32).collect();
    match label.as_str() {
        "" | "default" => "service".to_owned(),
        _ => label,
    }
}

//! Converts the real servers of a virtual service.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{
    Backends, Engine, Flag, Gateway, Keyword, MAX_SERVERS, Method, Netmask, Quorum, Scheduler,
    Server, ServerAddress, SorryServer, Tunnel, address_fault,
};

use super::ServerGateway;
use crate::lvs::{RealServer, Target, VirtualService, WeightQuorum};
use crate::notes::Note;

/// The longest persistence timeout that a config allows.
const PERSISTENCE_MAX: Duration = Duration::from_hours(24);

/// The addresses needed to convert real servers.
pub(super) struct KnownAddresses<'a> {
    pub(super) vips: &'a [IpAddr],
    /// The hosts' own addresses. Empty unless all are known.
    pub(super) hosts: &'a [IpAddr],
    pub(super) gateways: &'a [ServerGateway],
}

/// Converts the backends of a service. Returns `None` and adds a note if no server can be imported.
pub(super) fn backends(
    service: &VirtualService,
    known: &KnownAddresses<'_>,
    lost: &mut Vec<Note>,
) -> Option<Backends> {
    let (method, tunnel) = majority_method(&service.servers);
    let mut servers = convert_servers(service, (method, tunnel), known.vips, lost);
    // Merging the directors into one `local` server can change the scheduler.
    let scheduler = resolve_director_servers(&mut servers, known.hosts, service, method, lost);

    let mut add_note = |what: String| lost.push(Note::new(service.line, what));
    if servers.is_empty() {
        add_note(
            "this virtual service is skipped, because none of its real servers can be imported"
                .into(),
        );
        return None;
    }
    enforce_server_limits(&mut servers, &mut add_note);

    let flags = flags(service, method, &mut add_note);
    let persistence = persistence(service, &mut add_note);
    let gateway = if method == Method::Nat {
        gateway(&servers, known.gateways)
    } else {
        None
    };

    Some(Backends {
        method,
        tunnel,
        engine: Engine::Auto,
        scheduler,
        flags,
        persistence,
        netmask: netmask(service, &mut add_note),
        fwmark: match service.target {
            Target::Mark { mark, .. } => Some(mark),
            Target::Address { .. } => None,
        },
        gateway,
        snat: false,
        test_client: None,
        quorum: quorum(service, &servers),
        sorry: sorry(service, method, known.vips, &mut add_note),
        slow_start: None,
        inhibit_on_failure: service.inhibit_on_failure,
        servers,
        check: service.check.clone(),
    })
}

/// Converts the real servers that can be imported, and adds a note for each of the others.
fn convert_servers(
    service: &VirtualService,
    forwarding: (Method, Tunnel),
    vips: &[IpAddr],
    lost: &mut Vec<Note>,
) -> Vec<Server> {
    let (method, _) = forwarding;
    let mut servers: Vec<Server> = Vec::new();
    let mut known = HashSet::new();
    for (index, real) in service.servers.iter().enumerate() {
        let address = match usable_address(service, real, forwarding, vips) {
            Ok(address) => address,
            Err(why) => {
                lost.push(server_note(real, &why));
                continue;
            }
        };

        note_reduced_values(real, lost);
        let server = Server {
            name: None,
            address,
            port: nat_port(service, real.port, method),
            weight: u16::try_from(real.weight).unwrap_or(u16::MAX),
            u_threshold: real.u_threshold,
            l_threshold: real.l_threshold.min(real.u_threshold),
            check: service.checks.get(index).cloned().flatten(),
        };

        if known.insert((server.address, server.port)) {
            servers.push(server);
        } else {
            lost.push(server_note(
                real,
                "listed twice; only the first entry is used",
            ));
        }
    }
    servers
}

/// Returns the address of a real server, or the reason why it is skipped.
fn usable_address(
    service: &VirtualService,
    real: &RealServer,
    forwarding: (Method, Tunnel),
    vips: &[IpAddr],
) -> Result<ServerAddress, String> {
    let address = server_address(real.address, vips)
        .map_err(|fault| format!("skipped, because it is {fault}"))?;

    if address != ServerAddress::Local && (real.method, real.tunnel) != forwarding {
        return Err(format!(
            "skipped, because it uses the method {} while the others use {}. A service has only \
             one method, so move it to a separate service",
            describe_method((real.method, real.tunnel)),
            describe_method(forwarding)
        ));
    }
    if !same_family(service, real.address, vips) {
        return Err(
            "skipped, because its IP version differs from that of the virtual service".into(),
        );
    }
    Ok(address)
}

fn note_reduced_values(real: &RealServer, lost: &mut Vec<Note>) {
    if real.weight > u32::from(u16::MAX) {
        let what = format!(
            "its weight {} is reduced to the maximum of {}",
            real.weight,
            u16::MAX
        );
        lost.push(server_note(real, &what));
    }

    if real.l_threshold > real.u_threshold {
        let what = format!(
            "its lower threshold {} is reduced to the upper threshold",
            real.l_threshold
        );
        lost.push(server_note(real, &what));
    }
}

fn server_note(real: &RealServer, what: &str) -> Note {
    Note::new(real.line, format!("real server {}: {what}", real.address))
}

/// Adjusts the number of servers and their weights to what a config allows.
fn enforce_server_limits(servers: &mut Vec<Server>, add_note: &mut impl FnMut(String)) {
    if servers.len() > MAX_SERVERS {
        add_note(format!(
            "only the first {MAX_SERVERS} real servers are imported, which is the limit for a \
             service"
        ));
        servers.truncate(MAX_SERVERS);
    }

    if servers.iter().all(|server| server.weight == 0) {
        add_note(
            "all real servers have weight 0, which onemac does not allow. They get weight 1 and \
             will receive clients"
                .into(),
        );
        for server in servers {
            server.weight = 1;
        }
    }
}

fn persistence(service: &VirtualService, add_note: &mut impl FnMut(String)) -> Option<Duration> {
    let persistence = service.persistence?;
    if persistence > PERSISTENCE_MAX {
        add_note(format!(
            "the persistence timeout of {} s is reduced to the maximum of 24 hours",
            persistence.as_secs()
        ));
    }
    Some(persistence.clamp(Duration::from_secs(1), PERSISTENCE_MAX))
}

/// Returns the gateway of the first remote server that has one.
fn gateway(servers: &[Server], gateways: &[ServerGateway]) -> Option<Gateway> {
    servers.iter().find_map(|server| match server.address {
        ServerAddress::Ip(address) => super::gateways::nearest(gateways, address),
        ServerAddress::Local => None,
    })
}

fn is_director(server: &Server, hosts: &[IpAddr]) -> bool {
    matches!(server.address, ServerAddress::Ip(ip) if hosts.contains(&ip))
}

/// Handles directors that are also real servers, and returns the scheduler to use. If every
/// director is a real server on the same port, each serves its own clients, so they are replaced by
/// a single `local` server with the sum of their weights.
///
/// If only some directors are real servers, they are removed with a note if the service uses
/// tunnels, or direct routing with a load-based scheduler.
fn resolve_director_servers(
    servers: &mut Vec<Server>,
    hosts: &[IpAddr],
    service: &VirtualService,
    method: Method,
    lost: &mut Vec<Note>,
) -> Scheduler {
    let directors: Vec<Server> = servers
        .iter()
        .filter(|server| is_director(server, hosts))
        .cloned()
        .collect();
    let Some(first) = directors.first() else {
        return service.scheduler;
    };
    let is_load_based = !matches!(
        service.scheduler,
        Scheduler::Rr | Scheduler::Wrr | Scheduler::Sh | Scheduler::Mh
    );

    // No address and port is listed twice, so with one port, each entry is another director.
    let have_one_port = directors.iter().all(|server| server.port == first.port);
    if have_one_port && directors.len() == hosts.len() {
        if directors.iter().any(|server| server.weight != first.weight) {
            lost.push(Note::new(
                service.line,
                "the directors have different weights as real servers, but each will serve its \
                 own clients. Set the `weight` of the `hosts` to keep the ratio",
            ));
        }

        let weight = directors
            .iter()
            .fold(0, |sum: u16, server| sum.saturating_add(server.weight));
        let index = servers
            .iter()
            .position(|server| is_director(server, hosts))
            .unwrap_or(0);
        servers[index] = Server {
            address: ServerAddress::Local,
            weight,
            ..first.clone()
        };
        servers.retain(|server| !is_director(server, hosts));

        // The scheduler does not matter if there is only one server.
        return if servers.len() == 1 && is_load_based {
            Scheduler::Wrr
        } else {
            service.scheduler
        };
    }

    if method == Method::Tunnel || (method == Method::Direct && is_load_based) {
        for server in &directors {
            let ServerAddress::Ip(ip) = server.address else {
                continue;
            };
            let what = format_args!(
                "real server {ip}: skipped, because it is also a director while other directors \
                 are not real servers. Use the scheduler wrr with the method DR, or list all \
                 directors as real servers"
            );
            lost.push(Note::new(service.line, what));
        }
        servers.retain(|server| !is_director(server, hosts));
    }
    service.scheduler
}

/// Returns the forwarding method that most servers use, preferring the first one on a tie.
fn majority_method(servers: &[RealServer]) -> (Method, Tunnel) {
    let methods = servers.iter().map(|server| (server.method, server.tunnel));
    let mut counts: HashMap<_, usize> = HashMap::new();
    for method in methods.clone() {
        *counts.entry(method).or_default() += 1;
    }

    // Iterate in reverse, because `max_by_key` returns the last element on a tie.
    methods
        .rev()
        .max_by_key(|method| counts[method])
        .unwrap_or((Method::Nat, Tunnel::Ipip))
}

fn describe_method((method, tunnel): (Method, Tunnel)) -> String {
    match tunnel {
        Tunnel::Ipip => method.to_string(),
        Tunnel::Gue { port } => format!("{method} (gue, port {port})"),
        Tunnel::Gre => format!("{method} (gre)"),
    }
}

/// Converts a real server's address. LVS serves clients locally if the real server has one of the
/// director's own addresses.
fn server_address(address: IpAddr, vips: &[IpAddr]) -> Result<ServerAddress, &'static str> {
    if vips.contains(&address) || address.is_loopback() || address.is_unspecified() {
        return Ok(ServerAddress::Local);
    }
    address_fault(address).map_or(Ok(ServerAddress::Ip(address)), Err)
}

fn same_family(service: &VirtualService, server: IpAddr, vips: &[IpAddr]) -> bool {
    match service.target {
        Target::Address { address, .. } => address.is_ipv4() == server.is_ipv4(),
        Target::Mark { .. } => vips.iter().any(|vip| vip.is_ipv4() == server.is_ipv4()),
    }
}

/// The server's port, if it differs from the service's. Only NAT can change the port.
fn nat_port(service: &VirtualService, server_port: Option<u16>, method: Method) -> Option<u16> {
    if method != Method::Nat {
        return None;
    }

    let own = server_port.filter(|port| *port != 0);
    match service.target {
        Target::Address { port, .. } => own.filter(|own| *own != port),
        Target::Mark { .. } => own,
    }
}

fn flags(service: &VirtualService, method: Method, add_note: &mut impl FnMut(String)) -> Vec<Flag> {
    let is_hashing = matches!(service.scheduler, Scheduler::Sh | Scheduler::Mh);

    let mut flags = Vec::new();
    for &flag in &service.flags {
        let needs_hashing = flag.as_str().starts_with("sh-") || flag.as_str().starts_with("mh-");
        if needs_hashing && !is_hashing {
            add_note(format!(
                "the flag {flag} has no effect with the scheduler {} and is dropped",
                service.scheduler
            ));
        } else if flag == Flag::Ops && method == Method::Nat {
            add_note(
                "the flag ops is dropped: with NAT, replies would not reach the clients".into(),
            );
        } else {
            flags.push(flag);
        }
    }

    flags.sort_unstable();
    flags.dedup();
    flags
}

fn netmask(service: &VirtualService, add_note: &mut impl FnMut(String)) -> Option<Netmask> {
    // The netmask only applies to persistent services.
    service.persistence?;
    let mask = service.netmask?;

    let ipv6 = match service.target {
        Target::Address { address, .. } => address.is_ipv6(),
        Target::Mark { ipv6, .. } => ipv6,
    };
    if ipv6 != matches!(mask, Netmask::V6(_)) {
        add_note(
            "the persistence netmask is skipped, because its IP version differs from that of the \
             virtual service"
                .into(),
        );
        return None;
    }
    Some(mask)
}

/// Converts the quorum, expressing it as a number of servers where that is equivalent.
fn quorum(service: &VirtualService, servers: &[Server]) -> Quorum {
    let WeightQuorum { weight, hysteresis } = service.quorum;
    let weight_counts_servers = weight <= 1 || servers.iter().all(|server| server.weight == 1);
    if weight_counts_servers
        && hysteresis == 0
        && let Ok(count) = u16::try_from(weight)
        && usize::from(count) <= servers.len()
    {
        return Quorum::Servers(count.max(1));
    }

    // Cap the hysteresis. A value above the weight would behave no differently when servers fail.
    Quorum::Weight {
        weight,
        hysteresis: hysteresis.min(weight.saturating_sub(1)),
    }
}

fn sorry(
    service: &VirtualService,
    method: Method,
    vips: &[IpAddr],
    add_note: &mut impl FnMut(String),
) -> Option<SorryServer> {
    let (address, port) = service.sorry?;
    if !same_family(service, address, vips) {
        add_note(format!(
            "the sorry server {address} is skipped, because its IP version differs from that of \
             the virtual service"
        ));
        return None;
    }

    match server_address(address, vips) {
        Ok(address) => Some(SorryServer {
            address,
            port: nat_port(service, port, method),
        }),
        Err(fault) => {
            add_note(format!(
                "the sorry server {address} is skipped, because it is {fault}"
            ));
            None
        }
    }
}

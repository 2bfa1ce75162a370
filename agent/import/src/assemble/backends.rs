//! Converts the real servers of a virtual service.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{
    Backends, Engine, Flag, Keyword, MAX_SERVERS, Method, Netmask, Quorum, Scheduler, Server,
    ServerAddress, SorryServer, Tunnel, address_fault,
};

use crate::lvs::{RealServer, Target, VirtualService};
use crate::notes::Note;

/// The longest persistence timeout that a config allows.
const PERSISTENCE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The addresses needed to convert real servers: the VIPs, the hosts' own addresses (if all are
/// known), and the servers' gateways with their line and interface.
pub(super) type KnownAddresses<'a> = (&'a [IpAddr], &'a [IpAddr], &'a [(usize, IpAddr, String)]);

/// Converts the backends of a service. Returns `None` and adds a note if no server can be imported.
pub(super) fn backends(
    service: &VirtualService,
    (vips, hosts, gateways): KnownAddresses<'_>,
    lost: &mut Vec<Note>,
) -> Option<Backends> {
    let way = majority_method(&service.servers);
    let (method, tunnel) = way;
    let mut servers: Vec<Server> = Vec::new();
    let mut known = HashSet::new();
    let checks = service
        .checks
        .iter()
        .cloned()
        .chain(std::iter::repeat(None));
    for (real, check) in service.servers.iter().zip(checks) {
        let mut add_note = |what: String| {
            lost.push(Note::new(
                real.line,
                format!("real server {}: {what}", real.address),
            ))
        };
        let address = match place(real.address, vips) {
            Ok(address) => address,
            Err(fault) => {
                add_note(format!("skipped, because it is {fault}"));
                continue;
            }
        };
        if address != ServerAddress::Local && (real.method, real.tunnel) != way {
            add_note(format!(
                "skipped, because it uses the method {} while the others use {}. A service has \
                 only one method, so move it to a separate service",
                describe_method((real.method, real.tunnel)),
                describe_method(way)
            ));
            continue;
        }
        if !same_family(service, real.address, vips) {
            add_note(
                "skipped, because its IP version differs from that of the virtual service".into(),
            );
            continue;
        }
        let server = Server {
            address,
            port: port(service, real).filter(|_| method == Method::Nat),
            weight: u16::try_from(real.weight).unwrap_or_else(|_| {
                add_note(format!(
                    "its weight {} is reduced to the maximum of {}",
                    real.weight,
                    u16::MAX
                ));
                u16::MAX
            }),
            u_threshold: real.u_threshold,
            l_threshold: real.l_threshold.min(real.u_threshold),
            check,
        };
        if real.l_threshold > real.u_threshold {
            add_note(format!(
                "its lower threshold {} is reduced to the upper threshold",
                real.l_threshold
            ));
        }
        if !known.insert((server.address, server.port)) {
            add_note("listed twice; only the first entry is used".into());
            continue;
        }
        servers.push(server);
    }
    let scheduler = resolve_director_servers(&mut servers, hosts, service, method, lost);
    let mut add_note = |what: String| lost.push(Note::new(service.line, what));
    if servers.is_empty() {
        add_note(
            "this virtual service is skipped, because none of its real servers can be imported"
                .into(),
        );
        return None;
    }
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
        servers.iter_mut().for_each(|server| server.weight = 1);
    }
    let flags = flags(service, method, &mut add_note);
    let persistence = service.persistence.map(|persistence| {
        if persistence > PERSISTENCE_MAX {
            add_note(format!(
                "the persistence timeout of {} s is reduced to the maximum of 24 hours",
                persistence.as_secs()
            ));
        }
        persistence.clamp(Duration::from_secs(1), PERSISTENCE_MAX)
    });
    let gateway = servers
        .iter()
        .filter(|_| method == Method::Nat)
        .find_map(|server| match server.address {
            ServerAddress::Ip(address) => super::gateways::nearest(gateways, address),
            ServerAddress::Local => None,
        });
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
        sorry: sorry(service, method, vips, &mut add_note),
        slow_start: None,
        inhibit_on_failure: service.inhibit_on_failure,
        servers,
        check: service.check.clone(),
    })
}

/// Handles directors that are also real servers, and returns the scheduler to use. If every
/// director is a real server, each serves its own clients, so they are replaced by a single `local`
/// server with the sum of their weights.
fn resolve_director_servers(
    servers: &mut Vec<Server>,
    hosts: &[IpAddr],
    service: &VirtualService,
    method: Method,
    lost: &mut Vec<Note>,
) -> Scheduler {
    let is_host =
        |server: &Server| matches!(server.address, ServerAddress::Ip(ip) if hosts.contains(&ip));
    let of_hosts: Vec<Server> = servers
        .iter()
        .filter(|server| is_host(server))
        .cloned()
        .collect();
    let Some(first) = of_hosts.first() else {
        return service.scheduler;
    };
    let counts = !matches!(
        service.scheduler,
        Scheduler::Rr | Scheduler::Wrr | Scheduler::Sh | Scheduler::Mh
    );
    if of_hosts.len() == hosts.len() {
        let weight = of_hosts
            .iter()
            .fold(0, |sum: u16, server| sum.saturating_add(server.weight));
        let at = servers.iter().position(is_host).unwrap_or(0);
        servers[at] = Server {
            address: ServerAddress::Local,
            weight,
            ..first.clone()
        };
        servers.retain(|server| !is_host(server));
        // The scheduler does not matter if there is only one server.
        return if servers.len() == 1 && counts {
            Scheduler::Wrr
        } else {
            service.scheduler
        };
    }
    if method == Method::Tunnel || method == Method::Direct && counts {
        for server in &of_hosts {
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
        servers.retain(|server| !is_host(server));
    }
    service.scheduler
}

/// Returns the forwarding method that most servers use, preferring the first one on a tie.
fn majority_method(servers: &[RealServer]) -> (Method, Tunnel) {
    let ways = || servers.iter().map(|server| (server.method, server.tunnel));
    let count = |way: &(Method, Tunnel)| ways().filter(|other| other == way).count();
    // Iterate in reverse, because `max_by_key` returns the last element on a tie.
    ways()
        .rev()
        .max_by_key(count)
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
fn place(address: IpAddr, vips: &[IpAddr]) -> Result<ServerAddress, &'static str> {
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

/// The server's port, if it differs from the service's.
fn port(service: &VirtualService, server: &RealServer) -> Option<u16> {
    let own = server.port.filter(|port| *port != 0);
    match service.target {
        Target::Address { port, .. } => own.filter(|own| *own != port),
        Target::Mark { .. } => own,
    }
}

fn flags(service: &VirtualService, method: Method, add_note: &mut impl FnMut(String)) -> Vec<Flag> {
    let hashes = matches!(service.scheduler, Scheduler::Sh | Scheduler::Mh);
    let mut flags = service.flags.clone();
    flags.retain(|flag| {
        let of_a_hash = ["sh-", "mh-"]
            .iter()
            .any(|start| flag.as_str().starts_with(start));
        if of_a_hash && !hashes {
            add_note(format!(
                "the flag {flag} has no effect with the scheduler {} and is dropped",
                service.scheduler
            ));
        }
        let forgets_answers = *flag == Flag::Ops && method == Method::Nat;
        if forgets_answers {
            add_note(
                "the flag ops is dropped: with NAT, replies would not reach the clients".into(),
            );
        }
        (hashes || !of_a_hash) && !forgets_answers
    });
    flags.sort_unstable();
    flags.dedup();
    flags
}

fn netmask(service: &VirtualService, add_note: &mut impl FnMut(String)) -> Option<Netmask> {
    let mask = service.netmask.filter(|_| service.persistence.is_some())?;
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
    let (weight, hysteresis) = service.quorum;
    let least = u16::try_from(weight)
        .ok()
        .filter(|least| usize::from(*least) <= servers.len());
    match least.filter(|least| *least <= 1 || servers.iter().all(|server| server.weight == 1)) {
        Some(least) if hysteresis == 0 => Quorum::Servers(least.max(1)),
        // Cap the hysteresis. A value above the weight would behave no differently when servers
        // fail.
        _ => Quorum::Weight {
            weight,
            hysteresis: hysteresis.min(weight.saturating_sub(1)),
        },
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
    let own = RealServer::new(service.line, address, port, method);
    match place(address, vips) {
        Ok(address) => Some(SorryServer {
            address,
            port: self::port(service, &own).filter(|_| method == Method::Nat),
        }),
        Err(fault) => {
            add_note(format!(
                "the sorry server {address} is skipped, because it is {fault}"
            ));
            None
        }
    }
}

//! Combines the virtual servers of all nodes.
//!
//! Usually every node has the same ones. In one common setup, however, each node lists only itself
//! as the real server, so that the VRRP master serves all clients. Copying one node's list to all
//! hosts would leave that cluster without failover.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::assemble::{Director, Source};
use crate::lvs::{Target, VirtualService};
use crate::notes::Note;

/// Merges the virtual servers of the other nodes, in their order, into `source`, which has those of
/// the first node.
pub(super) fn merge(source: &mut Source, others: Vec<Vec<VirtualService>>) {
    let nodes = 1 + others.len();
    let mut copies: HashMap<Target, Vec<(usize, VirtualService)>> = HashMap::new();
    let mut targets: HashSet<Target> = source
        .services
        .iter()
        .map(|service| service.target)
        .collect();
    for service in &source.services {
        copies
            .entry(service.target)
            .or_insert_with(|| vec![(0, service.clone())]);
    }
    for (host, services) in (1..).zip(others) {
        for service in services {
            if targets.insert(service.target) {
                source.services.push(service.clone());
            }
            let copies = copies.entry(service.target).or_default();
            if copies.iter().all(|(earlier, _)| *earlier != host) {
                copies.push((host, service));
            }
        }
    }
    let Source {
        services,
        directors,
        vips,
        lost,
        unknown,
        ..
    } = source;
    for service in services {
        let Some(copies) = copies.remove(&service.target) else {
            continue;
        };
        // Without VRRP there is no master, and no reason to expect other nodes.
        let has_master = !vips.is_empty();
        service.is_master_only = has_master && lists_itself(&copies, directors);
        if nodes == 1 && has_master {
            unknown.extend(needs_other_files(service, directors));
        }
        if copies.len() < nodes {
            let what = "only some nodes have this virtual server, but every onemac host will \
                        serve it. Set the service's `hosts` to limit it";
            lost.push(Note::new(service.line, what));
        }
        let is_master_only = service.is_master_only;
        for (_, copy) in &copies {
            if comparable(copy, is_master_only) != comparable(service, is_master_only) {
                let what = "this virtual server differs from the one in the first node's file, \
                            which was imported for all hosts. Compare their real servers, checks \
                            and settings, and edit `backends` as needed";
                lost.push(Note::new(copy.line, what));
            }
        }
        if is_master_only {
            service
                .servers
                .iter_mut()
                .for_each(|server| server.address = loopback(server.address));
        }
    }
}

/// Reports virtual servers whose addresses keepalived does not manage at all.
pub(super) fn report_missing_vrrp(source: &mut Source) {
    let Some(first) = source.services.first() else {
        return;
    };
    let what = "no vrrp_instance has a VIP, so something else brings the virtual servers' \
                addresses to this host. onemac adds and announces them itself: they cannot be a \
                host's own addresses, and must be removed from all interfaces before the agent \
                starts. Follow docs/how-to/director-mode.md instead of the migration guide's \
                cutover";
    let is_own_address = source.services.iter().any(|service| {
        matches!(service.target, Target::Address { address, .. } if service.servers.iter().any(|it| it.address == address))
    });
    let notes = if is_own_address {
        &mut source.lost
    } else {
        &mut source.to_fill_in
    };
    notes.push(Note::new(first.line, what));
}

/// Whether each node lists itself as the only real server.
fn lists_itself(copies: &[(usize, VirtualService)], hosts: &[Director]) -> bool {
    let mut seen = HashSet::new();
    copies.iter().all(|(host, service)| {
        let [server] = service.servers[..] else {
            return false;
        };
        let is_new = seen.insert(server.address);
        server.address.is_loopback()
            || match hosts.get(*host).and_then(|host| host.address) {
                Some(own) if own.is_ipv4() == server.address.is_ipv4() => own == server.address,
                // If every file lists a different real server, there is no other plausible
                // explanation.
                _ => copies.len() > 1 && is_new,
            }
    })
}

/// Returns a note if there is only one real server, because a single file does not show whether the
/// other nodes list the same server or themselves.
fn needs_other_files(service: &VirtualService, hosts: &[Director]) -> Option<Note> {
    let [server] = service.servers[..] else {
        return None;
    };
    let address = server.address;
    let doubt = if address.is_loopback() {
        return None;
    } else if service.is_master_only {
        "is this node itself. The import assumes that every node lists only itself, so the active \
         host serves the clients"
    } else if hosts
        .first()
        .and_then(|host| host.address)
        .is_none_or(|own| own.is_ipv4() != address.is_ipv4())
    {
        "may be this node itself. If so, the imported service cannot fail over"
    } else {
        return None;
    };
    let fix = "Pass the files of all nodes: `onemac import keepalived FILE PEER_FILE...`";
    Some(Note::new(
        server.line,
        format_args!("the only real server, {address}, {doubt}. {fix}"),
    ))
}

/// Normalises a service for comparison by removing what may differ between equivalent files: line
/// numbers, names and the order of real servers.
fn comparable(service: &VirtualService, is_master_only: bool) -> VirtualService {
    let mut service = VirtualService {
        line: 0,
        name: None,
        is_master_only,
        ..service.clone()
    };
    for server in &mut service.servers {
        server.line = 0;
        if is_master_only {
            server.address = loopback(server.address);
        }
    }
    if service.checks.is_empty() {
        service
            .servers
            .sort_by_key(|server| (server.address, server.port));
    }
    service
}

fn loopback(like: IpAddr) -> IpAddr {
    if like.is_ipv4() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        Ipv6Addr::LOCALHOST.into()
    }
}

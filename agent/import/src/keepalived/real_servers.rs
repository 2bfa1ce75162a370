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
    let mut copies = collect_copies(source, others);
    // Without VRRP there is no master, and no reason to expect other nodes.
    let has_master = !source.vips.is_empty();

    for service in &mut source.services {
        let Some(copies) = copies.remove(&service.target) else {
            continue;
        };

        service.is_master_only = has_master && lists_itself(&copies, &source.directors);
        if nodes == 1 && has_master {
            source
                .unknown
                .extend(needs_other_files(service, &source.directors));
        }
        report_differences(service, &copies, nodes, &mut source.lost);

        if service.is_master_only {
            for server in &mut service.servers {
                server.address = loopback(server.address);
            }
        }
    }
}

/// Returns each node's copy of each virtual server, with the node's index. Adds those that the
/// first node lacks to `source`.
fn collect_copies(
    source: &mut Source,
    others: Vec<Vec<VirtualService>>,
) -> HashMap<Target, Vec<(usize, VirtualService)>> {
    let mut copies = HashMap::new();
    for service in &source.services {
        copies
            .entry(service.target)
            .or_insert_with(|| vec![(0, service.clone())]);
    }

    for (host, services) in (1..).zip(others) {
        for service in services {
            let copies = copies.entry(service.target).or_default();
            if copies.is_empty() {
                source.services.push(service.clone());
            }
            if copies.iter().all(|(earlier, _)| *earlier != host) {
                copies.push((host, service));
            }
        }
    }
    copies
}

fn report_differences(
    service: &VirtualService,
    copies: &[(usize, VirtualService)],
    nodes: usize,
    lost: &mut Vec<Note>,
) {
    if copies.len() < nodes {
        let what = "only some nodes have this virtual server, but every onemac host will serve \
                    it. Set the service's `hosts` to limit it";
        lost.push(Note::new(service.line, what));
    }

    let is_master_only = service.is_master_only;
    for (_, copy) in copies {
        if comparable(copy, is_master_only) != comparable(service, is_master_only) {
            let what = "this virtual server differs from the one in the first node's file, which \
                        was imported for all hosts. Compare their real servers, checks and \
                        settings, and edit `backends` as needed";
            lost.push(Note::new(copy.line, what));
        }
    }
}

/// Reports virtual servers whose addresses keepalived does not manage at all.
pub(super) fn report_missing_vrrp(source: &mut Source) {
    let Some(first) = source.services.first() else {
        return;
    };

    let is_own_address = source.services.iter().any(|service| {
        let vip = service.target.address();
        service
            .servers
            .iter()
            .any(|server| Some(server.address) == vip)
    });
    let notes = if is_own_address {
        &mut source.lost
    } else {
        &mut source.to_review
    };

    let what = "no vrrp_instance has a VIP, so something else brings the virtual servers' \
                addresses to this host. onemac adds and announces them itself: they cannot be a \
                host's own addresses, and must be removed from all interfaces before the agent \
                starts. Follow docs/how-to/director-mode.md instead of the migration guide's \
                cutover";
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
        if server.address.is_loopback() {
            return true;
        }

        match hosts.get(*host).and_then(|host| host.address) {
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
    if address.is_loopback() {
        return None;
    }

    let own_address = hosts.first().and_then(|host| host.address);
    let doubt = if service.is_master_only {
        "is this node itself. The import assumes that every node lists only itself, so the active \
         host serves the clients"
    } else if own_address.is_none_or(|own| own.is_ipv4() != address.is_ipv4()) {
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

//! The nodes of a keepalived cluster: one for each file, or for each `@HOST` of a shared file.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;

use super::command::NodeFiles;
use super::election::Candidate;
use super::vrrp::Instance;
use super::{ConfigFile, expand, read_node};
use crate::assemble::{Director, Source};
use crate::limits::Usage;
use crate::notes::{ImportErrors, Note};
use crate::scripts::FindFile;

/// Maximum number of hosts in a cluster.
const MAX_NODES: usize = 256;

/// The configuration as one node sees it.
pub(super) struct Node {
    pub(super) name: Option<String>,
    pub(super) is_named_after_file: bool,
    pub(super) source: Source,
    pub(super) instances: Vec<Instance>,
}

/// Reads each file once for every host that it names, as keepalived would on that host.
/// A file without `@HOST` lines is one node, and a host that several files name is read from the
/// first.
pub(super) fn read(
    files: &[ConfigFile<'_>],
    find_file: Option<FindFile>,
) -> Result<Vec<Node>, ImportErrors> {
    let mut nodes: Vec<Node> = Vec::new();
    let mut offset = 0;
    let mut usage = Usage::default();
    for (index, file) in files.iter().enumerate() {
        let hosts = expand::hosts(file.text);
        let own_files = find_file.map(|find| NodeFiles {
            find,
            copy: file.directory,
        });

        if hosts.is_empty() {
            let mut node = read_node(file.text, offset, None, own_files, &mut usage)?;
            let is_unique = files.iter().filter(|other| other.name == file.name).count() == 1;
            if is_unique && files.len() > 1 {
                node.name = file.name.map(str::to_owned);
                node.is_named_after_file = true;
            }
            nodes.push(node);
        }

        for host in hosts.iter().take(MAX_NODES) {
            if !nodes.iter().any(|node| node.name.as_ref() == Some(host)) {
                let node = read_node(file.text, offset, Some(host), own_files, &mut usage)?;
                nodes.push(node);
            }
        }

        // A shared file may name one node only, and describe its peer with `@^HOST` or with
        // unconditional lines.
        let is_repeated = files[..index]
            .iter()
            .any(|earlier| earlier.text == file.text);
        let is_shared = files.len() == 1 || is_repeated;
        if is_shared && hosts.len() == 1 && nodes.len() == 1 {
            nodes.push(read_node(file.text, offset, None, own_files, &mut usage)?);
        }

        offset += file.text.lines().count();
    }
    Ok(nodes)
}

/// Appends another node's notes. A note that an earlier node already has is not repeated.
pub(super) fn merge_notes(all: &mut Vec<Note>, more: Vec<Note>) {
    let known: HashSet<String> = all.iter().map(|note| note.what.clone()).collect();
    all.extend(more.into_iter().filter(|note| !known.contains(&note.what)));
}

/// Groups the nodes' instances into virtual routers. Names may differ between nodes, so instances
/// are matched by their VIPs.
pub(super) fn virtual_routers(nodes: &[Node], lost: &mut Vec<Note>) -> Vec<Vec<Candidate>> {
    let mut routers: Vec<Vec<Candidate>> = Vec::new();
    for (host, node) in nodes.iter().enumerate() {
        for instance in &node.instances {
            let own = vip_addresses(instance);
            if own.is_empty() {
                continue;
            }

            let candidate = Candidate {
                host,
                instance: instance.clone(),
            };
            let matching = routers
                .iter_mut()
                .filter(|router| router.iter().all(|member| member.host != host))
                .find(|router| !own.is_disjoint(&vip_addresses(&router[0].instance)));
            match matching {
                Some(router) => {
                    merge_vips(&mut router[0].instance, instance, lost);
                    router.push(candidate);
                }
                None => routers.push(vec![candidate]),
            }
        }
    }

    if nodes.len() > 1 {
        report_unmatched(&routers, lost);
    }
    routers
}

fn vip_addresses(instance: &Instance) -> BTreeSet<IpAddr> {
    instance.vips.iter().map(|vip| vip.address).collect()
}

/// Adds another node's VIPs to the `first` instance, and reports those that only one of them has.
fn merge_vips(first: &mut Instance, instance: &Instance, lost: &mut Vec<Note>) {
    let known = vip_addresses(first);
    for address in vip_addresses(instance).symmetric_difference(&known) {
        let what = format_args!(
            "instance {}: only some nodes have the VIP {address}, but with onemac every host can \
             serve it. Remove it from the config if it is a leftover",
            instance.name
        );
        lost.push(Note::new(instance.line, what));
    }

    let missing = instance
        .vips
        .iter()
        .filter(|vip| !known.contains(&vip.address));
    first.vips.extend(missing.cloned());
}

fn report_unmatched(routers: &[Vec<Candidate>], lost: &mut Vec<Note>) {
    for router in routers {
        let [Candidate { instance, .. }] = &router[..] else {
            continue;
        };

        let what = format_args!(
            "instance {}: no other node has its VIPs, so they cannot fail over. Check that the \
             files belong to the same cluster, and add the other hosts to the service's `hosts`",
            instance.name
        );
        lost.push(Note::new(instance.line, what));
    }
}

/// Returns the hosts: first the nodes in order, then any unicast peers whose files were not
/// provided.
pub(super) fn hosts(nodes: &[Node], interface: Option<&String>) -> Vec<Director> {
    let lists: Vec<NodeAddresses> = nodes
        .iter()
        .map(|node| addresses(node, interface))
        .collect();
    let mut seen = HashSet::new();
    let listed: Vec<IpAddr> = lists
        .iter()
        .flat_map(|addresses| &addresses.peers)
        .copied()
        .filter(|peer| seen.insert(*peer))
        .collect();

    let mut hosts = Vec::new();
    for (node, addresses) in nodes.iter().zip(&lists) {
        hosts.push(Director {
            name: node.name.clone(),
            is_named_after_file: node.is_named_after_file,
            address: addresses
                .own
                .or_else(|| infer_address(&addresses.peers, &listed)),
            interface: None,
        });
    }

    if nodes.len() == 1 || hosts.iter().all(|host| host.address.is_some()) {
        for peer in listed {
            if hosts.iter().all(|host| host.address != Some(peer)) {
                hosts.push(Director {
                    address: Some(peer),
                    ..Director::default()
                });
            }
        }
    }
    hosts
}

/// Without `unicast_src_ip`, a node's address is the only one that the other nodes list as a peer
/// but it does not.
fn infer_address(own_peers: &[IpAddr], all_peers: &[IpAddr]) -> Option<IpAddr> {
    let mut unlisted = all_peers.iter().filter(|peer| !own_peers.contains(peer));
    let first = *unlisted.next()?;
    unlisted.next().is_none().then_some(first)
}

#[derive(Default)]
struct NodeAddresses {
    own: Option<IpAddr>,
    peers: Vec<IpAddr>,
}

/// The network that carries an instance's advertisements. The one to prefer sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Network<'a> {
    is_other_interface: bool,
    is_ipv6: bool,
    interface: Option<&'a String>,
}

fn network<'a>(instance: &'a Instance, service_interface: Option<&String>) -> Option<Network<'a>> {
    let address = instance.source.or(instance.peers.first().copied())?;
    let interface = instance.interface.as_ref();
    Some(Network {
        is_other_interface: interface.is_some() && interface != service_interface,
        is_ipv6: address.is_ipv6(),
        interface,
    })
}

/// Returns a node's own address and its peers, all in one family and on one interface. Prefers the
/// service interface, and then IPv4.
fn addresses(node: &Node, interface: Option<&String>) -> NodeAddresses {
    let networks = node
        .instances
        .iter()
        .filter_map(|instance| network(instance, interface));
    let Some(best) = networks.min() else {
        return NodeAddresses::default();
    };

    let mut addresses = NodeAddresses::default();
    for instance in &node.instances {
        if network(instance, interface).as_ref() == Some(&best) {
            addresses.own = addresses.own.or(instance.source);
            addresses.peers.extend(&instance.peers);
        }
    }
    addresses
}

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
    pub(super) source: Source,
    pub(super) instances: Vec<Instance>,
}

/// Reads each file once for every host that it names, as keepalived would on that host.
pub(super) fn read(
    files: &[ConfigFile<'_>],
    find_file: Option<FindFile>,
) -> Result<Vec<Node>, ImportErrors> {
    let mut nodes: Vec<Node> = Vec::new();
    let (mut offset, mut usage) = (0, Usage::default());
    for (index, file) in files.iter().enumerate() {
        let is_repeated = files[..index]
            .iter()
            .any(|earlier| earlier.text == file.text);
        let hosts = expand::hosts(file.text);
        let own_files = find_file.map(|find| NodeFiles {
            find,
            copy: file.directory,
        });
        let mut read =
            |host: Option<&str>| read_node((file.text, offset), host, own_files, &mut usage);
        if hosts.is_empty() {
            let is_unique = files.iter().filter(|other| other.name == file.name).count() == 1;
            let name = file.name.filter(|_| is_unique && files.len() > 1);
            nodes.push(Node {
                name: name.map(str::to_owned),
                ..read(None)?
            });
        }
        for host in hosts.iter().take(MAX_NODES) {
            if !nodes.iter().any(|node| node.name.as_ref() == Some(host)) {
                nodes.push(read(Some(host))?);
            }
        }
        // A shared file may name one node only, and describe its peer with `@^HOST` or with
        // unconditional lines.
        if hosts.len() == 1 && nodes.len() == 1 && (files.len() == 1 || is_repeated) {
            nodes.push(read(None)?);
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
    let addresses = |instance: &Instance| {
        instance
            .vips
            .iter()
            .map(|vip| vip.address)
            .collect::<BTreeSet<_>>()
    };
    let mut routers: Vec<Vec<Candidate>> = Vec::new();
    for (host, node) in nodes.iter().enumerate() {
        for instance in node
            .instances
            .iter()
            .filter(|instance| !instance.vips.is_empty())
        {
            let own = addresses(instance);
            let mut others = routers
                .iter_mut()
                .filter(|router| router.iter().all(|it| it.host != host));
            let candidate = Candidate {
                host,
                instance: instance.clone(),
            };
            let Some(router) =
                others.find(|router| !own.is_disjoint(&addresses(&router[0].instance)))
            else {
                routers.push(vec![candidate]);
                continue;
            };
            let first = &mut router[0].instance;
            let known = addresses(first);
            for address in own.symmetric_difference(&known) {
                let what = format_args!(
                    "instance {}: only some nodes have the VIP {address}, but with onemac every \
                     host can serve it. Remove it from `vips` if it is a leftover",
                    instance.name
                );
                lost.push(Note::new(instance.line, what));
            }
            first.vips.extend(
                instance
                    .vips
                    .iter()
                    .filter(|vip| !known.contains(&vip.address))
                    .cloned(),
            );
            router.push(candidate);
        }
    }
    for Candidate { instance, .. } in routers
        .iter()
        .filter(|it| nodes.len() > 1 && it.len() == 1)
        .flatten()
    {
        let what = format_args!(
            "instance {}: no other node has its VIPs, so they cannot fail over. Check that the \
             files belong to the same cluster, and add the other hosts to the service's `hosts`",
            instance.name
        );
        lost.push(Note::new(instance.line, what));
    }
    routers
}

/// Returns the hosts: first the nodes in order, then any unicast peers whose files were not
/// provided.
pub(super) fn hosts(nodes: &[Node], interface: Option<&String>) -> Vec<Director> {
    let lists: Vec<(Option<IpAddr>, Vec<IpAddr>)> = nodes
        .iter()
        .map(|node| addresses(node, interface))
        .collect();
    let mut seen = HashSet::new();
    let listed: Vec<IpAddr> = lists
        .iter()
        .flat_map(|(_, peers)| peers)
        .copied()
        .filter(|peer| seen.insert(*peer))
        .collect();
    let mut hosts = Vec::new();
    for (node, (own, peers)) in nodes.iter().zip(&lists) {
        // Without `unicast_src_ip`, a node's address is the only one that the other nodes list as a
        // peer but it does not.
        let others: Vec<IpAddr> = listed
            .iter()
            .copied()
            .filter(|it| !peers.contains(it))
            .collect();
        let inferred = if let [only] = others[..] {
            Some(only)
        } else {
            None
        };
        hosts.push(Director {
            name: node.name.clone(),
            address: own.or(inferred),
            interface: None,
        });
    }
    if nodes.len() == 1 || hosts.iter().all(|host| host.address.is_some()) {
        let unread = listed
            .into_iter()
            .filter(|peer| hosts.iter().all(|host| host.address != Some(*peer)));
        let unread: Vec<Director> = unread
            .map(|peer| Director {
                address: Some(peer),
                ..Director::default()
            })
            .collect();
        hosts.extend(unread);
    }
    hosts
}

/// Returns a node's own address and its peers, all in one family and on one interface. Prefers the
/// service interface, and then IPv4.
fn addresses(node: &Node, interface: Option<&String>) -> (Option<IpAddr>, Vec<IpAddr>) {
    let network = |instance: &Instance| {
        let address = instance.source.or(instance.peers.first().copied())?;
        let is_elsewhere = instance.interface.is_some() && instance.interface.as_ref() != interface;
        Some((is_elsewhere, address.is_ipv6(), instance.interface.clone()))
    };
    let Some(best) = node.instances.iter().filter_map(network).min() else {
        return (None, Vec::new());
    };
    let instances = || {
        node.instances
            .iter()
            .filter(|instance| network(instance).as_ref() == Some(&best))
    };
    (
        instances().find_map(|it| it.source),
        instances()
            .flat_map(|it| it.peers.iter().copied())
            .collect(),
    )
}

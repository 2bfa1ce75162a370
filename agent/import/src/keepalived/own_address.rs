//! Reports check scripts that test one particular node, by its own address or name.
//!
//! Under keepalived each node has its own command. All hosts run the same check, so they would all
//! test that node, and fail together with it.

use std::net::IpAddr;

use super::Machine;
use super::command::{PER_HOST_ADVICE, shell_join};
use super::election::{Candidate, is_this_machine};
use super::tracking::{Kind, Tracker};
use crate::assemble::{Director, Source};
use crate::notes::Note;
use crate::scripts::NamedHosts;

/// What is known about the node whose trackers all hosts get.
pub(super) struct OwnAddresses {
    names: Vec<String>,
    addresses: Vec<IpAddr>,
    /// The VIPs, which every host has.
    vips: Vec<IpAddr>,
}

impl OwnAddresses {
    pub(super) fn of(
        node: &Candidate,
        node_count: usize,
        machine: Machine<'_>,
        source: &Source,
    ) -> Self {
        let host = source.directors.get(node.host).cloned().unwrap_or_default();
        let mut names = Vec::from_iter(host.name.clone());
        let mut addresses = Vec::from_iter(host.address);
        addresses.extend(node.instance.source);

        // `--host` does not say which of the hosts a single file belongs to.
        if node_count == 1 {
            for host in &source.directors {
                names.extend(host.name.clone());
                addresses.extend(host.address);
            }
        }

        // A single file that does not identify its node is most likely this machine's.
        let is_anonymous = node_count == 1 && host.address.is_none();
        if is_anonymous || is_this_machine(&host, machine) {
            names.push(machine.name.to_owned());
            addresses.extend(machine.addresses.iter().filter(|it| !is_local_only(it)));
        }

        let mut vips: Vec<IpAddr> = source.vips.iter().map(|(_, vip)| *vip).collect();
        vips.extend(node.instance.vips.iter().map(|vip| vip.address));
        addresses.retain(|address| !vips.contains(address));

        OwnAddresses {
            names,
            addresses,
            vips,
        }
    }

    fn find_in(&self, named: &NamedHosts) -> Option<String> {
        named.find(&self.names, &self.addresses)
    }

    /// Returns an address that only `named` has, and that could be the node's because none of its
    /// addresses in that IP version is known.
    fn guess_in(&self, named: &NamedHosts, other: &NamedHosts) -> Option<IpAddr> {
        let mut only_here = named.addresses.difference(&other.addresses).copied();
        only_here.find(|address| {
            let mut known = self.addresses.iter();
            !self.vips.contains(address) && known.all(|own| own.is_ipv4() != address.is_ipv4())
        })
    }
}

/// Reports a script that `other` does not run with the same command, if it tests its own node.
/// Returns whether it does.
pub(super) fn report_differing(
    tracker: &Tracker,
    own: &OwnAddresses,
    other: &Candidate,
    source: &mut Source,
) -> bool {
    if !matches!(tracker.kind, Kind::Script { .. }) {
        return false;
    }

    let named = named_hosts(tracker);
    let counterpart = other.counterpart_of(tracker);
    let guess = counterpart.and_then(|it| own.guess_in(&named, &named_hosts(it)));

    let effect = if let Some(node) = own.find_in(&named) {
        format!("failover is lost: every host will check {node}")
    } else if let Some(address) = guess {
        format!("failover is lost if {address} is a node's own address: every host will check it")
    } else {
        return false;
    };

    let what = describe(&effect, tracker);
    if source.lost.iter().all(|note| note.what != what) {
        source.lost.push(Note::new(tracker.line, what));
    }
    true
}

/// Reports a script that all known nodes run with the same command, if it tests its own node. This
/// is only for review, because the files do not show a difference to keepalived.
pub(super) fn report_common(
    tracker: &Tracker,
    own: &OwnAddresses,
    others: &[&Candidate],
    source: &mut Source,
) {
    if !matches!(tracker.kind, Kind::Script { .. }) {
        return;
    }
    let named = named_hosts(tracker);
    let Some(node) = own.find_in(&named) else {
        return;
    };

    let treats_nodes_alike = !others.is_empty()
        && others
            .iter()
            .all(|other| names_itself(other, tracker, &source.directors));
    if treats_nodes_alike {
        return;
    }

    let in_command = NamedHosts::in_command(&tracker.command);
    let what = if own.find_in(&in_command).is_some() {
        let effect = format!("failover is lost: every host will check {node}");
        describe(&effect, tracker)
    } else if others.iter().all(|other| has_same_script(other, tracker)) {
        format!(
            "failover is lost if the other hosts have the same copy of {} (`{}`), because it names \
             {node}. Every host would then check that node, so none would take over when it \
             fails. Make sure that each host's copy tests that host",
            tracker.title(),
            shell_join(&tracker.command)
        )
    } else {
        return;
    };
    source.add_review_note_once(Note::new(tracker.line, what));
}

/// Whether an address is one that a host has without being configured with it.
fn is_local_only(address: &IpAddr) -> bool {
    address.is_loopback() || matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

fn describe(effect: &str, tracker: &Tracker) -> String {
    format!(
        "{effect}, so none takes over when that node fails. {PER_HOST_ADVICE}. 127.0.0.1 works \
         too, but only if the server listens there. The check was taken from {} (`{}`)",
        tracker.title(),
        shell_join(&tracker.command)
    )
}

fn named_hosts(tracker: &Tracker) -> NamedHosts {
    tracker.analysis.named_hosts(&tracker.command)
}

fn has_same_script(node: &Candidate, tracker: &Tracker) -> bool {
    node.copy_of(tracker)
        .is_some_and(|copy| copy.analysis.code == tracker.analysis.code)
}

/// Whether the node's own copy of a script names that node.
fn names_itself(node: &Candidate, tracker: &Tracker, hosts: &[Director]) -> bool {
    let (Some(copy), Some(host)) = (node.copy_of(tracker), hosts.get(node.host)) else {
        return false;
    };
    let found = named_hosts(copy).find(host.name.as_slice(), host.address.as_slice());
    found.is_some()
}

//! Reports check scripts that test one particular node, by its own address or name, or by the VIP.
//!
//! Under keepalived each node has its own command. All hosts run the same check, so they would all
//! test that node, and fail together with it.
//!
//! Script files are searched too, but there is no note if each node's copy names that node. The
//! name of a node's file counts as its host name only after `://`, `@` or `/dev/tcp/`.

use std::net::IpAddr;

use super::Machine;
use super::command::shell_join;
use super::election::{Candidate, is_this_machine};
use super::tracking::{Kind, Tracker};
use crate::assemble::{Director, Source};
use crate::notes::Note;
use crate::scripts::{NamedHosts, is_same_host};

const EFFECT_AND_FIX: &str = "onemac runs the same command on every host, so a check that depends \
                              on that node fails everywhere when the node fails. On each host, \
                              create a script at the same path that runs the check with that \
                              host's own address, and set `command` to that path. A loopback \
                              address works too, if the server listens there";

/// What is known about the node whose trackers all hosts get.
pub(super) struct OwnAddresses {
    /// How notes refer to the node.
    title: String,
    names: Vec<String>,
    /// The name of its file, which may be its host name or an ordinary word.
    file_name: Option<String>,
    addresses: Vec<IpAddr>,
    /// The names of the other nodes.
    foreign_names: Vec<String>,
    /// The VIPs, and the addresses of the other nodes.
    foreign_addresses: Vec<IpAddr>,
}

impl OwnAddresses {
    pub(super) fn of(
        node: &Candidate,
        others: &[&Candidate],
        node_count: usize,
        machine: Machine<'_>,
        source: &Source,
    ) -> Self {
        let host = source.directors.get(node.host).cloned().unwrap_or_default();
        let (mut names, file_name) = if host.is_named_after_file {
            (Vec::new(), host.name.clone())
        } else {
            (Vec::from_iter(host.name.clone()), None)
        };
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

        let mut foreign_names = Vec::new();
        let mut foreign_addresses = vips;
        foreign_addresses.extend(others.iter().filter_map(|other| other.instance.source));
        for other in source.directors.iter().filter(|other| **other != host) {
            foreign_names.extend(other.name.clone());
            foreign_addresses.extend(other.address);
        }

        let title = match &host.name {
            Some(name) if node_count > 1 => format!("node {name}"),
            _ => "one of the nodes".into(),
        };
        OwnAddresses {
            title,
            names,
            file_name,
            addresses,
            foreign_names,
            foreign_addresses,
        }
    }

    /// Returns the node's address or name, if the code has it.
    fn find_in(&self, named: &NamedHosts) -> Option<String> {
        let found = named.find(&self.names, &self.addresses);
        found.or_else(|| named.find_in_urls(self.file_name.as_slice()))
    }

    /// Returns an address or a URL's host that only `named` has. It could be the node's on another
    /// network, unless it is known to belong elsewhere.
    fn guess_in(&self, named: &NamedHosts, other: &NamedHosts) -> Option<String> {
        let mut addresses = named.addresses.difference(&other.addresses);
        if let Some(address) = addresses.find(|it| !self.foreign_addresses.contains(it)) {
            return Some(address.to_string());
        }

        let is_foreign = |host: &str| self.foreign_names.iter().any(|it| is_same_host(host, it));
        let mut hosts = named.url_hosts.difference(&other.url_hosts);
        hosts.find(|host| !is_foreign(host)).cloned()
    }

    /// Describes a script that names `found`, the node's address or name.
    fn describe(&self, tracker: &Tracker, found: &str) -> String {
        let kind = if found.parse::<IpAddr>().is_ok() {
            "address"
        } else {
            "host name"
        };
        format!(
            "failover is lost: {} names {found}, the {kind} of {}. {EFFECT_AND_FIX}",
            with_command(tracker),
            self.title
        )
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

    let what = if let Some(found) = own.find_in(&named) {
        own.describe(tracker, &found)
    } else if let Some(guess) = guess {
        format!(
            "failover is lost if {guess} belongs to {}, because {} names it. {EFFECT_AND_FIX}",
            own.title,
            with_command(tracker)
        )
    } else {
        return false;
    };

    // A script gets one note, to which each node adds its own command.
    let known = source.lost.iter().position(|it| it.what.starts_with(&what));
    let index = known.unwrap_or_else(|| {
        source.lost.push(Note::new(tracker.line, what));
        source.lost.len() - 1
    });
    if let Some(counterpart) = counterpart {
        let sentence = describe_counterpart(counterpart, source.directors.get(other.host));
        let what = &mut source.lost[index].what;
        if !what.contains(&sentence) {
            what.push_str(&sentence);
        }
    }
    true
}

fn describe_counterpart(tracker: &Tracker, host: Option<&Director>) -> String {
    let command = shell_join(&tracker.command);
    match host.and_then(|host| host.name.as_ref()) {
        Some(name) => format!(". Node {name} runs `{command}`"),
        None => format!(". Another node runs `{command}`"),
    }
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
    let what = if let Some(found) = own.find_in(&in_command) {
        own.describe(tracker, &found)
    } else if others.iter().all(|other| has_same_script(other, tracker)) {
        format!(
            "failover is lost if the other hosts have the same copy of {}, because it names \
             {node}. Every host would then check that node, so none would take over when it \
             fails. Make sure that each host's copy tests that host",
            with_command(tracker)
        )
    } else {
        return;
    };
    source.add_review_note_once(Note::new(tracker.line, what));
}

/// Reports the scripts that seem to need a VIP to answer before any host may have it.
pub(super) fn report_vip_tests(trackers: &[Tracker], vips: &[IpAddr], source: &mut Source) {
    for tracker in trackers {
        let is_script = matches!(tracker.kind, Kind::Script { .. });
        let can_silence = tracker.weight == 0 && !tracker.active_only;
        // A script that lists the addresses probably tests the VIP only on the master.
        if !is_script || !can_silence || tracker.analysis.lists_addresses() {
            continue;
        }
        let Some(vip) = named_hosts(tracker).find(&[], vips) else {
            continue;
        };

        let what = format_args!(
            "{} names the VIP {vip}. If it fails while no host has the VIP, no host can become \
             active after the cutover, as after a restart of keepalived on all nodes. Let it test \
             a loopback address, or give the check `active_only: true`",
            with_command(tracker)
        );
        let note = Note::new(tracker.line, what);
        source.to_review_without_vips.push(note);
    }
}

/// Whether an address is one that a host has without being configured with it.
fn is_local_only(address: &IpAddr) -> bool {
    address.is_loopback() || matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

pub(super) fn with_command(tracker: &Tracker) -> String {
    format!("{} (`{}`)", tracker.title(), shell_join(&tracker.command))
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

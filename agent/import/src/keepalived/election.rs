//! Works out which node VRRP elects as master, and reports where a `mode: single` service would
//! choose differently.
//!
//! VRRP compares priorities that trackers raise and lower. onemac has a fixed order of hosts, and
//! skips those whose check fails. The two agree if every failure drops a node below all the others.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::AllFailed;

use super::command::{PER_HOST_ADVICE, shell_join};
use super::tracking::Tracker;
use super::vrrp::{DEFAULT_PRIORITY, Instance};
use super::{Machine, hooked_servers, notify};
use crate::assemble::{Director, Source, VipGroup};
use crate::notes::Note;

/// One node's instance of a virtual router.
pub(super) struct Candidate {
    /// Index of the node among the hosts.
    pub(super) host: usize,
    pub(super) instance: Instance,
}

/// Determines the rules by which `addresses` fail over between hosts. `nodes` is the number of
/// hosts whose configuration was read.
pub(super) fn vip_group(
    candidates: &[Candidate],
    addresses: Vec<IpAddr>,
    nodes: usize,
    machine: Machine<'_>,
    source: &mut Source,
) -> Option<VipGroup> {
    let first = &candidates.first()?.instance;
    let mut ranked: Vec<&Candidate> = candidates.iter().collect();
    // With equal priorities, the node that starts as master keeps the role. Otherwise, the higher
    // address wins.
    ranked.sort_by_key(|Candidate { host, instance }| {
        let address = source.directors.get(*host).and_then(|host| host.address);
        Reverse((
            healthy_priority(instance),
            instance.starts_as_master,
            address,
        ))
    });
    let preferred = &ranked.first()?.instance;
    let mut order: Vec<usize> = ranked.iter().map(|candidate| candidate.host).collect();
    let unread = nodes..source.directors.len().max(2);
    let mut unknown = Vec::new();
    if nodes == 1 {
        let is_first = first.looks_preferred;
        order.splice(if is_first { 1..1 } else { 0..0 }, unread);
        unknown.extend(needs_other_files(first, is_first, order.len()));
    } else if !unread.is_empty() {
        order.extend(unread);
        let what = "`unicast_peer` lists more nodes than there are files, so the priorities of \
                    some nodes are unknown. They were placed last in the service's `hosts`. Pass \
                    the files of all nodes";
        unknown.push(Note::new(first.line, what));
    }
    let mut preempt = if nodes == 1 {
        first.preempt
    } else {
        preempts(&ranked, source)
    };
    let trackers = &mut trackers(&ranked, source).to_vec();
    hooked_servers::mark(trackers, &preferred.scripts, source);
    // A script that always fails on a backup keeps that node's priority below the master's.
    preempt &= !trackers
        .iter()
        .any(|it| it.active_only && no_failover(it, &ranked, nodes).is_none());
    let is_master = addresses.iter().any(|vip| machine.addresses.contains(vip));
    if !preempt && is_master {
        order.sort_by_key(|host| {
            !source
                .directors
                .get(*host)
                .is_some_and(|host| is_this(host, machine))
        });
    }
    for tracker in trackers.iter().filter(|tracker| {
        tracker.weight > 0 && !tracker.active_only && !tracker.analysis.controls_keepalived
    }) {
        let Some(reason) = no_failover(tracker, &ranked, nodes) else {
            continue;
        };
        let what = format_args!(
            "keepalived does not fail over when {} fails, because {reason}. onemac will fail \
             over. If you do not want that, remove it from the service's `check` or \
             `track_interfaces`. A script that stops keepalived must `exit 1` instead",
            tracker.title()
        );
        source.lost.push(Note::new(tracker.line, what));
    }
    let delay = preferred.preempt_delay.filter(|_| preempt);
    report_added_weights(trackers, source);
    let master_down = master_down(&ranked, nodes);
    source
        .general
        .tolerate_pause(master_down, first.line, &mut source.lost);
    // `track_interfaces` reacts at once, whereas a weighted link may be down briefly. A director
    // cannot always have a check.
    let is_link =
        |it: &&Tracker| it.is_plain_link() && (it.weight == 0 || !source.services.is_empty());
    let (links, tested): (Vec<&Tracker>, Vec<&Tracker>) = trackers.iter().partition(is_link);
    Some(VipGroup {
        line: first.line,
        name: first.name.clone(),
        group: first.group,
        addresses,
        further: Vec::new(),
        order,
        preempt,
        delay,
        checks: tested
            .iter()
            .map(|tracker| tracker.check(master_down))
            .collect(),
        links: links
            .into_iter()
            .map(|link| link.name.clone())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect(),
        hooks: notify::hooks(&ranked, trackers, source),
        all_failed: all_failed(trackers, delay.is_some(), source),
        unknown,
    })
}

/// Returns the longest time for which a backup waits before it takes over.
fn master_down(ranked: &[&Candidate], nodes: usize) -> Duration {
    let of = |Candidate { instance, .. }: &&Candidate| {
        // A single file may be the master's, so the backup's priority has to be guessed.
        let priority = if nodes == 1 {
            instance.priority.min(DEFAULT_PRIORITY)
        } else {
            instance.priority
        };
        instance.adverts.master_down(priority)
    };
    ranked.iter().map(of).max().unwrap_or_default()
}

fn is_this(host: &Director, machine: Machine<'_>) -> bool {
    match host.address {
        Some(address) => machine.addresses.contains(&address),
        None => host
            .name
            .as_ref()
            .is_some_and(|name| name.split('.').next() == machine.name.split('.').next()),
    }
}

/// keepalived ranks nodes by the sum of their weights, whereas a host is either healthy or not.
fn report_added_weights(trackers: &[Tracker], source: &mut Source) {
    let weighted: Vec<&Tracker> = trackers
        .iter()
        .filter(|tracker| tracker.has_effective_weight())
        .collect();
    let [_, second, ..] = weighted[..] else {
        return;
    };
    let titles: Vec<String> = weighted.iter().map(|tracker| tracker.title()).collect();
    let what = format!(
        "the weights of {} no longer add up: a host is healthy only if all of them pass. While \
         one fails on every host, a failure of another moves nothing. If one tests something that \
         the hosts share, such as a backend or an uplink, remove it from the service's `check`",
        titles.join(" and ")
    );
    source.lost.push(Note::new(second.line, what));
}

/// Returns the priority while all trackers succeed, before keepalived clamps it to the valid range.
fn total_priority(instance: &Instance) -> i32 {
    let bonuses = instance
        .trackers
        .iter()
        .filter(|tracker| tracker.is_bonus && tracker.has_effective_weight());
    i32::from(instance.priority)
        + bonuses
            .map(|tracker| i32::from(tracker.weight))
            .sum::<i32>()
}

fn healthy_priority(instance: &Instance) -> i32 {
    total_priority(instance)
        .min(254)
        .max(instance.priority.into())
}

/// Returns a note about what cannot be determined from a single node's file. The only unambiguous
/// case is the master of a pair without weighted trackers.
fn needs_other_files(instance: &Instance, is_first: bool, hosts: usize) -> Option<Note> {
    let weighted = instance
        .trackers
        .iter()
        .find(|tracker| tracker.has_effective_weight());
    let question = match weighted {
        Some(tracker) => format!(
            "whether the weight of {} is enough to cause a failover",
            tracker.title()
        ),
        None if instance.starts_as_master && hosts == 2 => return None,
        None => format!(
            "which node is preferred (this one was placed {})",
            if is_first { "first" } else { "last" }
        ),
    };
    let what = format_args!(
        "instance {}: {question} depends on the other nodes' priorities. Pass the files of all \
         nodes: `onemac import keepalived FILE PEER_FILE...`",
        instance.name
    );
    Some(Note::new(instance.line, what))
}

/// Whether a recovered node takes over from one with a lower priority. onemac has a single such
/// setting for all hosts of a service.
fn preempts(ranked: &[&Candidate], source: &mut Source) -> bool {
    let mut answers = pairs(ranked).map(|(higher, lower)| {
        (
            higher,
            higher.preempt && healthy_priority(higher) > healthy_priority(lower),
        )
    });
    let Some((_, preempt)) = answers.next() else {
        return false;
    };
    if let Some((instance, _)) = answers.find(|(_, other)| *other != preempt) {
        let what = format_args!(
            "instance {}: only some nodes preempt the others (see `nopreempt` and equal \
             priorities), but `preempt: {preempt}` applies to all hosts of a service. Check that \
             this is what you want",
            instance.name
        );
        source.lost.push(Note::new(instance.line, what));
    }
    preempt
}

/// Returns every pair of nodes, with the more preferred one first.
fn pairs<'a>(ranked: &'a [&Candidate]) -> impl Iterator<Item = (&'a Instance, &'a Instance)> {
    ranked.iter().enumerate().flat_map(|(index, higher)| {
        ranked[index + 1..]
            .iter()
            .map(|lower| (&higher.instance, &lower.instance))
    })
}

/// Returns the trackers of the most preferred node that has any. All hosts run the same check, so
/// any differences get a note.
fn trackers<'a>(ranked: &[&'a Candidate], source: &mut Source) -> &'a [Tracker] {
    let instances = || ranked.iter().map(|candidate| &candidate.instance);
    let Some(chosen) = instances().find(|instance| !instance.trackers.is_empty()) else {
        return &[];
    };
    let effects = |instance: &Instance| -> BTreeSet<(Vec<String>, bool)> {
        instance
            .trackers
            .iter()
            .map(|tracker| (tracker.command.clone(), tracker.weight == 0))
            .collect()
    };
    for other in instances().filter(|other| effects(other) != effects(chosen)) {
        let only_in = |of: &Instance, not: &Instance| {
            let own = of
                .trackers
                .iter()
                .find(|it| !effects(not).contains(&(it.command.clone(), it.weight == 0)));
            own.map_or("nothing".into(), |it| {
                format!("{} (`{}`)", it.title(), shell_join(&it.command))
            })
        };
        let what = format_args!(
            "instance {}: the nodes track different scripts or interfaces: this one tracks {} \
             where another tracks {}. All hosts run the same `check`, which was taken from the \
             other node. Make sure that it can succeed on every host. {PER_HOST_ADVICE}",
            other.name,
            only_in(other, chosen),
            only_in(chosen, other)
        );
        source.lost.push(Note::new(other.line, what));
    }
    &chosen.trackers
}

/// The reason why a failure of this weighted tracker does not move the VIPs under keepalived, if
/// there is one.
fn no_failover(tracker: &Tracker, ranked: &[&Candidate], nodes: usize) -> Option<String> {
    const NO_PREEMPT: &str =
        "it has a `weight`, and with `nopreempt` a lower priority moves nothing";
    if let Some(reason) = tracker.ignored {
        return Some(reason.into());
    }
    if nodes == 1 && ranked.iter().any(|candidate| !candidate.instance.preempt) {
        return Some(NO_PREEMPT.into());
    }
    pairs(ranked).find_map(|(higher, lower)| {
        let own = higher
            .trackers
            .iter()
            .find(|own| own.command == tracker.command && own.weight > 0)?;
        let (failed, rival) = (
            (total_priority(higher) - i32::from(own.weight)).clamp(1, 254),
            healthy_priority(lower),
        );
        if failed >= rival {
            return Some(format!(
                "its `weight` only lowers the priority to {failed}, and the next node has {rival}"
            ));
        }
        (!lower.preempt).then(|| NO_PREEMPT.into())
    })
}

/// Chooses the `all_failed` setting. An unweighted tracker removes the VIPs even from the last
/// node, whereas a weighted one never does.
fn all_failed(trackers: &[Tracker], has_delay: bool, source: &mut Source) -> AllFailed {
    let Some(unweighted) = trackers.iter().find(|tracker| tracker.weight == 0) else {
        return AllFailed::Serve;
    };
    let obstacle = if has_delay {
        "remove `preempt_delay`"
    } else if trackers.iter().any(|tracker| tracker.weight > 0) {
        "remove the tests that have a `weight` from `check` and `track_interfaces`"
    } else {
        return AllFailed::Silent;
    };
    let what = format_args!(
        "if {} fails on every node, keepalived withdraws the VIPs, but one onemac host keeps \
         serving. To stop serving in that case, {obstacle} and set `all_failed: silent`",
        unweighted.title()
    );
    source.lost.push(Note::new(unweighted.line, what));
    AllFailed::Serve
}

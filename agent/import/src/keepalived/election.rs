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

use super::command::PER_HOST_ADVICE;
use super::own_address::{self, OwnAddresses};
use super::tracking::{AT_OWNER_PRIORITY, Kind, Tracker, banned_weight_note};
use super::vrrp::{DEFAULT_PRIORITY, Instance, OWNER_PRIORITY};
use super::{Machine, failback, hooked_servers, notify, routes};
use crate::assemble::{Director, Source, TrackedScript, VipGroup};
use crate::notes::Note;

/// One node's instance of a virtual router.
pub(super) struct Candidate {
    /// Index of the node among the hosts.
    pub(super) host: usize,
    pub(super) instance: Instance,
}

impl Candidate {
    /// Returns this node's tracker with the same command as another node's.
    pub(super) fn copy_of(&self, tracker: &Tracker) -> Option<&Tracker> {
        let mut trackers = self.instance.trackers.iter();
        trackers.find(|own| own.command == tracker.command)
    }

    /// Returns this node's tracker with the same name as another node's.
    pub(super) fn counterpart_of(&self, tracker: &Tracker) -> Option<&Tracker> {
        let mut trackers = self.instance.trackers.iter();
        trackers.find(|own| own.name == tracker.name)
    }
}

/// Determines the rules by which `addresses` fail over between hosts. `node_count` is the number of
/// hosts whose configuration was read. Returns `None` only if there are no candidates.
///
/// This also lengthens the cluster's lease in `source`, so that it tolerates the same pause as
/// VRRP.
pub(super) fn vip_group(
    candidates: &[Candidate],
    addresses: Vec<IpAddr>,
    node_count: usize,
    machine: Machine<'_>,
    source: &mut Source,
) -> Option<VipGroup> {
    let first = &candidates.first()?.instance;
    let ranked = rank(candidates, &source.directors);
    let preferred = &ranked.first()?.instance;
    let mut unknown = Vec::new();
    let mut order = host_order(
        first,
        &ranked,
        node_count,
        source.directors.len(),
        &mut unknown,
    );

    let mut preempt = if node_count == 1 {
        first.preempt
    } else {
        preempts(&ranked, source)
    };

    let trackers = &mut choose_trackers(&ranked, node_count, machine, source).to_vec();
    record_scripts(trackers, source);
    hooked_servers::mark_active_only(trackers, &preferred.scripts, source);
    own_address::report_vip_tests(trackers, &addresses, source);

    let is_blocked_by_script = trackers
        .iter()
        .any(|tracker| prevents_preemption(tracker, &ranked, node_count));
    if preempt && (is_blocked_by_script || failback::is_manual(preferred, trackers, source)) {
        preempt = false;
    }
    let delay = if preempt {
        preferred.preempt_delay
    } else {
        None
    };

    // Without preemption, any node may be the master now. If it is this machine, it goes first so
    // that it keeps the VIPs.
    let is_master = addresses.iter().any(|vip| machine.addresses.contains(vip));
    if !preempt && is_master {
        move_machine_first(&mut order, &source.directors, machine);
    }

    report_new_failovers(trackers, &ranked, node_count, source);
    report_added_weights(trackers, source);

    let master_down = master_down(&ranked, node_count);
    source
        .globals
        .tolerate_pause(master_down, first.line, &mut source.lost);

    let is_director = !source.services.is_empty();
    let (links, checked): (Vec<&Tracker>, Vec<&Tracker>) = trackers
        .iter()
        .partition(|tracker| becomes_tracked_interface(tracker, is_director));
    let links: BTreeSet<String> = links.iter().map(|link| link.name.clone()).collect();
    let checks = checked.iter().map(|tracker| tracker.check(master_down));

    Some(VipGroup {
        line: first.line,
        name: first.name.clone(),
        group: first.group,
        addresses,
        further: Vec::new(),
        routes: routes::common(&ranked, source),
        leader: None,
        order,
        preempt,
        delay,
        checks: checks.collect(),
        links: links.into_iter().collect(),
        hooks: notify::hooks(&ranked, trackers, source),
        all_failed: all_failed(trackers, delay.is_some(), source),
        unknown,
    })
}

/// Records the scripts, to find out later which of them several services run.
fn record_scripts(trackers: &[Tracker], source: &mut Source) {
    for tracker in trackers {
        if !matches!(tracker.kind, Kind::Script { .. }) {
            continue;
        }

        let entry = source.tracked_scripts.entry(tracker.name.clone());
        let script = entry.or_insert_with(|| TrackedScript {
            line: tracker.line,
            commands: BTreeSet::new(),
        });
        script.commands.insert(tracker.command.clone());
    }
}

/// Whether a tracker keeps a backup's priority below the master's: it always fails on a backup, and
/// its weight is enough to decide the election.
fn prevents_preemption(tracker: &Tracker, ranked: &[&Candidate], node_count: usize) -> bool {
    tracker.active_only && why_no_failover(tracker, ranked, node_count).is_none()
}

/// Whether a tracker becomes an entry of `track_interfaces` instead of a health check.
///
/// `track_interfaces` reacts at once, whereas keepalived tolerates a brief failure of a weighted
/// link. Such a link therefore becomes a check, except on a director, whose services cannot always
/// have one.
fn becomes_tracked_interface(tracker: &Tracker, is_director: bool) -> bool {
    tracker.is_plain_link() && (tracker.weight == 0 || is_director)
}

/// Sorts the nodes as VRRP does while all are healthy, with the master first.
fn rank<'a>(candidates: &'a [Candidate], hosts: &[Director]) -> Vec<&'a Candidate> {
    let mut ranked: Vec<&Candidate> = candidates.iter().collect();
    // With equal priorities, the node that starts as master keeps the role. Otherwise, the higher
    // address wins.
    ranked.sort_by_key(|Candidate { host, instance }| {
        let address = hosts.get(*host).and_then(|host| host.address);
        Reverse((
            healthy_priority(instance),
            instance.starts_as_master,
            address,
        ))
    });
    ranked
}

/// Returns the indices of all hosts, most preferred first. The rank of the hosts whose files were
/// not read is a guess, which is noted in `unknown`.
fn host_order(
    first: &Instance,
    ranked: &[&Candidate],
    node_count: usize,
    host_count: usize,
    unknown: &mut Vec<Note>,
) -> Vec<usize> {
    let mut order: Vec<usize> = ranked.iter().map(|candidate| candidate.host).collect();
    let unread = node_count..host_count.max(2);

    if node_count == 1 {
        let is_first = first.looks_preferred;
        let position = if is_first { 1 } else { 0 };
        order.splice(position..position, unread);
        unknown.extend(needs_other_files(first, is_first, order.len()));
    } else if !unread.is_empty() {
        order.extend(unread);
        let what = "`unicast_peer` or --host lists more nodes than there are files, so the \
                    priorities of some nodes are unknown. They were placed last in the service's \
                    `hosts`. Pass the files of all nodes";
        unknown.push(Note::new(first.line, what));
    }
    order
}

fn move_machine_first(order: &mut [usize], hosts: &[Director], machine: Machine<'_>) {
    order.sort_by_key(|index| {
        let is_machine = hosts
            .get(*index)
            .is_some_and(|host| is_this_machine(host, machine));
        Reverse(is_machine)
    });
}

/// Reports the weighted trackers that cause a failover under onemac, but not under keepalived.
fn report_new_failovers(
    trackers: &[Tracker],
    ranked: &[&Candidate],
    node_count: usize,
    source: &mut Source,
) {
    for tracker in trackers {
        if tracker.weight == 0 || tracker.active_only || tracker.analysis.controls_keepalived {
            continue;
        }
        let Some(reason) = why_no_failover(tracker, ranked, node_count) else {
            continue;
        };

        let what = format_args!(
            "keepalived does not fail over when {} fails, because {reason}. onemac will fail \
             over. If you do not want that, remove it from the service's `check` or \
             `track_interfaces`. A script that stops keepalived must `exit 1` instead, with \
             `preempt` off",
            tracker.title()
        );
        source.lost.push(Note::new(tracker.line, what));
    }
}

/// Returns the longest time for which a backup waits before it takes over.
fn master_down(ranked: &[&Candidate], node_count: usize) -> Duration {
    let mut longest = Duration::ZERO;
    for Candidate { instance, .. } in ranked {
        // A single file may be the master's, so the backup's priority has to be guessed.
        let priority = if node_count == 1 {
            instance.priority.min(DEFAULT_PRIORITY)
        } else {
            instance.priority
        };
        longest = longest.max(instance.adverts.master_down(priority));
    }
    longest
}

pub(super) fn is_this_machine(host: &Director, machine: Machine<'_>) -> bool {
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
    let bonus: i32 = bonuses.map(|tracker| i32::from(tracker.weight)).sum();
    i32::from(instance.priority) + bonus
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
    let mut preemptions = pairs(ranked).map(|(higher, lower)| {
        let takes_over = higher.preempt && healthy_priority(higher) > healthy_priority(lower);
        (higher, takes_over)
    });
    let Some((_, preempt)) = preemptions.next() else {
        return false;
    };

    if let Some((instance, _)) = preemptions.find(|(_, other)| *other != preempt) {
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
fn choose_trackers<'a>(
    ranked: &[&'a Candidate],
    node_count: usize,
    machine: Machine<'_>,
    source: &mut Source,
) -> &'a [Tracker] {
    let mut nodes = ranked.iter().copied();
    let Some(chosen) = nodes.find(|node| !node.instance.trackers.is_empty()) else {
        return &[];
    };
    let trackers = &chosen.instance.trackers;

    let mut others = ranked.to_vec();
    others.retain(|node| node.host != chosen.host);
    let own = OwnAddresses::of(chosen, &others, node_count, machine, source);
    for other in &others {
        report_differences(&chosen.instance, &own, other, source);
    }

    for tracker in trackers {
        if others.iter().all(|other| other.copy_of(tracker).is_some()) {
            own_address::report_common(tracker, &own, &others, source);
        }
    }
    trackers
}

/// Reports how the trackers of another node differ from those that all hosts get.
fn report_differences(
    chosen: &Instance,
    own: &OwnAddresses,
    node: &Candidate,
    source: &mut Source,
) {
    let other = &node.instance;
    let mut explained = effects(other);
    if explained == effects(chosen) {
        return;
    }

    if other.priority == OWNER_PRIORITY {
        for tracker in chosen.trackers.iter().filter(|it| is_weighted_script(it)) {
            if other.trackers.iter().all(|own| own.name != tracker.name) {
                report_script_ignored_by_owner(tracker, other, source);
                explained.insert(effect(tracker));
            }
        }
    }

    for tracker in &chosen.trackers {
        if node.copy_of(tracker).is_none()
            && own_address::report_differing(tracker, own, node, source)
        {
            if let Some(replaced) = node.counterpart_of(tracker) {
                explained.remove(&effect(replaced));
            }
            explained.insert(effect(tracker));
        }
    }
    if explained == effects(chosen) {
        return;
    }

    let what = format_args!(
        "instance {}: the nodes track different scripts or interfaces: this one tracks {} where \
         another tracks {}. All hosts run the same `check`, which was taken from the other node. \
         Make sure that it can succeed on every host, and that it tests the host on which it \
         runs. {PER_HOST_ADVICE}",
        other.name,
        describe_extra_tracker(other, chosen),
        describe_extra_tracker(chosen, other)
    );
    source.lost.push(Note::new(other.line, what));
}

fn is_weighted_script(tracker: &Tracker) -> bool {
    tracker.weight > 0 && matches!(tracker.kind, Kind::Script { .. })
}

/// Replaces the note that a script was left out, because another node brings it into the config.
fn report_script_ignored_by_owner(tracker: &Tracker, owner: &Instance, source: &mut Source) {
    let left_out = banned_weight_note(&tracker.name, AT_OWNER_PRIORITY);
    source.to_review.retain(|note| note.what != left_out);

    let what = format!(
        "keepalived does not fail over when {} fails, because it ignores a script with a `weight` \
         {AT_OWNER_PRIORITY}. Another node tracks the script, so the config has it, and onemac \
         will fail over. If you do not want that, remove it from the service's `check`",
        tracker.title()
    );
    source.lost.push(Note::new(owner.line, what));
}

/// Returns what must be the same on all nodes: the command, and whether a failure means FAULT.
fn effect(tracker: &Tracker) -> (&[String], bool) {
    (&tracker.command, tracker.weight == 0)
}

fn effects(instance: &Instance) -> BTreeSet<(&[String], bool)> {
    instance.trackers.iter().map(effect).collect()
}

/// Describes the first tracker of `instance` that `other` lacks.
fn describe_extra_tracker(instance: &Instance, other: &Instance) -> String {
    let other_effects = effects(other);
    let extra = instance
        .trackers
        .iter()
        .find(|tracker| !other_effects.contains(&effect(tracker)));
    match extra {
        Some(tracker) => own_address::with_command(tracker),
        None => "nothing".into(),
    }
}

/// The reason why a failure of this weighted tracker does not move the VIPs under keepalived, if
/// there is one.
fn why_no_failover(tracker: &Tracker, ranked: &[&Candidate], node_count: usize) -> Option<String> {
    const NO_PREEMPT: &str =
        "it has a `weight`, and with `nopreempt` a lower priority moves nothing";

    if let Some(reason) = tracker.ignored {
        return Some(reason.into());
    }
    if node_count == 1 && ranked.iter().any(|candidate| !candidate.instance.preempt) {
        return Some(NO_PREEMPT.into());
    }

    pairs(ranked).find_map(|(higher, lower)| {
        let own = higher
            .trackers
            .iter()
            .find(|own| own.command == tracker.command && own.weight > 0)?;

        let failed = (total_priority(higher) - i32::from(own.weight)).clamp(1, 254);
        let rival = healthy_priority(lower);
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

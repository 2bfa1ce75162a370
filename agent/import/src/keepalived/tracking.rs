//! Converts `track_script` and `track_interface` into the health check and the tracked interfaces of a service.

use std::time::Duration;

use onemac_config::{Check, CheckKind};

use super::command::{negate, shell_join};
use super::syntax::Statement;
use super::vrrp::members;
use super::{Reader, number, word_after};
use crate::assemble::{Source, is_valid_interface};
use crate::notes::Note;

/// Maximum check interval, in seconds.
const INTERVAL_MAX: f64 = 3600.0;
/// Timing of a check that only tests links.
const LINK_TIMING: Timing =
    Timing { interval: Duration::from_secs(1), timeout: Duration::from_secs(1), fall: 1, rise: 1 };

/// A script or an interface that an instance tracks.
#[derive(Clone)]
pub(super) struct Tracker {
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) kind: Kind,
    /// A command that succeeds while the node has the higher priority, or is not in the FAULT state.
    pub(super) command: Vec<String>,
    /// How far a failure lowers the priority. With 0, a failure puts the node in the FAULT state.
    pub(super) weight: u8,
    /// Whether the weight is added on success, rather than subtracted on failure.
    pub(super) is_bonus: bool,
    /// keepalived discards this tracker, because it has a weight in a sync group or at priority 255.
    pub(super) is_ignored: bool,
}

#[derive(Clone)]
pub(super) enum Kind {
    Script { user: String, timing: Timing },
    Interface,
}

#[derive(Clone, Copy)]
pub(super) struct Timing {
    interval: Duration,
    timeout: Duration,
    fall: u8,
    rise: u8,
}

impl Tracker {
    /// Returns the name used for this tracker in notes.
    pub(super) fn title(&self) -> String {
        match self.kind {
            Kind::Script { .. } => format!("script {}", self.name),
            Kind::Interface => format!("interface {}", self.name),
        }
    }

    /// Whether `track_interfaces` can express this tracker. It cannot express `reverse`, and does not accept every name.
    pub(super) fn is_plain_link(&self) -> bool {
        self.command == interface(self.line, &self.name).command && is_valid_interface(&self.name)
    }
}

impl<'a> Reader<'a> {
    /// Returns the instance or, if it is in a sync group, all members of that group.
    pub(super) fn failing_together<'b>(
        &self,
        instance: &'b Statement,
        group: Option<&Statement>,
    ) -> Vec<&'b Statement>
    where
        'a: 'b,
    {
        let names = group.into_iter().flat_map(members);
        let instances: Vec<&Statement> = names.filter_map(|name| self.members.get(name).copied()).collect();
        if instances.is_empty() { vec![instance] } else { instances }
    }

    /// Returns all trackers that determine whether a node may be master for this instance. In a sync group, a failure
    /// of any member causes all members to fail over.
    pub(super) fn trackers(
        &mut self,
        instance: &Statement,
        group: Option<&Statement>,
        is_owner: bool,
    ) -> Vec<Tracker> {
        let instances = self.failing_together(instance, group);
        let group_drops_weights = group.is_some_and(|group| {
            group.get("sync_group_tracking_weight").or_else(|| group.get("global_tracking")).is_none()
        });
        let entries = |keyword: &'static str| {
            instances
                .iter()
                .chain(&group)
                .flat_map(move |block| block.all(keyword))
                .flat_map(|list| &list.block)
        };
        let mut trackers: Vec<Tracker> =
            entries("track_script").filter_map(|entry| self.script(entry)).collect();
        for entry in entries("track_interface") {
            let tracker = self.weighted(interface(entry.line, entry.keyword()), entry, None);
            trackers
                .push(Tracker { weight: if group_drops_weights { 0 } else { tracker.weight }, ..tracker });
        }
        // An instance also tracks its own interface. A director notices a dead link to its real servers through their checks.
        for block in instances
            .iter()
            .filter(|block| !self.has_virtual_servers && block.get("dont_track_primary").is_none())
        {
            trackers.extend(self.interface_of(block).map(|name| interface(block.line, &name)));
        }
        let mut titles = std::collections::HashSet::new();
        trackers.retain(|tracker| titles.insert(tracker.title()));
        for tracker in &mut trackers {
            tracker.is_ignored = tracker.weight > 0 && (is_owner || group_drops_weights);
        }
        trackers
    }

    /// Reads an entry of `track_script` together with its `vrrp_script`.
    fn script(&mut self, entry: &Statement) -> Option<Tracker> {
        let name = entry.keyword();
        let Some(script) = self.scripts.get(name).copied() else {
            self.report_unsupported(
                entry,
                format_args!("the vrrp_script `{name}` is not defined in this file"),
            );
            return None;
        };
        if let Some(more) = entry.value().filter(|word| *word != "weight") {
            let what = "keepalived reads only one script per line. Move it to a line of its own";
            self.report_unsupported(entry, format_args!("`{more}` is ignored: {what}"));
        }
        self.review(&["vrrp_script"], script);
        let path = script.get("script");
        let text = path.and_then(Statement::value).unwrap_or_default();
        let command = self.command(path.unwrap_or(script), text, &format!("script {name}"))?;
        let kind = Kind::Script { timing: self.script_timing(script), user: self.user(script.get("user")) };
        let tracker = Tracker { kind, command, ..interface(entry.line, name) };
        Some(self.weighted(tracker, entry, script.get("weight")))
    }

    /// Applies `weight N [reverse]` from the entry, or else from the script's own `weight` line.
    fn weighted(&mut self, mut tracker: Tracker, entry: &Statement, default: Option<&Statement>) -> Tracker {
        let weight = word_after(entry, "weight").or_else(|| default?.value()).and_then(|text| {
            let weight = text.parse::<i16>().ok().filter(|weight| (-254..=254).contains(weight));
            self.read(
                entry,
                weight.ok_or_else(|| format!("the weight `{text}` must be -254 to 254; 0 is used instead")),
            )
        });
        let weight = weight.unwrap_or(0);
        let is_reversed = entry.word(3).or_else(|| default?.word(2)) == Some("reverse");
        if is_reversed {
            tracker.command = negate(&tracker.command);
            if let Kind::Script { timing, .. } = &mut tracker.kind {
                (timing.fall, timing.rise) = (timing.rise, timing.fall);
            }
        }
        let is_bonus = (weight > 0) != is_reversed;
        Tracker { weight: u8::try_from(weight.abs()).unwrap_or(u8::MAX), is_bonus, ..tracker }
    }

    fn script_timing(&mut self, script: &Statement) -> Timing {
        let mut seconds = |keyword: &str, default: f64| {
            let Some(statement) = script.get(keyword) else { return default };
            let value =
                statement.value().and_then(|text| text.parse::<f64>().ok()).filter(|value| *value > 0.0);
            let invalid = || {
                format!(
                    "`{}`: expected a number of seconds; {default} s is used instead",
                    statement.words.join(" ")
                )
            };
            self.read(statement, value.ok_or_else(invalid)).unwrap_or(default)
        };
        let interval = seconds("interval", 1.0).clamp(0.1, INTERVAL_MAX);
        let timeout = seconds("timeout", interval).clamp(0.01, INTERVAL_MAX);
        let mut count = |keyword: &str| {
            let statement = script.get(keyword)?;
            self.read(statement, number::<u8>(statement.value(), keyword)).map(|count| count.clamp(1, 100))
        };
        let (fall, rise) = (count("fall").unwrap_or(1), count("rise").unwrap_or(1));
        self.note_stretched_interval(script, interval, timeout);
        let time = |seconds: f64| Duration::from_millis((seconds * 1000.0).round() as u64);
        Timing { interval: time(interval.max(timeout)), timeout: time(timeout), fall, rise }
    }
}

/// Tracks the link state. keepalived requires IFF_RUNNING, which the kernel sets in these two operational states.
fn interface(line: usize, name: &str) -> Tracker {
    let path = format!("/sys/class/net/{name}/operstate");
    let command = ["/bin/grep", "-qx", "-e", "up", "-e", "unknown", &path].map(String::from).to_vec();
    Tracker {
        line,
        name: name.to_owned(),
        kind: Kind::Interface,
        command,
        weight: 0,
        is_bonus: false,
        is_ignored: false,
    }
}

/// Combines the trackers into one check that fails if any of them fails, because a service can only have one check.
pub(super) fn check(trackers: &[Tracker], source: &mut Source) -> Option<Check> {
    let mut shared: Option<(&String, Timing)> = None;
    for tracker in trackers {
        let Kind::Script { user, timing } = &tracker.kind else { continue };
        let Some((first_user, all)) = &mut shared else {
            shared = Some((user, *timing));
            continue;
        };
        let name = &tracker.name;
        if user != *first_user {
            let what = format_args!(
                "script {name} will run as {first_user} instead of {user}, because a service has only one `check`. Make sure \
                 that {first_user} can run it"
            );
            source.lost.push(Note::new(tracker.line, what));
        }
        if (all.interval, all.fall, all.rise) != (timing.interval, timing.fall, timing.rise) {
            let what = format_args!(
                "`check`: script {name} shares one check with other scripts, which uses the highest `interval`, `fall` and \
                 `rise` among them. Lower these to detect failures as quickly as before"
            );
            source.add_placeholder_once(Note::new(tracker.line, what));
        }
        // The scripts run one after the other, so their timeouts add up.
        all.interval = all.interval.max(timing.interval);
        all.timeout = (all.timeout + timing.timeout).min(all.interval);
        (all.fall, all.rise) = (all.fall.max(timing.fall), all.rise.max(timing.rise));
    }
    let Timing { interval, timeout, fall, rise } = shared.map_or(LINK_TIMING, |(_, timing)| timing);
    let delay = interval * fall.into();
    for link in
        trackers.iter().filter(|it| matches!(it.kind, Kind::Interface) && delay > LINK_TIMING.interval)
    {
        let what = format_args!(
            "`check`: the link state of {} is tested together with the scripts, so a link failure takes up to {} s to detect. \
             Lower `interval` and `fall` if that is too slow",
            link.name,
            delay.as_secs_f64()
        );
        source.add_placeholder_once(Note::new(link.line, what));
    }
    let command = match trackers {
        [] => return None,
        [only] => only.command.clone(),
        several => {
            let parts: Vec<String> = several.iter().map(|tracker| shell_join(&tracker.command)).collect();
            vec!["/bin/sh".into(), "-c".into(), parts.join(" && ")]
        }
    };
    let kind = CheckKind::Exec { command, user: shared.map(|(user, _)| user.clone()) };
    Some(Check { kind, port: None, interval, timeout, fall, rise, feedback: false, role: false })
}

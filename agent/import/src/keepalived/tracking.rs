//! Converts `track_script`, `track_process` and `track_interface` into the health checks and the tracked interfaces of a service.

use std::collections::HashSet;
use std::time::Duration;

use onemac_config::{Check, CheckKind};

use super::command::{Purpose, negate};
use super::syntax::Statement;
use super::vrrp::members;
use super::{Reader, number, word_after};
use crate::assemble::is_valid_interface;

/// Maximum number of entries that are read from a list of trackers.
const MAX_TRACKERS: usize = 64;
/// Maximum check interval, in seconds.
const INTERVAL_MAX: f64 = 3600.0;
/// Maximum of `fall` and `rise`.
pub(super) const COUNT_MAX: u8 = 100;
/// Timing of a check for something that keepalived is notified of, and that onemac has to poll.
pub(super) const POLLING: Timing =
    Timing { interval: Duration::from_secs(1), timeout: Duration::from_secs(1), fall: 1, rise: 1 };

/// A script, process or interface that an instance tracks.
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
    /// Why a failure of this weighted tracker has no effect under keepalived, if it has none.
    pub(super) ignored: Option<&'static str>,
    /// Whether the script causes a failover by stopping keepalived, whatever its weight is.
    pub(super) controls_keepalived: bool,
}

#[derive(Clone)]
pub(super) enum Kind {
    Script { user: String, timing: Timing },
    Process { timing: Timing },
    Interface,
}

#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    pub(super) fall: u8,
    pub(super) rise: u8,
}

impl Tracker {
    /// Returns the name used for this tracker in notes.
    pub(super) fn title(&self) -> String {
        match self.kind {
            Kind::Script { .. } => format!("script {}", self.name),
            Kind::Process { .. } => format!("process {}", self.name),
            Kind::Interface => format!("interface {}", self.name),
        }
    }

    /// Whether `track_interfaces` can express this tracker. It cannot express `reverse`, and does not accept every name.
    pub(super) fn is_plain_link(&self) -> bool {
        self.command == interface(self.line, &self.name).command && is_valid_interface(&self.name)
    }

    /// Whether a failure changes the node's priority under keepalived.
    pub(super) fn has_effective_weight(&self) -> bool {
        self.weight > 0 && self.ignored.is_none()
    }

    /// Converts the tracker into a check. `master_down` is how long a backup waits before it takes over.
    ///
    /// A lower priority moves nothing until that time has passed, and a recovery before then restores the priority. `fall`
    /// is raised until a failure that is short enough for that leaves the check healthy.
    pub(super) fn check(&self, master_down: Duration) -> Check {
        let (user, Timing { interval, timeout, mut fall, rise }) = match &self.kind {
            Kind::Script { user, timing } => (Some(user.clone()), *timing),
            // Only root sees every process if /proc is mounted with hidepid.
            Kind::Process { timing } => (Some("root".into()), *timing),
            Kind::Interface => (None, POLLING),
        };
        if self.weight > 0 {
            let runs =
                u8::try_from(master_down.as_millis().div_ceil(interval.as_millis())).unwrap_or(u8::MAX);
            fall = fall.saturating_add(runs.saturating_sub(rise)).min(COUNT_MAX);
        }
        Check {
            interval,
            timeout,
            fall,
            rise,
            ..Check::new(CheckKind::Exec { command: self.command.clone(), user })
        }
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
        let keeps_weights = group.is_none_or(|group| {
            group.get("sync_group_tracking_weight").or_else(|| group.get("global_tracking")).is_some()
        });
        // These rules follow `vrrp_complete_instance` and `sync_group_tracking_init` in keepalived's vrrp.c.
        let of_members: Vec<Vec<Tracker>> =
            instances.iter().map(|block| self.listed_trackers(block)).collect();
        let mut trackers = group.map(|group| self.listed_trackers(group)).unwrap_or_default();
        for tracker in trackers.iter_mut().filter(|_| is_owner) {
            tracker.weight = 0;
        }
        for mut tracker in of_members.iter().flatten().cloned() {
            let has_it =
                |member: &Vec<Tracker>| member.iter().any(|it| it.name == tracker.name && it.weight > 0);
            tracker.ignored = match tracker.kind {
                _ if tracker.weight == 0 => None,
                Kind::Interface if !keeps_weights => {
                    tracker.weight = 0;
                    None
                }
                Kind::Script { .. } if !keeps_weights => Some(
                    "it has a `weight`, which is not allowed in a sync group's members without `sync_group_tracking_weight`",
                ),
                _ if is_owner => Some("it has a `weight`, which is not allowed at priority 255"),
                _ if !of_members.iter().all(has_it) => Some(
                    "its `weight` does not apply to all members of the sync group, and they only move together",
                ),
                _ => None,
            };
            trackers.push(tracker);
        }
        // An instance also tracks its own interface. A director notices a dead link to its real servers through their checks.
        for block in instances
            .iter()
            .filter(|block| !self.has_virtual_servers && block.get("dont_track_primary").is_none())
        {
            trackers.extend(self.interface_of(block).map(|name| interface(block.line, &name)));
        }
        trackers.sort_by_key(|tracker| tracker.ignored.is_some());
        let mut titles = HashSet::new();
        trackers.retain(|tracker| titles.insert(tracker.title()));
        trackers
    }

    /// Reads the trackers that an instance or a sync group lists itself.
    fn listed_trackers(&mut self, block: &Statement) -> Vec<Tracker> {
        let mut trackers = Vec::new();
        for keyword in ["track_script", "track_process", "track_interface"] {
            let mut names = HashSet::new();
            let mut entries =
                block.all(keyword).flat_map(|list| &list.block).filter(|it| names.insert(it.keyword()));
            for entry in entries.by_ref().take(MAX_TRACKERS) {
                trackers.extend(match keyword {
                    "track_script" => self.script(entry),
                    "track_process" => self.process(entry),
                    _ => Some(self.weighted(interface(entry.line, entry.keyword()), entry, None)),
                });
            }
            if let Some(entry) = entries.next() {
                self.report_unsupported(
                    entry,
                    format_args!("`{keyword}`: the entries after the first {MAX_TRACKERS} are skipped"),
                );
            }
        }
        trackers
    }

    /// Reviews a block that many instances may refer to, but only once.
    pub(super) fn review_once(&mut self, block: &Statement) {
        if self.reviewed.insert(block.line) {
            self.review(&[block.keyword()], block);
        }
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
        self.review_once(script);
        let path = script.get("script");
        let text = path.and_then(Statement::value).unwrap_or_default();
        let command =
            self.command(path.unwrap_or(script), text, &format!("script {name}"), Purpose::Tracker)?;
        let kind = Kind::Script { timing: self.script_timing(script), user: self.user(script.get("user")) };
        let tracker = Tracker {
            kind,
            command: command.words,
            controls_keepalived: command.controls_keepalived,
            ..interface(entry.line, name)
        };
        Some(self.weighted(tracker, entry, script.get("weight")))
    }

    /// Applies `weight N [reverse]` from the entry, or else from the script's own `weight` line.
    pub(super) fn weighted(
        &mut self,
        mut tracker: Tracker,
        entry: &Statement,
        default: Option<&Statement>,
    ) -> Tracker {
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
            if let Kind::Script { timing, .. } | Kind::Process { timing } = &mut tracker.kind {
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
            self.read(statement, number::<u8>(statement.value(), keyword))
                .map(|count| count.clamp(1, COUNT_MAX))
        };
        let (fall, rise) = (count("fall").unwrap_or(1), count("rise").unwrap_or(1));
        self.note_stretched_interval(script, interval, timeout);
        let time = |seconds: f64| Duration::from_millis((seconds * 1000.0).round() as u64);
        Timing { interval: time(interval.max(timeout)), timeout: time(timeout), fall, rise }
    }
}

/// Tracks the link state. keepalived requires IFF_RUNNING, which the kernel sets in these two operational states.
pub(super) fn interface(line: usize, name: &str) -> Tracker {
    let path = format!("/sys/class/net/{name}/operstate");
    let command = ["/bin/grep", "-qx", "-e", "up", "-e", "unknown", &path].map(String::from).to_vec();
    Tracker {
        line,
        name: name.to_owned(),
        kind: Kind::Interface,
        command,
        weight: 0,
        is_bonus: false,
        ignored: None,
        controls_keepalived: false,
    }
}

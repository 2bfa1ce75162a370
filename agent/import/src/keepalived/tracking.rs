//! Converts `track_script`, `track_process` and `track_interface` into the health checks and the
//! tracked interfaces of a service.
//!
//! In a sync group, a `weight` counts for a tracker that the group itself lists. For a member's
//! script or interface, it counts only with `sync_group_tracking_weight`, and only if every member
//! has that tracker. A weighted interface becomes a check, so that a short loss of the link moves
//! nothing, as under keepalived.

use std::collections::HashSet;
use std::rc::Rc;
use std::time::Duration;

use onemac_config::{Check, CheckKind};

use super::command::{Purpose, negate};
use super::syntax::Statement;
use super::user::RunAs;
use super::vrrp::{device, members, vip_entries};
use super::{Reader, round_to_millis, word_after};
use crate::assemble::is_valid_interface;
use crate::scripts::Analysis;

/// Maximum number of entries that are read from a list of trackers.
const MAX_TRACKERS: usize = 64;
/// Maximum check interval, in seconds.
const INTERVAL_MAX: f64 = 3600.0;
/// Describes the instance of an address owner in [`banned_weight_note`].
pub(super) const AT_OWNER_PRIORITY: &str = "at priority 255";
/// Maximum of `fall` and `rise`.
pub(super) const COUNT_MAX: u8 = 100;
/// Timing of a check for something that keepalived is notified of, and that onemac has to poll.
pub(super) const POLLING: Timing = Timing {
    interval: Duration::from_secs(1),
    timeout: Duration::from_secs(1),
    fall: 1,
    rise: 1,
};

/// A script, process or interface that an instance tracks.
#[derive(Clone)]
pub(super) struct Tracker {
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) kind: Kind,
    /// A command that succeeds while the node has the higher priority, or is not in the FAULT
    /// state.
    pub(super) command: Vec<String>,
    /// How far a failure lowers the priority. With 0, a failure puts the node in the FAULT state.
    pub(super) weight: u8,
    /// Whether the weight is added on success, rather than subtracted on failure.
    pub(super) is_bonus: bool,
    /// Why a failure of this weighted tracker has no effect under keepalived, if it has none.
    pub(super) ignored: Option<&'static str>,
    /// What the script was found to do.
    pub(super) analysis: Rc<Analysis>,
    /// Whether it tests a server that runs only on the master.
    pub(super) active_only: bool,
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
    /// Creates a tracker without a weight.
    pub(super) fn new(line: usize, name: &str, kind: Kind, command: Vec<String>) -> Self {
        Tracker {
            line,
            name: name.to_owned(),
            kind,
            command,
            weight: 0,
            is_bonus: false,
            ignored: None,
            analysis: Rc::default(),
            active_only: false,
        }
    }

    /// Returns the name used for this tracker in notes.
    pub(super) fn title(&self) -> String {
        match self.kind {
            Kind::Script { .. } => format!("script {}", self.name),
            Kind::Process { .. } => format!("process {}", self.name),
            Kind::Interface => format!("interface {}", self.name),
        }
    }

    /// Whether `track_interfaces` can express this tracker. It cannot express `reverse`, and does
    /// not accept every name.
    pub(super) fn is_plain_link(&self) -> bool {
        self.command == interface(self.line, &self.name).command && is_valid_interface(&self.name)
    }

    /// Whether a failure changes the node's priority under keepalived.
    pub(super) fn has_effective_weight(&self) -> bool {
        self.weight > 0 && self.ignored.is_none()
    }

    /// Converts the tracker into a check. `master_down` is how long a backup waits before it takes
    /// over.
    ///
    /// A lower priority moves nothing until that time has passed, and a recovery before then
    /// restores the priority. `fall` is raised until a failure that is short enough for that leaves
    /// the check healthy.
    pub(super) fn check(&self, master_down: Duration) -> Check {
        let (user, timing) = match &self.kind {
            Kind::Script { user, timing } => (Some(user.clone()), *timing),
            // Only root sees every process if /proc is mounted with hidepid.
            Kind::Process { timing } => (Some("root".into()), *timing),
            Kind::Interface => (None, POLLING),
        };

        let mut fall = timing.fall;
        if self.weight > 0 {
            let runs = master_down
                .as_millis()
                .div_ceil(timing.interval.as_millis());
            let runs = u8::try_from(runs).unwrap_or(u8::MAX);
            let extra_runs = runs.saturating_sub(timing.rise);
            fall = fall.saturating_add(extra_runs).min(COUNT_MAX);
        }

        Check {
            interval: timing.interval,
            timeout: timing.timeout,
            fall,
            rise: timing.rise,
            active_only: self.active_only,
            ..Check::new(CheckKind::Exec {
                command: self.command.clone(),
                user,
            })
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
        let instances: Vec<&Statement> = names
            .filter_map(|name| self.instance_blocks.get(name).copied())
            .collect();
        if instances.is_empty() {
            vec![instance]
        } else {
            instances
        }
    }

    /// Returns all trackers that determine whether a node may be master for this instance. In a
    /// sync group, a failure of any member causes all members to fail over.
    ///
    /// `is_owner` means that the instance has priority 255, which makes it the VRRP address owner.
    /// Where a weight cannot apply, the tracker is either dropped, or given weight 0 so that its
    /// failure causes the FAULT state, or kept but marked as `ignored`.
    pub(super) fn trackers(
        &mut self,
        instance: &Statement,
        group: Option<&Statement>,
        is_owner: bool,
    ) -> Vec<Tracker> {
        let instances = self.failing_together(instance, group);
        let keeps_weights = group.is_none_or(|group| {
            group
                .get("sync_group_tracking_weight")
                .or_else(|| group.get("global_tracking"))
                .is_some()
        });

        // These rules follow `vrrp_complete_instance` and `sync_group_tracking_init` in
        // keepalived's vrrp.c.
        let why_weighted_scripts_are_dropped = if keeps_weights {
            is_owner.then_some(AT_OWNER_PRIORITY)
        } else {
            Some("in a sync group's members without `sync_group_tracking_weight`")
        };
        // Only weighted scripts are dropped here. Weighted processes and interfaces are kept.
        let member_trackers: Vec<Vec<Tracker>> = instances
            .iter()
            .map(|block| self.listed_trackers(block, why_weighted_scripts_are_dropped))
            .collect();

        let mut trackers = group
            .map(|group| self.listed_trackers(group, None))
            .unwrap_or_default();
        if is_owner {
            // An owner's priority is fixed, so the group's trackers cause FAULT instead.
            for tracker in &mut trackers {
                tracker.weight = 0;
            }
        }

        for mut tracker in member_trackers.iter().flatten().cloned() {
            if !keeps_weights && matches!(tracker.kind, Kind::Interface) {
                tracker.weight = 0;
            }
            tracker.ignored = why_weight_is_ignored(&tracker, &member_trackers, is_owner);
            trackers.push(tracker);
        }

        // A director notices a dead link to its real servers through their checks.
        if !self.has_virtual_servers {
            for block in &instances {
                trackers.extend(self.implicit_trackers(block));
            }
        }

        // Of several trackers for the same thing, prefer one that has an effect.
        trackers.sort_by_key(|tracker| tracker.ignored.is_some());
        let mut titles = HashSet::new();
        trackers.retain(|tracker| titles.insert(tracker.title()));
        trackers
    }

    /// An instance also tracks its own interface and those of its VIPs.
    fn implicit_trackers(&self, block: &Statement) -> Vec<Tracker> {
        let mut trackers = Vec::new();
        let primary = self.interface_of(block);
        if let Some(name) = &primary
            && block.get("dont_track_primary").is_none()
        {
            trackers.push(interface(block.line, name));
        }

        let tracked_vips = vip_entries(block).filter(|entry| !entry.has_word("no_track"));
        for name in tracked_vips.filter_map(device) {
            if Some(&name) != primary.as_ref() {
                trackers.push(interface(block.line, &name));
            }
        }
        trackers
    }

    /// Reads the trackers that an instance or a sync group lists itself. `weighted_script_ban`
    /// describes the block if keepalived discards its weighted scripts.
    fn listed_trackers(
        &mut self,
        block: &Statement,
        weighted_script_ban: Option<&str>,
    ) -> Vec<Tracker> {
        let mut trackers = Vec::new();
        for keyword in ["track_script", "track_process", "track_interface"] {
            let mut names = HashSet::new();
            let mut entries = block
                .all(keyword)
                .flat_map(|list| &list.block)
                .filter(|entry| names.insert(entry.keyword()));
            for entry in entries.by_ref().take(MAX_TRACKERS) {
                trackers.extend(match keyword {
                    "track_script" => self.script(entry, weighted_script_ban),
                    "track_process" => self.process(entry),
                    _ => Some(self.weighted(interface(entry.line, entry.keyword()), entry, None)),
                });
            }

            if let Some(entry) = entries.next() {
                self.report_unsupported(
                    entry,
                    format_args!(
                        "`{keyword}`: the entries after the first {MAX_TRACKERS} are skipped"
                    ),
                );
            }
        }
        trackers
    }

    /// Calls [`Self::report_keywords`] only once for a block that many instances may refer to.
    pub(super) fn report_keywords_once(&mut self, block: &Statement) {
        if self.reported_blocks.insert(block.line) {
            self.report_keywords(&[block.keyword()], block);
        }
    }

    /// Returns the block that an entry refers to. keepalived reads its file once, so it only finds
    /// a block further up.
    pub(super) fn definition(
        &mut self,
        entry: &Statement,
        keyword: &str,
        block: Option<&'a Statement>,
    ) -> Option<&'a Statement> {
        let why = match block {
            Some(block) if block.line <= entry.line => return Some(block),
            Some(_) => "is defined only further down",
            None => "is not defined",
        };

        let what = format!(
            "the {keyword} `{}` {why}, so keepalived ignores it, and it was left out for this \
             node. If it should cause a failover, define it above this block and import again",
            entry.keyword()
        );
        self.report_ignored(entry, what);
        None
    }

    /// Reads an entry of `track_script` together with its `vrrp_script`.
    fn script(&mut self, entry: &Statement, weighted_script_ban: Option<&str>) -> Option<Tracker> {
        let name = entry.keyword();
        let script = self.definition(entry, "vrrp_script", self.scripts.get(name).copied())?;
        if let Some(place) = weighted_script_ban
            && self.weight(entry, script.get("weight")) != 0
        {
            self.report_ignored(entry, banned_weight_note(name, place));
            return None;
        }

        if let Some(more) = entry.value().filter(|word| *word != "weight") {
            let what = "keepalived reads only one script per line. Move it to a line of its own";
            self.report_ignored(entry, format_args!("`{more}` is ignored: {what}"));
        }

        self.report_keywords_once(script);
        let path = script.get("script");
        let text = path.and_then(Statement::value).unwrap_or_default();
        let command = self.command(
            path.unwrap_or(script),
            text,
            &format!("script {name}"),
            Purpose::Tracker,
        )?;

        let kind = Kind::Script {
            timing: self.script_timing(script),
            user: self.user(script.get("user").and_then(|it| RunAs::read(it, 1))),
        };
        let tracker = Tracker {
            analysis: command.analysis,
            ..Tracker::new(entry.line, name, kind, command.words)
        };
        Some(self.weighted(tracker, entry, script.get("weight")))
    }

    fn weight(&mut self, entry: &Statement, default: Option<&Statement>) -> i16 {
        let Some(text) = word_after(entry, "weight").or_else(|| default?.value()) else {
            return 0;
        };
        if let Ok(weight @ -254..=254) = text.parse::<i16>() {
            return weight;
        }

        let what = format!("the weight `{text}` must be -254 to 254; 0 is used instead");
        self.report_unsupported(entry, what);
        0
    }

    /// Applies `weight N [reverse]` from the entry, or else from the script's own `weight` line.
    pub(super) fn weighted(
        &mut self,
        mut tracker: Tracker,
        entry: &Statement,
        default: Option<&Statement>,
    ) -> Tracker {
        let weight = self.weight(entry, default);
        let is_reversed = entry.word(3).or_else(|| default?.word(2)) == Some("reverse");
        if is_reversed {
            tracker.command = negate(&tracker.command);
            if let Kind::Script { timing, .. } | Kind::Process { timing } = &mut tracker.kind {
                std::mem::swap(&mut timing.fall, &mut timing.rise);
            }
        }

        let is_bonus = (weight > 0) != is_reversed;
        Tracker {
            weight: u8::try_from(weight.abs()).unwrap_or(u8::MAX),
            is_bonus,
            ..tracker
        }
    }

    fn script_timing(&mut self, script: &Statement) -> Timing {
        let interval = self
            .positive_seconds_or(script.get("interval"), 1.0)
            .clamp(0.1, INTERVAL_MAX);
        let timeout = self
            .positive_seconds_or(script.get("timeout"), interval)
            .clamp(0.01, INTERVAL_MAX);
        let fall: u8 = self.read_number(script, "fall").unwrap_or(1);
        let rise: u8 = self.read_number(script, "rise").unwrap_or(1);

        Timing {
            interval: round_to_millis(interval),
            timeout: round_to_millis(timeout),
            fall: fall.clamp(1, COUNT_MAX),
            rise: rise.clamp(1, COUNT_MAX),
        }
    }

    fn positive_seconds_or(&mut self, statement: Option<&Statement>, default: f64) -> f64 {
        let Some(statement) = statement else {
            return default;
        };
        match statement.seconds() {
            Some(seconds) if seconds > 0.0 => seconds,
            _ => self.fall_back_to_seconds(statement, default),
        }
    }
}

pub(super) fn banned_weight_note(script: &str, place: &str) -> String {
    format!(
        "script {script} was left out, because keepalived ignores a script with a `weight` \
         {place}. If it should cause a failover, remove the `weight` and import again"
    )
}

/// Returns the reason why keepalived ignores the weight of an instance's tracker, if it does.
fn why_weight_is_ignored(
    tracker: &Tracker,
    member_trackers: &[Vec<Tracker>],
    is_owner: bool,
) -> Option<&'static str> {
    if tracker.weight == 0 {
        return None;
    }
    if is_owner {
        return Some("it has a `weight`, which is not allowed at priority 255");
    }

    let applies_to_all = member_trackers.iter().all(|member| {
        member
            .iter()
            .any(|other| other.name == tracker.name && other.weight > 0)
    });
    if applies_to_all {
        return None;
    }
    Some(
        "its `weight` does not apply to all members of the sync group, and they only move \
         together",
    )
}

/// Tracks the link state. keepalived requires IFF_RUNNING, which the kernel sets in these two
/// operational states.
pub(super) fn interface(line: usize, name: &str) -> Tracker {
    let path = format!("/sys/class/net/{name}/operstate");
    let command = ["/bin/grep", "-qx", "-e", "up", "-e", "unknown", &path]
        .map(String::from)
        .to_vec();
    Tracker::new(line, name, Kind::Interface, command)
}

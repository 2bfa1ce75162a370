//! Operator-facing events, each reported as a single line and deduplicated.
//!
//! All events go through [`Events::emit`], which writes the log line and stores the event for
//! `onemac events`, the `on_event` command and the status page. Details that only belong in the
//! full log go directly to `tracing`.

mod file;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::ValueEnum;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::file::Writer;
pub use self::file::load as load_saved;
use crate::observe::conditions::codes::{Code, cluster, network, service};
use crate::observe::log::truncate_to_bytes;
use crate::observe::redact::mask_expected_values;
use crate::util::clock;
use crate::util::error::Result;

/// Log target for lines that carry an event's structured fields. These are meant only for the
/// journal, so text logs disable this target.
pub const JOURNAL: &str = "journal";

/// Number of events to retain. This covers several weeks in a quiet cluster.
const MAX_EVENTS: usize = 500;
/// In a full list, the warnings of one code give way to other events beyond this number.
const MAX_WARNINGS_PER_CODE: usize = 100;
/// Maximum length of an event's text, in bytes. This keeps an event within one page, so it fits in
/// any pipe buffer.
const MAX_TEXT_LEN: usize = 1000;
/// Identical events within this window are deduplicated, unless the same host or service had
/// another event in between.
const DEDUP_WINDOW: Duration = Duration::from_mins(1);

/// Type of an event. The names are a contract (docs/reference/events.md). Add new kinds at the end,
/// because the saved file treats them differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Kind {
    /// The agent has started and is joining the cluster.
    Started,
    /// The agent was restarted without interrupting traffic.
    Restarted,
    /// A host is up, for the first time or again.
    HostAlive,
    /// A host is down or unreachable.
    #[serde(rename = "host_gone")]
    #[value(name = "host_gone")]
    HostDown,
    /// A host is shutting down and handing over its slices.
    HostLeaving,
    /// A host has shut down gracefully.
    HostLeft,
    /// A host has cancelled its shutdown.
    #[serde(rename = "host_stays")]
    #[value(name = "host_stays")]
    ShutdownCancelled,
    /// An operator has changed a host's share or a real server.
    Operator,
    /// This host has taken over slices, or given some away.
    SlicesMoved,
    /// The health check of a service fails on a host.
    #[serde(rename = "service_ill")]
    #[value(name = "service_ill")]
    ServiceUnhealthy,
    /// The health check of a service succeeds again.
    #[serde(rename = "service_well")]
    #[value(name = "service_well")]
    ServiceHealthy,
    /// This host has become active for a service with `mode: single`.
    ServiceActive,
    /// This host is not, or no longer, active for a service with `mode: single`.
    ServiceStandby,
    /// A real server has become unhealthy, as this host sees it.
    #[serde(rename = "server_ill")]
    #[value(name = "server_ill")]
    ServerUnhealthy,
    /// A real server has become healthy again.
    #[serde(rename = "server_well")]
    #[value(name = "server_well")]
    ServerHealthy,
    /// Clients reach other hosts but not this one; it gives its slices up.
    #[serde(rename = "unreached")]
    #[value(name = "unreached")]
    DeliveryFailed,
    /// Clients reach this host again.
    #[serde(rename = "reached")]
    #[value(name = "reached")]
    DeliveryRestored,
    /// This host is running but must not serve.
    #[serde(rename = "holds_back")]
    #[value(name = "holds_back")]
    NotServing,
    /// The kernel of this host has stopped accepting because the lease expired; the host joins
    /// anew.
    #[serde(rename = "lease_lapsed")]
    #[value(name = "lease_lapsed")]
    LeaseExpired,
    /// The agent did not run for at least half a lease, for example because its virtual machine was
    /// paused.
    Stalled,
    /// This host has stopped serving and is rejoining the cluster.
    #[serde(rename = "rejoins")]
    #[value(name = "rejoins")]
    Rejoining,
    /// Another program has changed the packet path; the agent has restored it.
    Repaired,
    /// The kernel has refused a change.
    KernelRefused,
    /// A new configuration is active.
    #[serde(rename = "definition")]
    #[value(name = "definition")]
    Config,
    /// A problem has begun.
    Warning,
    /// A problem has ended.
    #[serde(rename = "warning_over")]
    #[value(name = "warning_over")]
    WarningResolved,
    /// This host has given up connections at `drain_timeout` or `stop_timeout`.
    ConnectionsClosed,
    /// This host has tickled the clients of a host that has failed or rebooted.
    ConnectionsWoken,
}

impl Kind {
    /// Returns the code of the problem whose start or end every event of this kind reports.
    fn code(self) -> Option<&'static Code> {
        match self {
            Self::HostDown => Some(&cluster::HOST_DOWN),
            Self::ServiceUnhealthy | Self::ServiceHealthy => Some(&service::SERVICE_UNHEALTHY),
            Self::ServerUnhealthy | Self::ServerHealthy => Some(&service::REAL_SERVER_UNHEALTHY),
            Self::DeliveryFailed | Self::DeliveryRestored => {
                Some(&network::VIP_TRAFFIC_NOT_RECEIVED)
            }
            _ => None,
        }
    }

    /// Returns the name used in JSON.
    fn name(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }
}

/// Severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Info,
    Warning,
}

/// An event, as `onemac events --json` prints it. Keys may be added, never renamed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Event ID. IDs always increase, even across agent restarts.
    pub id: u64,
    /// RFC 3339 timestamp in UTC, with millisecond precision.
    pub time: String,
    pub kind: Kind,
    pub level: Level,
    pub cluster: String,
    /// The host whose agent reported the event.
    pub reporter: String,
    /// Host that the event concerns.
    pub host: String,
    /// Service that the event concerns, if any.
    pub service: Option<String>,
    /// Addresses of the affected real servers. The port is included if it differs from the
    /// service's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<String>,
    /// Code of the problem that begins or ends with this event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Tells apart the problems that have the same code, host and service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    pub text: String,
}

impl Event {
    pub fn parsed_time(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(&self.time).ok()
    }

    fn warning_code(&self) -> Option<&str> {
        match self.kind {
            Kind::Warning | Kind::WarningResolved => self.code.as_deref(),
            _ => None,
        }
    }

    /// Returns whether the event happened before `time`.
    pub fn is_before(&self, time: SystemTime) -> bool {
        !self.age(time).is_zero()
    }

    /// Returns the time since the event, or zero if the clock has gone backwards.
    fn age(&self, now: SystemTime) -> Duration {
        self.parsed_time()
            .and_then(|time| now.duration_since(time).ok())
            .unwrap_or_default()
    }
}

/// An event that has not been recorded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    pub kind: Kind,
    pub level: Level,
    /// The host that the event concerns, or `None` for this host.
    pub host: Option<String>,
    pub service: Option<String>,
    pub servers: Vec<String>,
    /// The problem's code, unless it follows from the kind.
    pub code: Option<String>,
    pub subject: Option<String>,
    pub text: String,
}

impl NewEvent {
    /// Creates an event about this host as a whole.
    pub fn new(kind: Kind, level: Level, text: impl Into<String>) -> Self {
        NewEvent {
            kind,
            level,
            host: None,
            service: None,
            servers: Vec::new(),
            code: None,
            subject: None,
            text: text.into(),
        }
    }

    /// Creates a warning-level event about this host.
    pub fn warning(kind: Kind, text: impl Into<String>) -> Self {
        Self::new(kind, Level::Warning, text)
    }

    /// Sets the host that the event concerns.
    pub fn host(self, host: impl Into<String>) -> Self {
        NewEvent {
            host: Some(host.into()),
            ..self
        }
    }

    /// Sets the service that the event concerns.
    pub fn service(self, service: impl Into<String>) -> Self {
        NewEvent {
            service: Some(service.into()),
            ..self
        }
    }

    /// Sets the real servers that the event concerns.
    pub fn servers(self, servers: Vec<String>) -> Self {
        NewEvent { servers, ..self }
    }
}

/// This agent's recent events. Clones share the same list.
#[derive(Clone, Debug, Default)]
pub struct Events(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    cluster: String,
    reporter: String,
    /// The ID immediately preceding this agent's first event.
    initial_id: u64,
    kept: Mutex<History>,
    writer: Option<Writer>,
    /// ID of the latest event, for tasks that are waiting for the next one.
    last_id: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct History {
    last_id: u64,
    events: VecDeque<Arc<Event>>,
}

impl History {
    /// Returns whether an event repeats the latest one about the same host and service. Those up
    /// to `initial_id` are from earlier agents, and do not count.
    fn is_duplicate(&self, event: &Event, initial_id: u64, now: SystemTime) -> bool {
        // Each of these is about other connections or other values, even if the text is the same.
        if matches!(
            event.kind,
            Kind::ConnectionsClosed | Kind::ConnectionsWoken | Kind::Config
        ) {
            return false;
        }

        let previous = self
            .events
            .iter()
            .rfind(|previous| previous.host == event.host && previous.service == event.service);
        previous.is_some_and(|previous| {
            previous.id > initial_id
                && previous.kind == event.kind
                && previous.subject == event.subject
                && previous.text == event.text
                && previous.age(now) < DEDUP_WINDOW
        })
    }
}

fn append_bounded(events: &mut VecDeque<Arc<Event>>, event: Arc<Event>) {
    while events.len() >= MAX_EVENTS {
        let index = oldest_excess_warning(events).or_else(|| oldest_dispensable(events));
        events.remove(index.unwrap_or(0));
    }
    events.push_back(event);
}

/// Finds the oldest event that the next agent does not need. After a rollback, release 0.12.0 knows
/// of a lost route or address only from its unresolved warning.
fn oldest_dispensable(events: &VecDeque<Arc<Event>>) -> Option<usize> {
    let is_about_return_path = |event: &Event| {
        event.warning_code() == Some(network::RETURN_PATH_LOST.id) && event.host == event.reporter
    };

    events.iter().position(|event| {
        let is_successor = |later: &Arc<Event>| {
            later.id > event.id && is_about_return_path(later) && later.subject == event.subject
        };
        let is_start = event.kind == Kind::Warning && is_about_return_path(event);
        !is_start || events.iter().any(is_successor)
    })
}

/// Finds the oldest event of a warning that is so frequent that it would push out the history.
fn oldest_excess_warning(events: &VecDeque<Arc<Event>>) -> Option<usize> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for code in events.iter().filter_map(|event| event.warning_code()) {
        *counts.entry(code).or_default() += 1;
    }

    let is_frequent = |code| counts[code] > MAX_WARNINGS_PER_CODE;
    events
        .iter()
        .position(|event| event.warning_code().is_some_and(is_frequent))
}

impl Events {
    #[cfg(test)]
    pub fn new(cluster: &str, reporter: &str) -> Self {
        Self::with_history(cluster, reporter, VecDeque::new(), None)
    }

    /// Continues the list that earlier agents have saved in the run directory.
    pub fn open(run_dir: &Path, cluster: &str, reporter: &str) -> Result<Self> {
        let saved: VecDeque<_> = load_saved(run_dir).into_iter().map(Arc::new).collect();
        let writer = Writer::start(run_dir, saved.clone())?;
        Ok(Self::with_history(cluster, reporter, saved, Some(writer)))
    }

    fn with_history(
        cluster: &str,
        reporter: &str,
        events: VecDeque<Arc<Event>>,
        writer: Option<Writer>,
    ) -> Self {
        // Start IDs at the current time in milliseconds. No previous agent can have produced enough
        // events for its IDs to exceed that.
        let now_ms = clock::unix_ns() / 1_000_000;
        let last_id = events.back().map_or(0, |event| event.id).max(now_ms);

        Events(Arc::new(Shared {
            cluster: cluster.into(),
            reporter: reporter.into(),
            initial_id: last_id,
            kept: Mutex::new(History { last_id, events }),
            writer,
            last_id: watch::Sender::new(last_id),
        }))
    }

    /// Waits until all events have been saved, but no longer than `timeout`.
    pub fn flush(&self, timeout: Duration) {
        if let Some(writer) = &self.0.writer {
            writer.flush(timeout);
        }
    }

    /// Returns the ID immediately preceding this agent's first event.
    pub fn initial_id(&self) -> u64 {
        self.0.initial_id
    }

    /// Returns the name of this host.
    pub fn reporter(&self) -> &str {
        &self.0.reporter
    }

    /// Returns the ID of the latest event.
    pub fn last_id(&self) -> u64 {
        self.0.kept.lock().last_id
    }

    /// Logs and stores an event.
    pub fn emit(&self, new: NewEvent) {
        let level = new.level;
        let full_text = new.text.clone();
        let stored = self.push(new);

        if let Some(event) = stored
            && tracing::enabled!(target: JOURNAL, tracing::Level::WARN)
        {
            log_fields(&event, &full_text);
        } else if level == Level::Info {
            tracing::info!("{full_text}");
        } else {
            tracing::warn!("{full_text}");
        }
    }

    /// Stores an event and sends it only to the journal.
    #[cfg(test)]
    pub fn record(&self, news: NewEvent) {
        if let Some(event) = self.push(news) {
            log_fields(&event, &event.text);
        }
    }

    /// Appends an event to the list. Returns `None` if it duplicates the previous one.
    fn push(&self, mut new: NewEvent) -> Option<Arc<Event>> {
        // Anyone who can reach the metrics port can read the events.
        new.text = mask_expected_values(&new.text);
        truncate_to_bytes(&mut new.text, MAX_TEXT_LEN);
        let now = SystemTime::UNIX_EPOCH + Duration::from_nanos(clock::unix_ns());

        let mut history = self.0.kept.lock();
        let event = Event {
            id: history.last_id + 1,
            time: humantime::format_rfc3339_millis(now).to_string(),
            kind: new.kind,
            level: new.level,
            cluster: self.0.cluster.clone(),
            reporter: self.0.reporter.clone(),
            host: new.host.unwrap_or_else(|| self.0.reporter.clone()),
            service: new.service,
            servers: new.servers,
            code: new.code.or_else(|| Some(new.kind.code()?.id.into())),
            subject: new.subject,
            text: new.text,
        };
        if history.is_duplicate(&event, self.0.initial_id, now) {
            return None;
        }

        let event = Arc::new(event);
        history.last_id = event.id;
        append_bounded(&mut history.events, Arc::clone(&event));
        if let Some(writer) = &self.0.writer {
            writer.append(Arc::clone(&event));
        }

        self.0.last_id.send_replace(event.id);
        Some(event)
    }

    /// Returns the events with an ID greater than `id`, oldest first.
    pub fn after(&self, id: u64) -> Vec<Event> {
        let history = self.0.kept.lock();
        let newer = history.events.iter().filter(|event| event.id > id);
        newer.map(|event| Event::clone(event)).collect()
    }

    /// Waits until there is an event with an ID greater than `after`.
    pub async fn wait(&self, after: u64) {
        let mut last_id = self.0.last_id.subscribe();
        // The sender lives as long as `self`.
        while self.after(after).is_empty() && last_id.changed().await.is_ok() {}
    }
}

/// Writes an event to the journal with fields that `journalctl` can filter on.
fn log_fields(event: &Event, text: &str) {
    let Event { cluster, host, .. } = event;
    let kind = event.kind.name();
    let service = event.service.as_deref();

    macro_rules! log_at {
        ($level:ident) => {
            tracing::$level!(
                target: JOURNAL,
                onemac_event = kind,
                onemac_cluster = cluster,
                onemac_host = host,
                onemac_service = service,
                onemac_code = event.code.as_deref(),
                "{text}"
            )
        };
    }

    match event.level {
        Level::Info => log_at!(info),
        Level::Warning => log_at!(warn),
    }
}

#[cfg(test)]
mod tests {
    use onemac_testkit::fuzz::{self, Samples};

    use super::*;

    fn news(text: &str) -> NewEvent {
        NewEvent::warning(Kind::Warning, text)
    }

    #[test]
    fn retains_most_recent_events_with_ids() {
        let events = Events::new("c", "a");
        (0..MAX_EVENTS + 3)
            .for_each(|n| events.record(news(&n.to_string()).host("b").service("dns")));
        let kept = events.after(0);
        assert_eq!((kept.len(), kept[0].text.as_str()), (MAX_EVENTS, "3"));
        assert_eq!(kept[MAX_EVENTS - 1].id, events.last_id());
        assert_eq!(events.after(events.last_id() - 1).len(), 1);
        let json = serde_json::to_value(&kept[0]).unwrap();
        assert_eq!(json["kind"], "warning");
        assert_eq!(
            (&json["reporter"], &json["host"], &json["service"]),
            (&"a".into(), &"b".into(), &"dns".into())
        );
        // The format is, for example, 2026-12-18T02:44:20.123Z.
        assert_eq!(kept[0].time.len(), 24, "{}", kept[0].time);
    }

    #[test]
    fn truncates_long_text_at_char_boundary() {
        let events = Events::new("c", "a");
        events.record(news(&"ö".repeat(MAX_TEXT_LEN)));
        events.record(news(&format!("x{}", "ö".repeat(MAX_TEXT_LEN))));
        let lengths: Vec<usize> = events
            .after(0)
            .iter()
            .map(|event| event.text.len())
            .collect();
        assert_eq!(lengths, [MAX_TEXT_LEN, MAX_TEXT_LEN - 1]);
    }

    #[test]
    fn deduplicates_consecutive_events_per_host() {
        let events = Events::new("c", "a");
        for host in ["b", "b", "c", "b"] {
            events.record(news("again").host(host));
        }
        assert_eq!(events.after(0).len(), 2);
        events.record(NewEvent::new(Kind::WarningResolved, Level::Info, "over").host("b"));
        events.record(news("again").host("b"));
        assert_eq!(events.after(0).len(), 4);
    }

    #[test]
    fn equal_counts_of_closed_connections_are_both_kept() {
        let events = Events::new("c", "a");
        for _ in 0..2 {
            events.record(NewEvent::warning(Kind::ConnectionsClosed, "closed 4"));
        }
        assert_eq!(events.after(0).len(), 2);
    }

    #[test]
    fn every_change_of_one_config_key_is_kept() {
        let events = Events::new("c", "a");
        for _ in 0..4 {
            events.record(NewEvent::new(Kind::Config, Level::Info, "changed: vips"));
        }
        assert_eq!(events.after(0).len(), 4);
    }

    #[test]
    fn frequent_warning_does_not_push_out_the_history() {
        let events = Events::new("c", "a");
        events.record(NewEvent::warning(Kind::HostDown, "b is down"));
        for number in 0..MAX_EVENTS * 2 {
            events.record(NewEvent {
                code: Some("packet-loss".into()),
                ..news(&number.to_string())
            });
        }

        let kept = events.after(0);
        assert_eq!(kept.len(), MAX_EVENTS);
        assert_eq!(kept[0].code.as_deref(), Some("host-down"));
    }

    #[test]
    fn lost_return_path_is_kept_until_it_is_resolved() {
        let events = Events::new("c", "a");
        let oldest_code_long_after = |kind| {
            events.record(NewEvent {
                code: Some(network::RETURN_PATH_LOST.id.into()),
                ..NewEvent::warning(kind, "the default route")
            });
            for _ in 0..MAX_EVENTS {
                events.record(NewEvent::new(Kind::Config, Level::Info, "changed: vips"));
            }
            events.after(0)[0].code.clone()
        };

        let code = oldest_code_long_after(Kind::Warning);
        assert_eq!(code.as_deref(), Some("return-path-lost"));
        assert_eq!(oldest_code_long_after(Kind::WarningResolved), None);
    }

    #[test]
    fn restarted_agent_inherits_events_and_continues_ids() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let first = Events::open(dir, "c", "a").unwrap();
        first.record(news("same"));
        first.flush(Duration::from_mins(1));

        let second = Events::open(dir, "c", "a").unwrap();
        second.record(news("same"));
        let events = second.after(0);
        assert_eq!(events.len(), 2);
        assert_eq!(first.after(0), events[..1]);
        assert_eq!(second.after(second.initial_id()), events[1..]);
    }

    /// Consumers of the JSON match on these strings, so the documentation must list exactly the
    /// same ones.
    #[test]
    fn documentation_lists_every_kind() {
        let page = include_str!("../../../../docs/reference/events.md");
        let (_, table) = page
            .split_once("\n| Kind | Meaning |\n|---|---|\n")
            .unwrap();
        let rows = table
            .lines()
            .map_while(|line| line.strip_prefix("| `")?.split_once("` | "));
        let listed: Vec<&str> = rows.map(|(kind, _)| kind).collect();
        let kinds: Vec<String> = Kind::value_variants()
            .iter()
            .map(|kind| kind.name())
            .collect();
        assert_eq!(listed, kinds);
        for kind in Kind::value_variants() {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.name().as_str());
        }
    }

    /// Corrupts the events handed over by the previous agent.
    #[test]
    fn damaged_events_do_not_panic() {
        let events = Events::new("c", "h1");
        for (kind, text) in [
            (Kind::HostDown, "h2 is gone"),
            (Kind::Operator, "h3 is drained"),
        ] {
            events.emit(
                NewEvent::new(kind, Level::Info, text)
                    .host("h2")
                    .service("dns"),
            );
        }
        let left = serde_json::to_vec(&events.after(0)).unwrap();
        fuzz::fuzz_bytes("events", &Samples::new([left]), |bytes| {
            let Ok(left) = serde_json::from_slice::<Vec<Event>>(bytes) else {
                return;
            };
            let left = left.into_iter().map(Arc::new).collect();
            let events = Events::with_history("c", "h1", left, None);
            events.push(NewEvent::new(Kind::HostDown, Level::Info, "h2 is gone"));
            drop(events.after(0));
        });
    }
}

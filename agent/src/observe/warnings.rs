//! Shares the [`ProblemTracker`] between threads, and passes on its events.
//!
//! A subsystem that detects a fault raises a [`Condition`], and clears it when the fault is
//! resolved. A warning is identified by its code and its subject ([`ProblemId`]).

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use onemac_core::time::Time;
use parking_lot::Mutex;

use crate::observe::conditions::{ClientFault, Code, Condition, LocalFault};
use crate::observe::events::{Events, Level};
use crate::observe::problems::{Announcement, Detected, ProblemId, ProblemTracker};
use crate::observe::status::Warning;
use crate::util::clock;

/// Limits the faults of one code that peers are told about, because heartbeats carry them.
const MAX_SHARED_PER_CODE: usize = 8;

/// This agent's problems. Clones share the same ones.
#[derive(Clone, Debug, Default)]
pub struct Warnings {
    tracker: Arc<Mutex<ProblemTracker>>,
    events: Events,
}

impl Warnings {
    /// Continues the problems that the events of earlier agents have left open.
    pub fn new(events: Events) -> Self {
        let tracker = ProblemTracker::new(clock::now(), events.reporter(), &events.after(0));
        Warnings {
            tracker: Arc::new(Mutex::new(tracker)),
            events,
        }
    }

    /// Returns the event list, for subsystems that report one-off occurrences.
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// Raises a warning, or changes its details. It stays active until it is cleared.
    pub fn raise(&self, condition: impl Into<Condition>) {
        self.raise_until(None, condition.into());
    }

    /// Raises a warning that expires after the given duration.
    pub fn raise_for(&self, lasts: Duration, condition: impl Into<Condition>) {
        self.raise_until(Some(clock::now() + lasts), condition.into());
    }

    fn raise_until(&self, end: Option<Time>, condition: Condition) {
        let now = clock::now();
        let change = self
            .tracker
            .lock()
            .raise(now, SystemTime::now(), condition, end);
        self.announce(change);
    }

    /// Raises a condition that has this ID, or clears the warning if there is none.
    pub fn set(&self, id: impl Into<ProblemId>, condition: Option<impl Into<Condition>>) {
        let Some(condition) = condition.map(Into::<Condition>::into) else {
            self.clear(id);
            return;
        };

        debug_assert_eq!(
            self.identify(&condition),
            id.into(),
            "this warning would never be cleared"
        );
        self.raise(condition);
    }

    /// Replaces all warnings of a code that has one for each subject.
    pub fn set_all(&self, code: &Code, conditions: impl IntoIterator<Item: Into<Condition>>) {
        let mut ended: Vec<ProblemId> = self.ids_with(code);
        for condition in conditions.into_iter().map(Into::into) {
            let id = self.identify(&condition);
            ended.retain(|other| *other != id);
            self.raise(condition);
        }

        for id in ended {
            self.clear(id);
        }
    }

    pub fn clear(&self, id: impl Into<ProblemId>) {
        let end = self.tracker.lock().clear(&id.into());
        self.announce(end);
    }

    /// Clears the warnings that have expired.
    pub fn expire(&self, now: Time) {
        let ends = self.tracker.lock().expire(now);
        self.announce(ends);
    }

    /// Reports the detected problems that have begun or ended. Call this about once per second.
    pub fn update(&self, now: Time, detected: Detected) {
        let events = self.tracker.lock().update(now, SystemTime::now(), detected);
        self.announce(events.into_iter().map(Announcement::Event));
    }

    /// Returns the raised condition with this ID, if any.
    pub fn get(&self, id: impl Into<ProblemId>) -> Option<Condition> {
        let id = id.into();
        let tracker = self.tracker.lock();
        let (_, condition) = tracker.raised().find(|(other, _)| **other == id)?;
        Some(condition.clone())
    }

    /// Returns whether a warning is raised, or was when the previous agent ended. A detector with
    /// two thresholds then applies the lower one.
    pub fn is_open(&self, id: impl Into<ProblemId>) -> bool {
        let id = id.into();
        let tracker = self.tracker.lock();
        let raised = tracker.raised().map(|(id, _)| id);
        raised.chain(tracker.inherited()).any(|other| *other == id)
    }

    /// Returns the raised conditions, sorted by kind.
    pub fn conditions(&self) -> Vec<Condition> {
        let tracker = self.tracker.lock();
        let mut conditions: Vec<_> = tracker.raised().map(|(_, it)| it.clone()).collect();
        conditions.sort_by_key(Condition::kind);
        conditions
    }

    /// Returns the raised warnings with their messages.
    pub fn list(&self) -> Vec<Warning> {
        self.conditions().into_iter().map(Warning::from).collect()
    }

    /// Returns the raised faults that affect this host's clients, for the peers.
    pub fn client_affecting(&self) -> Vec<ClientFault> {
        let conditions = self.conditions();
        let by_code = conditions.chunk_by(|a, b| a.code().id == b.code().id);
        by_code
            .flat_map(|conditions| conditions.iter().take(MAX_SHARED_PER_CODE))
            .filter_map(as_client_fault)
            .collect()
    }

    /// Returns when a raised or detected problem began.
    pub fn since(&self, condition: &Condition) -> Option<SystemTime> {
        self.tracker.lock().since(condition)
    }

    /// Returns the problems that an earlier agent has reported, and this one has not seen yet. A
    /// detector that normally takes its time can confirm these at once. They come from the event
    /// log, so they must not decide who serves.
    pub fn inherited(&self) -> Vec<ProblemId> {
        self.tracker.lock().inherited().cloned().collect()
    }

    fn identify(&self, condition: &Condition) -> ProblemId {
        ProblemId::of(condition, self.events.reporter())
    }

    fn ids_with(&self, code: &Code) -> Vec<ProblemId> {
        let tracker = self.tracker.lock();
        let ids = tracker.raised().map(|(id, _)| id);
        ids.filter(|id| id.code == code.id).cloned().collect()
    }

    fn announce(&self, announcements: impl IntoIterator<Item = Announcement>) {
        for announcement in announcements {
            match announcement {
                Announcement::Event(event) => self.events.emit(event),
                Announcement::LogLine(line) => match line.level {
                    Level::Info => tracing::info!("{}", line.text),
                    Level::Warning => tracing::warn!("{}", line.text),
                },
            }
        }
    }
}

fn as_client_fault(condition: &Condition) -> Option<ClientFault> {
    match condition {
        Condition::Client(fault) => Some(fault.clone()),
        Condition::Local(LocalFault::RoleHookFailed {
            service,
            role,
            is_overdue,
            ..
        }) => {
            let service = service.clone();
            let role = role.to_string();
            Some(if *is_overdue {
                ClientFault::RoleHookOverdue { service, role }
            } else {
                ClientFault::RoleHookFailed { service, role }
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::conditions::codes::host::{CONNTRACK_FULL, STATE_NOT_SAVED};
    use crate::observe::conditions::codes::service::ROLE_HOOK_FAILED;
    use crate::observe::events::Kind;

    #[test]
    fn warning_is_listed_until_cleared() {
        let warnings = Warnings::default();
        warnings.raise(ClientFault::ConntrackFull { max: 5 });
        warnings
            .clone()
            .raise(ClientFault::ConntrackFull { max: 10 });
        assert_eq!(
            warnings.client_affecting(),
            [ClientFault::ConntrackFull { max: 10 }]
        );
        assert_eq!(warnings.list().len(), 1);
        warnings.clear(&CONNTRACK_FULL);
        warnings.set(&CONNTRACK_FULL, None::<ClientFault>);
        assert!(warnings.list().is_empty());
        let events: Vec<Kind> = warnings
            .events()
            .after(0)
            .iter()
            .map(|event| event.kind)
            .collect();
        assert_eq!(
            events,
            [Kind::Warning, Kind::WarningResolved],
            "a change is only logged"
        );
    }

    #[test]
    fn kinds_of_one_code_are_independent() {
        let warnings = Warnings::default();
        warnings.raise(LocalFault::OverridesNotSaved {
            error: "disk full".into(),
        });
        warnings.clear(&STATE_NOT_SAVED);
        assert_eq!(warnings.list()[0].kind, "decisions");
        assert_eq!(warnings.client_affecting(), []);
        warnings.clear(ProblemId::unsaved_overrides());
        assert!(warnings.list().is_empty());
    }

    fn failed_hook(service: &str) -> LocalFault {
        LocalFault::RoleHookFailed {
            service: service.into(),
            role: onemac_config::Role::Active,
            program: "/bin/false".into(),
            error: "exit status 1".into(),
            is_overdue: false,
        }
    }

    #[test]
    fn peers_can_tell_an_overdue_hook_from_a_failed_one() {
        let warnings = Warnings::default();
        let overdue = LocalFault::RoleHookFailed {
            service: "web".into(),
            role: onemac_config::Role::Standby,
            program: "/bin/sleep".into(),
            error: String::new(),
            is_overdue: true,
        };
        warnings.set_all(&ROLE_HOOK_FAILED, [failed_hook("db"), overdue]);

        assert!(matches!(
            warnings.client_affecting()[..],
            [
                ClientFault::RoleHookFailed { .. },
                ClientFault::RoleHookOverdue { .. }
            ]
        ));
    }

    #[test]
    fn each_failing_hook_has_its_own_warning_and_events() {
        let warnings = Warnings::default();
        warnings.set_all(&ROLE_HOOK_FAILED, ["db", "web"].map(failed_hook));
        assert_eq!(warnings.list().len(), 2);
        assert_eq!(warnings.client_affecting().len(), 2);

        warnings.set_all(&ROLE_HOOK_FAILED, [failed_hook("web")]);
        assert_eq!(warnings.conditions(), [failed_hook("web").into()]);

        let events = warnings.events().after(0);
        let events: Vec<_> = events
            .iter()
            .map(|event| (event.kind, event.service.as_deref().unwrap()))
            .collect();
        assert_eq!(
            events,
            [
                (Kind::Warning, "db"),
                (Kind::Warning, "web"),
                (Kind::WarningResolved, "db")
            ]
        );
    }

    #[test]
    fn many_faults_of_one_code_leave_room_for_the_others() {
        let warnings = Warnings::default();
        let services = (0..onemac_config::MAX_SERVICES).map(|n| failed_hook(&n.to_string()));
        warnings.set_all(&ROLE_HOOK_FAILED, services);
        warnings.raise(ClientFault::TrafficNotMoved { is_relayed: true });

        assert_eq!(warnings.list().len(), onemac_config::MAX_SERVICES + 1);
        assert_eq!(warnings.client_affecting().len(), MAX_SHARED_PER_CODE + 1);
    }
}

//! Tracks this machine's active warnings for the log and `onemac status`.
//!
//! A subsystem that detects a fault raises a [`Condition`], and clears its [`WarningSlot`] when the fault
//! is resolved. A line is logged when a warning is raised, changes or is cleared, and the status
//! lists the active warnings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use onemac_core::time::Time;
use parking_lot::Mutex;

use crate::observe::conditions::{ClientFault, Condition, LocalFault, WarningSlot};
use crate::observe::events::Events;
use crate::observe::problems::{ProblemId, end_event, start_event};
use crate::observe::status::Warning;
use crate::util::clock;

/// The set of active warnings. Clones share the same set.
#[derive(Clone, Debug, Default)]
pub struct Warnings {
    active: Arc<Mutex<BTreeMap<WarningSlot, Condition>>>,
    /// Expiry times of the warnings about transient faults.
    ends: Arc<Mutex<BTreeMap<WarningSlot, Time>>>,
    events: Events,
}

impl Warnings {
    /// Creates an empty set. Raising or clearing a warning emits an event.
    pub fn new(events: Events) -> Self {
        Warnings {
            events,
            ..Warnings::default()
        }
    }

    /// Returns the event list, for subsystems that report one-off occurrences.
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// Raises a warning. It stays active until its slot is cleared or another condition replaces
    /// it.
    pub fn raise(&self, condition: impl Into<Condition>) {
        let condition = condition.into();
        let before = self
            .active
            .lock()
            .insert(condition.slot(), condition.clone());
        if before.as_ref() == Some(&condition) {
            return;
        }

        let id = ProblemId::of(&condition, self.events.reporter());
        let event = start_event(&id, &condition);
        if before.is_none() && emits_events(&condition) {
            self.events.emit(event);
        } else {
            tracing::warn!("{}", event.text);
        }
    }

    /// Raises a warning that expires after the given duration.
    pub fn raise_for(&self, lasts: Duration, condition: impl Into<Condition>) {
        let condition = condition.into();
        self.ends
            .lock()
            .insert(condition.slot(), clock::now() + lasts);
        self.raise(condition);
    }

    /// Raises a condition that belongs to this slot, or clears the slot if there is none.
    pub fn set(&self, slot: impl Into<WarningSlot>, condition: Option<impl Into<Condition>>) {
        let Some(condition) = condition.map(Into::<Condition>::into) else {
            self.clear(slot);
            return;
        };

        debug_assert_eq!(
            condition.slot(),
            slot.into(),
            "this warning would never be cleared"
        );
        self.raise(condition);
    }

    pub fn clear(&self, slot: impl Into<WarningSlot>) {
        let Some(condition) = self.active.lock().remove(&slot.into()) else {
            return;
        };

        let line = format!("resolved: {}", condition.text().what);
        if emits_events(&condition) {
            let id = ProblemId::of(&condition, self.events.reporter());
            self.events.emit(end_event(&id, line));
        } else {
            tracing::info!("{line}");
        }
    }

    /// Clears the warnings that have expired.
    pub fn expire(&self, now: Time) {
        self.ends.lock().retain(|slot, end| {
            let is_active = now < *end;
            if !is_active {
                self.clear(*slot);
            }
            is_active
        });
    }

    /// Returns the active condition in this slot, if any.
    pub fn get(&self, slot: impl Into<WarningSlot>) -> Option<Condition> {
        self.active.lock().get(&slot.into()).cloned()
    }

    /// Returns the active conditions, sorted by kind.
    pub fn conditions(&self) -> Vec<Condition> {
        self.active.lock().values().cloned().collect()
    }

    /// Returns the active warnings with their messages.
    pub fn list(&self) -> Vec<Warning> {
        self.conditions().into_iter().map(Warning::from).collect()
    }

    /// Returns the active faults that affect this host's clients.
    pub fn client_affecting(&self) -> Vec<ClientFault> {
        let active = self.active.lock();
        active.values().filter_map(as_client_fault).collect()
    }
}

fn as_client_fault(condition: &Condition) -> Option<ClientFault> {
    match condition {
        Condition::Client(fault) => Some(fault.clone()),
        Condition::Local(LocalFault::RoleHookFailed { service, role, .. }) => {
            Some(ClientFault::RoleHookFailed {
                service: service.clone(),
                role: role.to_string(),
            })
        }
        _ => None,
    }
}

/// A failure of the `on_event` command is only logged, because an event would send that command its
/// own failure.
fn emits_events(condition: &Condition) -> bool {
    !matches!(
        condition,
        Condition::Local(LocalFault::EventHookFailed { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::conditions::codes::host::{CONNTRACK_FULL, STATE_NOT_SAVED};
    use crate::observe::events::Kind;

    #[test]
    fn warning_is_listed_until_cleared() {
        let warnings = Warnings::default();
        warnings.raise(ClientFault::ConntrackNearlyFull { max: 10 });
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
    fn slots_of_one_code_are_independent() {
        let warnings = Warnings::default();
        warnings.raise(LocalFault::OverridesNotSaved {
            error: "disk full".into(),
        });
        warnings.clear(&STATE_NOT_SAVED);
        assert_eq!(warnings.list()[0].kind, "decisions");
        assert_eq!(warnings.client_affecting(), []);
        warnings.clear(WarningSlot::OVERRIDES);
        assert!(warnings.list().is_empty());
    }
}

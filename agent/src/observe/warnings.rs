//! Tracks this machine's active warnings for the log and `onemac status`.
//!
//! A subsystem that detects a fault raises a warning under its own key, and clears it when the fault is resolved. A
//! line is logged when a warning is raised, changes its text or is cleared, and the status lists the active warnings.
//! The key is the warning's `kind` in the status, and selects its code in [`crate::observe::conditions::codes`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use onemac_core::time::Time;
use parking_lot::Mutex;

use crate::control::messages::Warning;
use crate::observe::conditions::{Code, Condition, LocalFault, Text};
use crate::observe::events::{Events, Kind, Level, NewEvent};
use crate::util::clock;

/// Key of the warning that the `on_event` command is failing.
const ON_EVENT: &str = "on_event";

/// Keys of the warnings about faults that affect this host's clients or soon will. These are shown on every host.
const CLIENT_AFFECTING: [&str; 10] = [
    "IPv6",
    "conntrack",
    "firewall",
    "gossip address",
    "loss",
    "misdirected",
    "rp_filter",
    "shared address taken",
    "way back of IPv4",
    "way back of IPv6",
];

/// The set of active warnings. Clones share the same set.
#[derive(Clone, Debug, Default)]
pub struct Warnings {
    active: Arc<Mutex<BTreeMap<String, Warning>>>,
    /// Expiry times of the warnings about transient faults.
    ends: Arc<Mutex<BTreeMap<&'static str, Time>>>,
    events: Events,
}

impl Warnings {
    /// Creates an empty set. Raising or clearing a warning emits an event.
    pub fn new(events: Events) -> Self {
        Warnings { events, ..Warnings::default() }
    }

    /// Returns the event list, for subsystems that report one-off occurrences.
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// Raises a warning with advice. It stays active until [`clear`](Self::clear) is called.
    pub fn raise(&self, key: &str, what: impl Into<String>, advice: impl Into<String>) {
        self.raise_warning(key, Warning::new(what, advice));
    }

    /// Like [`raise`](Self::raise), for a warning with more fields. Its code comes from the key.
    pub fn raise_warning(&self, key: &str, warning: Warning) {
        let warning = warning.code(Code::from_kind(key));
        let before = self.active.lock().insert(key.to_owned(), warning.clone());
        let line = format!("{} [{}]; {}", warning.what, warning.code, warning.advice);
        match before {
            // Only log this warning, because an event would send the `on_event` command its own failure.
            None if key == ON_EVENT => tracing::warn!("{line}"),
            None => self.events.emit(NewEvent::warning(Kind::Warning, line)),
            Some(before) if before != warning => tracing::warn!("{line}"),
            Some(_) => {}
        }
    }

    /// Raises a warning if there is a fault, and clears it if not.
    pub fn set(&self, key: &str, what: Option<impl Into<String>>, advice: impl Into<String>) {
        what.map_or_else(|| self.clear(key), |what| self.raise(key, what, advice));
    }

    /// Raises a warning that expires after the given duration.
    pub fn raise_for(&self, key: &'static str, lasts: Duration, what: impl Into<String>, advice: &str) {
        self.ends.lock().insert(key, clock::now() + lasts);
        self.raise(key, what, advice);
    }

    /// Raises the warning for `fault`, or clears the warning with this code if it is `None`.
    pub fn set_fault(&self, code: &Code, fault: Option<LocalFault>) {
        match fault.map(|fault| Condition::Local(fault).text()) {
            Some(Text { what, advice }) => self.raise(code.kind(), what, advice),
            None => self.clear(code.kind()),
        }
    }

    /// Raises a fault warning that expires after the given duration.
    pub fn raise_fault_for(&self, lasts: Duration, fault: LocalFault) {
        let code = fault.code();
        self.ends.lock().insert(code.kind(), clock::now() + lasts);
        self.set_fault(code, Some(fault));
    }

    /// Clears the warnings that have expired.
    pub fn expire(&self, now: Time) {
        self.ends.lock().retain(|key, end| {
            let stands = now < *end;
            if !stands {
                self.clear(key);
            }
            stands
        });
    }

    pub fn clear(&self, key: &str) {
        let Some(Warning { what, .. }) = self.active.lock().remove(key) else { return };
        match key {
            ON_EVENT => tracing::info!("resolved: {what}"),
            _ => self.events.emit(NewEvent::new(
                Kind::WarningResolved,
                Level::Info,
                format!("resolved: {what}"),
            )),
        }
    }

    /// Returns the active warning with this key, if any.
    pub fn get(&self, key: &str) -> Option<Warning> {
        self.active.lock().get(key).cloned()
    }

    /// Returns the active warnings, sorted by key.
    pub fn list(&self) -> Vec<Warning> {
        let urgent = |key: &String| CLIENT_AFFECTING.contains(&key.as_str());
        let standing = self.active.lock();
        let of_kind =
            |(key, it): (&String, &Warning)| Warning { kind: key.clone(), urgent: urgent(key), ..it.clone() };
        standing.iter().map(of_kind).collect()
    }

    /// Returns the active warnings about faults that affect this host's clients.
    pub fn client_affecting(&self) -> Vec<Warning> {
        let standing = self.active.lock();
        CLIENT_AFFECTING.iter().filter_map(|key| standing.get(*key).cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_selects_the_code() {
        let warnings = Warnings::default();
        for key in CLIENT_AFFECTING {
            warnings.raise(key, "what", "advice");
        }
        let listed = warnings.list();
        assert!(listed.iter().all(|warning| warning.code != "other"), "{listed:?}");
        assert_eq!(warnings.get("conntrack").unwrap().code, "conntrack-full");
    }

    #[test]
    fn warning_is_listed_until_cleared() {
        let warnings = Warnings::default();
        warnings.raise("arp", "nobody answers", "do this");
        warnings.clone().raise("arp", "nobody answers at all", "do that");
        let listed = warnings.list();
        assert_eq!(listed.len(), 1);
        assert_eq!(
            (listed[0].what.as_str(), listed[0].advice.as_str()),
            ("nobody answers at all", "do that")
        );
        warnings.clear("arp");
        warnings.set("arp", None::<&str>, "");
        assert!(warnings.list().is_empty());
        let told: Vec<Kind> = warnings.events().after(0).iter().map(|event| event.kind).collect();
        assert_eq!(
            told,
            [Kind::Warning, Kind::WarningResolved],
            "another text of the same is in the log alone"
        );
    }
}

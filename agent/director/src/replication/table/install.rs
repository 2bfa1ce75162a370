//! Computes the edits that bring a kernel map in line with the inherited records.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;

use super::{Origin, Table};
use crate::replication::kernel::{Edit, Element, Key};
use crate::replication::record::{Record, TOLERANCE};

/// Interval at which a map is compared although no record has changed, in case it was flushed.
const AUDIT_INTERVAL: Duration = Duration::from_mins(1);

impl Table {
    /// Returns the edits for a map with these elements. Removals come first, to make room.
    pub fn reconcile(
        &mut self,
        now: Time,
        elements: &BTreeMap<Key, Element>,
        limit: usize,
    ) -> Vec<Edit> {
        let is_ours_alone = !self.kind.is_clients();
        if is_ours_alone && !self.has_adopted {
            self.adopt(now, elements);
        }
        self.expire(now);
        self.trim(now, Origin::Inherited, limit);
        self.install_at = (!self.rows.is_empty()).then_some(now + AUDIT_INTERVAL);

        let mut edits = Vec::new();
        if is_ours_alone {
            edits.extend(self.removals(elements));
        }
        for (key, row) in &self.rows {
            let present = elements.get(key);
            let is_needed = present.is_none_or(|element| self.replaces(&row.record, element));
            if row.origin == Origin::Inherited && is_needed {
                edits.push(Edit {
                    key: *key,
                    old: present.map(|element| element.server),
                    new: Some(row.record.element()),
                });
            }
        }
        edits
    }

    /// Takes over what the previous agent had inherited, whose senders may be gone.
    fn adopt(&mut self, now: Time, elements: &BTreeMap<Key, Element>) {
        self.has_adopted = true;
        for (key, element) in elements {
            self.merge(now, *key, Record::undated(*element));
        }
    }

    fn removals(&self, elements: &BTreeMap<Key, Element>) -> Vec<Edit> {
        let mut edits = Vec::new();
        for (key, element) in elements {
            if self
                .rows
                .get(key)
                .is_none_or(|row| row.origin == Origin::Own)
            {
                edits.push(Edit {
                    key: *key,
                    old: Some(element.server),
                    new: None,
                });
            }
        }
        edits
    }

    fn replaces(&self, record: &Record, element: &Element) -> bool {
        let is_other_server = record.server != element.server;
        let lasts_longer = record.expires_at > element.expires_at + TOLERANCE;
        if !self.kind.is_clients() {
            let ends_sooner = record.expires_at + TOLERANCE < element.expires_at;
            return is_other_server || lasts_longer || ends_sooner;
        }

        // The client may have used this director more recently.
        let is_correction = is_other_server && record.expires_at > element.expires_at;
        record.used_at.is_some() && (is_correction || lasts_longer)
    }
}

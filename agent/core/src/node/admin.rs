//! Admin commands: changes that an operator makes while the cluster runs.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;

use serde::{Deserialize, Serialize};

use super::{Action, Cause, Event, Follow, Node, Phase};
use crate::report::{Report, WHY_MAX};
use crate::slice_states;
use crate::time::Time;
use crate::view::{Cluster, DefinitionId};

/// The parts of a staged config that the core needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staged {
    /// The settings shared by all hosts.
    pub cluster: Cluster,
    /// Connection tracking settings.
    pub follow: Follow,
    /// Maps each service that takes over traffic to the current services that handle that traffic.
    #[serde(default)]
    pub sources: Sources,
}

/// Maps each service to the services whose traffic it takes over.
pub type Sources = BTreeMap<String, BTreeSet<String>>;

impl Node {
    /// Drains one service on this host, or all services if `service` is `None`.
    pub(super) fn drain(&mut self, service: Option<String>) {
        let before = self.drained.clone();
        match service {
            Some(service) => drop(self.drained.insert(service)),
            None => self.drained.extend(self.cluster.service_names().cloned()),
        }
        self.admin_changed(before != self.drained);
    }

    /// Resumes one service on this host, or all services if `service` is `None`. Resuming all services also cancels a
    /// leave in progress.
    pub(super) fn resume(&mut self, service: Option<String>) {
        let before = self.drained.clone();
        match &service {
            Some(service) => drop(self.drained.remove(service)),
            None => self.drained.clear(),
        }
        let stays = service.is_none() && matches!(self.phase, Phase::Leaving(_));
        if stays {
            self.serve_again();
        }
        self.admin_changed(stays || before != self.drained);
    }

    /// Records a health check result. `why` is the failure reason, or `None` if the service is healthy.
    pub(super) fn health(&mut self, service: String, why: Option<String>) {
        let ill = why.as_deref().map(|why| shortened(why, WHY_MAX));
        if self.cluster.service(&service).is_none() || self.ill.get(&service) == ill.as_ref() {
            return;
        }
        match ill {
            Some(ill) => drop(self.ill.insert(service.clone(), ill)),
            None => drop(self.ill.remove(&service)),
        }
        self.view_stale = true;
        self.outbox.tell_all();
        self.note(Event::Health { host: None, service, ill: why });
    }

    pub(super) fn change_weight(&mut self, weight: u8) {
        let changed = self.weight != weight.min(100);
        self.weight = weight.min(100);
        self.admin_changed(changed);
    }

    fn admin_changed(&mut self, changed: bool) {
        if changed {
            self.view_stale = true;
            self.outbox.tell_all();
            let drained = self.drained.iter().cloned().collect();
            self.note(Event::Commanded { host: None, weight: self.weight, drained });
        }
    }

    /// Whether the operator has drained every service on this host.
    pub(super) fn is_drained(&self) -> bool {
        !self.cluster.services.is_empty() && self.cluster.service_names().all(|s| self.drained.contains(s))
    }

    /// Stages a new config until all hosts have received it.
    pub(super) fn stage(&mut self, staged: Staged) {
        let before = self.staged_id();
        self.staged = (staged.cluster.definition != self.cluster.definition).then(|| Box::new(staged));
        if self.staged_id() != before {
            self.outbox.tell_all();
        }
    }

    fn staged_id(&self) -> Option<DefinitionId> {
        self.staged.as_ref().map(|s| s.cluster.definition)
    }

    /// Returns the staged config and the hosts that have not received it yet.
    pub fn staged(&self) -> Option<(DefinitionId, BTreeSet<String>)> {
        let id = self.staged_id()?;
        let peers = self.peers.values().filter(|p| p.alive && !has(&p.report, id));
        Some((id, peers.map(|p| p.report.host.clone()).collect()))
    }

    /// Returns whether a host with a different config is about to switch to ours, or we are about to switch to its
    /// config.
    ///
    /// Just after we have switched, hosts with our previous config are assumed to follow even if we have not heard that
    /// from them, because the host that switched first has.
    pub(super) fn will_agree_on_definition(&self, report: &Report) -> bool {
        report.staged == Some(self.cluster.definition)
            || self.staged_id() == Some(report.definition)
            || self.left_definition.is_some_and(|(id, _)| id == report.definition)
    }

    /// Switches to the staged config once every live host has it. A joining host must first finish listening, so that
    /// it knows which hosts are live.
    ///
    /// As soon as one host has switched, the others follow immediately, because its report proves that all hosts had
    /// the config.
    pub(super) fn try_to_change(&mut self, now: Time) {
        let Some((id, waiting)) = self.staged() else { return };
        let leads =
            |p: &super::membership::Peer| p.alive && p.report.definition == id && p.report.state.serves();
        let all_have_it = waiting.is_empty() && self.has_listened(now);
        if !all_have_it && !self.peers.values().any(leads) {
            return;
        }
        let Some(staged) = self.staged.take() else { return };
        let (all, drained) = (self.is_drained(), core::mem::take(&mut self.drained));
        let before: BTreeSet<String> = self.cluster.service_names().cloned().collect();
        let weight = |cluster: &Cluster| cluster.hosts.get(&self.me).copied();
        let after = weight(&staged.cluster);
        if let Some(weight) = after.filter(|_| after != weight(&self.cluster)) {
            self.weight = weight;
        }
        // Peers do not follow a joining host, because it may have switched before hearing from any of them.
        self.left_definition = self.serves().then_some((self.cluster.definition, self.last_step));
        slice_states::inherit(&mut self.held, &staged.sources, &staged.follow.services);
        if let Some(pending) = &mut self.pending {
            slice_states::inherit(&mut pending.target, &staged.sources, &staged.follow.services);
        }
        self.ready.clear();
        self.cluster = staged.cluster.clone();
        // The caller supplies the new config's generation.
        self.extras.remove(&self.me);
        self.connections.follow = staged.follow.clone();
        // A new service starts out drained if all services were drained, or if all services whose traffic it takes over
        // were.
        let from = |s: &String| staged.sources.get(s).filter(|from| !from.is_empty());
        let was = |s: &&String| match before.contains(*s) {
            true => drained.contains(*s),
            false => all || from(s).is_some_and(|f| f.is_subset(&drained)),
        };
        self.drained = staged.cluster.service_names().filter(was).cloned().collect();
        self.ill.retain(|s, _| staged.cluster.service(s).is_some());
        self.holds.retain(|s| staged.cluster.service(s).is_some());
        self.outbox.resize(self.cluster.hosts.len());
        self.tables.forget();
        self.orphans.forget_lists(self.stamp.seq + 1);
        self.view = None;
        self.view_stale = true;
        self.moves_stale = true;
        self.agreed = false;
        self.outbox.tell_all();
        self.note(Event::DefinitionChanged);
        self.actions.push_back(Action::DefinitionInForce(staged));
        match after {
            Some(_) => self.stay(),
            None => self.leave(self.last_step, Cause::TakenOut),
        }
    }
}

/// Truncates `text` to at most `bytes` bytes, replacing the remainder with an ellipsis.
fn shortened(text: &str, bytes: usize) -> String {
    if text.len() <= bytes {
        return text.into();
    }
    let room = bytes.saturating_sub('…'.len_utf8());
    let end = (0..=room).rev().find(|&end| text.is_char_boundary(end)).unwrap_or(0);
    format!("{}…", &text[..end])
}

fn has(report: &Report, id: DefinitionId) -> bool {
    report.definition == id || report.staged == Some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_long_reason_at_char_boundary() {
        assert_eq!(shortened("answered 503", 12), "answered 503");
        assert_eq!(shortened("answered 5030", 12), "answered …");
        assert_eq!(shortened("éééé", 6), "é…");
    }
}

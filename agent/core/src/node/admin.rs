//! Admin commands: changes that an operator makes while the cluster runs.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{Action, Cause, ConnectionTracking, Event, Node, Phase};
use crate::report::{MAX_REASON_LEN, OTHER_FAILURES, Report};
use crate::slice_states;
use crate::switch::Switch;
use crate::time::Time;
use crate::unhealthy::{STANDBY_PREFIX, Unhealthy};
use crate::view::{Cluster, ConfigId};

/// The parts of a staged config that the core needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staged {
    /// The settings shared by all hosts.
    pub cluster: Cluster,
    /// Connection tracking settings.
    pub follow: ConnectionTracking,
    /// Maps each service that takes over traffic to the current services that handle that traffic.
    #[serde(default)]
    pub sources: Sources,
}

/// Maps each service to the services whose traffic it takes over.
pub type Sources = BTreeMap<String, BTreeSet<String>>;

/// Returns whether `service` takes over traffic, and all of it from services in `drained`.
pub fn inherits_drain(sources: &Sources, service: &str, drained: &BTreeSet<String>) -> bool {
    sources
        .get(service)
        .is_some_and(|from| !from.is_empty() && from.is_subset(drained))
}

impl Node {
    /// Drains one service on this host, or all services if `service` is `None`.
    pub(super) fn drain(&mut self, service: Option<String>) {
        self.give_way(service.as_deref());

        let before = self.drained.clone();
        match service {
            Some(service) => {
                self.drained.insert(service);
            }
            None => self.drained.extend(self.cluster.service_names().cloned()),
        }
        self.admin_changed(before != self.drained);
    }

    /// Resumes one service on this host, or all services if `service` is `None`. Resuming all
    /// services also cancels a leave in progress.
    pub(super) fn resume(&mut self, service: Option<String>) {
        let before = self.drained.clone();
        match &service {
            Some(service) => {
                self.drained.remove(service);
            }
            None => self.drained.clear(),
        }

        let cancels_leave = service.is_none() && matches!(self.phase, Phase::Leaving(_));
        if cancels_leave {
            self.cancel_leave();
        }

        self.admin_changed(cancels_leave || before != self.drained);
    }

    /// Records a health check result. `why` is the failure reason, or `None` if the service is
    /// healthy.
    pub(super) fn set_health(&mut self, service: String, why: Option<Unhealthy>) {
        let reason = why
            .clone()
            .map(|why| Unhealthy::decode(&shorten_reason(&why.encode())));
        if self.cluster.service(&service).is_none()
            || self.health_failures.get(&service) == reason.as_ref()
        {
            return;
        }

        match reason {
            Some(reason) => self.health_failures.insert(service.clone(), reason),
            None => self.health_failures.remove(&service),
        };

        self.agreement.stale = true;
        self.outbox.queue_broadcast();
        self.emit(Event::Health {
            host: None,
            service,
            health_failure: why,
        });
    }

    pub(super) fn change_weight(&mut self, weight: u8) {
        if weight == 0 {
            self.give_way(None);
        }

        let changed = self.weight != weight.min(100);
        self.weight = weight.min(100);
        self.admin_changed(changed);
    }

    fn admin_changed(&mut self, changed: bool) {
        if changed {
            self.agreement.stale = true;
            self.outbox.queue_broadcast();

            let drained = self.drained.iter().cloned().collect();
            self.emit(Event::AdminChange {
                host: None,
                weight: self.weight,
                drained,
            });
        }
    }

    /// Whether the operator has drained every service on this host.
    pub(super) fn is_drained(&self) -> bool {
        !self.cluster.services.is_empty()
            && self
                .cluster
                .service_names()
                .all(|s| self.drained.contains(s))
    }

    /// Stages a new config until all hosts have received it.
    pub(super) fn stage(&mut self, staged: Staged) {
        let before = self.staged_id();
        self.staged = (staged.cluster.config != self.cluster.config).then(|| Box::new(staged));
        if self.staged_id() != before {
            self.outbox.queue_broadcast();
        }
    }

    /// Records that the kernel has been set up for a new config, and sends the vote that was
    /// withheld until then.
    pub(super) fn handle_config_installed(&mut self, now: Time) {
        self.uninstalled_configs = self.uninstalled_configs.saturating_sub(1);
        self.outbox.queue_broadcast();

        // The installation may have changed slice states, and a host that acquires nothing under
        // the new config has no commit to learn that from.
        if self.uninstalled_configs == 0 {
            self.connections.resume_draining();
            self.confirm_carried_over_slices(now);
        }
    }

    fn staged_id(&self) -> Option<ConfigId> {
        self.staged.as_ref().map(|s| s.cluster.config)
    }

    /// Returns the staged config and the hosts that have not received it yet.
    pub fn staged(&self) -> Option<(ConfigId, BTreeSet<String>)> {
        let id = self.staged_id()?;
        let peers = self
            .membership
            .peers
            .values()
            .filter(|p| p.alive && !has_config(&p.report, id));
        Some((id, peers.map(|p| p.report.host.clone()).collect()))
    }

    /// Returns whether a host with a different config is about to switch to ours, or we are about
    /// to switch to its config.
    ///
    /// Just after we have switched, hosts with our previous config are assumed to follow even if we
    /// have not heard that from them, because the host that switched first has.
    pub(super) fn will_agree_on_config(&self, report: &Report) -> bool {
        report.staged == Some(self.cluster.config)
            || self.staged_id() == Some(report.config)
            || self
                .previous_config
                .is_some_and(|(id, _)| id == report.config)
    }

    /// Switches to the staged config once every live host has it. A joining host must first finish
    /// listening, so that it knows which hosts are live.
    ///
    /// As soon as one host has switched, the others follow immediately, because its report proves
    /// that all hosts had the config.
    pub(super) fn try_apply_staged(&mut self, now: Time) {
        let Some((id, waiting)) = self.staged() else {
            return;
        };

        let all_have_it = waiting.is_empty() && self.has_listened(now);
        if !all_have_it && !self.peer_serves_with(id) {
            return;
        }

        if let Some(staged) = self.staged.take() {
            self.switch_config(staged);
        }
    }

    fn peer_serves_with(&self, config: ConfigId) -> bool {
        self.membership
            .live_peers()
            .any(|peer| peer.report.config == config && peer.report.state.is_serving())
    }

    /// Makes the staged config the active one, and asks the caller to install it. This host starts
    /// to leave if the config no longer lists it.
    fn switch_config(&mut self, staged: Box<Staged>) {
        let switch = Switch {
            before: &self.cluster,
            after: &staged.cluster,
            sources: &staged.sources,
        };
        let drained = switch.drains(&self.drained);
        if switch.takes_weight(&self.me) {
            self.staying.clear();
        }
        self.weight = switch.weight(&self.me, self.weight);

        // Peers do not follow a joining host, because it may have switched before hearing from any
        // of them.
        self.previous_config = self
            .serves()
            .then_some((self.cluster.config, self.last_step));

        self.begin_reload(&staged.cluster);
        self.carry_over_slices(&staged);
        self.drained = drained;
        self.health_failures
            .retain(|service, _| staged.cluster.service(service).is_some());
        self.loads
            .retain(|service, _| staged.cluster.service(service).is_some());
        self.holds
            .retain(|service| staged.cluster.service(service).is_some());

        self.cluster = staged.cluster.clone();
        // The caller supplies the new config's generation.
        self.generation = None;
        self.connections.follow = staged.follow.clone();
        self.outbox.resize(self.cluster.hosts.len());

        self.agreement.tables.clear();
        self.orphans.clear_lists(self.stamp.seq + 1);
        self.agreement.reset();
        self.handover.stale = true;

        self.outbox.queue_broadcast();
        self.emit(Event::ConfigChanged);
        self.uninstalled_configs += 1;
        self.actions.push_back(Action::ConfigApplied(staged));

        if self.cluster.hosts.contains_key(&self.me) {
            self.cancel_config_leave();
        } else {
            self.leave(self.last_step, Cause::Removed);
        }
    }

    /// Translates the slice states to the services of the staged config.
    fn carry_over_slices(&mut self, staged: &Staged) {
        let tracked = &staged.follow.services;
        slice_states::inherit(&mut self.handover.held, &staged.sources, tracked);
        if let Some(pending) = &mut self.handover.pending {
            slice_states::inherit(&mut pending.target, &staged.sources, tracked);
        }
        self.handover.ready.clear();
        self.connections.suspend_draining(staged.sources.keys());
    }
}

/// Makes the reason for a failed health check fit into a report. It leaves out whole parts, the
/// least important first, before it cuts the text short.
fn shorten_reason(reason: &str) -> String {
    let (role, numbered) = match reason.strip_prefix(STANDBY_PREFIX) {
        Some(rest) => (STANDBY_PREFIX, rest),
        None => ("", reason),
    };
    let mut text = without_check_number(numbered).unwrap_or(numbered);
    let mut number = &numbered[..numbered.len() - text.len()];

    let room = MAX_REASON_LEN - role.len();
    for leave_out in [without_other_failures, without_advice, without_endpoint] {
        if number.len() + text.len() > room {
            text = leave_out(text).unwrap_or(text);
        }
    }

    let fits_only_without_number = text.len() <= room && number.len() + text.len() > room;
    if fits_only_without_number {
        number = "";
    }
    truncate_with_ellipsis(&format!("{role}{number}{text}"), MAX_REASON_LEN)
}

/// Removes the `check N: ` with which a reason begins if the service has several checks.
fn without_check_number(reason: &str) -> Option<&str> {
    let (number, rest) = reason.strip_prefix("check ")?.split_once(": ")?;
    number.parse::<usize>().is_ok().then_some(rest)
}

fn without_other_failures(reason: &str) -> Option<&str> {
    Some(reason.rsplit_once(OTHER_FAILURES)?.0)
}

/// A built-in check puts its advice after a semicolon. A command's output has no such structure.
fn without_advice(reason: &str) -> Option<&str> {
    let (failure, _advice) = reason.split_once("; ")?;
    without_endpoint(reason).is_some().then_some(failure)
}

/// Removes the `ADDRESS:PORT/PROTOCOL: ` with which the reason of a built-in check begins.
fn without_endpoint(reason: &str) -> Option<&str> {
    let (endpoint, cause) = reason.split_once(": ")?;
    let (address, _protocol) = endpoint.rsplit_once('/')?;
    address.parse::<SocketAddr>().is_ok().then_some(cause)
}

/// Truncates `text` to at most `bytes` bytes, replacing the remainder with an ellipsis. It cuts
/// between words, unless that would lose half of the room.
fn truncate_with_ellipsis(text: &str, bytes: usize) -> String {
    if text.len() <= bytes {
        return text.into();
    }

    let room = bytes.saturating_sub('…'.len_utf8());
    let limit = text.floor_char_boundary(room);

    let spaces = text.match_indices(' ').map(|(position, _)| position);
    let end = match spaces.take_while(|&position| position <= limit).last() {
        Some(position) if position > room / 2 => position,
        _ => limit,
    };
    format!("{}…", &text[..end])
}

fn has_config(report: &Report, id: ConfigId) -> bool {
    report.config == id || report.staged == Some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remark_about_other_endpoints_is_sent_whole_or_not_at_all() {
        let short = "refused (it also fails at 192.0.2.81)";
        assert_eq!(shorten_reason(short), short);
        let long = "192.0.2.80:80/tcp: connection refused (it also fails at 192.0.2.81)";
        assert_eq!(
            shorten_reason(long),
            "192.0.2.80:80/tcp: connection refused"
        );
    }

    #[test]
    fn long_reason_loses_its_advice_and_then_its_endpoint() {
        assert_eq!(
            shorten_reason(
                "192.0.2.80:443/tcp: the certificate is self-signed; set `ca` to a copy of it"
            ),
            "192.0.2.80:443/tcp: the certificate is self-signed"
        );
        assert_eq!(
            shorten_reason(
                "[2001:db8::80]:443/tcp: the certificate is for old.example.org, not www.example.org"
            ),
            "the certificate is for old.example.org, not www.example.org"
        );
    }

    #[test]
    fn one_of_several_checks_keeps_its_cause() {
        let two_codes = "returned SERVFAIL instead of NOERROR or NXDOMAIN";
        assert_eq!(
            shorten_reason(&format!("check 2: 192.0.2.53:53/udp: {two_codes}")),
            format!("check 2: {two_codes}")
        );

        let three_codes = format!("{two_codes} or REFUSED");
        assert_eq!(
            shorten_reason(&format!("check 2: 192.0.2.53:53/udp: {three_codes}")),
            three_codes
        );
    }

    #[test]
    fn standby_keeps_its_role_and_its_cause() {
        assert_eq!(
            shorten_reason("standby: check 2: 192.0.2.80:8008/tcp: returned 503 instead of 200"),
            "standby: check 2: returned 503 instead of 200"
        );
    }

    #[test]
    fn output_of_a_command_is_only_truncated() {
        let reason = alloc::format!("/bin/check: no zone; {}", "x".repeat(MAX_REASON_LEN));
        assert!(shorten_reason(&reason).starts_with("/bin/check: no zone; xxx"));
    }

    #[test]
    fn truncates_long_reason_between_words() {
        assert_eq!(truncate_with_ellipsis("answered 503", 12), "answered 503");
        assert_eq!(truncate_with_ellipsis("answered 503000", 14), "answered…");
        assert_eq!(
            truncate_with_ellipsis("answered 503 late", 15),
            "answered 503…"
        );
    }

    #[test]
    fn long_word_is_cut_at_a_char_boundary() {
        assert_eq!(truncate_with_ellipsis("éééé", 6), "é…");

        let standby = format!("{STANDBY_PREFIX}{}", "x".repeat(MAX_REASON_LEN));
        assert!(Unhealthy::decode(&shorten_reason(&standby)).is_standby());
    }
}

//! Installs the whole ruleset, and restores it after a failure or after another program has changed
//! it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use onemac_rules::model::Ruleset;
use onemac_rules::netlink::{Error, Netfilter as Rules};
use onemac_rules::{DesiredState, ruleset};

use super::{State, random_token};
use crate::kernel::netfilter::watch::{Watch, unwatched};
use crate::kernel::service_addresses::look_up_interfaces;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::RULES_NOT_INSTALLED;
use crate::observe::events::{Kind, NewEvent};
use crate::util::clock;

/// Minimum time between two comparisons while other programs change only their own tables. Each
/// one reads every slice of every service, usually at real-time priority.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(10);

impl State {
    /// Restores the rules if another program has removed or changed them. After a commit that has
    /// not touched our tables, the comparison is only a safeguard, and may be left to a later call.
    pub(super) fn check(&mut self) {
        if self.refused.is_some() || look_up_interfaces(&mut self.wanted.addresses) {
            self.install();
            return;
        }

        // Take the flag first, so that it never stands for a commit that the next line misses.
        let may_have_changed = self.watch.as_ref().is_none_or(Watch::take_possible_change);
        if !self.rules.needs_verification().unwrap_or(true) {
            return;
        }
        self.must_compare |= may_have_changed;

        self.report_foreign_commit();
        if self.rules.rules_missing().unwrap_or(false) {
            self.restore_missing_rules();
        } else if self.must_compare || clock::now() >= self.comparison_due {
            self.restore_changed_rules();
        }
    }

    /// Reports a commit only once, however long its comparison is put off.
    fn report_foreign_commit(&mut self) {
        let generation = self.rules.generation().ok();
        if generation.is_some() && generation == self.reported_generation {
            return;
        }

        self.reported_generation = generation;
        self.shared
            .has_foreign_commit
            .store(true, Ordering::Release);
    }

    /// Like [`Self::check`], but puts off no comparison, and also notices chains that the kernel has
    /// deleted together with their interface.
    pub(super) fn check_with_interfaces(&mut self) {
        self.must_compare = true;
        self.check();

        if self.refused.is_some() {
            return;
        }

        match self.rules.are_chains_attached(&ruleset(&self.wanted)) {
            Ok(true) => {}
            Ok(false) => {
                self.report_repair(
                    "the kernel deleted some of onemac's nftables chains together with their \
                     interface; the agent restores them",
                );
                self.reinstall();
            }
            Err(error) => {
                self.repair(&error);
            }
        }
    }

    /// Returns the rules in the kernel, or `None` if they are unknown after a failure or because an
    /// interface has changed.
    pub(super) fn known_rules(&mut self) -> Option<Ruleset> {
        if self.refused.is_some() || look_up_interfaces(&mut self.wanted.addresses) {
            return None;
        }

        let installed = ruleset(&self.wanted);
        if !self.rules.are_chains_attached(&installed).unwrap_or(false) {
            self.replace_token();
            return None;
        }
        Some(installed)
    }

    fn restore_missing_rules(&mut self) {
        // Without the secondary fence, the host would accept every client and the switch would
        // learn the cluster MAC. With the fence, the interfaces can stay up and keep their IPv6
        // addresses.
        let took_down = !self.shared.gate.is_fenced() && self.shared.gate.take_down().is_ok();

        self.report_repair(
            "another program removed onemac's nftables rules; the agent restores them",
        );
        let is_installed = self.reinstall();

        if is_installed && took_down && self.shared.gate.open().is_err() {
            self.shared.state_changed.notify_one();
        }
    }

    fn restore_changed_rules(&mut self) {
        let outcome = self.rules.verify(&ruleset(&self.wanted));
        self.comparison_due = clock::now() + COMPARISON_INTERVAL;

        match outcome {
            Ok(differences) => {
                self.must_compare = false;
                match differences.first() {
                    Some(difference) => self.restore_difference(&difference.to_string()),
                    // The comparison has left out the entries of the lists.
                    None => self.list_reader.request(),
                }
            }
            // Other processes are committing continuously. That does not mean our rules have
            // changed, and they will be checked again.
            Err(Error::ConcurrentModification { .. }) => {}
            Err(error) => {
                self.repair(&error);
            }
        }
    }

    pub(super) fn restore_difference(&mut self, difference: &str) {
        self.report_repair(format!(
            "another program changed onemac's nftables rules ({difference}); the agent restores \
             them"
        ));
        self.reinstall();
    }

    fn report_repair(&self, what: impl Into<String>) {
        self.shared
            .warnings
            .events()
            .emit(NewEvent::warning(Kind::Repaired, what));
    }

    /// Reinstalls everything, because the kernel state is unknown after a failure.
    pub(super) fn repair(&mut self, error: &Error) -> bool {
        tracing::warn!("{error}; reinstalling the nftables rules");
        self.reinstall()
    }

    fn reinstall(&mut self) -> bool {
        self.repairs += 1;
        self.replace_token();

        let is_installed = self.install();
        self.shared.state_changed.notify_one();
        is_installed
    }

    /// While rules were missing, a renewal frame may have leaked onto the network, where any machine
    /// could read its token.
    fn replace_token(&mut self) {
        self.wanted.token = random_token();
    }

    /// Installs the desired rules, or takes the macvlan interface down if that fails.
    pub(super) fn install(&mut self) -> bool {
        // A change of the guard queues a check, which would repeat a refused installation at once.
        if self.refused.is_some() {
            return self.install_with(Rules::install_in_batches);
        }

        // A packet that has arrived while the rules were missing may cause its reset after they
        // are back.
        self.guard.hold();
        let is_installed = self.install_with(Rules::install_in_batches);
        self.guard.release();
        is_installed
    }

    /// Tries again to install the reset guard, if that has failed.
    pub(super) fn restore_guard(&mut self) {
        if self.guard.is_missing() && self.refused.is_none() {
            self.guard.ensure(&self.wanted);
        }
    }

    pub(super) fn install_with(
        &mut self,
        install: impl FnOnce(&mut Rules, &Ruleset) -> std::result::Result<(), Error>,
    ) -> bool {
        self.forget_entries();

        let wanted = self.prepare_installation();
        let outcome = unwatched(self.watch.as_ref(), || install(&mut self.rules, &wanted));
        self.finish_installation(outcome)
    }

    /// Sends only the differences from the `installed` rules. If that fails, it returns `false`,
    /// and a full installation must follow.
    pub(super) fn update_in_place(&mut self, installed: Ruleset) -> bool {
        let wanted = self.prepare_installation();
        let outcome = unwatched(self.watch.as_ref(), || {
            self.rules.update_in_batches(installed, &wanted)
        });
        matches!(outcome, Ok(true)) && self.finish_installation(Ok(()))
    }

    /// Returns the rules to install.
    fn prepare_installation(&mut self) -> Ruleset {
        self.lists.retain_lists_of(&self.wanted.services);
        self.lists.set_successors(&mut self.wanted.services);
        self.request_renewal_notification();

        look_up_interfaces(&mut self.wanted.addresses);
        let wanted = DesiredState {
            lease: self.lease.lease(),
            ..self.wanted.clone()
        };

        self.xdp_filter.prepare(&self.wanted);
        ruleset(&wanted)
    }

    fn finish_installation(&mut self, outcome: std::result::Result<(), Error>) -> bool {
        let is_installed = outcome.is_ok();
        if is_installed {
            self.lease.installed(Some(&self.wanted));
            self.xdp_filter.sync(&self.wanted);
            self.guard.ensure(&self.wanted);
        } else {
            self.fail_closed();
        }

        self.set_refused(outcome.err().map(|error| error.to_string()));
        is_installed
    }

    /// Stops accepting traffic, because the rules could not be installed.
    fn fail_closed(&mut self) {
        self.lease.installed(None);
        self.xdp_filter.stop();

        if let Err(error) = self.shared.gate.close(&self.wanted.vips) {
            tracing::error!(
                "the nftables rules are missing, and the macvlan interface cannot be taken down: \
                 {error}"
            );
        }
    }

    /// Records the result of an installation, and tells the operator and the other threads.
    fn set_refused(&mut self, refused: Option<String>) {
        let fault = refused
            .clone()
            .map(|error| KernelFault::RulesNotInstalled { error });
        self.shared.warnings.set(&RULES_NOT_INSTALLED, fault);

        let has_changed = refused.is_some() != self.refused.is_some();
        self.refused = refused;
        self.publish_addresses();
        if has_changed {
            self.shared.state_changed.notify_one();
        }
    }

    /// Rechecks the rules before bringing the interfaces up, so that the decision is never based on
    /// a stale result.
    pub(super) fn open_gate(&mut self) -> std::result::Result<(), String> {
        self.check_with_interfaces();
        if let Some(reason) = &self.refused {
            return Err(reason.clone());
        }

        self.shared
            .gate
            .open()
            .map_err(|error| format!("cannot bring the macvlan interface up: {error}"))
    }
}

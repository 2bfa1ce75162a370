//! Installs the whole ruleset, and restores it after a failure or after another program has changed
//! it.

use std::sync::atomic::Ordering;

use onemac_rules::model::Ruleset;
use onemac_rules::netlink::{Error, Netfilter as Rules};
use onemac_rules::{DesiredState, ruleset};

use super::{State, random_token};
use crate::kernel::netfilter::watch::unwatched;
use crate::kernel::service_addresses::look_up_interfaces;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::RULES_NOT_INSTALLED;
use crate::observe::events::{Kind, NewEvent};

impl State {
    /// Compares the kernel's rules with the desired ones, and restores them if they differ.
    pub(super) fn check(&mut self) {
        if self.refused.is_some() || look_up_interfaces(&mut self.wanted.addresses) {
            self.install();
            return;
        }
        if !self.rules.needs_verification().unwrap_or(true) {
            return;
        }
        self.shared.foreign.store(true, Ordering::Release);
        if self.rules.rules_missing().unwrap_or(false) {
            // Without the secondary fence, the host would accept every client and the switch would
            // learn the cluster MAC. With the fence, the interfaces can stay up and keep their IPv6
            // addresses.
            let is_shut = !self.shared.gate.is_fenced() && self.shared.gate.take_down().is_ok();
            self.repaired(
                "another program removed onemac's nftables rules; the agent restores them",
            );
            if self.reinstall() && is_shut && self.shared.gate.open().is_err() {
                self.shared.state_changed.notify_one();
            }
            return;
        }
        match self.rules.verify(&ruleset(&self.wanted)) {
            Ok(differences) => {
                if let Some(difference) = differences.first() {
                    self.repaired(format!(
                        "another program changed onemac's nftables rules ({difference}); the \
                         agent restores them"
                    ));
                    self.reinstall();
                }
            }
            // Other processes are committing continuously. That does not mean our rules have
            // changed, and they will be checked again.
            Err(Error::ConcurrentModification { .. }) => {}
            Err(error) => drop(self.repair(&error)),
        }
    }

    fn repaired(&self, what: impl Into<String>) {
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
        // Replace the token. While the rules were missing, a renewal frame may have leaked onto the
        // network, where any machine could read it.
        self.wanted.token = random_token();
        let done = self.install();
        self.shared.state_changed.notify_one();
        done
    }

    /// Installs the desired rules, or takes the macvlan interface down if that fails.
    pub(super) fn install(&mut self) -> bool {
        self.install_with(Rules::install_in_batches)
    }

    pub(super) fn install_with(
        &mut self,
        how: impl FnOnce(&mut Rules, &Ruleset) -> std::result::Result<(), Error>,
    ) -> bool {
        look_up_interfaces(&mut self.wanted.addresses);
        let wanted = DesiredState {
            lease: self.lease.lease(),
            ..self.wanted.clone()
        };
        self.sieve.prepare(&self.wanted);
        let outcome = unwatched(self.watch.as_ref(), || {
            how(&mut self.rules, &ruleset(&wanted))
        });
        let refused = outcome.err().map(|error| error.to_string());
        self.lease
            .installed(Some(&self.wanted).filter(|_| refused.is_none()));
        let turns = refused.is_some() != self.refused.is_some();
        if refused.is_some() {
            self.sieve.stop();
            let gate = self.shared.gate.close(&self.wanted.vips);
            if let Err(error) = gate {
                tracing::error!(
                    "the nftables rules are missing, and the macvlan interface cannot be taken \
                     down: {error}"
                );
            }
        } else {
            self.sieve.sync(&self.wanted);
        }
        let fault = refused
            .clone()
            .map(|error| KernelFault::RulesNotInstalled { error });
        self.shared.warnings.set(&RULES_NOT_INSTALLED, fault);
        self.refused = refused;
        self.publish_addresses();
        if turns {
            self.shared.state_changed.notify_one();
        }
        self.refused.is_none()
    }

    /// Rechecks the rules before bringing the interfaces up, so that the decision is never based on
    /// a stale result.
    pub(super) fn open_gate(&mut self) -> std::result::Result<(), String> {
        self.check();
        self.refused.clone().map_or(Ok(()), Err)?;
        self.shared
            .gate
            .open()
            .map_err(|error| format!("cannot bring the macvlan interface up: {error}"))
    }
}

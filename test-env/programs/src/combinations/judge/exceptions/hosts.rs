//! The refusals, warnings and changes to a host that the tester tolerates.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_config::{Method, ServerAddress, Service};

use super::Exception;
use crate::case::{Case, Setup};
use crate::judge::Harm;
use crate::scenario::Step;
use crate::site::method;

pub struct HostHarm<'a> {
    pub harm: Harm,
    pub step: Step,
    /// The message, the entry of the status, or the line of kernel state.
    pub text: &'a str,
    pub case: &'a Case,
}

/// The chains in which a server has a rule that does not name it, or that shifts the other rules.
const PER_SERVER_CHAINS: &[&str] = &["errors_to_all_", "direct_errors_", "masquerading"];
const LOCAL_SERVER_CHAINS: &[&str] = &["direct_", "sticky_"];

type Test = fn(&HostHarm) -> bool;

pub(super) const EXCEPTIONS: &[Exception<Test>] = &[
    Exception {
        name: "needs-restart",
        reason: "Hosts do not reload at the same instant, so a key on which they must never \
                 disagree needs a restart.",
        applies: |seen| {
            seen.harm == Harm::Refused && seen.step == Step::Reload && seen.edit_needs_restart()
        },
    },
    Exception {
        name: "forwarding-stays-on",
        reason: "Other software may have come to rely on IP forwarding, so it stays on until the \
                 agent stops.",
        applies: |seen| {
            let had_nat = seen
                .case
                .after
                .services()
                .any(|service| method(service) == Some(Method::Nat));
            had_nat && seen.remains_after_reload("forwarding=")
        },
    },
    Exception {
        name: "removed-server-stays",
        reason: "A removed real server stays in the rules for as long as it has connections, and \
                 for about a minute more.",
        applies: |seen| seen.remains_after_reload(": table ") && seen.concerns_removed_server(),
    },
    Exception {
        name: "no-host-to-take-over",
        reason: "A drain is refused if no other host could take over.",
        applies: |seen| {
            let has_standby = seen.case.before.choices.is("weights", "zero");
            seen.harm == Harm::Refused
                && has_standby
                && seen.text.contains("no other host could take over")
        },
    },
    Exception {
        name: "sysctls-stay",
        reason: "Only the last agent that stops restores the sysctls, even if a reload has made \
                 one unnecessary.",
        applies: |seen| {
            let settings = [
                "nf_conntrack_timestamp=",
                "nf_conntrack_tcp_timeout_close_wait=",
                "eth1/arp_ignore=",
                "onemac1/rp_filter=",
            ];
            // The guard stays for as long as forwarding does.
            let is_for_removed_vip = seen.edit_adds_ipv4()
                && (seen.remains_after_reload("/net/ipv4/conf/")
                    || seen.remains_after_reload("chain forwarding_guard"));
            is_for_removed_vip
                || settings
                    .iter()
                    .any(|setting| seen.remains_after_reload(setting))
        },
    },
];

impl HostHarm<'_> {
    /// Returns the name of the exception that allows this.
    pub fn exception(&self) -> Option<&'static str> {
        let exception = EXCEPTIONS
            .iter()
            .find(|exception| (exception.applies)(self))?;
        Some(exception.name)
    }

    fn remains_after_reload(&self, state: &str) -> bool {
        self.harm == Harm::KernelState && self.step == Step::ReloadBack && self.text.contains(state)
    }

    fn concerns_removed_server(&self) -> bool {
        self.servers_removed_on_way_back()
            .into_iter()
            .any(|address| {
                let (name, chains): (_, &[&str]) = match address {
                    ServerAddress::Ip(ip) => (ip.to_string(), &[]),
                    ServerAddress::Local => ("local".to_owned(), LOCAL_SERVER_CHAINS),
                };
                let mut chains = chains.iter().chain(PER_SERVER_CHAINS);

                // The names of chains have dots in place of colons.
                self.text
                    .replace(':', ".")
                    .contains(&name.replace(':', "."))
                    || chains.any(|chain| self.text.contains(&format!("chain {chain}")))
            })
    }

    /// Returns the real servers that undoing the edit takes from services that stay forwarded.
    fn servers_removed_on_way_back(&self) -> Vec<ServerAddress> {
        let [before, after] = self.case.setups();
        let mut removed = Vec::new();
        for edited in after.services() {
            let original = before
                .config
                .service(&edited.name)
                .map(servers)
                .unwrap_or_default();
            if !original.is_empty() {
                removed.extend(
                    servers(edited)
                        .difference(&original)
                        .map(|(address, _)| *address),
                );
            }
        }
        removed
    }

    fn edit_adds_ipv4(&self) -> bool {
        let has_ipv4 = |setup: &Setup| setup.config.vips.iter().any(IpAddr::is_ipv4);
        !has_ipv4(&self.case.before) && has_ipv4(&self.case.after)
    }

    fn edit_needs_restart(&self) -> bool {
        let [before, after] = self.case.setups();
        let changes_affinity = before.services().any(|old| {
            after
                .services()
                .any(|new| new.name == old.name && new.affinity != old.affinity)
        });
        changes_affinity || before.config.mac != after.config.mac
    }
}

fn servers(service: &Service) -> BTreeSet<(ServerAddress, Option<u16>)> {
    let servers = service
        .backends
        .iter()
        .flat_map(|backends| &backends.servers);
    servers
        .map(|server| (server.address, server.port))
        .collect()
}

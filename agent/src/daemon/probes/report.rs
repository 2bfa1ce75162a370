//! Results of the probes, for operators.

use std::collections::BTreeMap;

use onemac_core::node::{HostStatus, Status};
use onemac_core::sight::{Arrival, IpVersion, PerVersion};
use onemac_core::time::Time;

use super::Probes;
use super::seen::Loss;
use crate::messages::{Problem, Sees};
use crate::warnings::Warnings;

/// Key of the warning about packets that get lost now and then.
const LOSS: &str = "loss";

impl Probes {
    /// Returns the time since a host's last probe, in milliseconds.
    pub fn seen_ms(&self, now: Time, host: &str) -> PerVersion<Option<u64>> {
        let ms = |version| self.age(now, host, version).map(|age| age.as_millis() as u64);
        PerVersion { v4: ms(IpVersion::V4), v6: ms(IpVersion::V6) }
    }

    /// Returns which hosts receive whose probes: from their reports, and for `me` from this host's own knowledge.
    pub fn sees(&self, now: Time, core: &Status, me: &str) -> BTreeMap<String, BTreeMap<String, Sees>> {
        let versions = super::versions(&self.of.vips);
        let sees = |by: &HostStatus, of: &HostStatus| {
            let seen_ms = match by.name == me {
                true => self.seen_ms(now, &of.name),
                false => PerVersion { v4: by.heard_ms, v6: by.heard_ms },
            };
            let told = |version| {
                let counts = by.alive && of.alive && versions.contains(&version);
                seen_ms.of(version).filter(|_| counts && by.report.sight.sees(&of.name, version))
            };
            Sees { v4_ms: told(IpVersion::V4), v6_ms: told(IpVersion::V6) }
        };
        let row = |by: &HostStatus| {
            let others = core.hosts.iter().filter(|of| of.name != by.name);
            (by.name.clone(), others.map(|of| (of.name.clone(), sees(by, of))).collect())
        };
        core.hosts.iter().map(row).collect()
    }

    /// Returns the problems of hosts that clients do not reach, or may not reach.
    pub fn problems(&self, core: &Status) -> Vec<Problem> {
        let port = self.of.port;
        let alive = || core.hosts.iter().filter(|host| host.alive);
        let sees_nobody = |by: &HostStatus, version| {
            let lost = matches!(by.report.sight.arrival, Arrival::Unknown | Arrival::Nothing);
            lost && alive().all(|of| of.name == by.name || !by.report.sight.sees(&of.name, version))
        };
        let nobody_is_reached = |version: &IpVersion| alive().all(|by| sees_nobody(by, *version));
        // In that case no host counts as blind.
        let nobody = alive().nth(1).is_some() && super::versions(&self.of.vips).iter().any(nobody_is_reached);
        let nobody = nobody.then(|| {
            let what =
                "no host receives what the others send to the cluster MAC, so clients may reach nobody";
            let advice = "let the switch flood unknown unicast; with `link: multicast` or `igmp`, let it send the group to the \
                          hosts' ports (docs/switches.md); each host also needs an address of its own of that IP version on its \
                          service device";
            Problem::new(what, advice).kind("unreached").urgent_if(true)
        });
        // A switch that has learnt the address's port sends everything there.
        let mut reached = alive().filter(|host| !host.report.blind);
        let alone = match (reached.next(), reached.next()) {
            (Some(one), None) if alive().count() > 2 => Some(&one.name),
            _ => None,
        };
        let problem = |host: &HostStatus| {
            let name = &host.name;
            let (what, advice) = match (host.report.blind, host.report.sight.arrival) {
                (true, Arrival::Dropped) => (
                    format!(
                        "{name} is blind: what clients send to the shared addresses arrives there, and {name} drops it \
                         before its firewall's input rules, or has no route for its answers"
                    ),
                    "run `onemac status` there; look at `ip route`, for reverse-path rules (`fib … iif`, rp_filter) and for other \
                     rules in prerouting; other hosts own its slices until clients reach it"
                        .into(),
                ),
                (true, _) if let Some(alone) = alone => (
                    format!(
                        "{name} is blind: frames for the cluster MAC do not arrive there, but at {alone} alone: the switch has probably learned \
                         that address at the port of {alone}"
                    ),
                    format!(
                        "clear that entry in the switch, which forgets it by itself within minutes; do not drain or stop {alone} \
                         before"
                    ),
                ),
                (true, _) => (
                    format!("{name} is blind: frames for the cluster MAC do not arrive there, or few of them, though others receive them"),
                    "let its switch port flood unknown unicast, and look for a filter, storm control or a VLAN between; \
                     other hosts own its slices until clients reach it"
                        .into(),
                ),
                (false, Arrival::Filtered) => (
                    format!("a firewall on {name} drops delivery probes, so nobody knows whether clients reach {name}"),
                    format!("open UDP port {port} there on the service device, for the shared addresses too"),
                ),
                _ => return None,
            };
            Some(Problem::new(what, advice).kind("unreached"))
        };
        alive().filter_map(problem).chain(nobody).collect()
    }

    /// Warns of packets that get lost now and then: gossip does not suffer, but clients do.
    pub(super) fn tell_loss(&self, warnings: &Warnings) {
        // With a slower heartbeat probes leave less often than expected, and none count as lost.
        let loss = self.seen.loss().filter(|_| self.of.heartbeat < self.seen.interval);
        let where_to_look = "the cable, the switch port (its MTU too: large packets alone may get lost), and the card's errors (`ip -s link`)";
        let (what, advice) = match loss {
            None => return warnings.clear(LOSS),
            Some(Loss::Here) => (
                "a part of what others send to this host gets lost, and so do clients' packets".to_owned(),
                format!("look at {where_to_look}, and at storm control"),
            ),
            Some(Loss::From(hosts)) => {
                let hosts = hosts.join(" and ");
                let what = format!("a part of what {hosts} sends gets lost, and so do answers to clients");
                let advice = format!(
                    "look at {where_to_look} on {hosts}; `onemac drain --host NAME` sends new clients to other hosts"
                );
                (what, advice)
            }
        };
        warnings.raise(LOSS, what, advice);
    }
}

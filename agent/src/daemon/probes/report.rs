//! Reports probe results to operators.

use std::collections::BTreeMap;

use onemac_core::delivery::{Arrival, IpVersion, PerVersion};
use onemac_core::node::{HostStatus, Status};
use onemac_core::time::Time;
use onemac_decisions::delivery::Loss;

use super::Probes;
use crate::control::messages::{ProbeAges, Problem};
use crate::observe::warnings::Warnings;

/// Key of the warning about intermittent packet loss.
const LOSS: &str = "loss";

impl Probes {
    /// Returns the time since the last probe from `host`, in milliseconds.
    pub fn seen_ms(&self, now: Time, host: &str) -> PerVersion<Option<u64>> {
        let ms = |version| self.age(now, host, version).map(|age| age.as_millis() as u64);
        PerVersion { v4: ms(IpVersion::V4), v6: ms(IpVersion::V6) }
    }

    /// Returns which hosts receive probes from which others. The row for `me` uses local data, and the other rows come
    /// from the hosts' reports.
    pub fn reception_matrix(
        &self,
        now: Time,
        core: &Status,
        me: &str,
    ) -> BTreeMap<String, BTreeMap<String, ProbeAges>> {
        let versions = super::versions(&self.monitor.config().vips);
        let sees = |by: &HostStatus, of: &HostStatus| {
            let seen_ms = match by.name == me {
                true => self.seen_ms(now, &of.name),
                false => PerVersion { v4: by.heard_ms, v6: by.heard_ms },
            };
            let told = |version| {
                let counts = by.alive && of.alive && versions.contains(&version);
                seen_ms.get(version).filter(|_| counts && by.report.delivery.receives_from(&of.name, version))
            };
            ProbeAges { v4_ms: told(IpVersion::V4), v6_ms: told(IpVersion::V6) }
        };
        let row = |by: &HostStatus| {
            let others = core.hosts.iter().filter(|of| of.name != by.name);
            (by.name.clone(), others.map(|of| (of.name.clone(), sees(by, of))).collect())
        };
        core.hosts.iter().map(row).collect()
    }

    /// Returns problems for hosts that are not, or may not be, receiving client traffic.
    pub fn problems(&self, core: &Status) -> Vec<Problem> {
        let port = self.monitor.config().port;
        let alive = || core.hosts.iter().filter(|host| host.alive);
        let sees_nobody = |by: &HostStatus, version| {
            let lost = matches!(by.report.delivery.arrival, Arrival::Unknown | Arrival::Nothing);
            lost && alive()
                .all(|of| of.name == by.name || !by.report.delivery.receives_from(&of.name, version))
        };
        let nobody_is_reached = |version: &IpVersion| alive().all(|by| sees_nobody(by, *version));
        // If no host receives probes, no individual host is marked as having a delivery failure.
        let nobody = alive().nth(1).is_some()
            && super::versions(&self.monitor.config().vips).iter().any(nobody_is_reached);
        let nobody = nobody.then(|| {
            let what =
                "no host receives the probes sent to the cluster MAC, so clients may be unable to reach the VIP";
            let advice = "enable unknown-unicast flooding on the switch, or with `link: multicast` or `igmp`, forward the \
                 multicast group to the hosts' ports (see docs/switches.md); if the network cannot flood, use \
                 `link: relay`, which only needs the hosts to reach each other directly; each host also needs its own address of the \
                 VIP's IP version on the VIP interface";
            Problem::new(what, advice).kind("unreached").urgent_if(true)
        });
        // A switch that has learned the cluster MAC on one port sends all traffic to that port.
        let mut reached = alive().filter(|host| !host.report.no_delivery);
        let alone = match (reached.next(), reached.next()) {
            (Some(one), None) if alive().count() > 2 => Some(&one.name),
            _ => None,
        };
        let problem = |host: &HostStatus| {
            let name = &host.name;
            let (what, advice) = match (host.report.no_delivery, host.report.delivery.arrival) {
                (true, Arrival::Dropped) => (
                    format!(
                        "VIP traffic reaches {name}, but is dropped there before the firewall's input chain, or there is \
                         no route for the replies"
                    ),
                    "run `onemac status` there, and check its routes, reverse path filtering (rp_filter or `fib` rules) \
                     and other prerouting rules; other hosts are serving its clients in the meantime"
                        .into(),
                ),
                (true, _) if let Some(alone) = alone => (
                    format!(
                        "{name} is not receiving VIP traffic; only {alone} is, so the switch has probably learned the \
                         cluster MAC on the port of {alone}"
                    ),
                    format!(
                        "clear that entry from the switch's MAC table, or wait a few minutes for it to age out; do not \
                         drain or stop {alone} until then"
                    ),
                ),
                (true, _) => (
                    format!("{name} is not receiving VIP traffic, or only part of it, although other hosts are"),
                    "enable unknown-unicast flooding on its switch port, and check for filters, storm control or a wrong \
                     VLAN; other hosts are serving its clients in the meantime"
                        .into(),
                ),
                (false, Arrival::Filtered) => (
                    format!("a firewall on {name} drops delivery probes, so the cluster cannot tell whether VIP traffic \
                         reaches {name}"),
                    format!("on that host, allow UDP port {port} on the VIP interface, including to the VIPs"),
                ),
                _ => return None,
            };
            Some(Problem::new(what, advice).kind("unreached"))
        };
        alive().filter_map(problem).chain(nobody).collect()
    }

    /// Warns about intermittent packet loss, which gossip tolerates but which affects clients.
    pub(super) fn warn_about_loss(&self, warnings: &Warnings) {
        // With a slower heartbeat, probes are sent less often than expected, so do not count any as lost.
        let loss = self
            .monitor
            .history()
            .loss()
            .filter(|_| self.monitor.config().heartbeat < self.monitor.history().interval);
        let where_to_look =
            "the cable, the switch port (including its MTU) and the NIC error counters (`ip -s link`)";
        let (what, advice) = match loss {
            None => return warnings.clear(LOSS),
            Some(Loss::Here) => (
                "some packets sent to this host are being lost, which also affects clients".to_owned(),
                format!("check {where_to_look}, and the switch's storm control settings"),
            ),
            Some(Loss::From(hosts)) => {
                let hosts = hosts.join(" and ");
                let what = format!(
                    "some packets sent by {hosts} are being lost, which also affects replies to clients"
                );
                let advice = format!(
                    "check {where_to_look} on {hosts}; `onemac drain --host NAME` sends new clients to other hosts"
                );
                (what, advice)
            }
        };
        warnings.raise(LOSS, what, advice);
    }
}

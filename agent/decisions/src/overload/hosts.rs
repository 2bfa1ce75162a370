//! Follows the load and the health that every host publishes for one service.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use onemac_core::load::{OVERLOADED_PER_MILLE, ServiceLoad};
use onemac_core::node::Node;
use onemac_core::time::Time;

use super::WARNING_READINGS;
use super::debounced::Debounced;
use super::signal::UNQUANTIFIED_PER_MILLE;

/// For how long an overload or a failure counts as recent.
pub const AFTERMATH: Duration = Duration::from_secs(30);

/// An overload is critical once it has affected all serving hosts for this long, or has cost one
/// of them more than a tenth of its requests.
pub const CRITICAL_AFTER: Duration = Duration::from_mins(1);
const CRITICAL_LOSS_PERCENT: u8 = 10;

/// Number of bad readings that show a peer to be in trouble. One may be due to a burst.
const TROUBLE_READINGS: u8 = 2;

/// How long it takes to see whether a host that has just got clients copes with them.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// A host probably has one heavy client if its packet rate exceeds every other's by this factor.
const HEAVY_CLIENT_FACTOR: f64 = 2.5;

/// How well the other hosts cope, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peers {
    /// A healthy peer serves, and none has recently been in trouble.
    Calm,
    /// No healthy peer serves, or one has just begun to serve or had its first bad reading.
    Uncertain,
    /// A serving peer has recently failed its check, or has been overloaded for a moment.
    Troubled,
    /// A peer has recently been overloaded for several seconds, or most hosts have failed.
    Strained,
}

/// A host that has been overloaded for several seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverloadedHost {
    /// The name of the host.
    pub name: String,
    /// The part of its requests that it has recently lost, if that is measured.
    pub loss_percent: Option<u8>,
    /// Whether it gets far more than its share of the packets.
    pub has_heavy_client: bool,
}

/// The recent past of one service on every member of the cluster.
#[derive(Debug, Default)]
pub struct HostLoads {
    hosts: BTreeMap<String, HostLoad>,
    severe_overload: Debounced,
    last_reading_at: Time,
}

impl HostLoads {
    /// Returns the hosts that have been overloaded for several seconds.
    pub fn overloaded(&self) -> Vec<OverloadedHost> {
        let names = self.hosts.keys();
        names.filter_map(|name| self.overload_of(name)).collect()
    }

    /// Returns a host's overload, if it has lasted for several seconds.
    pub fn overload_of(&self, name: &str) -> Option<OverloadedHost> {
        let host = self.hosts.get(name)?;
        host.overload.is_set.then(|| OverloadedHost {
            name: name.to_owned(),
            loss_percent: host.loss_percent(),
            has_heavy_client: self.has_heavy_client(name),
        })
    }

    /// Returns the hosts that serve clients and keep up with them.
    pub fn with_room(&self) -> Vec<String> {
        let hosts = self.hosts.iter().filter(|(_, host)| host.has_room());
        hosts.map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether the overload has been severe for [`CRITICAL_AFTER`].
    pub fn is_critical(&self) -> bool {
        self.severe_overload.has_lasted(CRITICAL_AFTER)
    }

    pub(super) fn has_heavy_client(&self, name: &str) -> bool {
        let host = self.hosts.get(name);
        host.is_some_and(|host| self.last_reading_at < host.heavy_client_until)
    }

    pub(super) fn is_serving(&self, name: &str) -> bool {
        self.hosts.get(name).is_some_and(|host| host.is_serving)
    }

    /// Returns how well the hosts other than `me` cope.
    pub(super) fn peers(&self, now: Time, me: &str) -> Peers {
        let others = self.hosts.iter().filter(|(name, _)| *name != me);
        let others: Vec<&HostLoad> = others.map(|(_, host)| host).collect();

        if self.have_most_failed(now) || others.iter().any(|host| now < host.overloaded_until) {
            return Peers::Strained;
        }
        if others.iter().any(|host| now < host.troubled_until) {
            return Peers::Troubled;
        }

        let is_served = others.iter().any(|host| host.is_serving && host.is_healthy);
        if is_served && others.iter().all(|host| host.is_steady(now)) {
            Peers::Calm
        } else {
            Peers::Uncertain
        }
    }

    /// Takes note of what the hosts publish. Call this once for each reading.
    pub(super) fn update(&mut self, now: Time, node: &Node, service: &str) {
        self.last_reading_at = now;

        let serving = node.eligible_hosts(service);
        let mut before = std::mem::take(&mut self.hosts);
        for (name, member) in node.view().iter().flat_map(|view| &view.members) {
            let load = node.load_of(name, service);
            let mut host = before.remove(name).unwrap_or_default();

            host.record_health(now, !member.unhealthy.contains(service), load);
            host.record_load(now, serving.contains(&name.as_str()), load);
            self.hosts.insert(name.clone(), host);
        }

        let is_severe = self.are_all_overloaded() || self.has_critical_loss();
        self.severe_overload.record(now, is_severe);
    }

    /// Marks a host that does not keep up and gets far more packets for each slice than any other.
    pub(super) fn find_heavy_client(
        &mut self,
        node: &Node,
        service: &str,
        packets_per_second: impl Fn(&str) -> Option<f64>,
    ) {
        if self.hosts.values().all(|host| host.overload.score == 0) {
            return;
        }

        let Some(table) = node.table(service) else {
            return;
        };

        let mut slice_counts: BTreeMap<&str, u32> = BTreeMap::new();
        for owner in (0..table.slice_count()).filter_map(|slice| table.owner(slice)) {
            *slice_counts.entry(owner).or_default() += 1;
        }

        let mut rates = Vec::new();
        for (name, slices) in slice_counts {
            if let Some(rate) = packets_per_second(name) {
                rates.push((rate / f64::from(slices), name));
            }
        }
        rates.sort_by(|a, b| b.0.total_cmp(&a.0));
        let [(highest, name), (second, _), ..] = rates[..] else {
            return;
        };

        // A host that has shed slices must not stand out merely because few are left.
        let share = f64::from(node.share_of(name, service).percent()) / 100.0;
        if let Some(host) = self.hosts.get_mut(name)
            && host.overload.score > 0
            && highest * share > second * HEAVY_CLIENT_FACTOR
        {
            host.heavy_client_until = self.last_reading_at + AFTERMATH;
        }
    }

    fn have_most_failed(&self, now: Time) -> bool {
        let hosts = self.hosts.values();
        let failed = hosts.clone().filter(|host| now < host.failed_until).count();
        let served = hosts.filter(|host| now < host.served_until).count();
        failed > 1 && failed * 2 > served
    }

    fn are_all_overloaded(&self) -> bool {
        let mut serving = self
            .hosts
            .values()
            .filter(|host| host.is_serving)
            .peekable();
        serving.peek().is_some() && serving.all(|host| host.overload.score > 0)
    }

    fn has_critical_loss(&self) -> bool {
        let mut losses = self.hosts.values().filter_map(HostLoad::loss_percent);
        losses.any(|percent| percent > CRITICAL_LOSS_PERCENT)
    }
}

/// The recent past of one service on one host. The times say until when an event is recent.
#[derive(Debug, Default)]
struct HostLoad {
    is_serving: bool,
    is_healthy: bool,
    has_signal: bool,
    overload: Debounced,
    /// The latest measured signals, in thousandths.
    losses: VecDeque<u16>,
    settling_until: Time,
    served_until: Time,
    troubled_until: Time,
    overloaded_until: Time,
    failed_until: Time,
    heavy_client_until: Time,
}

impl HostLoad {
    fn has_room(&self) -> bool {
        self.is_serving && self.has_signal && self.overload.score == 0
    }

    fn is_steady(&self, now: Time) -> bool {
        self.overload.score == 0 && now >= self.settling_until
    }

    fn loss_percent(&self) -> Option<u8> {
        let total: usize = self.losses.iter().copied().map(usize::from).sum();
        let per_mille = total.checked_div(self.losses.len())?;
        let percent = ((per_mille + 5) / 10).min(100) as u8;
        (per_mille >= OVERLOADED_PER_MILLE.into()).then_some(percent)
    }

    fn record_health(&mut self, now: Time, is_healthy: bool, load: ServiceLoad) {
        let has_just_failed = self.is_serving && self.is_healthy && !is_healthy;
        self.is_healthy = is_healthy;
        if !has_just_failed {
            return;
        }

        self.troubled_until = now + AFTERMATH;
        // Servers that are restarted in turn are no sign of a surge.
        if !load.is_port_closed {
            self.failed_until = now + AFTERMATH;
        }
    }

    fn record_load(&mut self, now: Time, is_serving: bool, load: ServiceLoad) {
        if is_serving && !self.is_serving {
            self.settling_until = now + SETTLING_TIME;
        }
        self.is_serving = is_serving;
        self.has_signal = load.overload_per_mille.is_some();
        if is_serving {
            self.served_until = now + AFTERMATH;
        }

        // Without clients, a hung server still drops its health checks.
        let is_overloaded = is_serving && load.is_overloaded();
        self.overload.record(now, is_overloaded);
        if is_overloaded && self.overload.score >= TROUBLE_READINGS {
            self.troubled_until = now + AFTERMATH;
        }
        if is_overloaded && self.overload.is_set {
            self.overloaded_until = now + AFTERMATH;
        }

        match load.overload_per_mille {
            None | Some(UNQUANTIFIED_PER_MILLE) => self.losses.clear(),
            Some(per_mille) if is_serving => self.losses.push_front(per_mille),
            Some(_) => self.losses.push_front(0),
        }
        self.losses.truncate(WARNING_READINGS.into());
    }
}

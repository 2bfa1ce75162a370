//! Chooses the percentage of its weight that this host asks for in each service.
//!
//! `slow_start` and `balance` each provide one factor of the [`Share`]. A host decides only about
//! its own share. The view and the handover do the rest, so no choice made here affects safety.
//!
//! A host takes a step only when the hosts agree and the previous handover has finished.

mod balance;
mod slow_start;

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_config::{Balance, ClusterConfig, Service};
use onemac_core::load::Share;
use onemac_core::node::Node;
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_core::view::ViewId;

use self::balance::{Balancer, Peer};
use self::slow_start::{Ramp, Situation};

/// Interval between two decisions while the view stays the same.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);

/// This host's shares by service.
pub type OwnShares = BTreeMap<String, Share>;

/// The rules of the services that have `slow_start` or `balance: load`.
#[derive(Default)]
pub(crate) struct ShareRules {
    rules: BTreeMap<String, Rule>,
    /// The shares from before the host began to leave.
    pub while_serving: OwnShares,
    /// The view of the last decision.
    view: Option<ViewId>,
    due: Time,
}

/// Whether this host sheds clients of a service when it is overloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shedding {
    /// The service has fixed shares.
    Off,
    Allowed,
    /// Shedding has only moved the overload to another host.
    Stopped,
}

/// What the rules read.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub node: &'a Node,
    pub config: &'a ClusterConfig,
    pub me: &'a str,
}

impl ShareRules {
    /// Continues with the shares of an agent that left the cluster only to be restarted.
    pub fn continue_after_restart(&mut self, now: Time, shares: OwnShares) {
        for (service, share) in shares {
            let rule = Rule {
                ramp: Ramp::after_restart(now, share.slow_start),
                balancer: Balancer::new(now, share.balance),
            };
            self.rules.insert(service, rule);
        }
        self.due = now;
    }

    /// Takes note of a service's load sample, which the core already has.
    pub fn record_sample(
        &mut self,
        facts: Facts<'_>,
        service: &str,
        has_heavy_client: impl Fn() -> bool,
    ) {
        // A sample from the middle of a handover says little about either share.
        if let Some(rule) = self.rules.get_mut(service)
            && facts.node.is_settled()
        {
            let own = facts.overload(facts.me, service);
            rule.balancer.set_heavy_client(has_heavy_client());
            rule.balancer.record(own, &facts.balance_peers(service));
        }
    }

    pub fn shedding(&self, config: &ClusterConfig, service: &str) -> Shedding {
        let Some(rule) = self.rules.get(service) else {
            return Shedding::Off;
        };

        match config.service(service).map(|service| service.balance) {
            Some(Balance::Load) if rule.balancer.is_stopped() => Shedding::Stopped,
            Some(Balance::Load) => Shedding::Allowed,
            Some(Balance::Fixed) | None => Shedding::Off,
        }
    }

    /// Stops shedding for a while, because the overload follows one of this host's clients.
    pub fn stop_shedding(&mut self, service: &str) {
        if let Some(rule) = self.rules.get_mut(service) {
            rule.balancer.stop();
        }
    }

    /// Takes the steps that are due, and returns the shares to publish.
    pub fn update(&mut self, now: Time, facts: Facts<'_>) -> OwnShares {
        let view = facts.node.view().map(|view| view.id);
        if view == self.view && now < self.due {
            return OwnShares::new();
        }
        self.view = view;
        self.due = now + UPDATE_INTERVAL;

        let mut before = std::mem::take(&mut self.rules);
        let mut shares = OwnShares::new();
        for service in &facts.config.services {
            if service.slow_start.is_none() && service.balance != Balance::Load {
                continue;
            }

            // An agent that continues an incarnation finds its predecessor's share in the core.
            let name = &service.name;
            let known = before.remove(name);
            let mut rule = known.unwrap_or_else(|| Rule::new(now, facts.share(facts.me, name)));
            rule.update(now, facts, service);

            shares.insert(name.clone(), rule.share());
            self.rules.insert(name.clone(), rule);
        }
        if facts.node.state().is_serving() {
            self.while_serving.clone_from(&shares);
        }

        // A reload has removed the keys from the remaining services.
        shares.extend(before.into_keys().map(|name| (name, Share::FULL)));
        shares
    }
}

/// The state of one service and its followers.
struct Rule {
    ramp: Ramp,
    balancer: Balancer,
}

impl Rule {
    fn new(now: Time, share: Share) -> Self {
        Rule {
            ramp: Ramp::new(now, share.slow_start),
            balancer: Balancer::new(now, share.balance),
        }
    }

    fn share(&self) -> Share {
        Share {
            slow_start: self.ramp.percent(),
            balance: self.balancer.percent(),
        }
    }

    fn update(&mut self, now: Time, facts: Facts<'_>, service: &Service) {
        let name = &service.name;
        let may_step = || facts.is_handover_complete(name);

        match service.slow_start {
            Some(duration) => {
                let situation = facts.ramp_situation(name);
                self.ramp.update(now, duration, situation, may_step);
            }
            None => self.ramp = Ramp::new(now, 100),
        }

        match service.balance {
            Balance::Load => self.balancer.update(now, may_step),
            Balance::Fixed => self.balancer = Balancer::new(now, 100),
        }
    }
}

impl<'a> Facts<'a> {
    fn share(self, host: &str, service: &str) -> Share {
        self.node.load_of(host, service).share
    }

    /// Returns the names of a service and its followers.
    fn group(self, leader: &'a str) -> impl Iterator<Item = &'a str> {
        let services = self.config.services.iter();
        services
            .filter(move |service| service.follows.as_deref() == Some(leader))
            .map(|service| service.name.as_str())
            .chain([leader])
    }

    fn is_handover_complete(self, leader: &'a str) -> bool {
        self.group(leader)
            .all(|service| self.node.is_handover_complete(service))
    }

    /// Returns a host's worst sample for a service and its followers.
    fn overload(self, host: &str, leader: &'a str) -> Option<u16> {
        self.group(leader)
            .filter_map(|service| self.node.load_of(host, service).overload_per_mille)
            .max()
    }

    /// Returns the hosts that this one may exchange clients with.
    fn balance_peers(self, service: &'a str) -> Vec<Peer> {
        let hosts = self.node.eligible_hosts(service);
        let view = self.node.view();
        let shares_apply = view.is_some_and(|view| self.node.all_heard(&view.members));
        if !shares_apply || !hosts.contains(&self.me) {
            return Vec::new();
        }

        let own = self.share(self.me, service);
        let mut peers = Vec::new();
        for host in hosts {
            // A host that is still warming up has room only because of that.
            let share = self.share(host, service);
            if host != self.me
                && share.slow_start >= own.slow_start
                && let Some(overload_per_mille) = self.overload(host, service)
            {
                peers.push(Peer {
                    name: host.into(),
                    percent: share.balance,
                    overload_per_mille,
                });
            }
        }
        peers
    }

    fn ramp_situation(self, service: &'a str) -> Situation {
        let mut situation = Situation {
            is_in_service: self.is_in_service(service),
            ..Situation::default()
        };

        let mut warm_peers = Vec::new();
        let hosts = self.config.hosts.iter();
        for peer in hosts.filter_map(|host| self.node.live_report(&host.name)) {
            if peer.state == HostState::Joining || peer.health_failures.contains_key(service) {
                situation.has_starting_peer = true;
            } else if self.share(&peer.host, service).slow_start > slow_start::FIRST_PERCENT {
                warm_peers.push(peer.host.as_str());
            }
        }

        situation.has_warm_peer = !warm_peers.is_empty();
        situation.is_needed = !self.is_overloaded(self.me, service)
            && situation.has_warm_peer
            && warm_peers
                .iter()
                .all(|peer| self.is_overloaded(peer, service));
        situation
    }

    fn is_overloaded(self, host: &str, leader: &'a str) -> bool {
        self.group(leader)
            .any(|service| self.node.load_of(host, service).is_overloaded())
    }

    /// Returns whether this host is healthy and gets clients. Hosts that serve although all checks
    /// fail are not, so that they keep equal shares whichever failed first.
    fn is_in_service(self, service: &str) -> bool {
        let me = self.node.view().and_then(|view| view.members.get(self.me));
        me.is_some_and(|me| me.eligible && !me.unhealthy.contains(service))
            && self.node.eligible_hosts(service).contains(&self.me)
    }
}

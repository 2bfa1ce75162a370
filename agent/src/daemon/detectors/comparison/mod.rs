//! Connects the [comparison of hosts](onemac_decisions::comparison) to the kernel and to the other
//! hosts.

mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use onemac_config::ClusterConfig;
use onemac_core::node::Node;
use onemac_core::report::Report;
use onemac_core::time::Time;
use onemac_decisions::comparison::ports::compared_ports;
use onemac_decisions::comparison::tally::{Finding, Tally};
use onemac_decisions::comparison::{ClusterState, INTERVAL, Outcome, Situation};

use self::round::Rounds;
use crate::config::setup;
use crate::daemon::context::Context;
use crate::daemon::network::transports::Transports;
use crate::gossip::peer_message::PeerMessage;
use crate::kernel::netfilter::Netfilter;
use crate::util::paced::{Pace, PacedJob};

const PACE: Pace = Pace {
    min_pause: INTERVAL,
    cpu_factor: 30,
};

pub struct Comparer {
    rounds: PacedJob<(Time, Outcome), Rounds>,
    /// Each peer's latest tally, and the time at which it was counted.
    tallies: BTreeMap<String, (Time, Arc<Tally>)>,
    findings: Vec<Finding>,
    /// When the config was last found to have no ports to compare.
    idle_at: Option<Time>,
}

impl Comparer {
    pub fn new() -> Self {
        Comparer {
            rounds: PacedJob::new("comparison"),
            tallies: BTreeMap::new(),
            findings: Vec::new(),
            idle_at: None,
        }
    }

    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    pub fn record_tally(&mut self, from: String, counted_at: Time, tally: Tally) {
        self.tallies.insert(from, (counted_at, Arc::new(tally)));
    }

    /// Does what is due. No timer is needed, because heartbeats wake the loop often enough.
    pub fn tick(
        &mut self,
        now: Time,
        context: &Context,
        node: &Node,
        netfilter: &Netfilter,
        transports: &Transports,
    ) {
        if let Some((counted_at, outcome)) = self.rounds.take_finished().and_then(|run| run.output)
        {
            let message = PeerMessage::Tally {
                age_ms: now.since(counted_at).as_millis() as u32,
                tally: outcome.tally,
            };
            send_to_peers(&message, &context.config, node, transports);

            self.findings = outcome.findings;
            netfilter.watch_ports(outcome.watched.iter().map(setup::kernel_port).collect());
        }

        let is_idle = self.idle_at.is_some_and(|at| now.since(at) < INTERVAL);
        if !is_idle && self.rounds.is_due(now, PACE) {
            self.start_round(now, context, node, netfilter);
        }
    }

    fn start_round(&mut self, now: Time, context: &Context, node: &Node, netfilter: &Netfilter) {
        self.tallies.retain(|host, _| node.is_peer_alive(host));

        let ports = compared_ports(&context.config);
        if ports.is_empty() {
            self.idle_at = Some(now);
            self.findings.clear();
            return;
        }

        let hosts = node.status(now).hosts;
        let alive = hosts.iter().filter(|host| host.alive);
        let reports: Vec<&Report> = alive.map(|host| &*host.report).collect();

        let cluster = ClusterState {
            view: node.view().map(|view| view.id),
            is_settled: node.is_settled(),
            reports: &reports,
            session_services: &setup::connection_tracking(&context.config).sessions,
        };

        let services: BTreeSet<&String> = ports.iter().map(|port| &port.service).collect();
        let tables = services
            .into_iter()
            .filter_map(|service| Some((service.clone(), node.table(service)?.clone())));

        let situation = Situation {
            me: context.host.name.clone(),
            basis: cluster.basis(&ports, netfilter.installs()),
            tables: tables.collect(),
            drained: cluster.drained_hosts(),
            tallies: self.tallies.clone(),
            ports,
        };
        self.rounds.start(move |rounds| rounds.run(&situation));
    }
}

fn send_to_peers(
    message: &PeerMessage,
    config: &ClusterConfig,
    node: &Node,
    transports: &Transports,
) {
    let hosts = config.hosts.iter().map(|host| host.name.as_str());
    let peers = hosts.filter(|host| node.is_peer_alive(host));
    transports.send_to_each(peers, message);
}

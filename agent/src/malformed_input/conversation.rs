//! Runs agents without a network and records the messages they exchange.

use std::sync::OnceLock;
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::node::{Action, Input, Node, StartParams};
use onemac_core::time::Time;
use onemac_decisions::agent::{Agent, Output};
use onemac_decisions::configs::{Configs, HashedConfig, SavedState};
use onemac_decisions::exchange::Via;
use onemac_decisions::frames::Frames;
use onemac_decisions::sensors::NoSockets;

use crate::config::secret::Secrets;

pub const CONFIG: &str = "
cluster: c
secret_file: s
vips: [192.0.2.53, '2001:db8::53']
slices: 16
hosts:
  - { name: a, gossip: 192.0.2.1:7946, interface: eth0 }
  - { name: b, gossip: 192.0.2.2:7946, interface: eth0 }
  - { name: c, gossip: 192.0.2.3:7946, interface: eth0 }
services:
  - { name: dns, ports: [53], protocols: [udp, tcp] }
  - { name: web, ports: [80], mode: single, hosts: [b, a] }
";

/// Returns the parsed configuration.
pub fn config() -> &'static ClusterConfig {
    static READ: OnceLock<ClusterConfig> = OnceLock::new();
    READ.get_or_init(|| onemac_config::parse("", CONFIG).unwrap())
}

pub fn secrets() -> Secrets {
    Secrets::parse(&"07".repeat(32)).unwrap()
}

pub fn configs(host: &str) -> Configs {
    let (key, me) = (*secrets().hash_key(), config().host(host).unwrap().clone());
    Configs::new(
        HashedConfig::new(config().clone(), &key),
        key,
        me,
        String::new(),
        SavedState::default(),
    )
}

/// An agent with a fake kernel that accepts every change.
pub struct Host {
    pub agent: Agent,
    pub now: Time,
}

impl Host {
    pub fn new(name: &str, run: u8) -> Self {
        let now = Time::from_millis(1000);
        let start = StartParams {
            incarnation: 1000 + u64::from(run),
            ..configs(name).start_params()
        };
        Self::from_node(Node::start(start, now), name, run, now)
    }

    pub fn from_node(node: Node, name: &str, run: u8, now: Time) -> Self {
        let mut agent = Agent::new(
            now,
            node,
            configs(name),
            Frames::new("c", &[], [0; 6]),
            [run; 8],
        );
        agent.set_dedicated_network(false);
        Host { agent, now }
    }

    /// Passes an input to the core and returns the messages that the agent broadcasts.
    fn handle(&mut self, input: Input) -> Vec<Vec<u8>> {
        self.agent.handle(self.now, input);
        self.messages()
    }

    fn messages(&mut self) -> Vec<Vec<u8>> {
        let mut sent = Vec::new();
        while let Some(output) = self.agent.poll(self.now, &mut NoSockets::default()) {
            let input = match output {
                Output::Report(_, outgoing) => {
                    sent.extend(outgoing.messages);
                    Input::Sent { at: self.now }
                }
                Output::Action(Action::Apply(change)) => Input::Committed {
                    change: change.id,
                    ok: true,
                },
                Output::Action(Action::Renew { lease_until }) => {
                    Input::Renewed { until: lease_until }
                }
                _ => continue,
            };
            self.agent.handle(self.now, input);
        }
        sent
    }

    pub fn receive(&mut self, via: Via<'_>, message: &[u8]) -> Vec<Vec<u8>> {
        self.agent.receive(self.now, [(via, message)]);
        self.messages()
    }

    pub fn wait(&mut self, time: Duration) -> Vec<Vec<u8>> {
        self.now = self.now + time;
        let mut sent = self.handle(Input::Frame);
        sent.extend(self.handle(Input::Tick));
        sent
    }
}

/// Returns the messages that two hosts exchange until both are serving, and during a subsequent
/// drain.
pub fn conversation() -> Vec<Vec<u8>> {
    let (mut a, mut b) = (Host::new("a", 1), Host::new("b", 2));
    let mut all = Vec::new();
    for round in 0..80 {
        let mut from_a = a.wait(Duration::from_millis(50));
        if round == 60 {
            from_a.extend(a.handle(Input::Drain {
                service: Some("dns".into()),
            }));
        }
        let mut from_b = b.wait(Duration::from_millis(50));
        for message in &from_a {
            from_b.extend(b.receive(Via::Datagram("a"), message));
        }
        for message in &from_b {
            all.extend(a.receive(Via::Frame, message));
        }
        all.extend(from_a);
        all.extend(from_b);
    }
    assert!(
        b.agent.agreed() && !b.agent.own_claims().is_empty(),
        "the samples hold no claims"
    );
    all.sort_unstable();
    all.dedup();
    all
}

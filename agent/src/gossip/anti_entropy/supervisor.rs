//! Starts chitchat, and starts it again whenever its task ends. Serving does not depend on it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use chitchat::{Chitchat, ChitchatConfig, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::transport::ChitchatTransport;
use super::{BASE64, BODY_KEY, GIVEN_UP_KEY, Identity, TASK_NAME};
use crate::util::panics;

/// Phi threshold above which chitchat considers a member dead. It corresponds to 6 to 8 intervals.
const PHI: f64 = 8.0;
/// Number of rounds for which chitchat keeps a dead member. Digests list it for half of them.
pub const GRACE_ROUNDS: u32 = 12;

/// Longest delay before a restart, in rounds. The delay starts at one round, and doubles.
const MAX_DELAY_ROUNDS: u32 = 12;
/// Number of rounds without a failure after which the delay starts again.
const STABLE_ROUNDS: u32 = 120;

pub struct Supervisor {
    pub me: Identity,
    /// Interval between rounds.
    pub interval: Duration,
    pub transport: ChitchatTransport,
    pub bodies: mpsc::UnboundedSender<Vec<u8>>,
}

impl Supervisor {
    pub async fn run(self) {
        let mut delay = self.interval;

        // Peers would ignore a member whose heartbeats and versions start again. Incarnations count
        // milliseconds, so the next agent's generation is still higher.
        for generation in self.me.incarnation..=u64::MAX {
            let started_at = Instant::now();
            let outcome = self.run_chitchat(generation).await;
            self.transport.shared.instance.lock().take();

            if started_at.elapsed() >= self.interval * STABLE_ROUNDS {
                delay = self.interval;
            }
            report_end(outcome, delay);

            sleep(delay).await;
            delay = (delay * 2).min(self.interval * MAX_DELAY_ROUNDS);
        }
    }

    /// Runs one instance until its task ends.
    async fn run_chitchat(&self, generation: u64) -> anyhow::Result<()> {
        let handle = spawn_chitchat(self.config(generation), Vec::new(), &self.transport).await?;
        handle.with_chitchat(|chitchat| self.attach(chitchat)).await;

        let ended = handle.termination_watcher();
        *self.transport.shared.instance.lock() = Some(handle);
        ended.await
    }

    /// Gives a new instance this host's keys, and subscribes to those of the other hosts.
    fn attach(&self, chitchat: &mut Chitchat) {
        let shared = &self.transport.shared;
        for (key, value) in &*shared.own_keys.lock() {
            chitchat.self_node_state().set(key, value);
        }

        let bodies = self.bodies.clone();
        let listener = chitchat.subscribe_event(BODY_KEY, move |event| {
            if let Ok(body) = BASE64.decode(event.value) {
                let _ = bodies.send(body);
            }
        });
        listener.forever();

        let runs = Arc::clone(&shared.runs);
        let listener = chitchat.subscribe_event(GIVEN_UP_KEY, move |event| {
            // The event has the rest of a key that starts with the subscribed one.
            if event.key.is_empty() {
                runs.lock().record_given_up(event.node, event.value);
            }
        });
        listener.forever();
    }

    fn config(&self, generation: u64) -> ChitchatConfig {
        let Supervisor { me, interval, .. } = self;
        let grace_period = *interval * GRACE_ROUNDS;
        let seeds = self.transport.shared.socket.peer_addresses();

        let failure_detector_config = FailureDetectorConfig {
            phi_threshold: PHI,
            initial_interval: *interval,
            max_interval: *interval * 20,
            dead_node_grace_period: grace_period,
            ..FailureDetectorConfig::default()
        };

        ChitchatConfig {
            chitchat_id: ChitchatId::new(me.host.as_str(), generation, me.address),
            cluster_id: me.cluster.clone(),
            gossip_interval: *interval,
            listen_addr: me.address,
            seed_nodes: seeds.iter().map(SocketAddr::to_string).collect(),
            failure_detector_config,
            marked_for_deletion_grace_period: grace_period,
            catchup_callback: None,
            extra_liveness_predicate: None,
        }
    }
}

fn report_end(outcome: anyhow::Result<()>, delay: Duration) {
    let why = match outcome {
        Ok(()) => "unknown reason".into(),
        Err(error) => format!("{error:#}"),
    };
    let seconds = delay.as_secs();

    tracing::warn!("gossip has stopped ({why}) and restarts in {seconds} s; serving continues");
    panics::record_restart(TASK_NAME);
}

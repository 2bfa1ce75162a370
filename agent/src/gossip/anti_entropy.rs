//! Anti-entropy protocol, implemented by running chitchat over the gossip socket.
//!
//! It ensures that every report body eventually reaches every host despite packet loss, through
//! other hosts if necessary. It also carries each host's measured traffic. Liveness is decided only
//! by heartbeats and the core. chitchat's own failure detector is used only to choose gossip
//! partners and to discard stale measurements.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use chitchat::transport::{Socket, Transport};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable,
    FailureDetectorConfig, Serializable, spawn_chitchat,
};
use tokio::sync::{Mutex, mpsc};

use super::auth::Kind;
use super::socket::{Datagram, GossipSocket};
use crate::observe::status::{GivenUp, PacketRates};

/// Key under which chitchat stores each host's report body.
const BODY_KEY: &str = "body";
/// Key of the measured traffic, as JSON. Every release takes any key that starts with [`BODY_KEY`]
/// for a report body.
const TRAFFIC_KEY: &str = "traffic";
/// Key of the counts of given-up connections, as JSON.
const GIVEN_UP_KEY: &str = "given_up";

/// Interval between chitchat rounds. A host requests lost messages at the next heartbeat, so the
/// rounds only repair losses that it cannot detect.
pub const INTERVAL: Duration = Duration::from_secs(5);

/// Maximum size of a value, in bytes. Larger bodies are not published, because chitchat never
/// replicates a 64 KiB value and it would block all later updates.
const VALUE_MAX: usize = 48 << 10;

/// Phi threshold above which chitchat gossips with a host less often. It corresponds to 6 to 8
/// intervals.
const PHI: f64 = 8.0;

/// Background task that replicates report bodies to all hosts.
pub struct AntiEntropy {
    handle: ChitchatHandle,
}

/// Identity of a host in chitchat.
pub struct Identity {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the host.
    pub host: String,
    /// Gossip address of the host.
    pub address: SocketAddr,
    /// Identifies this run of the agent. It increases with every start.
    pub incarnation: u64,
}

impl AntiEntropy {
    /// Starts gossiping with `seeds` over `socket`. Datagrams are read from `incoming`, and other
    /// hosts' report bodies are sent to `bodies`.
    pub async fn start(
        me: Identity,
        seeds: &[SocketAddr],
        socket: Arc<GossipSocket>,
        incoming: mpsc::Receiver<Datagram>,
        bodies: mpsc::UnboundedSender<Vec<u8>>,
    ) -> anyhow::Result<Self> {
        let config = chitchat_config(me, seeds);
        let transport = ChitchatTransport {
            socket,
            incoming: Mutex::new(Some(incoming)),
        };
        let handle = spawn_chitchat(config, Vec::new(), &transport).await?;

        handle
            .with_chitchat(|chitchat| {
                let bodies = bodies.clone();
                let listener = chitchat.subscribe_event(BODY_KEY, move |event| {
                    if let Ok(body) = BASE64.decode(event.value) {
                        let _ = bodies.send(body);
                    }
                });
                listener.forever();
            })
            .await;
        Ok(AntiEntropy { handle })
    }

    /// Publishes this host's latest report body in the next gossip round.
    pub async fn publish(&self, body: &[u8]) {
        let value = BASE64.encode(body);
        if value.len() > VALUE_MAX {
            return;
        }
        self.handle
            .with_chitchat(|chitchat| chitchat.self_node_state().set(BODY_KEY, value.as_str()))
            .await;
    }

    /// Publishes this host's traffic whenever it has been measured.
    pub fn publish_traffic(&self, mut measurements: mpsc::Receiver<Option<PacketRates>>) {
        let chitchat = self.handle.chitchat();
        tokio::spawn(async move {
            while let Some(rates) = measurements.recv().await {
                chitchat
                    .lock()
                    .await
                    .self_node_state()
                    .set(TRAFFIC_KEY, serde_json::json!(rates));
            }
        });
    }

    /// Returns the traffic that a host's current agent has published, if any.
    pub fn traffic_of(&self, host: &str) -> Option<PacketRates> {
        let chitchat = self.handle.chitchat();
        // All users of the lock run on this thread, and none holds it while it waits.
        let chitchat = chitchat.try_lock().ok()?;

        let runs = chitchat.live_nodes().filter(|id| *id.node_id == *host);
        let latest_run = runs.max_by_key(|id| id.generation_id)?;
        let state = chitchat.node_state(latest_run)?;
        serde_json::from_str(state.get(TRAFFIC_KEY)?).ok()
    }

    /// Publishes the counts of given-up connections. They are sent at once, because
    /// `onemac drain --wait` may be running on any of the `peers`.
    pub async fn publish_given_up(
        &self,
        totals: &GivenUp,
        peers: impl Iterator<Item = SocketAddr>,
    ) {
        let value = serde_json::json!(totals);
        self.handle
            .with_chitchat(|chitchat| chitchat.self_node_state().set(GIVEN_UP_KEY, &value))
            .await;

        for peer in peers {
            let _ = self.handle.gossip(peer);
        }
    }

    /// Returns the counts of given-up connections that a host's latest agent has published, if any.
    pub fn given_up_by(&self, host: &str) -> Option<GivenUp> {
        let chitchat = self.handle.chitchat();
        let chitchat = chitchat.try_lock().ok()?;

        let runs = chitchat
            .node_states()
            .iter()
            .filter(|(id, _)| *id.node_id == *host);
        let (_, state) = runs.max_by_key(|(id, _)| id.generation_id)?;
        serde_json::from_str(state.get(GIVEN_UP_KEY)?).ok()
    }

    /// Returns a future that completes if the gossip task terminates unexpectedly.
    pub fn terminated(&self) -> impl Future<Output = anyhow::Result<()>> + use<> {
        self.handle.termination_watcher()
    }
}

fn chitchat_config(me: Identity, seeds: &[SocketAddr]) -> ChitchatConfig {
    let failure_detector_config = FailureDetectorConfig {
        phi_threshold: PHI,
        initial_interval: INTERVAL,
        max_interval: INTERVAL * 20,
        dead_node_grace_period: Duration::from_secs(3600),
        ..FailureDetectorConfig::default()
    };

    ChitchatConfig {
        chitchat_id: ChitchatId::new(me.host, me.incarnation, me.address),
        cluster_id: me.cluster,
        gossip_interval: INTERVAL,
        listen_addr: me.address,
        seed_nodes: seeds.iter().map(ToString::to_string).collect(),
        failure_detector_config,
        marked_for_deletion_grace_period: Duration::from_secs(3600),
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

struct ChitchatTransport {
    socket: Arc<GossipSocket>,
    incoming: Mutex<Option<mpsc::Receiver<Datagram>>>,
}

#[async_trait]
impl Transport for ChitchatTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let incoming = self.incoming.lock().await.take();
        let incoming =
            incoming.ok_or_else(|| anyhow::anyhow!("the gossip transport is already open"))?;
        Ok(Box::new(ChitchatSocket {
            socket: Arc::clone(&self.socket),
            incoming,
        }))
    }
}

struct ChitchatSocket {
    socket: Arc<GossipSocket>,
    incoming: mpsc::Receiver<Datagram>,
}

#[async_trait]
impl Socket for ChitchatSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.socket
            .send(to, Kind::Chitchat, &message.serialize_to_vec());
        Ok(())
    }

    // chitchat cancels this future on every round. That is safe because unread datagrams stay in
    // the queue.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let Some((from, bytes)) = self.incoming.recv().await else {
                anyhow::bail!("the gossip socket was closed");
            };
            if let Ok(message) = ChitchatMessage::deserialize(&mut bytes.as_slice()) {
                return Ok((from, message));
            }
        }
    }
}

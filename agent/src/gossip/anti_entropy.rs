//! Anti-entropy: chitchat over the gossip socket.
//!
//! A body reaches every host in the end, whatever was lost, through other hosts if need be. Heartbeats alone, and the core,
//! decide whether a host lives: chitchat's own failure detector only chooses its gossip partners.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use chitchat::transport::{Socket, Transport};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable, FailureDetectorConfig,
    Serializable, spawn_chitchat,
};
use tokio::sync::{Mutex, mpsc};

use super::auth::Kind;
use super::socket::{Datagram, GossipSocket};

/// Key under which chitchat stores each host's body.
const KEY: &str = "body";

/// Interval of chitchat's rounds. A host asks for lost messages at the next heartbeat; the rounds are for losses that it cannot
/// notice.
pub const INTERVAL: Duration = Duration::from_secs(5);

/// Limit of a value, in bytes. A longer body is not spread: chitchat never replicates one of 64 KiB, and that blocks all later
/// ones.
const VALUE_MAX: usize = 48 << 10;

/// Suspicion at which chitchat gossips less with a host: 6 to 8 intervals.
const PHI: f64 = 8.0;

/// Task that spreads bodies.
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
    /// Number of the run; grows with every start.
    pub incarnation: u64,
}

impl AntiEntropy {
    /// Starts gossiping over `socket` with `seeds`. `incoming` brings datagrams; `bodies` gets other hosts' bodies.
    pub async fn start(
        me: Identity,
        seeds: &[SocketAddr],
        socket: Arc<GossipSocket>,
        incoming: mpsc::Receiver<Datagram>,
        bodies: mpsc::UnboundedSender<Vec<u8>>,
    ) -> anyhow::Result<Self> {
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(me.host.clone(), me.incarnation, me.address),
            cluster_id: me.cluster,
            gossip_interval: INTERVAL,
            listen_addr: me.address,
            seed_nodes: seeds.iter().map(ToString::to_string).collect(),
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: PHI,
                initial_interval: INTERVAL,
                max_interval: INTERVAL * 20,
                dead_node_grace_period: Duration::from_secs(3600),
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: Duration::from_secs(3600),
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let transport = ChitchatTransport { socket, incoming: Mutex::new(Some(incoming)) };
        let handle = spawn_chitchat(config, Vec::new(), &transport).await?;
        handle
            .with_chitchat(|chitchat| {
                let bodies = bodies.clone();
                let listener = chitchat.subscribe_event(KEY, move |event| {
                    if let Ok(body) = BASE64.decode(event.value) {
                        let _ = bodies.send(body);
                    }
                });
                listener.forever();
            })
            .await;
        Ok(AntiEntropy { handle })
    }

    /// Hands this host's newest body to the next round.
    pub async fn publish(&self, body: &[u8]) {
        let value = BASE64.encode(body);
        if value.len() > VALUE_MAX {
            return;
        }
        self.handle.with_chitchat(|c| c.self_node_state().set(KEY, value.as_str())).await;
    }

    /// Waits for the unexpected end of gossiping.
    pub fn ended(&self) -> impl Future<Output = anyhow::Result<()>> + use<> {
        self.handle.termination_watcher()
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
        let incoming = incoming.ok_or_else(|| anyhow::anyhow!("the gossip transport is already open"))?;
        Ok(Box::new(ChitchatSocket { socket: Arc::clone(&self.socket), incoming }))
    }
}

struct ChitchatSocket {
    socket: Arc<GossipSocket>,
    incoming: mpsc::Receiver<Datagram>,
}

#[async_trait]
impl Socket for ChitchatSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.socket.send(to, Kind::Chitchat, &message.serialize_to_vec());
        Ok(())
    }

    // chitchat cancels this on every round: the queue keeps the remaining datagrams.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (from, bytes) =
                self.incoming.recv().await.ok_or_else(|| anyhow::anyhow!("the gossip socket was closed"))?;
            if let Ok(message) = ChitchatMessage::deserialize(&mut bytes.as_slice()) {
                return Ok((from, message));
            }
        }
    }
}

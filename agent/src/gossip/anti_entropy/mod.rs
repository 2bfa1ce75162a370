//! Anti-entropy protocol, implemented by running chitchat over the gossip socket.
//!
//! It ensures that every report body eventually reaches every host despite packet loss, through
//! other hosts if necessary. It also carries each host's measured traffic, the serials of its
//! DNS zones, and its counts of given-up connections. Liveness is decided only by heartbeats and
//! the core. chitchat's own failure detector is used only to choose gossip partners and to discard
//! stale measurements.
//!
//! A body is published once it has been unchanged for ten seconds, and its arrival is no evidence
//! that its host is alive. Besides being displayed, the traffic decides trials and shedding under
//! overload. The zones take at most 32 KiB.

mod digest;
mod runs;
mod supervisor;
#[cfg(test)]
mod tests;
mod transport;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use chitchat::{Chitchat, ChitchatHandle};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use self::runs::Runs;
use self::supervisor::Supervisor;
use self::transport::ChitchatTransport;
use super::socket::{Datagram, GossipSocket};
use crate::observe::status::{GivenUp, PacketRates};
use crate::observe::zones::ZoneReport;

/// Key under which chitchat stores each host's report body.
const BODY_KEY: &str = "body";
/// Key of the measured traffic, as JSON. Every release takes any key that starts with [`BODY_KEY`]
/// for a report body.
const TRAFFIC_KEY: &str = "traffic";
/// Key of the versions of the DNS zones, as JSON.
const ZONES_KEY: &str = "zones";
/// Key of the counts of given-up connections, as JSON.
const GIVEN_UP_KEY: &str = "given_up";

/// Interval between chitchat rounds. A host requests lost messages at the next heartbeat, so the
/// rounds only repair losses that it cannot detect.
pub const INTERVAL: Duration = Duration::from_secs(5);

/// Maximum size of a value, in bytes. Larger bodies are not published, because chitchat never
/// replicates a 64 KiB value and it would block all later updates.
const VALUE_MAX: usize = 48 << 10;

/// Name of chitchat's task in warnings.
const TASK_NAME: &str = "gossip";

/// Background task that replicates report bodies to all hosts. It ends when this is dropped.
pub struct AntiEntropy {
    host: String,
    shared: Arc<Shared>,
    supervisor: JoinHandle<()>,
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

/// The state that outlasts a restart of chitchat.
struct Shared {
    socket: Arc<GossipSocket>,
    /// The running instance, or `None` while it waits for its start.
    instance: Mutex<Option<ChitchatHandle>>,
    /// The latest value of each key that this host has published.
    own_keys: Mutex<BTreeMap<&'static str, String>>,
    runs: Arc<Mutex<Runs>>,
}

impl AntiEntropy {
    /// Starts gossiping with the peers of `socket`. Datagrams are read from `incoming`, and other
    /// hosts' report bodies are sent to `bodies`.
    pub fn start(
        me: Identity,
        socket: Arc<GossipSocket>,
        incoming: mpsc::Receiver<Datagram>,
        bodies: mpsc::UnboundedSender<Vec<u8>>,
    ) -> Self {
        Self::start_with_interval(INTERVAL, me, socket, incoming, bodies)
    }

    /// Every other period is a multiple of `interval`, so tests can run an hour in seconds.
    fn start_with_interval(
        interval: Duration,
        me: Identity,
        socket: Arc<GossipSocket>,
        incoming: mpsc::Receiver<Datagram>,
        bodies: mpsc::UnboundedSender<Vec<u8>>,
    ) -> Self {
        let host = me.host.clone();
        let shared = Arc::new(Shared {
            socket,
            instance: Mutex::default(),
            own_keys: Mutex::default(),
            runs: Arc::new(Mutex::new(Runs::new(interval))),
        });

        let transport = ChitchatTransport {
            shared: Arc::clone(&shared),
            incoming: Arc::new(incoming.into()),
        };
        let supervisor = Supervisor {
            me,
            interval,
            transport,
            bodies,
        };

        AntiEntropy {
            host,
            shared,
            supervisor: tokio::spawn(supervisor.run()),
        }
    }

    /// Publishes this host's latest report body in the next gossip round.
    pub async fn publish(&self, body: &[u8]) {
        let value = BASE64.encode(body);
        if value.len() <= VALUE_MAX {
            self.shared.publish(BODY_KEY, value).await;
        }
    }

    /// Publishes this host's traffic whenever it has been measured.
    pub fn publish_traffic(&self, mut measurements: mpsc::Receiver<Option<PacketRates>>) {
        let shared = Arc::clone(&self.shared);
        tokio::spawn(async move {
            while let Some(rates) = measurements.recv().await {
                let value = serde_json::json!(rates).to_string();
                shared.publish(TRAFFIC_KEY, value).await;
            }
        });
    }

    /// Returns the traffic that a host's current agent has published, if any.
    pub fn traffic_of(&self, host: &str) -> Option<PacketRates> {
        self.live_value(host, TRAFFIC_KEY)
    }

    /// Publishes the versions of this host's zones in the next gossip round.
    pub fn publish_zones(&self, reports: &[ZoneReport]) {
        let shared = Arc::clone(&self.shared);
        let value = serde_json::json!(reports).to_string();
        tokio::spawn(async move { shared.publish(ZONES_KEY, value).await });
    }

    /// Returns the versions of zones that a host's current agent has published, if any.
    pub fn zones_of(&self, host: &str) -> Option<Vec<ZoneReport>> {
        self.live_value(host, ZONES_KEY)
    }

    fn live_value<T: DeserializeOwned>(&self, host: &str, key: &str) -> Option<T> {
        self.shared.inspect(|chitchat| {
            let runs = chitchat.live_nodes().filter(|id| *id.node_id == *host);
            let latest_run = runs.max_by_key(|id| id.generation_id)?;
            let state = chitchat.node_state(latest_run)?;
            serde_json::from_str(state.get(key)?).ok()
        })
    }

    /// Publishes the counts of given-up connections. They are sent at once, because
    /// `onemac drain --wait` may be running on any of the `peers`.
    pub async fn publish_given_up(
        &self,
        totals: &GivenUp,
        peers: impl Iterator<Item = SocketAddr>,
    ) {
        let value = serde_json::json!(totals).to_string();
        self.shared.publish(GIVEN_UP_KEY, value).await;

        if let Some(instance) = &*self.shared.instance.lock() {
            for peer in peers {
                let _ = instance.gossip(peer);
            }
        }
    }

    /// Returns the counts of given-up connections that a host's latest agent has published, if any.
    pub fn given_up_by(&self, host: &str) -> Option<GivenUp> {
        if host == self.host {
            serde_json::from_str(self.shared.own_keys.lock().get(GIVEN_UP_KEY)?).ok()
        } else {
            serde_json::from_str(self.shared.runs.lock().given_up_by(host)?).ok()
        }
    }
}

impl Drop for AntiEntropy {
    fn drop(&mut self) {
        self.supervisor.abort();
        if let Some(instance) = self.shared.instance.lock().take() {
            instance.abort();
        }
    }
}

impl Shared {
    async fn publish(&self, key: &'static str, value: String) {
        self.own_keys.lock().insert(key, value.clone());

        if let Some(chitchat) = self.chitchat() {
            chitchat.lock().await.self_node_state().set(key, value);
        }
    }

    /// Reads the state of the running instance, if there is one.
    fn inspect<T>(&self, read: impl FnOnce(&Chitchat) -> Option<T>) -> Option<T> {
        let chitchat = self.chitchat()?;
        // All users of the lock run on this thread, and none holds it while it waits.
        let chitchat = chitchat.try_lock().ok()?;
        read(&chitchat)
    }

    fn chitchat(&self) -> Option<Arc<tokio::sync::Mutex<Chitchat>>> {
        self.instance.lock().as_ref().map(ChitchatHandle::chitchat)
    }
}

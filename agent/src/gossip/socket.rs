//! The gossip socket, through which all datagrams between agents pass.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{RcvBufForce, SndBufForce};
use onemac_core::node::UNAUTHENTICATED_INTERVAL;
use onemac_core::time::Time;
use parking_lot::{Mutex, RwLock};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

use super::auth::{Authenticator, Kind, PeerSecrets, Verified};
use super::peer_message::PeerMessage;
use crate::config::secret::Key;
use crate::util::clock;

/// Size of the largest datagram over IPv4, in bytes.
pub const DATAGRAM_MAX: usize = 65_507;

/// Size of the send buffer, in bytes. Datagrams to hosts that do not answer ARP wait there: three seconds of datagrams for each
/// of 63, some 60 of 2 KiB (with the kernel's book-keeping) each.
const SEND_BUFFER: usize = 8 << 20;

/// Size of the receive buffer, in bytes: room for some ten thousand small datagrams, which may flood in while the loop is busy.
const RECEIVE_BUFFER: usize = 8 << 20;

/// Limit of datagrams read in one turn, and pause before the next turn if more are waiting. A flood takes about half a processor
/// at most, and the loop has its turn in between; ordinary rounds of the largest cluster are one turn.
const TURN: usize = 512;
/// Limit of bytes read in one turn: checking a large datagram takes as long as checking fifty small ones.
const TURN_BYTES: usize = 1 << 20;
const REST: Duration = Duration::from_millis(1);

/// Least time between two greetings to a host. Any greeting leads to a handshake with the present run of the host, whatever
/// datagram it answers, so a flood of old ones cannot delay the right one.
const GREETING_INTERVAL: Duration = Duration::from_millis(20);

/// Limit of incoming messages that wait for the loop: more than a few rounds of the largest cluster. Beyond that the newest are
/// dropped, which gossip repairs.
const QUEUE: usize = 1024;

/// Source address and content of a datagram.
pub type Datagram = (SocketAddr, Vec<u8>);

/// Result of an incoming datagram.
#[derive(Debug)]
pub enum Incoming {
    /// A message ([`super::exchange`]) sent by the named host, its own or a relayed one.
    Message(String, Vec<u8>),
    /// A datagram of chitchat.
    Chitchat(Datagram),
    /// A datagram from this configured host failed authentication.
    Unauthenticated(String),
    /// A message from the named host's agent to ours.
    PeerMessage(String, PeerMessage),
}

/// Numbers of datagrams, for the operator.
#[derive(Debug, Default)]
pub struct Counts {
    /// Datagrams that were authentic and new.
    pub accepted: AtomicU64,
    /// Datagrams that left this host.
    pub sent: AtomicU64,
    /// Datagrams that did not leave: no room, no route.
    pub unsent: AtomicU64,
    /// Datagrams that failed authentication.
    pub forged: AtomicU64,
    /// Genuine datagrams that came a second time or from a run that is over.
    pub replayed: AtomicU64,
    /// Datagrams from addresses that no configured host has.
    pub unknown: AtomicU64,
    /// Genuine datagrams that this version cannot read.
    pub unreadable: AtomicU64,
}

impl Counts {
    /// Returns all counts by name.
    pub fn list(&self) -> BTreeMap<String, u64> {
        let Counts { accepted, sent, unsent, forged, replayed, unknown, unreadable } = self;
        let all = [
            ("accepted", accepted),
            ("sent", sent),
            ("unsent", unsent),
            ("forged", forged),
            ("replayed", replayed),
            ("unknown", unknown),
            ("unreadable", unreadable),
        ];
        all.map(|(name, count)| (name.to_owned(), count.load(Ordering::Relaxed))).into()
    }
}

/// The socket and its secrets.
pub struct GossipSocket {
    me: SocketAddr,
    socket: UdpSocket,
    authenticator: Mutex<Authenticator>,
    /// Times that limit our reactions to datagrams, by their source address, which may be forged. Configured hosts only.
    limits: Mutex<HashMap<SocketAddr, Limits>>,
    peers: RwLock<HashMap<SocketAddr, String>>,
    /// Last sender that is no configured host.
    stranger: Mutex<Option<SocketAddr>>,
    /// Counts for the operator.
    pub counts: Counts,
}

/// Time of the last greeting to a host, and of the last report that it is unauthenticated.
#[derive(Default)]
struct Limits {
    greeted: Option<Time>,
    told: Option<Time>,
}

/// Whether the interval has passed since `last`, which is then set to the present time.
fn may(last: &mut Option<Time>, interval: Duration) -> bool {
    let now = clock::now();
    let may = last.is_none_or(|at| now.since(at) >= interval);
    if may {
        *last = Some(now);
    }
    may
}

impl GossipSocket {
    /// Binds `me`. The first of one or two keys is used with every host that accepts it. `peers` are the other configured hosts
    /// by address.
    pub async fn open(
        me: SocketAddr,
        keys: Vec<Key>,
        nonce: u64,
        peers: HashMap<SocketAddr, String>,
    ) -> io::Result<Arc<Self>> {
        let socket = UdpSocket::bind(me).await?;
        // Without the privilege for this the ordinary size must do.
        let _ = setsockopt(&socket, SndBufForce, &SEND_BUFFER);
        let _ = setsockopt(&socket, RcvBufForce, &RECEIVE_BUFFER);
        let authenticator = Mutex::new(Authenticator::new(keys, me, nonce));
        let peers = RwLock::new(peers);
        let limits = Mutex::default();
        let (stranger, counts) = (Mutex::default(), Counts::default());
        Ok(Arc::new(GossipSocket { me, socket, authenticator, limits, peers, stranger, counts }))
    }

    /// Sends `body` to `to`; before a handshake a greeting goes in its place. Returns whether a datagram left.
    ///
    /// This host itself gets no datagram: chitchat takes an earlier agent at this address for another member.
    pub fn send(&self, to: SocketAddr, kind: Kind, body: &[u8]) -> bool {
        if to == self.me {
            return false;
        }
        let (greeting, datagram) = {
            let mut authenticator = self.authenticator.lock();
            match authenticator.knows(to) {
                true => {
                    let greeting =
                        authenticator.greeting_due(to).then(|| authenticator.sign(to, Kind::Hello, &[]));
                    (greeting, authenticator.sign(to, kind, body))
                }
                false => (None, authenticator.sign(to, Kind::Hello, &[])),
            }
        };
        if let Some(greeting) = greeting {
            self.put(to, &greeting);
        }
        self.put(to, &datagram)
    }

    /// Replaces the keys.
    pub fn set_keys(&self, keys: Vec<Key>) {
        self.authenticator.lock().set_keys(keys);
    }

    /// Returns the secrets that the other hosts use and accept.
    pub fn peer_secrets(&self) -> HashMap<String, PeerSecrets> {
        let authenticator = self.authenticator.lock();
        self.peers.read().iter().map(|(at, host)| (host.clone(), authenticator.peer_secrets(*at))).collect()
    }

    /// Sends `body` to one host or to all; returns whether any datagram left.
    pub fn send_to_hosts(&self, only: Option<&str>, kind: Kind, body: &[u8]) -> bool {
        let mut left = false;
        for (&address, host) in &*self.peers.read() {
            if only.is_none_or(|wanted| wanted == host) {
                left |= self.send(address, kind, body);
            }
        }
        left
    }

    /// Returns the last sender that is no configured host.
    pub fn stranger(&self) -> Option<SocketAddr> {
        *self.stranger.lock()
    }

    /// Replaces the other hosts.
    pub fn set_peers(&self, peers: HashMap<SocketAddr, String>) {
        *self.peers.write() = peers;
    }

    /// Starts reading. The returned queue gets all genuine messages.
    pub fn listen(self: &Arc<Self>) -> mpsc::Receiver<Incoming> {
        let (queue, incoming) = mpsc::channel(QUEUE);
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let mut buffer = vec![0; DATAGRAM_MAX];
            while !queue.is_closed() {
                if let Err(error) = this.socket.readable().await {
                    tracing::debug!(%error, "gossip socket");
                }
                if !this.turn(&mut buffer, &queue) {
                    tokio::time::sleep(REST).await;
                }
            }
        });
        incoming
    }

    /// Reads the waiting datagrams, up to a limit; returns whether that was all.
    fn turn(&self, buffer: &mut [u8], queue: &mpsc::Sender<Incoming>) -> bool {
        let mut bytes = 0;
        for _ in 0..TURN {
            match self.socket.try_recv_from(buffer) {
                Ok((len, from)) => {
                    self.receive(from, &buffer[..len], queue);
                    bytes += len;
                    if bytes >= TURN_BYTES {
                        break;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                // Errors of earlier sends (ICMP) and of memory do not stop the socket.
                Err(error) => tracing::debug!(%error, "gossip socket"),
            }
        }
        false
    }

    fn receive(&self, from: SocketAddr, datagram: &[u8], queue: &mpsc::Sender<Incoming>) {
        let peers = self.peers.read();
        let Some(host) = peers.get(&from) else {
            self.counts.unknown.fetch_add(1, Ordering::Relaxed);
            *self.stranger.lock() = Some(from);
            return;
        };
        let greeting = {
            let mut authenticator = self.authenticator.lock();
            let met = authenticator.knows(from);
            match authenticator.verify(from, datagram) {
                Verified::New(kind, body) => {
                    self.counts.accepted.fetch_add(1, Ordering::Relaxed);
                    self.deliver((from, host), kind, body, queue);
                    // The first genuine datagram of a run: an answer shows that it has arrived.
                    (!met).then(|| authenticator.sign(from, Kind::Hello, &[]))
                }
                Verified::Greet => {
                    let may_greet =
                        may(&mut self.limits.lock().entry(from).or_default().greeted, GREETING_INTERVAL);
                    may_greet.then(|| authenticator.sign_greeting(from, datagram))
                }
                Verified::Replay => {
                    self.counts.replayed.fetch_add(1, Ordering::Relaxed);
                    None
                }
                Verified::Forged => {
                    self.counts.forged.fetch_add(1, Ordering::Relaxed);
                    if may(&mut self.limits.lock().entry(from).or_default().told, UNAUTHENTICATED_INTERVAL) {
                        let _ = queue.try_send(Incoming::Unauthenticated(host.clone()));
                    }
                    None
                }
            }
        };
        if let Some(greeting) = greeting {
            self.put(from, &greeting);
        }
    }

    fn deliver(
        &self,
        (from, host): (SocketAddr, &str),
        kind: Kind,
        body: &[u8],
        queue: &mpsc::Sender<Incoming>,
    ) {
        let incoming = match kind {
            Kind::Hello => return,
            Kind::Chitchat => Some(Incoming::Chitchat((from, body.to_vec()))),
            Kind::Report => Some(Incoming::Message(host.into(), body.to_vec())),
            Kind::PeerMessage => {
                PeerMessage::decode(body).map(|message| Incoming::PeerMessage(host.into(), message))
            }
        };
        match incoming {
            // A full queue drops messages; the next heartbeat replaces them.
            Some(incoming) => drop(queue.try_send(incoming)),
            None => drop(self.counts.unreadable.fetch_add(1, Ordering::Relaxed)),
        }
    }

    /// Never waits: datagrams to hosts whose MAC address does not resolve fill the send buffer for seconds, and the loop must not
    /// wait for them. A datagram without room is lost, as on a network.
    fn put(&self, to: SocketAddr, datagram: &[u8]) -> bool {
        match self.socket.try_send_to(datagram, to) {
            Ok(_) => {
                self.counts.sent.fetch_add(1, Ordering::Relaxed);
                true
            }
            Err(error) => {
                self.counts.unsent.fetch_add(1, Ordering::Relaxed);
                tracing::debug!(%to, %error, "cannot send a gossip datagram");
                false
            }
        }
    }
}

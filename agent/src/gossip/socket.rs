//! The gossip socket, which carries all datagrams between agents.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{RcvBufForce, SndBufForce};
use onemac_core::node::UNAUTHENTICATED_INTERVAL;
use onemac_core::time::Time;
use onemac_linux::local_address;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

use super::auth::{Authenticator, Kind, PeerSecrets, Verified};
use super::parts::{self, Content, Reassembly, TooLarge};
use super::peer_message::PeerMessage;
use crate::config::secret::Key;
use crate::util::clock;

/// Maximum size of a UDP payload over IPv4, in bytes.
pub const DATAGRAM_MAX: usize = 65_507;
/// Time without authentication failures from an address after which the next one is logged.
const UNAUTHENTICATED_LOG_GAP: Duration = Duration::from_mins(1);

/// Send buffer size in bytes. Datagrams for hosts that do not respond to ARP stay in this buffer,
/// so it must hold three seconds of traffic for each of 63 peers. That is about 60 datagrams per
/// peer at 2 KiB each, including kernel overhead.
const SEND_BUFFER: usize = 8 << 20;

/// Receive buffer size in bytes. It holds about ten thousand small datagrams, in case a flood
/// arrives while the event loop is busy.
const RECEIVE_BUFFER: usize = 8 << 20;

/// Maximum number of datagrams read per batch. If more are pending, the reader sleeps before the
/// next batch, so that the event loop can run in between even during a flood. A normal round in
/// the largest cluster fits in one batch.
const BATCH_SIZE: usize = 512;
/// Maximum number of bytes read per batch. Verifying one large datagram takes as long as verifying
/// fifty small ones.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// Capacity of the queue of incoming messages for the event loop, enough for several rounds in the
/// largest cluster. When it is full, new messages are dropped and gossip repairs the loss.
const QUEUE: usize = 1024;

/// Source address and payload of a datagram.
pub type Datagram = (SocketAddr, Vec<u8>);

/// An event produced by an incoming datagram.
#[derive(Debug)]
pub enum Incoming {
    /// A message ([`onemac_decisions::exchange`]) that the named host either originated or relayed.
    Message(String, Vec<u8>),
    /// A chitchat datagram.
    Chitchat(Datagram),
    /// A datagram from this configured host failed authentication.
    Unauthenticated(String),
    /// A message from the named host's agent to ours.
    PeerMessage(String, PeerMessage),
}

/// Datagram counters shown to the operator.
#[derive(Debug, Default)]
pub struct Counts {
    /// Datagrams that were authentic and new.
    pub accepted: AtomicU64,
    /// Datagrams that were sent successfully.
    pub sent: AtomicU64,
    /// Datagrams that could not be sent, for example because the buffer was full or there was no
    /// route.
    pub unsent: AtomicU64,
    /// Datagrams that failed authentication.
    pub forged: AtomicU64,
    /// Authentic datagrams that were duplicates or came from an earlier run of the sender.
    pub replayed: AtomicU64,
    /// Datagrams from addresses that do not belong to a configured host.
    pub unknown: AtomicU64,
    /// Authentic datagrams that this version cannot decode.
    pub unreadable: AtomicU64,
}

impl Counts {
    /// Returns all counters, keyed by name.
    pub fn list(&self) -> BTreeMap<String, u64> {
        let Counts {
            accepted,
            sent,
            unsent,
            forged,
            replayed,
            unknown,
            unreadable,
        } = self;

        let all = [
            ("accepted", accepted),
            ("sent", sent),
            ("unsent", unsent),
            ("forged", forged),
            ("replayed", replayed),
            ("unknown", unknown),
            ("unreadable", unreadable),
        ];
        all.map(|(name, count)| (name.to_owned(), count.load(Ordering::Relaxed)))
            .into()
    }
}

/// Another configured host.
#[derive(Default)]
struct Peer {
    name: String,
    reassembly: Reassembly,
    /// When it was last reported as unauthenticated. The source address may be spoofed.
    reported_at: Option<Time>,
}

/// An authenticated UDP socket for gossip.
pub struct GossipSocket {
    socket: UdpSocket,
    /// Lock this before the authenticator.
    peers: Mutex<HashMap<SocketAddr, Peer>>,
    authenticator: Mutex<Authenticator>,
    /// Address of the most recent sender that is not a configured host.
    last_unknown_sender: Mutex<Option<SocketAddr>>,
    /// Datagram counters shown to the operator.
    pub counts: Counts,
}

impl GossipSocket {
    /// Binds the socket to `me`. `keys` has one or two entries, and the first is used with every
    /// host that accepts it. `peers` maps the other hosts' addresses to their names.
    pub async fn open(
        me: SocketAddr,
        keys: Vec<Key>,
        nonce: u64,
        peers: HashMap<SocketAddr, String>,
    ) -> io::Result<Arc<Self>> {
        local_address::require(me.ip())?;
        let socket = UdpSocket::bind(me).await?;
        // Forcing the buffer size requires a privilege. Without it, keep the default size.
        let _ = setsockopt(&socket, SndBufForce, &SEND_BUFFER);
        let _ = setsockopt(&socket, RcvBufForce, &RECEIVE_BUFFER);

        let socket = GossipSocket {
            socket,
            peers: Mutex::default(),
            authenticator: Mutex::new(Authenticator::new(keys, me, nonce)),
            last_unknown_sender: Mutex::default(),
            counts: Counts::default(),
        };
        socket.set_peers(peers);
        Ok(Arc::new(socket))
    }

    /// Sends `body` to `to`, or a greeting instead if the handshake is not complete. Returns
    /// whether a datagram was sent.
    pub fn send(&self, to: SocketAddr, kind: Kind, body: &[u8]) -> bool {
        let uses_parts = !parts::fits_in_frame(body);
        match kind {
            Kind::Chitchat if uses_parts => self.send_parts(to, Content::Chitchat, body),
            Kind::PeerMessage if uses_parts => self.send_parts(to, Content::PeerMessage, body),
            // Greetings and reports always fit.
            _ => self.send_datagram(to, kind, body),
        }
    }

    fn send_parts(&self, to: SocketAddr, content: Content, body: &[u8]) -> bool {
        let parts = match parts::split(content, body) {
            Ok(parts) => parts,
            Err(TooLarge) => {
                self.counts.unsent.fetch_add(1, Ordering::Relaxed);
                tracing::debug!(%to, bytes = body.len(), "cannot send a message of this size");
                return false;
            }
        };

        let mut any_sent = false;
        for part in parts {
            let message = PeerMessage::Part(part).encode();
            any_sent |= self.send_datagram(to, Kind::PeerMessage, &message);
        }
        any_sent
    }

    fn send_datagram(&self, to: SocketAddr, kind: Kind, body: &[u8]) -> bool {
        let (greeting, datagram) = self.authenticator.lock().send(to, kind, body);
        if let Some(greeting) = greeting {
            self.try_send(to, &greeting);
        }
        self.try_send(to, &datagram)
    }

    /// Replaces the keys.
    pub fn set_keys(&self, keys: Vec<Key>) {
        self.authenticator.lock().set_keys(keys);
    }

    /// Returns the secrets that the other hosts use and accept.
    pub fn peer_secrets(&self) -> HashMap<String, PeerSecrets> {
        let peers = self.peers.lock();
        let authenticator = self.authenticator.lock();
        peers
            .iter()
            .map(|(at, peer)| (peer.name.clone(), authenticator.peer_secrets(*at)))
            .collect()
    }

    /// Sends `body` to one host, or to all hosts if `only` is `None`. Returns whether any datagram
    /// was sent.
    pub fn send_to_hosts(&self, only: Option<&str>, kind: Kind, body: &[u8]) -> bool {
        let mut any_sent = false;
        for (&address, peer) in &*self.peers.lock() {
            if only.is_none_or(|wanted| wanted == peer.name) {
                any_sent |= self.send(address, kind, body);
            }
        }
        any_sent
    }

    /// Returns the address of the most recent sender that is not a configured host.
    pub fn last_unknown_sender(&self) -> Option<SocketAddr> {
        *self.last_unknown_sender.lock()
    }

    /// Forgets the most recent unknown sender, because its datagrams have been explained.
    pub fn forget_unknown_sender(&self) {
        *self.last_unknown_sender.lock() = None;
    }

    /// Returns the addresses of the other configured hosts.
    pub fn peer_addresses(&self) -> BTreeSet<SocketAddr> {
        self.peers.lock().keys().copied().collect()
    }

    /// Replaces the set of peers. Those that keep their address and name keep their state.
    pub fn set_peers(&self, names: HashMap<SocketAddr, String>) {
        self.last_unknown_sender
            .lock()
            .take_if(|sender| names.contains_key(sender));

        let mut peers = self.peers.lock();
        peers.retain(|address, peer| names.get(address) == Some(&peer.name));
        for (address, name) in names {
            peers.entry(address).or_default().name = name;
        }
    }

    /// Spawns the receive task and returns a queue of all authentic messages.
    pub fn listen(self: &Arc<Self>) -> mpsc::Receiver<Incoming> {
        let (queue, incoming) = mpsc::channel(QUEUE);
        let this = Arc::clone(self);

        tokio::spawn(async move {
            let mut buffer = vec![0; DATAGRAM_MAX];
            while !queue.is_closed() {
                if let Err(error) = this.socket.readable().await {
                    tracing::debug!(%error, "gossip socket");
                }

                let is_drained = this.read_batch(&mut buffer, &queue);
                if !is_drained {
                    tokio::time::sleep(BATCH_DELAY).await;
                }
            }
        });
        incoming
    }

    /// Reads pending datagrams up to the batch limit. Returns `true` if the socket was drained.
    fn read_batch(&self, buffer: &mut [u8], queue: &mpsc::Sender<Incoming>) -> bool {
        let mut bytes = 0;
        for _ in 0..BATCH_SIZE {
            match self.socket.try_recv_from(buffer) {
                Ok((len, from)) => {
                    self.receive(from, &buffer[..len], queue);
                    bytes += len;
                    if bytes >= BATCH_BYTES {
                        break;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                // ICMP errors from earlier sends and out-of-memory errors are not fatal for the
                // socket.
                Err(error) => tracing::debug!(%error, "gossip socket"),
            }
        }
        false
    }

    fn receive(&self, from: SocketAddr, datagram: &[u8], queue: &mpsc::Sender<Incoming>) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&from) else {
            self.counts.unknown.fetch_add(1, Ordering::Relaxed);
            *self.last_unknown_sender.lock() = Some(from);
            return;
        };

        let now = clock::now();
        let (verified, greeting) = self.authenticator.lock().receive(now, from, datagram);
        match verified {
            Verified::New(kind, body) => {
                self.counts.accepted.fetch_add(1, Ordering::Relaxed);
                if let Some(incoming) = self.decode(from, peer, kind, body) {
                    // If the queue is full, drop the message. The next heartbeat supersedes it.
                    let _ = queue.try_send(incoming);
                }
            }
            Verified::NeedsGreeting => {}
            Verified::Replay => {
                self.counts.replayed.fetch_add(1, Ordering::Relaxed);
            }
            Verified::Forged => {
                self.counts.forged.fetch_add(1, Ordering::Relaxed);
                peer.report_unauthenticated(now, from, queue);
            }
        }

        if let Some(greeting) = greeting {
            self.try_send(from, &greeting);
        }
    }

    fn decode(
        &self,
        from: SocketAddr,
        peer: &mut Peer,
        kind: Kind,
        body: &[u8],
    ) -> Option<Incoming> {
        match kind {
            Kind::Hello => None,
            Kind::Chitchat => Some(Incoming::Chitchat((from, body.to_vec()))),
            Kind::Report => Some(Incoming::Message(peer.name.clone(), body.to_vec())),
            Kind::PeerMessage => match self.decode_peer_message(body)? {
                PeerMessage::Part(part) => match peer.reassembly.add(part)? {
                    (Content::Chitchat, bytes) => Some(Incoming::Chitchat((from, bytes))),
                    (Content::PeerMessage, bytes) => {
                        peer.deliver(self.decode_peer_message(&bytes)?)
                    }
                },
                message => peer.deliver(message),
            },
        }
    }

    fn decode_peer_message(&self, bytes: &[u8]) -> Option<PeerMessage> {
        let message = PeerMessage::decode(bytes);
        if message.is_none() {
            self.counts.unreadable.fetch_add(1, Ordering::Relaxed);
        }
        message
    }

    /// Sends a datagram without blocking, and drops it if the send buffer is full. Datagrams for
    /// hosts whose MAC address does not resolve can fill the buffer for seconds, and the event loop
    /// must not wait for them.
    fn try_send(&self, to: SocketAddr, datagram: &[u8]) -> bool {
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

impl Peer {
    /// Returns the event for a whole message from this host, unless such messages are ignored.
    fn deliver(&self, message: PeerMessage) -> Option<Incoming> {
        match message {
            PeerMessage::Part(_) | PeerMessage::Retired5 | PeerMessage::Retired11 => None,
            message => Some(Incoming::PeerMessage(self.name.clone(), message)),
        }
    }

    /// Logs a failed authentication and tells the event loop, each at a limited rate.
    fn report_unauthenticated(
        &mut self,
        now: Time,
        from: SocketAddr,
        queue: &mpsc::Sender<Incoming>,
    ) {
        let host = &self.name;
        let since_report = self.reported_at.map_or(Duration::MAX, |at| now.since(at));

        if since_report >= UNAUTHENTICATED_LOG_GAP {
            tracing::warn!(
                "datagrams from {host} ({from}) fail authentication; check that both hosts have \
                 the same secret file"
            );
        }
        if since_report >= UNAUTHENTICATED_INTERVAL {
            self.reported_at = Some(now);
            let _ = queue.try_send(Incoming::Unauthenticated(host.clone()));
        }
    }
}

//! Tests real instances of chitchat on loopback, with rounds of a few milliseconds.

use std::cell::Cell;
use std::net::UdpSocket;
use std::rc::Rc;

use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};

use super::supervisor::GRACE_ROUNDS;
use super::*;
use crate::config::secret::Secrets;
use crate::gossip::socket::Incoming;
use crate::util::runtime::runtime;

const ROUND: Duration = Duration::from_millis(10);
const PATIENCE: Duration = Duration::from_mins(1);

/// A host whose socket stays open while its agents come and go.
struct Host {
    name: String,
    address: SocketAddr,
    socket: Arc<GossipSocket>,
    incarnation: u64,
    gossip: Option<AntiEntropy>,
    to_gossip: Arc<Mutex<Option<mpsc::Sender<Datagram>>>>,
    bodies: mpsc::UnboundedReceiver<Vec<u8>>,
    /// Size of the latest SYN that has arrived, which has nothing but a digest and a name.
    syn_len: Rc<Cell<usize>>,
    /// Size of the latest SYN-ACK that has arrived, which also has the keys that this host lacked.
    syn_ack_len: Rc<Cell<usize>>,
}

impl Host {
    async fn open(me: SocketAddr, names: &BTreeMap<SocketAddr, String>) -> Self {
        let mut peers = names.clone();
        let name = peers.remove(&me).unwrap();
        let keys = Secrets::parse(&"1ba24460eae7ed16".repeat(4))
            .unwrap()
            .keys();
        let socket = GossipSocket::open(me, keys, 1, peers.into_iter().collect());

        let mut host = Host {
            name,
            address: me,
            socket: socket.await.unwrap(),
            incarnation: 0,
            gossip: None,
            to_gossip: Arc::default(),
            bodies: mpsc::unbounded_channel().1,
            syn_len: Rc::default(),
            syn_ack_len: Rc::default(),
        };
        host.forward_datagrams();
        host.restart();
        host
    }

    fn forward_datagrams(&self) {
        let mut incoming = self.socket.listen();
        let to_gossip = Arc::clone(&self.to_gossip);
        let syn_len = Rc::clone(&self.syn_len);
        let syn_ack_len = Rc::clone(&self.syn_ack_len);

        tokio::task::spawn_local(async move {
            while let Some(Incoming::Chitchat((sender, bytes))) = incoming.recv().await {
                match bytes[3] {
                    digest::SYN => syn_len.set(bytes.len()),
                    digest::SYN_ACK => syn_ack_len.set(bytes.len()),
                    _ => {}
                }
                if let Some(queue) = &*to_gossip.lock() {
                    let _ = queue.try_send((sender, bytes));
                }
            }
        });
    }

    fn restart(&mut self) {
        self.incarnation += 100;
        let me = Identity {
            cluster: "test".into(),
            host: self.name.clone(),
            address: self.address,
            incarnation: self.incarnation,
        };

        let (to_gossip, incoming) = mpsc::channel(256);
        let (body_sender, bodies) = mpsc::unbounded_channel();
        let socket = Arc::clone(&self.socket);
        let gossip = AntiEntropy::start_with_interval(ROUND, me, socket, incoming, body_sender);

        self.gossip = Some(gossip);
        self.bodies = bodies;
        *self.to_gossip.lock() = Some(to_gossip);
    }

    fn gossip(&self) -> &AntiEntropy {
        self.gossip.as_ref().unwrap()
    }

    /// Returns the generations of this host's members, including its own.
    fn generations(&self) -> Vec<u64> {
        let generations = self.gossip().shared.inspect(|chitchat| {
            let members = chitchat.node_states().keys();
            Some(members.map(|member| member.generation_id).collect())
        });
        generations.unwrap_or_default()
    }

    async fn publish_counts(&self) -> GivenUp {
        let counts = GivenUp {
            in_progress: true,
            ..GivenUp::default()
        };
        let no_peers = std::iter::empty();
        self.gossip().publish_given_up(&counts, no_peers).await;
        counts
    }
}

fn with_cluster(size: usize, test: impl AsyncFnOnce(&mut [Host])) {
    let free_ports: Vec<_> = (0..size).map(|_| UdpSocket::bind("127.0.0.1:0")).collect();
    let mut names = BTreeMap::new();
    for socket in free_ports {
        names.insert(socket.unwrap().local_addr().unwrap(), String::new());
    }
    for (index, name) in names.values_mut().enumerate() {
        *name = format!("h{index}");
    }

    LocalSet::new().block_on(&runtime().unwrap(), async {
        let mut hosts = Vec::new();
        for address in names.keys() {
            hosts.push(Host::open(*address, &names).await);
        }
        wait_for_only_current_runs(&hosts).await;
        test(&mut hosts).await;
    });
}

async fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        sleep(ROUND).await;
    }
}

async fn wait_for_only_current_runs(hosts: &[Host]) {
    let current: Vec<u64> = hosts.iter().map(|host| host.incarnation).collect();
    wait_until("all hosts to have only the current runs", || {
        hosts.iter().all(|host| host.generations() == current)
    })
    .await;
}

/// Restarts the hosts that `victims` selects for each start, and checks the size of all gossip.
async fn check_restarts(
    hosts: &mut [Host],
    starts: usize,
    lifetime: Duration,
    victims: impl Fn(usize) -> Vec<usize>,
) {
    let empty_syn = 4 + 2 + 2 + "test".len();
    let first_day = empty_syn + hosts.len() * (41 + "h0".len());
    // A replaced run may count as alive for several rounds, longer on a busy machine.
    let max_members = hosts.len() * 3 * GRACE_ROUNDS as usize;

    for start in 0..starts {
        for victim in victims(start) {
            hosts[victim].restart();
        }
        sleep(lifetime).await;

        for host in &*hosts {
            let members = host.generations().len();
            assert!(members <= max_members, "{members} after {start} starts");
        }
    }

    wait_for_only_current_runs(hosts).await;
    wait_until("digests as small as on the first day", || {
        hosts.iter().all(|host| host.syn_len.get() == first_day)
    })
    .await;
}

#[test]
fn thousand_restarts_of_a_peer_leave_no_trace() {
    with_cluster(2, async |hosts| {
        check_restarts(hosts, 1000, ROUND / 10, |_| vec![1]).await;
    });
}

#[test]
fn hosts_that_crash_together_leave_no_trace() {
    with_cluster(3, async |hosts| {
        check_restarts(hosts, 500, ROUND / 10, |_| vec![1, 2]).await;
    });
}

#[test]
fn restarts_in_turn_leave_no_trace() {
    for size in [2, 4] {
        with_cluster(size, async |hosts| {
            check_restarts(hosts, 200, ROUND, |start| vec![start % size]).await;
        });
    }
}

#[test]
fn unchanged_keys_are_not_sent_again() {
    with_cluster(2, async |hosts| {
        let [observer, peer] = hosts else { panic!() };
        // chitchat compresses its keys, which does not shrink these bytes.
        let mut body = [0; 1000];
        blake3::Hasher::new().finalize_xof().fill(&mut body);
        peer.gossip().publish(&body).await;
        wait_until("the body", || observer.bodies.try_recv().is_ok()).await;

        observer.syn_ack_len.set(usize::MAX);
        wait_until("a SYN-ACK without the body", || {
            observer.syn_ack_len.get() < body.len()
        })
        .await;
    });
}

#[test]
fn counts_of_a_stopped_host_outlast_its_member() {
    with_cluster(2, async |hosts| {
        let [observer, peer] = hosts else { panic!() };
        let counts = Some(peer.publish_counts().await);
        let known_counts = || observer.gossip().given_up_by("h1");
        wait_until("the counts", || known_counts() == counts).await;

        peer.gossip = None;
        wait_until("the member to expire", || observer.generations().len() == 1).await;
        assert_eq!(known_counts(), counts);

        peer.restart();
        wait_until("the next run", || known_counts().is_none()).await;
    });
}

#[test]
fn ended_task_restarts_and_publishes_its_keys_again() {
    with_cluster(2, async |hosts| {
        let [observer, peer] = hosts else { panic!() };
        let counts = Some(peer.publish_counts().await);
        peer.gossip().publish(b"body").await;

        for restarts in 1..=3 {
            let instance = &peer.gossip().shared.instance;
            instance.lock().as_ref().unwrap().abort();
            assert_eq!(peer.gossip().given_up_by("h1"), counts);

            let expected = [observer.incarnation, peer.incarnation + restarts];
            wait_until("a higher generation", || observer.generations() == expected).await;
            wait_until("the counts", || {
                observer.gossip().given_up_by("h1") == counts
            })
            .await;
            wait_until("the body", || {
                observer.bodies.try_recv().is_ok_and(|body| body == b"body")
            })
            .await;
            while observer.bodies.try_recv().is_ok() {}
        }
    });
}

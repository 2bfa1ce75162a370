//! Tests a complete handover of all slices between two hosts, following the steps in
//! docs/internals/protocol.md with live servers and clients. No datagram may be lost or answered
//! twice, no connection may break, and no new connection may be delayed. Requires root.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::common::{frame::*, lab::*, *};
use nix::libc;
use onemac_rules::{MacAddr, SliceState};

/// Timeout for any step, generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Delay between steps, long enough for many packets to be sent.
const STEP: Duration = Duration::from_millis(150);

/// The hosts that replied to each numbered datagram.
type Replies = BTreeMap<u64, Vec<u8>>;

/// Sends numbered datagrams from several addresses until `stop` is set, then waits for the replies.
fn datagrams(stop: &AtomicBool) -> Replies {
    let addresses = (0..4).flat_map(|n| [client4(n), client6(n)]);
    let sockets: Vec<UdpSocket> = addresses
        .map(|from| {
            let socket = UdpSocket::bind(SocketAddr::new(from, 0)).unwrap();
            enlarge_receive_buffer(&socket);
            socket.connect(vip(from)).unwrap();
            socket.set_nonblocking(true).unwrap();
            socket
        })
        .collect();
    let mut answers = Replies::new();
    let hear = |answers: &mut Replies| {
        for socket in &sockets {
            let mut buffer = [0; 64];
            while let Ok(len) = socket.recv(&mut buffer) {
                let number = u64::from_be_bytes(buffer[1..len].try_into().unwrap());
                answers.get_mut(&number).unwrap().push(buffer[0]);
            }
        }
    };
    let mut number = 0u64;
    let mut is_last = false;
    while !is_last {
        // The last round starts after `stop` is set, however long this thread was delayed.
        is_last = stop.load(Ordering::Relaxed);
        for socket in &sockets {
            answers.insert(number, Vec::new());
            socket.send(&number.to_be_bytes()).unwrap();
            number += 1;
        }
        hear(&mut answers);
        thread::sleep(Duration::from_millis(1));
    }
    // Wait for replies that are still in flight, and for any unexpected duplicates.
    let patience = Instant::now() + TIMEOUT;
    while answers.values().any(Vec::is_empty) && Instant::now() < patience {
        hear(&mut answers);
        thread::sleep(Duration::from_millis(10));
    }
    thread::sleep(Duration::from_millis(200));
    hear(&mut answers);
    answers
}

/// Returns the number of segments that the connection has retransmitted, including SYNs.
fn retransmissions(stream: &TcpStream) -> u32 {
    // SAFETY: all fields are integers, for which zero is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut len = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the socket is open, and `len` is the size of the buffer.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut len,
        )
    };
    assert_eq!(result, 0);
    info.tcpi_total_retrans
}

struct Connection {
    stream: TcpStream,
    host: u8,
}

impl Connection {
    /// Opens a connection, and panics if the first SYN is not answered.
    fn open(from: IpAddr) -> Self {
        let this = Self::open_allowing_retries(from);
        // The kernel answers a SYN itself, so even a busy machine does not delay the reply by a
        // second.
        assert_eq!(
            retransmissions(&this.stream),
            0,
            "{from}: the SYN was not answered"
        );
        this
    }

    fn open_allowing_retries(from: IpAddr) -> Self {
        let mut stream =
            connect(SocketAddr::new(from, 0)).unwrap_or_else(|e| panic!("{from}: {e}"));
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut host = [0];
        stream
            .read_exact(&mut host)
            .unwrap_or_else(|e| panic!("{from}: {e}"));
        Self {
            stream,
            host: host[0],
        }
    }

    /// Sends one byte and waits for the echo.
    fn ping(&mut self) {
        let mut byte = [42];
        self.stream.write_all(&byte).unwrap();
        self.stream.read_exact(&mut byte).unwrap();
        assert_eq!(byte, [42]);
    }
}

/// Opens connections one after another until `stop` is set. Returns the hosts that accepted them.
fn open_connections(stop: &AtomicBool) -> Vec<u8> {
    let mut hosts = Vec::new();
    let mut n = 0;
    let mut is_last = false;
    while !is_last {
        // The last round starts after `stop` is set, however long this thread was delayed.
        is_last = stop.load(Ordering::Relaxed);
        n = (n + 1) % CLIENTS;
        for from in [client4(n), client6(n)] {
            let mut connection = Connection::open(from);
            connection.ping();
            hosts.push(connection.host);
        }
        thread::sleep(Duration::from_millis(2));
    }
    hosts
}

/// A background thread that runs in the client's namespace until the end of the test.
struct BackgroundClient<T> {
    stop: Arc<AtomicBool>,
    thread: thread::JoinHandle<T>,
}

impl<T: Send + 'static> BackgroundClient<T> {
    fn start(lab: &Lab, job: impl FnOnce(&AtomicBool) -> T + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&stop);
        let thread = lab.client.run(move || thread::spawn(move || job(&told)));
        Self { stop, thread }
    }

    fn end(self) -> T {
        self.stop.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// The numbers of the hosts in the lab.
const A: u8 = 0xa;
const B: u8 = 0xb;

fn check_replies(answers: &Replies) {
    let wrong: Vec<_> = answers
        .iter()
        .filter(|(_, hosts)| hosts.len() != 1)
        .collect();
    assert!(
        wrong.is_empty(),
        "{} of {}: {wrong:?}",
        wrong.len(),
        answers.len()
    );
    let hosts: Vec<u8> = answers.values().map(|hosts| hosts[0]).collect();
    assert_eq!((hosts.first(), hosts.last()), (Some(&A), Some(&B)));
    println!(
        "{} datagrams, {} of them answered by B",
        hosts.len(),
        hosts.iter().filter(|h| **h == B).count()
    );
}

fn check_switch_fdb(lab: &Lab) {
    let learned = lab.learned();
    let of = |mac: MacAddr| -> Vec<&str> {
        learned
            .iter()
            .filter(|(m, _)| *m == mac.to_string())
            .map(|(_, port)| port.as_str())
            .collect()
    };
    assert_eq!(of(CLUSTER_MAC), [""; 0], "the shared address has a place");
    assert_eq!(of(CLIENT_MAC), ["pc"]);
    assert_eq!((of(lab.a.mac), of(lab.b.mac)), (vec!["pa"], vec!["pb"]));
}

#[test]
#[ignore = "needs root"]
fn handover_preserves_datagrams_and_connections() {
    let mut lab = Lab::new(true);
    // These connections are opened to A and must stay there.
    let rounds = Arc::new(AtomicU32::new(0));
    let done = Arc::clone(&rounds);
    let living = BackgroundClient::start(&lab, move |stop| {
        let addresses = (0..8).flat_map(|n| [client4(n), client6(n)]);
        let mut connections: Vec<Connection> = addresses.map(Connection::open).collect();
        while !stop.load(Ordering::Relaxed) {
            connections.iter_mut().for_each(Connection::ping);
            done.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(2));
        }
        connections.iter().map(|c| c.host).collect::<Vec<_>>()
    });
    let patience = Instant::now() + TIMEOUT;
    while rounds.load(Ordering::Relaxed) == 0 {
        assert!(
            Instant::now() < patience && !living.thread.is_finished(),
            "no connections to A"
        );
        thread::sleep(Duration::from_millis(1));
    }
    let newcomers = BackgroundClient::start(&lab, open_connections);
    let datagrams = BackgroundClient::start(&lab, datagrams);
    thread::sleep(STEP);
    hand_over(&mut lab, SliceState::Moving, SliceState::Shared);
    let before = rounds.load(Ordering::Relaxed);
    thread::sleep(STEP);
    check_replies(&datagrams.end());
    let hosts = newcomers.end();
    assert_eq!((hosts.first(), hosts.last()), (Some(&A), Some(&B)));
    assert!(hosts.is_sorted(), "from A to B, and not back: {hosts:?}");
    println!(
        "{} new connections, {} of them by B",
        hosts.len(),
        hosts.iter().filter(|h| **h == B).count()
    );
    let patience = Instant::now() + TIMEOUT;
    while rounds.load(Ordering::Relaxed) < before + 10 {
        assert!(
            Instant::now() < patience && !living.thread.is_finished(),
            "they do not go on"
        );
        thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(living.end(), [A; 16]);
    check_switch_fdb(&lab);
}

/// Moves all slices from A to B one step at a time. `a` and `b` are the final states on the two
/// hosts.
fn hand_over(lab: &mut Lab, a: SliceState, b: SliceState) {
    let b_mac = lab.b.mac;
    lab.b.set_state(SliceState::Incoming);
    thread::sleep(STEP);
    lab.a.set_state(SliceState::Relaying(b_mac));
    thread::sleep(STEP);
    lab.b.set_state(SliceState::Taking);
    thread::sleep(STEP);
    lab.a.set_state(a);
    thread::sleep(STEP);
    lab.b.set_state(b);
    thread::sleep(STEP);
}

#[test]
#[ignore = "needs root"]
fn untracked_handover_has_no_loss_or_duplicates() {
    let mut lab = Lab::new(false);
    let datagrams = BackgroundClient::start(&lab, datagrams);
    thread::sleep(STEP);
    hand_over(&mut lab, SliceState::Foreign, SliceState::Own);
    check_replies(&datagrams.end());
    check_switch_fdb(&lab);
    for host in [&lab.a, &lab.b] {
        let path = "/proc/sys/net/netfilter/nf_conntrack_count";
        let count = host
            .netns
            .run(move || std::fs::read_to_string(path).unwrap_or("0".into()));
        assert_eq!(count.trim(), "0");
    }
}

/// An agent reinstalls its rules when it takes over or gets a new configuration. The accept rules
/// and the source MAC masking must stay in effect throughout.
#[test]
#[ignore = "needs root"]
fn reinstalling_rules_loses_no_packets() {
    let mut lab = Lab::new(true);
    let newcomers = BackgroundClient::start(&lab, open_connections);
    let datagrams = BackgroundClient::start(&lab, datagrams);
    for state in [SliceState::Own, SliceState::Shared] {
        lab.a.set_state(state);
        for round in 0..40 {
            lab.a.reinstall(round % 2 == 1);
            thread::sleep(Duration::from_millis(5));
        }
    }
    let answers = datagrams.end();
    let wrong: Vec<_> = answers.iter().filter(|(_, hosts)| **hosts != [A]).collect();
    assert!(
        wrong.is_empty(),
        "{} of {}: {wrong:?}",
        wrong.len(),
        answers.len()
    );
    println!(
        "{} datagrams, {} connections",
        answers.len(),
        newcomers.end().len()
    );
    assert!(
        !lab.learned()
            .iter()
            .any(|(mac, _)| *mac == CLUSTER_MAC.to_string()),
        "unmasked"
    );
}

/// A connection sends SYNs both before and after the move. The new owner gets the connection,
/// unless the old owner's SYN-ACK reaches the client first. Neither host may reset it.
#[test]
#[ignore = "needs root"]
fn half_open_connections_complete_on_either_host() {
    for answers_again in [0, 5] {
        let mut lab = Lab::new(true);
        lab.a.netns.run(move || {
            std::fs::write(
                "/proc/sys/net/ipv4/tcp_synack_retries",
                answers_again.to_string(),
            )
            .unwrap();
        });
        lab.client.run(|| {
            let deaf = "table inet deaf {\nchain in {\ntype filter hook prerouting priority -300;\n\
                        tcp sport 7 tcp flags syn / fin,syn,rst counter drop\n}\n}\n";
            nft_load(deaf, &[]).unwrap();
        });
        let opening = lab.client.run(|| {
            let open = |from: IpAddr| {
                thread::spawn(move || {
                    let mut connection = Connection::open_allowing_retries(from);
                    connection.ping();
                    connection.host
                })
            };
            [client4(1), client6(1)].map(open)
        });
        let half_open = |host: &Host| {
            host.netns
                .run(|| run("ss", &["-Htn", "state", "syn-recv"]).lines().count())
        };
        wait_until(|| half_open(&lab.a) == 2);
        let b_mac = lab.b.mac;
        lab.b.set_state(SliceState::Incoming);
        lab.a.set_state(SliceState::Relaying(b_mac));
        lab.client
            .run(|| run("nft", &["delete", "table", "inet", "deaf"]));
        let hosts = opening.map(|thread| thread.join().unwrap());
        if answers_again == 0 {
            assert_eq!(hosts, [B, B]);
        } else {
            println!("opened by {hosts:?}");
        }
    }
}

/// When a router reports that a packet was too big, the error reaches the host that has the
/// connection, even though another host owns the slice.
#[test]
#[ignore = "needs root"]
fn icmp_errors_reach_connection_host_during_move() {
    let mut lab = Lab::new(true);
    let clients = [client4(1), client6(1)];
    let mut connections = lab.client.run(move || clients.map(Connection::open));
    lab.b.set_state(SliceState::Shared);
    lab.a.set_state(SliceState::Moving);
    let heard = |host: &Host| {
        host.netns.run(|| {
            let count = |file: &str, name: &str| -> u64 {
                let text =
                    std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap();
                let line = text.lines().find(|l| l.starts_with(name)).unwrap();
                line.split_whitespace().last().unwrap().parse().unwrap()
            };
            // Count ICMPv6 "packet too big" and ICMP type 3 messages.
            [count("snmp6", "Icmp6InPktTooBigs"), unreachable_received()]
        })
    };
    let ports: Vec<u16> = connections
        .iter()
        .map(|c| c.stream.local_addr().unwrap().port())
        .collect();
    let before = heard(&lab.a);
    lab.client.run(move || {
        let wire = onemac_testkit::Injector::open_in_current_netns(INTERFACE).unwrap();
        let (IpAddr::V4(client4), IpAddr::V6(client6)) = (clients[0], clients[1]) else {
            panic!()
        };
        let from_vip =
            |port: u16| [&PORT.to_be_bytes()[..], &port.to_be_bytes(), &[0; 16]].concat();
        let quoted = ip4(VIP4, client4, TCP, 0, &from_vip(ports[0]));
        let error = icmp4("192.0.2.200".parse().unwrap(), 3, &quoted);
        wire.send(&for_cluster(ETH_IP, &error)).unwrap();
        let quoted = ip6(VIP6, client6, TCP, &from_vip(ports[1]));
        let error = icmp6("2001:db8::99".parse().unwrap(), 2, &quoted);
        wire.send(&for_cluster(ETH_IP6, &error)).unwrap();
    });
    wait_until(|| heard(&lab.a) == before.map(|n| n + 1));
    connections.iter_mut().for_each(Connection::ping);
}

/// Returns the number of ICMP type 3 messages received in the current thread's namespace.
fn unreachable_received() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap();
    let mut lines = text.lines().filter(|l| l.starts_with("Icmp: "));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let at = names
        .split(' ')
        .position(|name| name == "InDestUnreachs")
        .unwrap();
    values.split(' ').nth(at).unwrap().parse().unwrap()
}

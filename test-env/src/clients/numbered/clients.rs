//! The numbered clients. One thread sends for all addresses, and one thread per address family
//! receives the replies.

use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, SocketAddrV4, SocketAddrV6, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow};
use nix::errno::Errno;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, SockaddrStorage,
    recvmsg, sendmsg, setsockopt, sockopt,
};

use super::responder::QUEUE_BYTES;
use super::results::{Reply, Results};
use super::{Message, PORT, PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use crate::network::netns::Netns;
use crate::network::topology::{addr, client_v4, client_v6};

/// How long to listen for duplicate replies after the last query.
const LINGER: Duration = Duration::from_millis(500);
/// Receive timeout, after which a receiver thread checks whether it should exit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between batches of queries. It cannot be much longer, because the copies of a batch for
/// all hosts must fit into one CPU's backlog of 1,000 packets (`net.core.netdev_max_backlog`).
const STEP: Duration = Duration::from_micros(500);
/// How far a delayed sender catches up. Queries that are more overdue than this are skipped.
const CATCH_UP: Duration = Duration::from_millis(2);

/// The number of clients and their query interval.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Number of IPv4 clients.
    pub v4: u16,
    /// Number of IPv6 clients.
    pub v6: u16,
    /// Interval between a client's queries.
    pub interval: Duration,
}

/// Clients that send queries continuously.
#[derive(Debug)]
pub struct Clients {
    shared: Arc<Shared>,
    sender: JoinHandle<Vec<Vec<u64>>>,
    receivers: Vec<JoinHandle<Vec<Reply>>>,
}

#[derive(Debug)]
struct Shared {
    clients: Vec<IpAddr>,
    started: Instant,
    /// Wall-clock time at [`Self::started`]. The kernel timestamps datagrams with this clock.
    started_unix: Duration,
    /// Time of each client's latest reply, in microseconds since the start.
    last_us: Vec<AtomicU64>,
    /// Number of the host that sent each client's latest reply.
    last_host: Vec<AtomicU8>,
    stop_sending: AtomicBool,
    stop_listening: AtomicBool,
}

impl Clients {
    /// Starts sending queries to the VIPs from the clients' namespace.
    ///
    /// # Errors
    /// Returns an error if the sockets cannot be opened.
    pub fn start(netns: &Netns, load: Load) -> Result<Self> {
        let mut clients = client_v4(load.v4);
        clients.extend(client_v6(load.v6));
        let (v4, v6) = netns.within(|| Ok((open("0.0.0.0:0")?, open("[::]:0")?)))?;
        let last_us = clients.iter().map(|_| AtomicU64::new(0)).collect();
        let last_host = clients.iter().map(|_| AtomicU8::new(0)).collect();
        let shared = Arc::new(Shared {
            clients,
            started: Instant::now(),
            started_unix: SystemTime::now().duration_since(UNIX_EPOCH)?,
            last_us,
            last_host,
            stop_sending: AtomicBool::new(false),
            stop_listening: AtomicBool::new(false),
        });
        let receivers = [&v4, &v6]
            .map(|socket| {
                let (socket, shared) = (socket.try_clone(), Arc::clone(&shared));
                socket.map(|socket| thread::spawn(move || receive(&socket, &shared)))
            })
            .into_iter()
            .collect::<std::io::Result<_>>()?;
        let sender = thread::spawn({
            let shared = Arc::clone(&shared);
            move || send(&v4, &v6, load.interval, &shared)
        });
        Ok(Self {
            shared,
            sender,
            receivers,
        })
    }

    /// Returns whether every client has received a reply since `moment`.
    #[must_use]
    pub fn all_answered_since(&self, moment: Instant) -> bool {
        let since = micros(moment.saturating_duration_since(self.shared.started));
        self.shared
            .last_us
            .iter()
            .all(|last| last.load(Ordering::Relaxed) > since)
    }

    /// Returns the number of clients whose latest reply came from the given host. This is cheap
    /// enough not to disturb the measurement.
    #[must_use]
    pub fn served_by(&self, host: u8) -> usize {
        self.shared
            .last_host
            .iter()
            .filter(|last| last.load(Ordering::Relaxed) == host)
            .count()
    }

    /// Stops sending, waits for late replies and returns the results.
    ///
    /// # Errors
    /// Returns an error if a thread panicked.
    pub fn stop(self) -> Result<Results> {
        let panicked = |_| anyhow!("a thread of the numbered clients panicked");
        self.shared.stop_sending.store(true, Ordering::Relaxed);
        let sent = self.sender.join().map_err(panicked)?;
        thread::sleep(LINGER);
        self.shared.stop_listening.store(true, Ordering::Relaxed);
        let mut answers = Vec::new();
        for receiver in self.receivers {
            answers.extend(receiver.join().map_err(panicked)?);
        }
        let start = (self.shared.started, self.shared.started_unix);
        Ok(Results::new(
            self.shared.clients.clone(),
            start,
            sent,
            answers,
        ))
    }
}

fn open(address: &str) -> Result<UdpSocket> {
    let socket =
        UdpSocket::bind(address).with_context(|| format!("no clients' socket at {address}"))?;
    setsockopt(&socket.as_fd(), sockopt::RcvBufForce, &QUEUE_BYTES)?;
    setsockopt(&socket.as_fd(), sockopt::ReceiveTimestampns, &true)?;
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    Ok(socket)
}

fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

/// Sends each client's next query when it is due, spreading the clients evenly over `every`.
/// Returns the send times of each client's queries, in microseconds since the start.
fn send(v4: &UdpSocket, v6: &UdpSocket, every: Duration, shared: &Shared) -> Vec<Vec<u64>> {
    set_realtime_priority(PRIORITY_ABOVE_AGENTS);
    let count = shared.clients.len();
    let mut sent = vec![Vec::new(); count];
    let pause = every / u32::try_from(count.max(1)).unwrap_or(u32::MAX);
    let mut due = Instant::now();
    let mut client = 0;
    while !shared.stop_sending.load(Ordering::Relaxed) {
        let now = Instant::now();
        due = due.max(now.checked_sub(CATCH_UP).unwrap_or(due));
        while due <= now {
            // The casts cannot truncate: the number of client addresses fits in a `u16`, and no lab
            // runs long enough for a sequence number to overflow a `u32`.
            let message = Message {
                client: client as u16,
                number: sent[client].len() as u32,
                host: 0,
            };
            sent[client].push(micros(shared.started.elapsed()));
            // A query that the kernel fails to send counts as unanswered.
            let _ = send_query(v4, v6, shared.clients[client], &message.bytes());
            client = (client + 1) % count;
            due += pause;
        }
        thread::sleep(STEP.max(due.saturating_duration_since(Instant::now())));
    }
    sent
}

/// Sends a datagram from the client's address, using the shared socket for its address family.
fn send_query(v4: &UdpSocket, v6: &UdpSocket, client: IpAddr, bytes: &[u8]) -> nix::Result<usize> {
    let data = [IoSlice::new(bytes)];
    match client {
        IpAddr::V4(client) => {
            let source = in_addr {
                s_addr: u32::from_ne_bytes(client.octets()),
            };
            let info = in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: source,
                ipi_addr: source,
            };
            let to = SockaddrIn::from(SocketAddrV4::new(addr::VIP4, PORT));
            let source = [ControlMessage::Ipv4PacketInfo(&info)];
            sendmsg(v4.as_raw_fd(), &data, &source, MsgFlags::empty(), Some(&to))
        }
        IpAddr::V6(client) => {
            let info = in6_pktinfo {
                ipi6_addr: in6_addr {
                    s6_addr: client.octets(),
                },
                ipi6_ifindex: 0,
            };
            let to = SockaddrIn6::from(SocketAddrV6::new(addr::VIP6, PORT, 0, 0));
            let source = [ControlMessage::Ipv6PacketInfo(&info)];
            sendmsg(v6.as_raw_fd(), &data, &source, MsgFlags::empty(), Some(&to))
        }
    }
}

/// Receives replies for one address family until it is asked to stop.
fn receive(socket: &UdpSocket, shared: &Shared) -> Vec<Reply> {
    set_realtime_priority(PRIORITY_ABOVE_AGENTS);
    let mut answers = Vec::new();
    while !shared.stop_listening.load(Ordering::Relaxed) {
        // Ignore timeouts and datagrams that are not valid replies. They show up as lost queries.
        let Ok(Some(answer)) = receive_reply(socket, shared) else {
            continue;
        };
        let client = usize::from(answer.client);
        if let (Some(at), Some(host)) = (shared.last_us.get(client), shared.last_host.get(client)) {
            at.store(answer.at_us, Ordering::Relaxed);
            host.store(answer.host, Ordering::Relaxed);
        }
        answers.push(answer);
    }
    answers
}

fn receive_reply(socket: &UdpSocket, shared: &Shared) -> std::result::Result<Option<Reply>, Errno> {
    let mut buffer = [0; 64];
    let mut control = nix::cmsg_space!(nix::sys::time::TimeSpec);
    let (length, from, at) = {
        let mut data = [IoSliceMut::new(&mut buffer)];
        let got = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut data,
            Some(&mut control),
            MsgFlags::empty(),
        )?;
        let at = got.cmsgs()?.find_map(|message| match message {
            ControlMessageOwned::ScmTimestampns(at) => Some(Duration::from(at)),
            _ => None,
        });
        (got.bytes, got.address.as_ref().and_then(to_socket_addr), at)
    };
    let (Some(message), Some(at)) = (Message::read(&buffer[..length]), at) else {
        return Ok(None);
    };
    let from_vip = from.is_some_and(|from| {
        from.port() == PORT && (from.ip() == addr::VIP4 || from.ip() == addr::VIP6)
    });
    let at_us = micros(at.saturating_sub(shared.started_unix));
    Ok(Some(Reply {
        client: message.client,
        number: message.number,
        host: message.host,
        at_us,
        from_vip,
    }))
}

fn to_socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address
        .as_sockaddr_in()
        .map(|v4| SocketAddr::from((v4.ip(), v4.port())));
    v4.or_else(|| {
        address
            .as_sockaddr_in6()
            .map(|v6| SocketAddr::from((v6.ip(), v6.port())))
    })
}

//! Clients that send requests at a given rate, whether or not they get replies.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use onemac_test_env::Rng;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::servers::{Protocol, Server, replying_host};

/// A later reply counts as lost. This is the default of the C library's resolver.
pub const TIMEOUT: Duration = Duration::from_secs(5);
const SEND_INTERVAL: Duration = Duration::from_millis(10);

/// The client that misbehaves in some cases. Its address follows those of the others.
pub const ROGUE_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 3, 250));

/// What to send during one phase.
pub struct Demand {
    pub duration: Duration,
    pub per_second: f64,
    pub skips_waiting_clients: bool,
}

/// What happened during one phase.
#[derive(Clone, Default)]
pub struct Tally {
    pub sent: u32,
    /// When each request was sent that got no valid reply in time.
    pub lost: Vec<std::time::Instant>,
    /// The clients of those requests.
    pub hurt: BTreeSet<IpAddr>,
    /// Requests whose reply arrived in time, and before the phase ended.
    pub delivered: u32,
    pub duplicates: u32,
    /// Clients that were answered by another host than before.
    pub moved: BTreeSet<IpAddr>,
}

struct Request {
    phase: usize,
    phase_end: Instant,
    sent_at: Instant,
    answered_at: Option<Instant>,
    /// The host that sent each reply.
    hosts: Vec<u8>,
}

struct Client {
    address: IpAddr,
    target: SocketAddr,
    socket: UdpSocket,
    requests: Mutex<Vec<Request>>,
}

/// Goes through the phases in the current thread's network namespace.
pub fn run(
    server: Server,
    targets: &[SocketAddr],
    addresses: &[IpAddr],
    phases: &[Demand],
) -> Result<Vec<Tally>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let clients = runtime.block_on(async {
        let mut clients = Vec::new();
        for (address, target) in addresses.iter().zip(targets.iter().cycle()) {
            clients.push(Client::start(*address, *target).await?);
        }

        send_requests(server, &clients, phases).await?;
        sleep(TIMEOUT).await;
        anyhow::Ok(clients)
    })?;

    let mut tallies = vec![Tally::default(); phases.len()];
    for client in clients {
        client.add_to(&mut tallies);
    }
    Ok(tallies)
}

async fn send_requests(server: Server, clients: &[Arc<Client>], phases: &[Demand]) -> Result<()> {
    let message = server.request()?;
    let mut rng = Rng::new(1);

    // Catching up after a stall of the machine would be a surge of its own.
    let mut ticks = interval(SEND_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    for (phase, demand) in phases.iter().enumerate() {
        let phase_end = Instant::now() + demand.duration;
        let mut due = 0.0;
        while ticks.tick().await < phase_end {
            due += demand.per_second * SEND_INTERVAL.as_secs_f64();
            while due >= 1.0 {
                due -= 1.0;
                let client = &clients[rng.below(clients.len())];
                if demand.skips_waiting_clients && client.is_waiting() {
                    continue;
                }

                let index = client.record_request(phase, phase_end);
                match server.protocol() {
                    Protocol::Dns => client.query(message.clone(), index).await?,
                    Protocol::Http => client.start_download(message.clone(), index)?,
                }
            }
        }
    }
    Ok(())
}

impl Client {
    async fn start(address: IpAddr, target: SocketAddr) -> Result<Arc<Self>> {
        let client = Arc::new(Self {
            address,
            target,
            socket: UdpSocket::bind((address, 0)).await?,
            requests: Mutex::default(),
        });
        tokio::spawn(Arc::clone(&client).receive_dns_replies());
        Ok(client)
    }

    /// Sends a DNS query whose ID is the low 16 bits of `index`.
    async fn query(&self, mut message: Vec<u8>, index: usize) -> Result<()> {
        message[..2].copy_from_slice(&(index as u16).to_be_bytes());
        self.socket.send_to(&message, self.target).await?;
        Ok(())
    }

    async fn receive_dns_replies(self: Arc<Self>) {
        let mut reply = [0; 1500];
        while let Ok(length) = self.socket.recv(&mut reply).await {
            let id = u16::from_be_bytes([reply[0], reply[1]]);
            let sent = self.requests.lock().len();
            if let Some(index) = (0..sent).rfind(|index| *index as u16 == id) {
                self.record_reply(index, &reply[..length]);
            }
        }
    }

    fn start_download(self: &Arc<Self>, message: Vec<u8>, index: usize) -> Result<()> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.address, 0).into())?;

        let client = Arc::clone(self);
        tokio::spawn(timeout(TIMEOUT, async move {
            let mut stream = socket.connect(client.target).await?;
            stream.write_all(&message).await?;

            let mut reply = Vec::with_capacity(4096);
            stream.read_to_end(&mut reply).await?;
            client.record_reply(index, &reply);
            io::Result::Ok(())
        }));
        Ok(())
    }

    fn is_waiting(&self) -> bool {
        let requests = self.requests.lock();
        requests
            .last()
            .is_some_and(|last| last.answered_at.is_none() && last.sent_at.elapsed() < TIMEOUT)
    }

    /// Returns the index of the new request.
    fn record_request(&self, phase: usize, phase_end: Instant) -> usize {
        let mut requests = self.requests.lock();
        requests.push(Request {
            phase,
            phase_end,
            sent_at: Instant::now(),
            answered_at: None,
            hosts: Vec::new(),
        });
        requests.len() - 1
    }

    fn record_reply(&self, index: usize, reply: &[u8]) {
        if let Some(host) = replying_host(reply) {
            let request = &mut self.requests.lock()[index];
            request.answered_at.get_or_insert_with(Instant::now);
            request.hosts.push(host);
        }
    }

    fn add_to(&self, tallies: &mut [Tally]) {
        let mut previous_host = None;
        for request in self.requests.lock().iter() {
            let tally = &mut tallies[request.phase];
            tally.sent += 1;
            match request.answered_at {
                Some(at) if at <= request.sent_at + TIMEOUT => {
                    tally.delivered += u32::from(at <= request.phase_end);
                }
                _ => {
                    tally.lost.push(request.sent_at.into_std());
                    tally.hurt.insert(self.address);
                }
            }
            tally.duplicates += u32::from(request.hosts.len() > 1);

            let Some(&host) = request.hosts.first() else {
                continue;
            };
            if previous_host.is_some_and(|previous| previous != host) {
                tally.moved.insert(self.address);
            }
            previous_host = Some(host);
        }
    }
}

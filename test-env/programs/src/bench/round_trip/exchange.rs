//! Times requests and their replies through one machine.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::time::{ClockId, clock_gettime};
use onemac_test_env::{Netns, addr, client_v4, client_v6};
use onemac_testkit::frames::{ACK, ethernet_ip, mac, tcp_packet, udp_packet};
use onemac_testkit::inject::packet_socket;
use socket2::Socket;

use super::batch::Batch;

pub const PORT: u16 = 5300;
const CLIENT_PORT: u16 = 4000;
const CLIENTS: u16 = 256;
const BATCH: usize = 32;
/// As long as a short DNS query.
const PAYLOAD: [u8; 32] = [0; 32];
/// The first batch of a round warms the caches, and interrupts only ever add time.
const BEST_OF: usize = 3;

/// A machine under test.
pub struct Machine<'a> {
    pub netns: &'a Netns,
    /// Its port on the switch, which is also the name of its sink.
    pub port: String,
    /// The MAC address at which it receives the VIP's traffic.
    pub vip_mac: String,
    pub own_mac: String,
}

#[derive(Clone, Copy)]
pub enum Traffic {
    /// Datagrams to this address, which a socket on the machine returns.
    Echoed(IpAddr),
    /// Segments of open connections to the VIP, which the machine forwards.
    Forwarded,
}

pub struct Exchange {
    link: Socket,
    requests: Vec<Batch>,
    server: Option<UdpSocket>,
    replies: Batch,
    /// The number of packets that must have left the machine.
    pub completed: usize,
    /// Nanoseconds per request in each round.
    pub ns: Vec<f64>,
}

impl Exchange {
    pub fn new(switch: &Netns, machine: &Machine<'_>, traffic: Traffic) -> Result<Self> {
        let server = match traffic {
            Traffic::Echoed(to) => Some(machine.netns.within(|| Ok(UdpSocket::bind((to, PORT))?))?),
            Traffic::Forwarded => None,
        };
        let frames = requests(machine, traffic);

        Ok(Self {
            link: switch.within(|| packet_socket(&machine.port, 0))?,
            requests: frames
                .chunks(BATCH)
                .map(|frames| Batch::new(frames.to_vec()))
                .collect(),
            server,
            replies: Batch::for_echo(BATCH, PAYLOAD.len()),
            completed: 0,
            ns: Vec::new(),
        })
    }

    pub fn run_round(&mut self) -> Result<()> {
        let mut times = Vec::new();
        for _ in 0..BEST_OF {
            times.extend(self.time_batch()?);
        }

        let best = times.iter().min().context("the requests do not arrive")?;
        self.ns.push(best.as_nanos() as f64 / BATCH as f64);
        Ok(())
    }

    /// Returns `None` if a packet was lost.
    fn time_batch(&mut self) -> Result<Option<Duration>> {
        self.requests.rotate_left(1);

        let start = cpu_time()?;
        let mut is_complete = self.requests[0].send(&self.link);
        if let Some(server) = &self.server {
            is_complete &= self.replies.receive(server) && self.replies.send(server);
        }
        let spent = cpu_time()? - start;

        if is_complete {
            self.completed += BATCH;
        }
        Ok(is_complete.then_some(spent))
    }
}

fn requests(machine: &Machine<'_>, traffic: Traffic) -> Vec<Vec<u8>> {
    let address = match traffic {
        Traffic::Echoed(address) => address,
        Traffic::Forwarded => addr::VIP4.into(),
    };
    let to = SocketAddr::new(address, PORT);
    let to_mac = if address == addr::VIP4 {
        &machine.vip_mac
    } else {
        &machine.own_mac
    };
    let clients = if address.is_ipv4() {
        client_v4(CLIENTS)
    } else {
        client_v6(CLIENTS)
    };

    let mut frames = Vec::new();
    for client in clients {
        let from = SocketAddr::new(client, CLIENT_PORT);
        let packet = match traffic {
            Traffic::Echoed(_) => udp_packet(from, to, &PAYLOAD),
            Traffic::Forwarded => tcp_packet(from, to, ACK, &PAYLOAD),
        };
        frames.push(ethernet_ip(mac(to_mac), mac(addr::ROUTER_MAC), &packet));
    }
    frames
}

/// Returns the nft expression that matches the replies and the forwarded segments.
pub fn leaving_frames() -> String {
    format!("th dport {CLIENT_PORT}-{PORT}")
}

fn cpu_time() -> Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)?.into())
}

//! The server on each host, which echoes every query with the host's number added.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::Type;

use super::{Message, PORT, PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use crate::network::netns::Netns;
use crate::servers::identity::open;

/// Socket buffer size. It holds a few tenths of a second's worth of queries, because a busy machine
/// may not run the thread for that long.
pub(super) const QUEUE_BYTES: usize = 8 << 20;

/// A running server. It stops shortly after this handle is dropped.
#[derive(Debug)]
pub struct Responder {
    stop: Arc<AtomicBool>,
}

impl Responder {
    /// Listens on the VIPs in the namespace of host `number`, even if they are not assigned yet.
    ///
    /// # Errors
    /// Returns an error if a socket cannot be opened.
    pub fn start(netns: &Netns, number: u8, vips: &[IpAddr]) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        for vip in vips {
            let address = SocketAddr::new(*vip, PORT);
            let socket = netns
                .within(|| open(address, Type::DGRAM))
                .with_context(|| format!("no numbered server on {address}"))?;
            setsockopt(&socket.as_fd(), sockopt::RcvBufForce, &QUEUE_BYTES)?;
            let stop = Arc::clone(&stop);
            thread::spawn(move || serve(&socket.into(), number, &stop));
        }
        Ok(Self { stop })
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn serve(socket: &UdpSocket, number: u8, stop: &AtomicBool) {
    set_realtime_priority(PRIORITY_ABOVE_AGENTS);
    let mut buffer = [0; 64];
    while !stop.load(Ordering::Relaxed) {
        let Ok((length, from)) = socket.recv_from(&mut buffer) else {
            continue;
        };
        if let Some(query) = Message::read(&buffer[..length]) {
            // A host cannot reply while it is disconnected. That shows up in the client's results.
            let _ = socket.send_to(
                &Message {
                    host: number,
                    ..query
                }
                .bytes(),
                from,
            );
        }
    }
}

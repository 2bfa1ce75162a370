//! Tests that a long UDP flow through the shared gateway has one director and one real server.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, addr, client_v4};

use super::site::{self, GATEWAY, Machine, onemac, service};

const PORT: u16 = 9000;
const GAME: &str = "name: game, ports: [80, 9000], protocols: [tcp, udp]";
const CLIENTS: u16 = 20;
const FRAGMENTED_LENGTH: usize = 3000;
/// A datagram that a server sends without a request.
const UPDATE: &[u8] = b"--";
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// How long clients wait for replies and their duplicates.
const REPLY_WINDOW: Duration = Duration::from_millis(500);

/// Starts servers that run until their sockets are dropped.
fn start_servers(machines: &[Machine]) -> Result<Vec<Arc<UdpSocket>>> {
    let mut sockets = Vec::new();
    for Machine { server, .. } in machines {
        let socket = server
            .netns()
            .within(|| Ok(UdpSocket::bind((server.v4(), PORT))?))?;
        socket.set_read_timeout(Some(UPDATE_INTERVAL))?;
        let socket = Arc::new(socket);

        let name = server.name();
        let weak = Arc::downgrade(&socket);
        thread::spawn(move || serve(&weak, &name));
        sockets.push(socket);
    }
    Ok(sockets)
}

/// Replies with its name, padded to the requested length, and sends updates to all past clients.
fn serve(socket: &Weak<UdpSocket>, name: &str) -> Result<()> {
    let mut clients = BTreeSet::new();
    let mut request = [0; size_of::<usize>()];
    while let Some(socket) = socket.upgrade() {
        if let Ok((_, client)) = socket.recv_from(&mut request) {
            let length = usize::from_ne_bytes(request);
            socket.send_to(format!("{name:length$}").as_bytes(), client)?;
            clients.insert(client);
        } else {
            for client in &clients {
                socket.send_to(UPDATE, client)?;
            }
        }
    }
    Ok(())
}

struct Players(Vec<UdpSocket>);

impl Players {
    fn open(lab: &Lab) -> Result<Self> {
        lab.clients().within(|| {
            let mut sockets = Vec::new();
            for client in client_v4(CLIENTS) {
                let socket = UdpSocket::bind((client, 0))?;
                socket.connect((addr::VIP4, PORT))?;
                socket.set_nonblocking(true)?;
                sockets.push(socket);
            }
            Ok(Players(sockets))
        })
    }

    /// Repeats a round of requests until every client gets one reply, and returns their senders.
    fn wait_for_single_replies(&self, lab: &Lab, length: usize) -> Result<BTreeSet<String>> {
        let mut replies = Vec::new();
        lab.wait_until("one reply for each client", PATIENCE, || {
            for socket in &self.0 {
                take_replies(socket);
                socket.send(&length.to_ne_bytes())?;
            }
            thread::sleep(REPLY_WINDOW);

            replies = self.0.iter().map(take_replies).collect();
            ensure!(
                replies.iter().all(|servers| servers.len() == 1),
                "{replies:?}"
            );
            Ok(true)
        })?;
        Ok(replies.into_iter().flatten().collect())
    }
}

fn take_replies(socket: &UdpSocket) -> Vec<String> {
    let mut servers = Vec::new();
    let mut name = [0; 2];
    while socket.recv(&mut name).is_ok() {
        if name != UPDATE {
            servers.push(String::from_utf8_lossy(&name).into_owned());
        }
    }
    servers
}

#[test]
#[ignore = "needs root"]
fn drained_director_delivers_no_second_reply() -> Result<()> {
    let (lab, machines) = site::start(&[service(GAME, GATEWAY, 2)])?;
    site::wait_until_both_direct(&lab)?;
    let _servers = start_servers(&machines)?;
    let players = Players::open(&lab)?;
    players.wait_for_single_replies(&lab, 0)?;

    // These connections keep the clients' slices moving.
    let mut browsers = site::connect(&lab, CLIENTS)?;
    onemac(&lab, 1, "drain")?;
    lab.wait_settled()?;

    players.wait_for_single_replies(&lab, FRAGMENTED_LENGTH)?;
    players.wait_for_single_replies(&lab, 0)?;
    browsers.request()
}

#[test]
#[ignore = "needs root"]
fn clients_leave_a_server_that_keeps_sending() -> Result<()> {
    let (lab, machines) = site::start(&[service(GAME, GATEWAY, 2)])?;
    let _servers = start_servers(&machines)?;
    let players = Players::open(&lab)?;
    ensure!(players.wait_for_single_replies(&lab, 0)?.contains("s1"));

    onemac(
        &lab,
        1,
        "backend drain s1 --move-clients --wait --timeout 1m",
    )?;
    ensure!(!players.wait_for_single_replies(&lab, 0)?.contains("s1"));
    Ok(())
}

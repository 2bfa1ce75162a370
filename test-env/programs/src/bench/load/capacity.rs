//! Measures what the servers can deliver, by keeping each busy at its own address.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, poll_until};

use super::cases::Scenario;
use super::clients::TIMEOUT;
use super::servers::{Page, Protocol, Server, replying_host};
use super::side_by_side;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const DURATION: Duration = Duration::from_secs(6);
/// Requests that are sent together. They keep a server busy without overflowing its queue.
const BATCH: usize = 16;
/// While one sender prepares its next batch, the server works on those of the others.
const SENDERS: usize = 3;

/// Returns the replies per second of all servers together.
pub fn measure(lab: &Lab, scenario: Scenario) -> Result<f64> {
    let server = scenario.server;
    if server.runs_php() {
        // The pages only sleep, so their rate is known.
        let pages = scenario.speeds().into_iter().map(Page::at_speed);
        return Ok(pages.map(|page| page.per_second(scenario.workers())).sum());
    }

    let senders = lab.hosts().iter().flat_map(|host| [host; SENDERS]);
    let replies = side_by_side(senders, |host| {
        let address = SocketAddr::from((host.v4(), server.port()));
        lab.clients().within(|| saturate(server, address))
    })?;

    ensure!(!replies.contains(&0), "a server has sent no valid reply");
    Ok(replies.iter().sum::<usize>() as f64 / DURATION.as_secs_f64())
}

/// Waits until a host's server sends a valid reply.
pub fn wait_for_reply(lab: &Lab, server: Server, host: &Host) -> Result<()> {
    let address = SocketAddr::from((host.v4(), server.port()));
    let request = server.request()?;

    poll_until(STARTUP_TIMEOUT, || {
        let mut socket = lab.clients().within(|| send(server, address, &request))?;
        let mut reply = [0; 8192];
        let length = socket.read(&mut reply)?;
        Ok(replying_host(&reply[..length]).is_some())
    })
    .with_context(|| format!("the server at {address} has not started"))?;
    Ok(())
}

/// Returns the number of valid replies that arrived within [`DURATION`].
fn saturate(server: Server, address: SocketAddr) -> Result<usize> {
    let request = server.request()?;
    let end = Instant::now() + DURATION;

    let mut replies = 0;
    while Instant::now() < end {
        let mut batch = Vec::new();
        for _ in 0..BATCH {
            batch.push(send(server, address, &request)?);
        }

        for mut socket in batch {
            let mut reply = [0; 8192];
            let length = socket
                .read(&mut reply)
                .with_context(|| format!("no reply from {address}; is the machine busy?"))?;
            if Instant::now() < end && replying_host(&reply[..length]).is_some() {
                replies += 1;
            }
        }
    }
    Ok(replies)
}

fn send(server: Server, address: SocketAddr, request: &[u8]) -> Result<socket2::Socket> {
    let mut socket: socket2::Socket = match server.protocol() {
        Protocol::Http => TcpStream::connect_timeout(&address, TIMEOUT)?.into(),
        Protocol::Dns => {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect(address)?;
            socket.into()
        }
    };

    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(request)?;
    Ok(socket)
}

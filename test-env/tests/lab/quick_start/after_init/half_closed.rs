//! Tests which half-closed connections a drain waits for.

use std::io::{self, ErrorKind, Write};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, client_v4, client_v6, connect_from};

use super::{PATIENCE, Site, listen, owned_by, run, vip_for};

/// It belongs to the service, but gets no health checks.
const PORT: u16 = 443;
const IDLE_LIMIT: Duration = Duration::from_mins(1);

#[test]
#[ignore = "needs root"]
fn drain_ignores_only_idle_connections_that_the_server_has_closed() -> Result<()> {
    let site = Site::start(2)?;
    let lab = &site.lab;
    let host = lab.host(1);
    let listener = listen(host, PORT)?;
    let ipv4 = owned_by(host, "web", client_v4(30))?;
    let ipv6 = owned_by(host, "web", client_v6(30))?;

    let mut request = Ends::open(lab, &listener, ipv4[0])?;
    request.client.shutdown(Shutdown::Write)?;

    let mut upload = Ends::open(lab, &listener, ipv4[1])?;
    upload.server.shutdown(Shutdown::Write)?;
    let uploaded = fill_window(&mut upload.client)?;

    let closed_at = Instant::now();
    let mut pool = Vec::new();
    for client in [ipv4[2], ipv6[0]] {
        let Ends { client, server } = Ends::open(lab, &listener, client)?;
        drop(server);
        pool.push(client);
    }

    run(host, &["drain"])?;
    lab.wait_until("all connections count", PATIENCE, || {
        Ok(remaining(host)? == 4)
    })?;
    lab.wait_until("the pool is ignored", IDLE_LIMIT + PATIENCE, || {
        Ok(remaining(host)? == 2)
    })?;
    ensure!(closed_at.elapsed() >= IDLE_LIMIT - Duration::from_secs(1));

    request.server.write_all(b"reply")?;
    drop(request.server);
    ensure!(io::read_to_string(request.client)? == "reply");

    upload.client.shutdown(Shutdown::Write)?;
    ensure!(io::read_to_string(upload.server)?.len() == uploaded);

    run(host, &["drain", "--wait"])?;
    drop(pool);
    Ok(())
}

struct Ends {
    client: TcpStream,
    server: TcpStream,
}

impl Ends {
    fn open(lab: &Lab, listener: &TcpListener, from: IpAddr) -> Result<Self> {
        let to = (vip_for(from), PORT).into();
        let client = lab.clients().within(|| connect_from(from, to, PATIENCE))?;

        let (server, _) = listener.accept()?;
        server.set_read_timeout(Some(PATIENCE))?;
        Ok(Ends { client, server })
    }
}

/// Sends until the receiver has no room, and returns the number of bytes. Only window probes pass
/// after that, and conntrack uses a shorter timeout.
fn fill_window(stream: &mut TcpStream) -> Result<usize> {
    stream.set_write_timeout(Some(Duration::from_millis(500)))?;

    let mut total = 0;
    loop {
        match stream.write(&[b'x'; 16_384]) {
            Ok(count) => total += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(total),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the number of connections that the drain is waiting for.
fn remaining(host: &Host) -> Result<u64> {
    let status = host.status()?;
    let moving = status["moving"].as_array().context("no list of moves")?;
    Ok(moving
        .iter()
        .filter_map(|entry| entry["connections"].as_u64())
        .sum())
}

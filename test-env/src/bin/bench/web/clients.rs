//! The HTTP clients. Every web server has equally many, and they send their requests concurrently.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::errno::Errno;
use nix::libc;
use onemac_test_env::client_v4;
use socket2::{Domain, Socket, Type};

const CLIENTS_PER_SERVER: usize = 32;
const BATCHES_PER_TURN: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy)]
pub struct Resource {
    pub name: &'static str,
    pub size: usize,
}

pub const PAGE: Resource = Resource {
    name: "index.html",
    size: 1000,
};
pub const DOWNLOAD: Resource = Resource {
    name: "download",
    size: 1 << 20,
};

#[derive(Clone, Copy)]
pub enum Workload {
    KeepAlive,
    NewConnection,
    Download,
}

impl Workload {
    pub const ALL: [Self; 3] = [Self::KeepAlive, Self::NewConnection, Self::Download];

    pub fn name(self) -> &'static str {
        match self {
            Self::KeepAlive => "Keep-alive request",
            Self::NewConnection => "New connection",
            Self::Download => "1 MB download",
        }
    }
}

pub struct Clients {
    by_server: BTreeMap<String, Vec<TcpStream>>,
}

impl Clients {
    /// Tries client addresses until each server has its share of open connections.
    pub fn connect(addresses: &[IpAddr], servers: u8) -> Result<Self> {
        let mut clients = Self {
            by_server: BTreeMap::new(),
        };

        for (source, &address) in client_v4(1000).into_iter().zip(addresses.iter().cycle()) {
            let stream = start_connecting(source, SocketAddr::new(address, 80))?;
            request(&stream, PAGE, "keep-alive")?;
            let server = read_reply(&stream, PAGE)?;

            let streams = clients.by_server.entry(server).or_default();
            if streams.len() < CLIENTS_PER_SERVER {
                streams.push(stream);
            }
            if clients.all().count() == CLIENTS_PER_SERVER * usize::from(servers) {
                return Ok(clients);
            }
        }
        bail!("not every server gets clients")
    }

    /// Sends one turn's requests, and returns their number.
    pub fn send(&self, workload: Workload) -> Result<usize> {
        let batch = match workload {
            Workload::KeepAlive => Self::reuse_connections,
            Workload::NewConnection => Self::open_connections,
            Workload::Download => Self::download,
        };
        (0..BATCHES_PER_TURN).map(|_| batch(self)).sum()
    }

    fn all(&self) -> impl Iterator<Item = &TcpStream> {
        self.by_server.values().flatten()
    }

    fn reuse_connections(&self) -> Result<usize> {
        fetch_pages(&Vec::from_iter(self.all()), "keep-alive")
    }

    fn open_connections(&self) -> Result<usize> {
        let mut streams = Vec::new();
        for client in self.all() {
            streams.push(start_connecting(
                client.local_addr()?.ip(),
                client.peer_addr()?,
            )?);
        }
        fetch_pages(&Vec::from_iter(&streams), "close")
    }

    fn download(&self) -> Result<usize> {
        let streams = Vec::from_iter(self.by_server.values().map(|streams| &streams[0]));

        // Below the low-water mark, Linux acknowledges every second segment, as a client behind a
        // slower link does. Those acknowledgements are what every host has to receive.
        for stream in &streams {
            set_low_water_mark(stream, DOWNLOAD.size)?;
            request(stream, DOWNLOAD, "keep-alive")?;
        }

        for stream in &streams {
            stream.peek(&mut [0])?;
            set_low_water_mark(stream, 1)?;
            read_reply(stream, DOWNLOAD)?;
        }
        Ok(streams.len())
    }
}

/// Sends the SYN. The first write waits for the handshake.
fn start_connecting(source: IpAddr, server: SocketAddr) -> Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    if let Err(error) = socket.connect(&server.into()) {
        ensure!(error.raw_os_error() == Some(libc::EINPROGRESS), error);
    }

    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket.into())
}

fn fetch_pages(streams: &[&TcpStream], connection: &str) -> Result<usize> {
    for stream in streams {
        request(stream, PAGE, connection)?;
    }
    for stream in streams {
        read_reply(stream, PAGE)?;
    }
    Ok(streams.len())
}

fn request(mut stream: &TcpStream, resource: Resource, connection: &str) -> Result<()> {
    let name = resource.name;
    let text = format!("GET /{name} HTTP/1.1\r\nHost: lab\r\nConnection: {connection}\r\n\r\n");
    stream
        .write_all(text.as_bytes())
        .context("sending a request")
}

/// Reads a whole reply, and returns the name of its server.
fn read_reply(stream: &TcpStream, resource: Resource) -> Result<String> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "incomplete reply: {head}");
    }
    ensure!(head.starts_with("HTTP/1.1 200"), "{head}");

    let size = resource.size as u64;
    let received = io::copy(&mut reader.take(size), &mut io::sink())?;
    ensure!(received == size, "received {received} of {size} bytes");

    let server = head.lines().find_map(|line| line.strip_prefix("X-Host: "));
    Ok(server.context("the reply names no server")?.into())
}

fn set_low_water_mark(stream: &TcpStream, bytes: usize) -> Result<()> {
    let value = libc::c_int::try_from(bytes)?;
    // SAFETY: The socket is open, and the pointer and the length describe `value`.
    let result = unsafe {
        libc::setsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVLOWAT,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
    Errno::result(result).context("setting the low-water mark")?;
    Ok(())
}

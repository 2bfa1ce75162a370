//! The HTTP clients. Every web server has equally many, and they send their requests concurrently.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use onemac_test_env::client_v4;
use openssl::ssl::{Ssl, SslContext, SslMethod, SslStream};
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
    TlsDownload,
    FastDownload,
}

impl Workload {
    pub const ALL: [Self; 5] = [
        Self::KeepAlive,
        Self::NewConnection,
        Self::Download,
        Self::TlsDownload,
        Self::FastDownload,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::KeepAlive => "Keep-alive request",
            Self::NewConnection => "New connection",
            Self::Download => "1 MB download",
            Self::TlsDownload => "1 MB download over TLS",
            Self::FastDownload => "1 MB download by a fast client",
        }
    }

    pub fn is_download(self) -> bool {
        !matches!(self, Self::KeepAlive | Self::NewConnection)
    }

    /// Whether the clients receive many segments at once, as GRO delivers them on a fast link.
    pub fn merges_segments(self) -> bool {
        matches!(self, Self::FastDownload)
    }
}

/// An HTTP connection, with or without TLS.
trait Connection: Read + Write {
    fn socket(&self) -> &TcpStream;
}

impl Connection for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl Connection for SslStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref()
    }
}

pub struct Clients {
    by_server: BTreeMap<String, Vec<TcpStream>>,
    /// One connection to each server.
    with_tls: Vec<SslStream<TcpStream>>,
}

impl Clients {
    /// Tries client addresses until each server has its share of open connections.
    pub fn connect(addresses: &[IpAddr], servers: u8) -> Result<Self> {
        let mut clients = Self {
            by_server: BTreeMap::new(),
            with_tls: Vec::new(),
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
                clients.add_tls_connections()?;
                return Ok(clients);
            }
        }
        bail!("not every server gets clients")
    }

    /// Lets the first client of each server connect to port 443 as well.
    fn add_tls_connections(&mut self) -> Result<()> {
        for (server, streams) in &self.by_server {
            let source = streams[0].local_addr()?.ip();
            let address = streams[0].peer_addr()?.ip();
            let mut stream = connect_tls(source, SocketAddr::new(address, 443))?;

            request(&mut stream, PAGE, "keep-alive")?;
            let tls_server = read_reply(&mut stream, PAGE)?;
            ensure!(
                tls_server == *server,
                "{source} reaches {tls_server} with TLS, but {server} without"
            );

            self.with_tls.push(stream);
        }
        Ok(())
    }

    /// Sends one turn's requests, and returns their number.
    pub fn send(&mut self, workload: Workload) -> Result<usize> {
        (0..BATCHES_PER_TURN)
            .map(|_| self.send_batch(workload))
            .sum()
    }

    fn send_batch(&mut self, workload: Workload) -> Result<usize> {
        match workload {
            Workload::KeepAlive => self.reuse_connections(),
            Workload::NewConnection => self.open_connections(),
            Workload::Download | Workload::FastDownload => download(self.one_per_server()),
            Workload::TlsDownload => download(self.with_tls.iter_mut().collect()),
        }
    }

    fn all(&self) -> impl Iterator<Item = &TcpStream> {
        self.by_server.values().flatten()
    }

    fn one_per_server(&mut self) -> Vec<&mut TcpStream> {
        self.by_server
            .values_mut()
            .map(|streams| &mut streams[0])
            .collect()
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
}

fn download(mut streams: Vec<&mut impl Connection>) -> Result<usize> {
    // These clients share a CPU with the servers, so they cannot read data as it arrives, and Linux
    // would delay their acknowledgements. It does not do that below the low-water mark.
    for stream in &mut streams {
        set_low_water_mark(stream.socket(), DOWNLOAD.size)?;
        request(stream, DOWNLOAD, "keep-alive")?;
    }

    for stream in &mut streams {
        wait_for_low_water_mark(stream.socket())?;
        set_low_water_mark(stream.socket(), 1)?;
        read_reply(stream, DOWNLOAD)?;
    }
    Ok(streams.len())
}

fn wait_for_low_water_mark(stream: &TcpStream) -> Result<()> {
    let mut sockets = [PollFd::new(stream.as_fd(), PollFlags::POLLIN)];
    let ready = poll(&mut sockets, PollTimeout::try_from(TIMEOUT)?)?;
    ensure!(ready > 0, "a download has not arrived within {TIMEOUT:?}");
    Ok(())
}

/// Accepts any certificate, because the servers sign their own.
fn connect_tls(source: IpAddr, server: SocketAddr) -> Result<SslStream<TcpStream>> {
    let context = SslContext::builder(SslMethod::tls_client())?.build();
    let stream = start_connecting(source, server)?;
    Ssl::new(&context)?
        .connect(stream)
        .context("the TLS handshake")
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
    for &stream in streams {
        request(stream, PAGE, connection)?;
    }
    for &stream in streams {
        read_reply(stream, PAGE)?;
    }
    Ok(streams.len())
}

fn request(mut stream: impl Write, resource: Resource, connection: &str) -> Result<()> {
    let name = resource.name;
    let text = format!("GET /{name} HTTP/1.1\r\nHost: lab\r\nConnection: {connection}\r\n\r\n");
    stream
        .write_all(text.as_bytes())
        .context("sending a request")
}

/// Reads a whole reply, and returns the name of its server.
fn read_reply(stream: impl Read, resource: Resource) -> Result<String> {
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

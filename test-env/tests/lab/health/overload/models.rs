//! Servers whose capacity is set by a timer instead of the CPU, and clients that exceed it.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::Result;
use onemac_test_env::{Netns, Rng, addr, client_v4, client_v6};
use socket2::{Domain, Socket, Type};

pub const PORT: u16 = 9000;

/// A server that takes this long for each request cannot keep up with the clients.
pub const SERVICE_TIME: Duration = Duration::from_millis(25);
/// With this many clients, a request waits for twice the check's default timeout.
const TCP_CLIENTS: usize = 40;
/// With slow pages, this leaves some of the clients in the accept queue.
const POOL_WORKERS: usize = 24;
/// The shortest time between two requests of one such client.
const PAGE_INTERVAL: Duration = Duration::from_millis(500);
const IO_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Model {
    /// Reads datagrams too slowly.
    FullSocket,
    /// Reads every datagram, and ignores two thirds of them.
    RateCap,
    /// Answers its clients, but never the check.
    NoUpstream,
    /// Accepts connections too slowly.
    AcceptQueue,
    /// Accepts every connection at once, and answers too slowly.
    InternalQueue,
}

impl Model {
    /// Returns the service's `protocols` and `check`.
    pub fn service_keys(self) -> &'static str {
        if self.is_tcp() {
            "protocols: [tcp], check: { type: http }"
        } else {
            "protocols: [udp], check: { type: udp, send: \"ff\", reply: \"ff\" }"
        }
    }

    pub fn start_server(self, netns: &Netns, service_time: Duration) -> Result<Workers> {
        let workers = Workers::default();
        if self.is_tcp() {
            self.serve_tcp(
                netns.within(|| Ok(TcpListener::bind(("::", PORT))?))?,
                service_time,
                &workers,
            )?;
        } else {
            netns.run(
                "sysctl",
                &["net.ipv4.ip_nonlocal_bind=1", "net.ipv6.ip_nonlocal_bind=1"],
            )?;
            for vip in [
                SocketAddr::from((addr::VIP4, PORT)),
                (addr::VIP6, PORT).into(),
            ] {
                self.serve_udp(
                    netns.within(|| Ok(UdpSocket::bind(vip)?))?,
                    service_time,
                    &workers,
                )?;
            }
        }
        Ok(workers)
    }

    /// Returns addresses that the clients can use.
    pub fn client_addresses(self) -> Vec<IpAddr> {
        if self.is_tcp() {
            client_v6(100)
        } else {
            client_v4(100)
        }
    }

    /// Starts clients that share one address, so that they all reach the same host.
    pub fn start_clients(self, netns: &Netns, source: IpAddr) -> Result<Workers> {
        // Threads inherit the namespace.
        netns.within(|| {
            let workers = Workers::default();
            if self.is_tcp() {
                for _ in 0..TCP_CLIENTS {
                    workers.repeat(move || request_page(source));
                }
            } else {
                let socket = UdpSocket::bind((source, 0))?;
                workers.repeat(move || {
                    sleep(SERVICE_TIME / 8);
                    socket.send_to(b"client", (addr::VIP4, PORT)).map(drop)
                });
            }
            Ok(workers)
        })
    }

    fn is_tcp(self) -> bool {
        matches!(self, Self::AcceptQueue | Self::InternalQueue)
    }

    fn serve_udp(self, socket: UdpSocket, service_time: Duration, workers: &Workers) -> Result<()> {
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        let mut rng = Rng::new(1);
        let mut has_clients = false;

        workers.repeat(move || {
            let mut buffer = [0; 16];
            let (length, sender) = socket.recv_from(&mut buffer)?;
            let request = &buffer[..length];
            has_clients |= request == b"client";

            match self {
                Self::FullSocket => sleep(service_time),
                Self::RateCap if has_clients && rng.below(3) > 0 => return Ok(()),
                Self::NoUpstream if has_clients && request != b"client" => return Ok(()),
                _ => {}
            }
            socket.send_to(request, sender).map(drop)
        });
        Ok(())
    }

    fn serve_tcp(
        self,
        listener: TcpListener,
        service_time: Duration,
        workers: &Workers,
    ) -> Result<()> {
        listener.set_nonblocking(true)?;
        if self == Self::AcceptQueue {
            workers.repeat(move || send_page(listener.accept()?.0, service_time));
            return Ok(());
        }

        let (queue, queued) = mpsc::channel();
        workers.repeat(move || queue.send(listener.accept()?.0).map_err(io::Error::other));
        workers.repeat(move || send_page(queued.recv().map_err(io::Error::other)?, service_time));
        Ok(())
    }
}

/// Starts a web server with a pool of workers. It asks `page_time` how long each request takes.
pub fn start_pool(
    netns: &Netns,
    page_time: impl Fn() -> Duration + Clone + Send + 'static,
) -> Result<Workers> {
    let listener = netns.within(|| Ok(TcpListener::bind(("::", PORT))?))?;
    listener.set_nonblocking(true)?;

    let workers = Workers::default();
    for _ in 0..POOL_WORKERS {
        let listener = listener.try_clone()?;
        let page_time = page_time.clone();
        workers.repeat(move || send_page(listener.accept()?.0, page_time()));
    }
    Ok(workers)
}

fn request_page(source: IpAddr) -> io::Result<()> {
    let started = Instant::now();
    let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    socket.connect_timeout(&SocketAddr::from((addr::VIP6, PORT)).into(), IO_TIMEOUT)?;

    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read_to_end(&mut Vec::new())?;

    sleep(PAGE_INTERVAL.saturating_sub(started.elapsed()));
    Ok(())
}

fn send_page(mut stream: TcpStream, service_time: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    if stream.read(&mut [0; 1024])? == 0 {
        return Ok(());
    }

    sleep(service_time);
    stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")
}

/// Threads that run until this is dropped.
#[derive(Default)]
pub struct Workers {
    is_hung: Arc<AtomicBool>,
}

impl Workers {
    /// Stops the work, but leaves the sockets open.
    pub fn hang(&self) {
        self.is_hung.store(true, Ordering::Relaxed);
    }

    fn repeat(&self, mut step: impl FnMut() -> io::Result<()> + Send + 'static) {
        let flag = Arc::downgrade(&self.is_hung);
        thread::spawn(move || {
            while let Some(is_hung) = flag.upgrade().map(|flag| flag.load(Ordering::Relaxed)) {
                if is_hung || step().is_err() {
                    sleep(SERVICE_TIME);
                }
            }
        });
    }
}

//! The echo server on each host. It sends the host's number as a one-byte greeting, and then echoes
//! every byte.

use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use socket2::{SockRef, Type};

use super::PORT;
use crate::clients::numbered::{PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use crate::network::netns::Netns;
use crate::servers::identity::open;

/// Poll timeout in milliseconds, after which the thread checks whether it should exit.
const POLL_TIMEOUT_MS: u8 = 50;
/// Length of the listen queue. It is large because all connections of a pool may arrive at once.
const BACKLOG: i32 = 4096;

/// A running echo server, which handles any number of connections on one thread. The server and its
/// connections shut down shortly after this handle is dropped.
#[derive(Debug)]
pub struct EchoServer {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    open: AtomicUsize,
    /// Pending request for the thread: 0 for none, 1 to close all connections gracefully, or 2 to
    /// reset them.
    cut: AtomicU8,
}

impl EchoServer {
    /// Listens on the VIPs in the namespace of host `number`, even if they are not assigned yet.
    ///
    /// # Errors
    /// Returns an error if a socket cannot be opened.
    pub fn start(netns: &Netns, number: u8, vips: &[IpAddr]) -> Result<Self> {
        let mut listeners = Vec::new();
        for vip in vips {
            let address = SocketAddr::new(*vip, PORT);
            let listener = netns
                .within(|| open(address, Type::STREAM))
                .with_context(|| format!("no echo server on {address}"))?;
            listener.listen(BACKLOG)?;
            listener.set_nonblocking(true)?;
            listeners.push(TcpListener::from(listener));
        }
        let shared = Arc::new(Shared::default());
        let serving = Worker {
            number,
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            listeners,
            connections: HashMap::new(),
            ended: HashMap::new(),
            shared: Arc::clone(&shared),
        };
        for listener in &serving.listeners {
            serving.epoll.add(listener, readable(listener))?;
        }
        thread::Builder::new()
            .name(format!("echo-{number}"))
            .spawn(move || serving.serve())?;
        Ok(Self { shared })
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open(&self) -> usize {
        self.shared.open.load(Ordering::Relaxed)
    }

    /// Asynchronously closes or resets all connections, as a faulty server would. This is used to
    /// test that the clients notice.
    pub fn close_all(&self, reset: bool) {
        self.shared
            .cut
            .store(1 + u8::from(reset), Ordering::Relaxed);
    }
}

impl Drop for EchoServer {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

struct Worker {
    number: u8,
    epoll: Epoll,
    listeners: Vec<TcpListener>,
    /// Open connections, keyed by file descriptor, which is also their epoll token.
    connections: HashMap<u64, TcpStream>,
    /// Connections that the server has shut down gracefully. They are kept until the client closes
    /// too, because a fully closed socket would respond to any late byte with a reset.
    ended: HashMap<u64, TcpStream>,
    shared: Arc<Shared>,
}

fn epoll_token(socket: &impl AsRawFd) -> u64 {
    // The descriptor of an open socket is never negative.
    u64::from(socket.as_raw_fd().cast_unsigned())
}

fn readable(socket: &impl AsRawFd) -> EpollEvent {
    EpollEvent::new(EpollFlags::EPOLLIN, epoll_token(socket))
}

impl Worker {
    fn serve(mut self) {
        set_realtime_priority(PRIORITY_ABOVE_AGENTS);
        let mut events = vec![EpollEvent::empty(); 512];
        while !self.shared.stop.load(Ordering::Relaxed) {
            // Treat an interruption by a signal as an empty list of events.
            let count = self.epoll.wait(&mut events, POLL_TIMEOUT_MS).unwrap_or(0);
            for event in &events[..count] {
                let name = event.data();
                match self
                    .listeners
                    .iter()
                    .position(|listener| epoll_token(listener) == name)
                {
                    Some(listener) => self.accept(listener),
                    None => self.echo(name),
                }
            }
            self.close_all();
            self.shared
                .open
                .store(self.connections.len(), Ordering::Relaxed);
        }
    }

    fn accept(&mut self, listener: usize) {
        // Accept until the queue is empty. If a connection broke before it was accepted, its client
        // reports that.
        while let Ok((stream, _)) = self.listeners[listener].accept() {
            // If one of these fails, the connection is closed, and its client reports that.
            let ready = stream.set_nonblocking(true).is_ok()
                && stream.set_nodelay(true).is_ok()
                && (&stream).write(&[self.number]).is_ok()
                && self.epoll.add(&stream, readable(&stream)).is_ok();
            if ready {
                self.connections.insert(epoll_token(&stream), stream);
            }
        }
    }

    fn echo(&mut self, name: u64) {
        let mut buffer = [0; 512];
        if let Some(mut stream) = self.ended.get(&name) {
            if matches!(stream.read(&mut buffer), Ok(0) | Err(_)) {
                let stream = self.ended.remove(&name);
                self.close(stream);
            }
            return;
        }
        let Some(mut stream) = self.connections.get(&name) else {
            return;
        };
        let lives = match stream.read(&mut buffer) {
            Ok(0) => false,
            // The bytes in flight always fit into the smallest send buffer, so a short write means
            // that the connection is broken.
            Ok(count) => matches!(stream.write(&buffer[..count]), Ok(written) if written == count),
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        };
        if !lives {
            let stream = self.connections.remove(&name);
            self.close(stream);
        }
    }

    /// Stops watching a connection and closes it.
    ///
    /// Closing alone is not enough. A child process holds a copy of every descriptor until it calls
    /// `exec`, and epoll keeps reporting the socket for that long. This thread would then spin, and
    /// starve both the child and the agents.
    fn close(&self, stream: Option<TcpStream>) {
        if let Some(stream) = stream {
            // This fails only if the socket is not being watched.
            let _ = self.epoll.delete(&stream);
        }
    }

    fn close_all(&mut self) {
        let how = self.shared.cut.swap(0, Ordering::Relaxed);
        if how == 0 {
            return;
        }
        for (name, stream) in std::mem::take(&mut self.connections) {
            // If either call fails, the connection is already broken and its client knows that.
            if how == 2 {
                // Closing with a linger time of zero sends a reset.
                let _ = SockRef::from(&stream).set_linger(Some(std::time::Duration::ZERO));
            } else if stream.shutdown(Shutdown::Write).is_ok() {
                self.ended.insert(name, stream);
                continue;
            }
            self.close(Some(stream));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_connection_is_not_reported_while_a_copy_of_it_is_open() -> Result<()> {
        for how in [0, 1, 2] {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            let client = TcpStream::connect(listener.local_addr()?)?;
            let (stream, _) = listener.accept()?;
            let (name, mut copy) = (epoll_token(&stream), stream.try_clone()?);
            let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
            epoll.add(&stream, readable(&stream))?;
            let mut worker = Worker {
                number: 1,
                epoll,
                listeners: Vec::new(),
                connections: HashMap::from([(name, stream)]),
                ended: HashMap::new(),
                shared: Arc::default(),
            };
            client.shutdown(Shutdown::Write)?;
            assert_eq!(copy.read(&mut [0])?, 0);
            worker.shared.cut.store(how, Ordering::Relaxed);
            worker.close_all();
            worker.echo(name);
            assert_eq!(
                worker.epoll.wait(&mut [EpollEvent::empty()], 0u8)?,
                0,
                "cut: {how}"
            );
        }
        Ok(())
    }
}

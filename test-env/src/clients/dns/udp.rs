//! Runs many UDP clients on one thread, with one socket per address and a single epoll set.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::log::{ClientLog, Log, QueryLog, Reply};
use super::message::{QueryTemplate, ReplyParser};

/// The clients' sockets and their log. It must be created inside the clients' namespace.
#[derive(Debug)]
pub(super) struct UdpClients {
    sockets: Vec<UdpSocket>,
    servers: Vec<SocketAddr>,
    epoll: Epoll,
    question: QueryTemplate,
    reader: ReplyParser,
    log: Log,
}

impl UdpClients {
    /// Opens a socket for each client address. The sockets are unconnected, so that a reply from
    /// the wrong address is received instead of being dropped by the kernel.
    pub fn open(clients: &[IpAddr], server: impl Fn(IpAddr) -> SocketAddr) -> Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let mut sockets = Vec::with_capacity(clients.len());
        for (index, client) in clients.iter().enumerate() {
            let socket = UdpSocket::bind((*client, 0))
                .with_context(|| format!("could not be client {client}"))?;
            socket.set_nonblocking(true)?;
            epoll.add(&socket, EpollEvent::new(EpollFlags::EPOLLIN, index as u64))?;
            sockets.push(socket);
        }
        let logs = clients
            .iter()
            .map(|client| ClientLog {
                client: *client,
                queries: Vec::new(),
                errors: Vec::new(),
            })
            .collect();
        Ok(Self {
            sockets,
            servers: clients.iter().map(|client| server(*client)).collect(),
            epoll,
            question: QueryTemplate::new()?,
            reader: ReplyParser::default(),
            log: Log {
                clients: logs,
                drops: String::new(),
            },
        })
    }

    /// Sends a client's next query. The query's index in the log is used as its DNS message ID.
    pub fn send_query(&mut self, client: usize) {
        let log = &mut self.log.clients[client];
        // The truncation is intentional: a client's IDs wrap around after 65,536 queries.
        let message = self.question.with_id(log.queries.len() as u16);
        log.queries.push(QueryLog {
            sent: Instant::now(),
            replies: Vec::new(),
        });
        if let Err(error) = self.sockets[client].send_to(&message, self.servers[client]) {
            log.errors.push(format!("could not send: {error}"));
        }
    }

    /// Receives replies until the deadline.
    pub fn listen_until(&mut self, end: Instant) -> Result<()> {
        let mut events = [EpollEvent::empty(); 64];
        loop {
            let left = end.saturating_duration_since(Instant::now());
            // Round up, because a zero timeout would busy-loop through the last millisecond.
            let wait = EpollTimeout::try_from(left + Duration::from_micros(999))?;
            let ready = match self.epoll.wait(&mut events, wait) {
                Ok(ready) => ready,
                Err(nix::errno::Errno::EINTR) => 0,
                Err(error) => return Err(error).context("epoll"),
            };
            for event in &events[..ready] {
                self.receive(usize::try_from(event.data())?);
            }
            if left.is_zero() {
                return Ok(());
            }
        }
    }

    /// Receives replies until the log satisfies `served` or the deadline passes.
    pub fn listen_until_served(
        &mut self,
        end: Instant,
        served: impl Fn(&Log) -> bool,
    ) -> Result<()> {
        while !served(&self.log) && Instant::now() < end {
            self.listen_until(Instant::now() + Duration::from_millis(2))?;
        }
        Ok(())
    }

    /// Returns the log recorded so far.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Closes the sockets and returns the log.
    pub fn into_log(self) -> Log {
        self.log
    }

    fn receive(&mut self, client: usize) {
        let mut buffer = [0; 4096];
        let log = &mut self.log.clients[client];
        loop {
            match self.sockets[client].recv_from(&mut buffer) {
                Ok((length, from)) if from == self.servers[client] => {
                    match self.reader.read(&buffer[..length]) {
                        Ok((id, host)) => {
                            let answer = Reply {
                                at: Instant::now(),
                                host,
                            };
                            match latest_index_for_id(log.queries.len(), id) {
                                Some(index) => log.queries[index].replies.push(answer),
                                None => log.errors.push(format!(
                                    "{} answered a query never asked: {id}",
                                    answer.host
                                )),
                            }
                        }
                        Err(error) => log.errors.push(format!("unreadable answer: {error:#}")),
                    }
                }
                Ok((_, from)) => log.errors.push(format!(
                    "an answer from {from} instead of {}",
                    self.servers[client]
                )),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
                Err(error) => {
                    // This is an ICMP error, and the socket remains usable.
                    log.errors.push(error.to_string());
                    return;
                }
            }
        }
    }
}

/// Returns the index of the most recent of `count` queries that was sent with the given 16-bit ID.
fn latest_index_for_id(count: usize, id: u16) -> Option<usize> {
    let last = count.checked_sub(1)?;
    let back = (last as u16).wrapping_sub(id);
    last.checked_sub(usize::from(back))
}

#[cfg(test)]
mod tests {
    use super::latest_index_for_id;

    #[test]
    fn matches_ids_to_queries_after_wraparound() {
        assert_eq!(latest_index_for_id(0, 0), None);
        assert_eq!(latest_index_for_id(3, 2), Some(2));
        assert_eq!(latest_index_for_id(3, 0), Some(0));
        assert_eq!(latest_index_for_id(3, 5), None);
        assert_eq!(latest_index_for_id(65_538, 1), Some(65_537));
        assert_eq!(latest_index_for_id(65_538, 65_535), Some(65_535));
    }
}

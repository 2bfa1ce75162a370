//! A single UDP query, sent as a stub resolver sends it.

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};

use anyhow::{Context, Result};

use super::message::{QueryTemplate, ReplyParser};
use super::prober::server_for;

/// A query to the VIP from a connected socket of its own, which also reports ICMP errors.
#[derive(Debug)]
pub struct Lookup {
    socket: UdpSocket,
    outcome: Outcome,
}

/// What has come back for a [`Lookup`].
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The host that has sent each reply.
    pub hosts: Vec<String>,
    /// Whether a "port unreachable" has arrived.
    pub is_refused: bool,
}

impl Outcome {
    /// Returns whether there was a reply, and no error that would have made a resolver give up.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        !self.hosts.is_empty() && !self.is_refused
    }

    /// Returns whether nothing has come back.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.hosts.is_empty() && !self.is_refused
    }
}

impl Lookup {
    /// Returns the query that [`Self::send`] sends.
    ///
    /// # Errors
    /// Returns an error if it cannot be encoded.
    pub fn message() -> Result<Vec<u8>> {
        Ok(QueryTemplate::new()?.with_id(0))
    }

    /// Sends the query from an address of the calling thread's namespace.
    ///
    /// # Errors
    /// Returns an error if the namespace lacks that address or a route.
    pub fn send(client: IpAddr) -> Result<Self> {
        let socket = UdpSocket::bind((client, 0))
            .with_context(|| format!("could not be client {client}"))?;
        socket.set_nonblocking(true)?;

        socket.connect(server_for(client))?;
        socket.send(&Self::message()?)?;
        Ok(Self {
            socket,
            outcome: Outcome::default(),
        })
    }

    /// Returns what has come back so far, without waiting.
    ///
    /// # Errors
    /// Returns an error if a reply is not the right answer.
    pub fn outcome(&mut self) -> Result<Outcome> {
        let mut buffer = [0; 4096];
        loop {
            match self.socket.recv(&mut buffer) {
                Ok(length) => {
                    let (_, host) = ReplyParser::default().read(&buffer[..length])?;
                    self.outcome.hosts.push(host.to_string());
                }
                Err(error) => match error.kind() {
                    ErrorKind::ConnectionRefused => self.outcome.is_refused = true,
                    ErrorKind::WouldBlock => return Ok(self.outcome.clone()),
                    _ => return Err(error.into()),
                },
            }
        }
    }
}

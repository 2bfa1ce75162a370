//! One client socket, with the replies to each of its numbered requests.

use std::fmt;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use socket2::{Domain, Socket, Type};

use super::{BUFFER_BYTES, Client, Kind, LARGE_BYTES, WANTS_LARGE_REPLY};

pub struct Flow {
    pub client: Client,
    pub source_port: u16,
    /// The host that accepts its new packets, after the latest step and before it.
    pub owner: Option<String>,
    pub previous_owner: Option<String>,
    /// Whether it has sent nothing for several steps.
    pub was_idle: bool,
    socket: Socket,
    /// For each request, the machines that have replied.
    replies: Vec<Vec<String>>,
    /// The first request that the current step is responsible for.
    step_start: usize,
    /// The first request that counts for [`Self::is_answered`].
    awaited: usize,
    /// What has ended the connection.
    error: Option<ErrorKind>,
}

impl Flow {
    /// Starts to connect, in the calling thread's namespace.
    pub fn open(client: Client, source_port: u16) -> Result<Self> {
        let socket_type = if client.kind == Kind::Tcp {
            Type::STREAM
        } else {
            Type::DGRAM
        };
        let socket = Socket::new(
            Domain::for_address(client.target),
            socket_type.nonblocking(),
            None,
        )?;
        // Closing with a reset leaves nothing for a handover to wait for.
        socket.set_linger(Some(Duration::ZERO))?;

        // A local client leaves the choice of its address to the routes, which are under test.
        let source = match (client.local_host(), client.address) {
            (None, address) => address,
            (Some(_), IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
            (Some(_), IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        };
        socket.bind(&SocketAddr::new(source, source_port).into())?;

        let error = match socket.connect(&client.target.into()) {
            Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => {
                Some(error.kind())
            }
            _ => None,
        };
        Ok(Self {
            client,
            source_port,
            owner: None,
            previous_owner: None,
            was_idle: false,
            socket,
            replies: Vec::new(),
            step_start: 0,
            awaited: 0,
            error,
        })
    }

    pub fn send(&mut self) {
        let body = match self.client.kind {
            Kind::FragmentedRequest => "x".repeat(LARGE_BYTES),
            Kind::FragmentedReply => WANTS_LARGE_REPLY.to_owned(),
            Kind::Tcp | Kind::Udp => String::new(),
        };

        let request = format!("{} {body}\n", self.replies.len());
        match self.socket.send(request.as_bytes()) {
            Err(error) if self.client.kind == Kind::Tcp => self.note_error(error.kind()),
            // A datagram that cannot be sent counts as lost.
            _ => self.replies.push(Vec::new()),
        }
    }

    pub fn receive(&mut self) {
        let mut buffer = [0; BUFFER_BYTES];
        let error = loop {
            match self.socket.read(&mut buffer) {
                Ok(0) => break ErrorKind::UnexpectedEof,
                Ok(length) => self.note_replies(&String::from_utf8_lossy(&buffer[..length])),
                Err(error) => break error.kind(),
            }
        };
        self.note_error(error);
    }

    /// Makes [`Self::is_answered`] ignore the requests so far.
    pub fn await_new_reply(&mut self) {
        self.awaited = self.replies.len();
    }

    /// Returns whether the flow was opened after the latest step.
    pub fn is_new(&self) -> bool {
        self.awaited == 0
    }

    pub fn has_asked(&self) -> bool {
        self.replies.len() > self.awaited
    }

    pub fn is_answered(&self) -> bool {
        self.replies[self.awaited..]
            .iter()
            .any(|names| !names.is_empty())
    }

    /// Returns whether the flow was open during the step, and got exactly one reply after it.
    pub fn has_recovered(&self) -> bool {
        !self.is_new() && self.is_answered() && self.replies[self.latest_reply()].len() == 1
    }

    pub fn has_ended(&self) -> bool {
        self.error.is_some()
    }

    /// Forgets what happened before the latest reply, which still shows who serves the flow.
    pub fn start_step(&mut self) {
        self.step_start = self.latest_reply();
        if let Some(names) = self.replies.get_mut(self.step_start) {
            names.truncate(1);
        }
    }

    /// Returns the machines that have served the flow in this step, in order.
    pub fn servers(&self) -> Vec<&str> {
        let first_replies = self.replies[self.step_start..]
            .iter()
            .filter_map(|names| names.first());
        let mut servers: Vec<&str> = first_replies.map(String::as_str).collect();
        servers.dedup();
        servers
    }

    /// Counts this step's requests that got several replies.
    pub fn duplicates(&self) -> usize {
        self.replies[self.step_start..]
            .iter()
            .filter(|names| names.len() > 1)
            .count()
    }

    /// Counts this step's requests that got no reply, although a later one did.
    pub fn losses(&self) -> usize {
        let overtaken = &self.replies[self.step_start..self.latest_reply()];
        overtaken.iter().filter(|names| names.is_empty()).count()
    }

    fn latest_reply(&self) -> usize {
        self.replies
            .iter()
            .rposition(|names| !names.is_empty())
            .unwrap_or(0)
    }

    fn note_replies(&mut self, text: &str) {
        for line in text.lines() {
            let mut words = line.split(' ');
            let number = words.next().and_then(|word| word.parse::<usize>().ok());
            if let Some(names) = number.and_then(|number| self.replies.get_mut(number)) {
                names.extend(words.next().map(str::to_owned));
            }
        }
    }

    /// An ICMP error does not end a UDP flow.
    fn note_error(&mut self, error: ErrorKind) {
        if error != ErrorKind::WouldBlock && self.client.kind == Kind::Tcp {
            self.error.get_or_insert(error);
        }
    }
}

impl fmt::Display for Flow {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = SocketAddr::new(self.client.address, self.source_port);
        write!(out, "{source} > {}, replies:", self.client.target)?;

        for run in self.replies[self.step_start..].chunk_by(|one, next| one == next) {
            let names = if run[0].is_empty() {
                "none".to_owned()
            } else {
                run[0].join("+")
            };
            write!(out, " {}×{names}", run.len())?;
        }

        match self.error {
            Some(error) => write!(out, ", {error}"),
            None => Ok(()),
        }
    }
}

//! A connection that sends only on request, so that a test decides which host sees each segment.

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use socket2::{Domain, Socket, Type};

use super::{PORT, socket};
use crate::network::netns::Netns;
use crate::network::topology::addr;

/// Timeout for a reply. It covers TCP's retransmission backoff after a stall of half that time.
const TIMEOUT: Duration = Duration::from_mins(1);

/// A connection to the [`super::EchoServer`] at a VIP. Dropping it resets the connection and frees
/// its port at once.
#[derive(Debug)]
pub struct Session {
    stream: TcpStream,
    client: SocketAddr,
    host: u8,
    sent: u8,
}

impl Session {
    /// Connects from `client` to the VIP of the same IP version. Port 0 selects a free port.
    ///
    /// # Errors
    /// Returns an error if no host accepts the connection.
    pub fn open(clients: &Netns, client: SocketAddr) -> Result<Self> {
        let vip: IpAddr = if client.is_ipv4() {
            addr::VIP4.into()
        } else {
            addr::VIP6.into()
        };
        let socket = clients.within(|| {
            Ok(Socket::new(
                Domain::for_address(client),
                Type::STREAM,
                None,
            )?)
        })?;
        socket.set_tcp_nodelay(true)?;
        socket.set_linger(Some(Duration::ZERO))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket
            .bind(&client.into())
            .with_context(|| format!("could not bind to {client}"))?;
        socket
            .connect_timeout(&SocketAddr::new(vip, PORT).into(), TIMEOUT)
            .with_context(|| format!("{client} could not connect"))?;
        let (mut stream, mut host) = (TcpStream::from(socket), [0]);
        stream
            .read_exact(&mut host)
            .with_context(|| format!("{client} got no greeting"))?;
        Ok(Self {
            client: stream.local_addr()?,
            stream,
            host: host[0],
            sent: 0,
        })
    }

    /// Returns the client's address and port.
    #[must_use]
    pub fn client(&self) -> SocketAddr {
        self.client
    }

    /// Returns the number of the host that accepted the connection.
    #[must_use]
    pub fn host(&self) -> u8 {
        self.host
    }

    /// Sends one byte without waiting for its echo.
    ///
    /// # Errors
    /// Returns an error if the connection is broken.
    pub fn send(&mut self) -> Result<()> {
        self.sent = self.sent.wrapping_add(1);
        self.stream
            .write_all(&[self.sent])
            .with_context(|| format!("{self} is broken"))
    }

    /// Waits for the echo of the byte that was sent last.
    ///
    /// # Errors
    /// Returns an error if the connection breaks, or if no echo or a wrong one arrives.
    pub fn expect_echo(&mut self) -> Result<()> {
        let byte = self.read().with_context(|| format!("{self} got no echo"))?;
        ensure!(
            byte == self.sent,
            "{self} sent {} and received {byte}",
            self.sent
        );
        Ok(())
    }

    /// Sends one byte and waits for its echo.
    ///
    /// # Errors
    /// See [`Self::expect_echo`].
    pub fn exchange(&mut self) -> Result<()> {
        self.send()?;
        self.expect_echo()
    }

    /// Checks that the connection is open and that no reply has arrived.
    ///
    /// # Errors
    /// Returns an error that says what has arrived.
    pub fn expect_silence(&mut self) -> Result<()> {
        self.stream.set_nonblocking(true)?;
        let result = self.read();
        self.stream.set_nonblocking(false)?;
        match result {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error).with_context(|| format!("{self} is broken")),
            Ok(_) => bail!("{self} got a reply"),
        }
    }

    /// Waits for a reset, and returns the number of segments that the client has retransmitted.
    ///
    /// # Errors
    /// Returns an error if something else arrives, or nothing.
    pub fn expect_reset(&mut self) -> Result<u32> {
        match self.read() {
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {
                Ok(socket::info(&self.stream)?.retransmitted)
            }
            other => bail!("{self} was not reset: {other:?}"),
        }
    }

    fn read(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        self.stream.read_exact(&mut byte).map(|()| byte[0])
    }
}

impl fmt::Display for Session {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the connection from {} to h{}", self.client, self.host)
    }
}

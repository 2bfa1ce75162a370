//! The clients' flows, and what becomes of them.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use onemac_test_env::addr;
use socket2::{Domain, Socket, Type};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub fn choose<T>(self, v4: T, v6: T) -> T {
        match self {
            Self::V4 => v4,
            Self::V6 => v6,
        }
    }

    pub fn vip(self) -> IpAddr {
        self.choose(addr::VIP4.into(), addr::VIP6.into())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    pub const ALL: [Self; 2] = [Self::Tcp, Self::Udp];

    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// A subnet of clients. Its name is only the part that it usually plays in a firewall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Office = 1,
    Public,
    Banned,
}

impl Group {
    pub const ALL: [Self; 3] = [Self::Office, Self::Public, Self::Banned];
    pub const SIZE: u8 = 8;

    pub fn client(self, family: Family, index: u8) -> IpAddr {
        let last = self as u8 * Self::SIZE + index;
        family.choose(
            Ipv4Addr::new(198, 18, 1, last).into(),
            Ipv6Addr::new(0x2001, 0xdb8, 0x100, 0, 0, 0, 1, last.into()).into(),
        )
    }

    pub fn subnet(self, family: Family) -> String {
        format!("{}/{}", self.client(family, 0), family.choose(29, 125))
    }
}

/// How the cluster serves a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    Local,
    Direct,
    Nat,
}

impl Method {
    pub const ALL: [Self; 3] = [Self::Local, Self::Direct, Self::Nat];

    /// The last local port is in no service's list, so it belongs to `default`.
    pub fn ports(self) -> [u16; 3] {
        match self {
            Self::Local => [1001, 1002, 1003],
            Self::Direct => [2001, 2002, 2003],
            Self::Nat => [3001, 3002, 3003],
        }
    }
}

pub fn service_ports() -> Vec<u16> {
    Method::ALL.into_iter().flat_map(Method::ports).collect()
}

/// A kind of flow. Its destination is either a VIP or one of the host's own addresses.
#[derive(Clone, Copy, Debug)]
pub struct Flow {
    pub method: Method,
    pub protocol: Protocol,
    pub family: Family,
    pub group: Group,
    pub client: IpAddr,
    pub port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Holds the name and the port of the server.
    Served(String),
    Rejected,
    Dropped,
    /// The first request was answered, but the second was not, or a reply came twice.
    Broken(String),
}

impl Outcome {
    pub fn is_served(&self) -> bool {
        matches!(self, Self::Served(_))
    }

    pub fn is_refused(&self) -> bool {
        matches!(self, Self::Rejected | Self::Dropped)
    }
}

impl Flow {
    /// Creates the client's socket, in the namespace of the calling thread.
    pub fn bind(&self, patience: Duration) -> Result<Client> {
        let source = SocketAddr::new(self.client, 0);
        let kind = match self.protocol {
            Protocol::Tcp => Type::STREAM,
            Protocol::Udp => Type::DGRAM,
        };

        let socket = Socket::new(Domain::for_address(source), kind, None)?;
        socket
            .bind(&source.into())
            .with_context(|| format!("could not bind to {source}"))?;
        socket.set_read_timeout(Some(patience))?;
        Ok(Client {
            socket,
            port: self.port,
            patience,
            requests: 0,
        })
    }

    /// Opens the flow and makes two requests, because a director treats the first packet apart.
    pub fn attempt(&self, destination: IpAddr, patience: Duration) -> Result<Outcome> {
        let mut client = self.bind(patience)?;
        let server = match client.open(destination) {
            Ok(server) => server,
            Err(error) => return refusal(error),
        };

        Ok(match client.request() {
            Ok(second) if second == server => Outcome::Served(server),
            second => Outcome::Broken(format!("{server}, and then {second:?}")),
        })
    }
}

fn refusal(error: io::Error) -> Result<Outcome> {
    match error.kind() {
        ErrorKind::TimedOut | ErrorKind::WouldBlock => Ok(Outcome::Dropped),
        ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable | ErrorKind::PermissionDenied => {
            Ok(Outcome::Rejected)
        }
        ErrorKind::ConnectionReset | ErrorKind::InvalidData => {
            Ok(Outcome::Broken(error.to_string()))
        }
        _ => Err(error.into()),
    }
}

/// The client's end of a flow.
pub struct Client {
    socket: Socket,
    port: u16,
    patience: Duration,
    requests: u8,
}

impl Client {
    /// Connects and makes the first request.
    pub fn open(&mut self, destination: IpAddr) -> io::Result<String> {
        let server = SocketAddr::new(destination, self.port);
        if let Err(error) = self.socket.connect_timeout(&server.into(), self.patience) {
            // An ICMP error that arrives during the call of connect is only noted, until the next SYN.
            return Err(self.socket.take_error()?.unwrap_or(error));
        }
        self.request()
    }

    /// Sends the next request, and returns the name of the server that has answered it.
    pub fn request(&mut self) -> io::Result<String> {
        self.requests = self.requests.wrapping_add(1);
        self.socket.write_all(&[self.requests])?;

        let mut reply = [0; 64];
        let length = self.socket.read(&mut reply)?;
        match &reply[..length] {
            [number, name @ ..] if *number == self.requests => {
                Ok(String::from_utf8_lossy(name).into_owned())
            }
            other => Err(io::Error::new(
                ErrorKind::InvalidData,
                format!("request {} got the reply {other:?}", self.requests),
            )),
        }
    }
}

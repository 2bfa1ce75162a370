//! The server on every machine. It replies to the line `NUMBER …` with `NUMBER NAME`.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::thread;

use anyhow::Result;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn6, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use onemac_test_env::Netns;
use socket2::{Domain, Socket, Type};

use super::{BUFFER_BYTES, LARGE_BYTES, WANTS_LARGE_REPLY};

/// The epoll token that ends the thread. Each socket's token is its file descriptor.
const STOP: u64 = u64::MAX;

/// Serves TCP and UDP on all addresses from one thread, until it is dropped.
pub struct Responder {
    _stops_when_closed: UnixStream,
}

impl Responder {
    pub fn start(netns: &Netns, name: &str, ports: &[u16]) -> Result<Self> {
        let mut server = Server {
            name: name.to_owned(),
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            sockets: BTreeMap::new(),
        };
        netns.within(|| ports.iter().try_for_each(|port| server.listen(*port)))?;

        let (handle, stop) = UnixStream::pair()?;
        server
            .epoll
            .add(&stop, EpollEvent::new(EpollFlags::EPOLLIN, STOP))?;
        thread::spawn(move || {
            server.run();
            drop(stop);
        });
        Ok(Self {
            _stops_when_closed: handle,
        })
    }
}

enum Role {
    Listener,
    Connection,
    Datagrams,
}

struct Server {
    name: String,
    epoll: Epoll,
    sockets: BTreeMap<u64, (Socket, Role)>,
}

impl Server {
    fn listen(&mut self, port: u16) -> Result<()> {
        let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into();

        let listener = Socket::new(Domain::IPV6, Type::STREAM, None)?;
        listener.set_reuse_address(true)?;
        listener.bind(&address)?;
        listener.listen(1024)?;
        self.watch(listener, Role::Listener)?;

        let datagrams = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        setsockopt(&datagrams, sockopt::Ipv6RecvPacketInfo, &true)?;
        setsockopt(&datagrams, sockopt::RcvBufForce, &(4 << 20))?;
        datagrams.bind(&address)?;
        Ok(self.watch(datagrams, Role::Datagrams)?)
    }

    fn watch(&mut self, socket: Socket, role: Role) -> io::Result<()> {
        let token = socket.as_raw_fd().unsigned_abs().into();
        socket.set_nonblocking(true)?;
        self.epoll
            .add(&socket, EpollEvent::new(EpollFlags::EPOLLIN, token))?;
        self.sockets.insert(token, (socket, role));
        Ok(())
    }

    fn run(&mut self) {
        let mut events = [EpollEvent::empty(); 32];
        loop {
            let count = self
                .epoll
                .wait(&mut events, EpollTimeout::NONE)
                .unwrap_or(0);
            for event in &events[..count] {
                if event.data() == STOP {
                    return;
                }
                // The client notices a missing reply, and reports it.
                let _ = self.serve(event.data());
            }
        }
    }

    fn serve(&mut self, token: u64) -> io::Result<()> {
        match &self.sockets[&token] {
            (socket, Role::Listener) => self.watch(socket.accept()?.0, Role::Connection),
            (socket, Role::Datagrams) => self.reply_to_datagram(socket),
            (socket, Role::Connection) => {
                if self.reply_on_connection(socket).is_err() {
                    self.epoll.delete(socket)?;
                    self.sockets.remove(&token);
                }
                Ok(())
            }
        }
    }

    fn reply_on_connection(&self, mut socket: &Socket) -> io::Result<()> {
        let mut buffer = [0; BUFFER_BYTES];
        match socket.read(&mut buffer)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            length => socket.write_all(self.replies(&buffer[..length]).as_bytes()),
        }
    }

    /// Replies from the address that the request was sent to.
    fn reply_to_datagram(&self, socket: &Socket) -> io::Result<()> {
        let mut buffer = [0; BUFFER_BYTES];
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let mut control = nix::cmsg_space!(nix::libc::in6_pktinfo);
        let request = recvmsg::<SockaddrIn6>(
            socket.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::empty(),
        )?;

        let Some(ControlMessageOwned::Ipv6PacketInfo(mut source)) = request.cmsgs()?.next() else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        source.ipi6_ifindex = 0;
        let client = request.address;
        let length = request.bytes;

        let reply = self.replies(&buffer[..length]);
        sendmsg(
            socket.as_raw_fd(),
            &[IoSlice::new(reply.as_bytes())],
            &[ControlMessage::Ipv6PacketInfo(&source)],
            MsgFlags::empty(),
            client.as_ref(),
        )?;
        Ok(())
    }

    fn replies(&self, requests: &[u8]) -> String {
        let reply = |request: &str| {
            let (number, rest) = request.split_once(' ').unwrap_or_default();
            let padding = if rest == WANTS_LARGE_REPLY {
                LARGE_BYTES
            } else {
                0
            };
            format!("{number} {} {}\n", self.name, "x".repeat(padding))
        };
        String::from_utf8_lossy(requests)
            .lines()
            .map(reply)
            .collect()
    }
}

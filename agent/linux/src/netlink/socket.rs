//! Sends one request at a time, and waits for its replies.

use std::io::{self, Read};
use std::ops::ControlFlow;

use nix::errno::Errno;
use nix::libc;
use socket2::{Domain, Type};

use super::{encode_request, messages};

/// The kernel never makes one part of a dump larger than this.
const DATAGRAM_BYTES: usize = 32 * 1024;

/// What the kernel sends in reply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// Only whether the request has succeeded.
    Acknowledgement,
    /// One message.
    Object,
    /// Any number of messages.
    Dump,
}

/// Why a request has failed.
#[derive(Debug)]
pub enum Error {
    /// The kernel has rejected it.
    Kernel(Errno),
    /// It could not be sent, or its replies could not be read.
    Socket(io::Error),
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Kernel(errno) => errno.into(),
            Error::Socket(error) => error,
        }
    }
}

/// A socket to the kernel, in the network namespace where it was opened.
pub struct Socket {
    socket: socket2::Socket,
    buffer: Vec<u8>,
    sequence: u32,
}

impl Socket {
    /// Opens a socket for one of the `NETLINK_*` protocols.
    pub fn open(protocol: i32) -> io::Result<Self> {
        let domain = Domain::from(libc::AF_NETLINK);
        Ok(Self {
            socket: socket2::Socket::new(domain, Type::DGRAM, Some(protocol.into()))?,
            buffer: vec![0; DATAGRAM_BYTES],
            sequence: 0,
        })
    }

    /// Sends a request, and returns the payloads of its replies.
    pub fn request(
        &mut self,
        kind: u16,
        expect: Expect,
        payload: &[u8],
    ) -> Result<Vec<Vec<u8>>, Error> {
        let mut replies = Vec::new();
        self.visit_replies(kind, expect, payload, |reply| {
            replies.push(reply.to_vec());
            ControlFlow::Continue(())
        })?;
        Ok(replies)
    }

    /// Sends a request, and passes on the payloads of its replies as they arrive. If `visit` breaks
    /// off a dump, the kernel refuses further dumps on this socket.
    pub(crate) fn visit_replies(
        &mut self,
        kind: u16,
        expect: Expect,
        payload: &[u8],
        mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        self.send(kind, expect, payload).map_err(Error::Socket)?;
        let sequence = self.sequence;

        loop {
            let datagram = self.receive().map_err(Error::Socket)?;
            for message in messages(datagram).filter(|message| message.sequence == sequence) {
                if let Some(status) = message.status() {
                    return status.map_err(Error::Kernel);
                }
                if visit(message.payload).is_break() || expect == Expect::Object {
                    return Ok(());
                }
            }
        }
    }

    fn send(&mut self, kind: u16, expect: Expect, payload: &[u8]) -> io::Result<()> {
        let flags = match expect {
            Expect::Acknowledgement => libc::NLM_F_ACK,
            Expect::Object => 0,
            Expect::Dump => libc::NLM_F_DUMP,
        };

        self.sequence = self.sequence.wrapping_add(1);
        let request = encode_request(kind, flags, self.sequence, payload);
        self.socket.send(&request).map(drop)
    }

    fn receive(&mut self) -> io::Result<&[u8]> {
        let length = self.socket.read(&mut self.buffer)?;
        Ok(&self.buffer[..length])
    }
}

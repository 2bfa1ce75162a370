//! The netlink socket, which sends transactions and receives replies.
//!
//! nf_tables processes a request synchronously. When `send` returns, the replies (or the first part
//! of a dump) are already in the receive buffer. Reads therefore never block, and an empty buffer
//! means that there are no more replies.

use std::{
    io,
    os::fd::{AsRawFd, BorrowedFd},
};

use mnl::mnl_sys;
use nftnl::nftnl_sys::libc;
use nix::{
    errno::Errno,
    fcntl::{FcntlArg, FdFlag, OFlag, fcntl},
    sys::socket::{getsockopt, setsockopt, sockopt},
};
use onemac_linux::netlink::{self, Message};

use super::{
    Error,
    commits::Effect,
    error::Object,
    object::TableId,
    transaction::{FinishedTransaction, Scratch},
};

/// Size of the read buffer. Replies arrive in messages of at most 32 KiB.
const RECEIVE_BYTES: usize = 64 * 1024;
/// Size of the socket's receive buffer. An error reply is 36 bytes but occupies several hundred in
/// the socket. A batch has at most a few hundred messages, and dumps are read incrementally.
const RECEIVE_BUFFER: usize = 1024 * 1024;
/// Maximum number of attempts for a transaction that the kernel wants retried.
const ATTEMPTS: u32 = 5;
/// Type of the message that announces a new generation. The upper byte is the subsystem.
const NEW_GENERATION: i32 = (libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_NEWGEN;

pub(crate) struct Socket {
    socket: mnl::Socket,
    buffer: Vec<u32>,
    scratch: Scratch,
    sequence: u32,
    send_buffer: usize,
    /// The size beyond which the send buffer cannot grow, if there is one.
    pub(crate) send_limit: Option<usize>,
}

/// Outcome of a dump of kernel objects.
enum Dump {
    Consistent,
    /// A transaction was committed during the dump, so the objects are inconsistent.
    Interrupted,
}

/// How many messages the kernel sends in reply to a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replies {
    One,
    UntilDone,
}

impl Socket {
    pub(super) fn open() -> Result<Self, Error> {
        let socket = mnl::Socket::new(mnl::Bus::Netfilter).map_err(Error::Open)?;
        let mut this = Self {
            socket,
            buffer: vec![0; RECEIVE_BYTES / size_of::<u32>()],
            scratch: Scratch::new(),
            sequence: 0,
            send_buffer: 0,
            send_limit: None,
        };

        fcntl(this.fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK))
            .map_err(option_error("O_NONBLOCK"))?;
        // libmnl does not set close-on-exec, so child processes would inherit the socket.
        fcntl(this.fd(), FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))
            .map_err(option_error("FD_CLOEXEC"))?;
        // By default, error replies include a full copy of the rejected message.
        this.cap_acknowledgements()
            .map_err(option_error("NETLINK_CAP_ACK"))?;

        this.grow_send_buffer(256 * 1024)?;
        setsockopt(&this.fd(), sockopt::RcvBufForce, &RECEIVE_BUFFER)
            .or_else(|_| setsockopt(&this.fd(), sockopt::RcvBuf, &RECEIVE_BUFFER))
            .map_err(option_error("SO_RCVBUF"))?;
        Ok(this)
    }

    /// Continues with a duplicate of another netfilter socket, which has the same options.
    pub(crate) fn replace_with(&self, other: BorrowedFd<'_>) -> Result<(), Error> {
        // SAFETY: both descriptors are open, and the one that is replaced belongs to `self`.
        let result =
            unsafe { libc::dup3(other.as_raw_fd(), self.socket.as_raw_fd(), libc::O_CLOEXEC) };
        Errno::result(result).map_err(|errno| Error::Open(errno.into()))?;
        Ok(())
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor stays open for the lifetime of the socket, which outlives the
        // borrow.
        unsafe { BorrowedFd::borrow_raw(self.socket.as_raw_fd()) }
    }

    fn cap_acknowledgements(&self) -> nix::Result<()> {
        let on: libc::c_int = 1;
        // SAFETY: the socket is open, and the option takes an int.
        let result = unsafe {
            mnl_sys::mnl_socket_setsockopt(
                self.socket.as_raw_socket(),
                libc::NETLINK_CAP_ACK,
                (&raw const on).cast_mut().cast(),
                size_of_val(&on) as libc::socklen_t,
            )
        };
        Errno::result(result).map(drop)
    }

    /// Grows the send buffer to fit a transaction of `bytes` bytes, because it must be sent in a
    /// single call.
    fn grow_send_buffer(&mut self, bytes: usize) -> Result<(), Error> {
        // The kernel reserves 32 bytes of the buffer.
        let wanted = (bytes + 4096).next_power_of_two();
        if wanted <= self.send_buffer {
            return Ok(());
        }

        // Root in an unprivileged container may change nftables, but may not exceed
        // `net.core.wmem_max`.
        let is_limited = setsockopt(&self.fd(), sockopt::SndBufForce, &wanted).is_err();
        if is_limited {
            setsockopt(&self.fd(), sockopt::SndBuf, &(libc::c_int::MAX as usize))
                .map_err(option_error("SO_SNDBUF"))?;
        }

        self.send_buffer =
            getsockopt(&self.fd(), sockopt::SndBuf).map_err(option_error("SO_SNDBUF"))?;
        self.send_limit = is_limited.then_some(self.send_buffer);
        Ok(())
    }

    /// Returns the first sequence number of the next transaction.
    pub(super) fn next_sequence(&mut self) -> u32 {
        // Reset long before wrapping, so that sequence numbers always increase within a
        // transaction.
        if self.sequence > u32::MAX / 2 {
            self.sequence = 0;
        }
        self.sequence + 1
    }

    /// Sends a transaction and reads the kernel's replies.
    pub(super) fn commit(
        &mut self,
        transaction: &FinishedTransaction,
        what: &str,
    ) -> Result<Effect, Error> {
        let mut attempt = 1;
        loop {
            match self.commit_once(transaction, what) {
                // The ruleset changed while the kernel was validating the transaction, so it must
                // be retried.
                Err(Error::Rejected {
                    errno: Errno::EAGAIN | Errno::EINTR,
                    ..
                }) if attempt < ATTEMPTS => {
                    attempt += 1;
                }
                result => return result,
            }
        }
    }

    fn commit_once(
        &mut self,
        transaction: &FinishedTransaction,
        what: &str,
    ) -> Result<Effect, Error> {
        self.sequence = transaction.sequences().end;
        self.grow_send_buffer(transaction.buffer.len())?;
        self.send(&transaction.buffer, what)?;
        self.read_commit_result(transaction, what)
    }

    /// Reads all replies to a transaction, and returns the error of its first rejected message.
    fn read_commit_result(
        &mut self,
        transaction: &FinishedTransaction,
        what: &str,
    ) -> Result<Effect, Error> {
        let mut acknowledged = false;
        let mut has_changed = transaction.always_changes;
        let mut rejected: Vec<(u32, Errno)> = Vec::new();
        let mut lost = false;
        loop {
            let outcome = receive(&self.socket, &mut self.buffer, |message| {
                let sequence = message.sequence;
                if !transaction.sequences().contains(&sequence) {
                    return;
                }

                match message.status() {
                    Some(Ok(())) => acknowledged |= sequence == transaction.acknowledged,
                    Some(Err(errno)) => rejected.push((sequence, errno)),
                    None => has_changed |= i32::from(message.kind) == NEW_GENERATION,
                }
            });

            match outcome {
                Ok(()) => {}
                Err(Errno::EAGAIN) => break,
                Err(Errno::ENOBUFS) => lost = true,
                Err(errno) => return Err(receive_error(what, errno)),
            }
        }

        match rejected.iter().min_by_key(|(sequence, _)| *sequence) {
            Some((sequence, errno)) => Err(transaction.error_for(*sequence, *errno)),
            None if acknowledged && has_changed => Ok(Effect::NewGeneration),
            None if acknowledged => Ok(Effect::NoChange),
            None if lost => Err(Error::RepliesLost { what: what.into() }),
            None => Err(Error::NoReply { what: what.into() }),
        }
    }

    /// Queries the kernel for objects and calls `each` with a pointer to each complete reply
    /// message. There are multiple replies if `flags` includes `NLM_F_DUMP`, and otherwise one.
    /// Returns `Ok(false)` if the object does not exist.
    pub(super) fn query(
        &mut self,
        what: &str,
        kind: i32,
        table_id: TableId<'_>,
        flags: i32,
        fill: impl Fn(&mut Scratch),
        each: &mut dyn FnMut(*const libc::nlmsghdr) -> bool,
    ) -> Result<bool, Error> {
        self.sequence = self.next_sequence();
        self.scratch
            .start_message(kind, table_id.family_number(), flags, self.sequence);
        fill(&mut self.scratch);
        self.send(self.scratch.message(), what)?;

        let is_dump = flags & libc::NLM_F_DUMP == libc::NLM_F_DUMP;
        let replies = if is_dump {
            Replies::UntilDone
        } else {
            Replies::One
        };
        let mut readable = true;
        let exists = self.read_replies(what, Object::Batch, replies, &mut |message| {
            readable &= each(message.bytes.as_ptr().cast());
        })?;
        if readable {
            Ok(exists)
        } else {
            Err(Error::MalformedReply { what: what.into() })
        }
    }

    /// Requests a dump from another netfilter subsystem and calls `each` with the payload of each
    /// reply. The upper byte of `kind` is the subsystem ID.
    pub(super) fn dump(
        &mut self,
        what: &str,
        object: Object,
        kind: u16,
        payload: &[u8],
        each: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        self.send_plain(what, kind, libc::NLM_F_DUMP, payload)?;
        self.read_replies(what, object, Replies::UntilDone, &mut |message| {
            each(message.payload);
        })?;
        Ok(())
    }

    /// Sends a command to the kernel. Returns whether the object it refers to existed.
    pub(super) fn send_command(
        &mut self,
        what: &str,
        object: Object,
        kind: u16,
        payload: &[u8],
    ) -> Result<bool, Error> {
        self.send_plain(what, kind, libc::NLM_F_ACK, payload)?;
        self.read_replies(what, object, Replies::One, &mut |_| {})
    }

    fn send_plain(
        &mut self,
        what: &str,
        kind: u16,
        flags: i32,
        payload: &[u8],
    ) -> Result<(), Error> {
        self.sequence = self.next_sequence();
        let message = netlink::encode_request(kind, flags, self.sequence, payload);
        self.send(&message, what)
    }

    /// Passes the replies to the last request to `each`. Returns `false` if the object does not
    /// exist. A dump that a concurrent change has interrupted is read to its end and then fails.
    /// `what` and `object` only describe the request in errors.
    fn read_replies(
        &mut self,
        what: &str,
        object: Object,
        replies: Replies,
        each: &mut dyn FnMut(&Message<'_>),
    ) -> Result<bool, Error> {
        let sequence = self.sequence;
        let mut done = false;
        let mut state = Dump::Consistent;
        let mut rejected = None;

        while !done {
            let outcome = receive(&self.socket, &mut self.buffer, |message| {
                if message.sequence != sequence {
                    return;
                }
                if message.flags & NLM_F_DUMP_INTR != 0 {
                    state = Dump::Interrupted;
                }

                match message.status() {
                    Some(status) => {
                        done = true;
                        rejected = status.err();
                    }
                    None => {
                        each(&message);
                        done |= replies == Replies::One;
                    }
                }
            });

            match outcome {
                Ok(()) => {}
                Err(Errno::EAGAIN) => return Err(Error::NoReply { what: what.into() }),
                Err(errno) => return Err(receive_error(what, errno)),
            }
        }

        match (rejected, state) {
            (Some(Errno::ENOENT), _) => Ok(false),
            (Some(Errno::EINTR), _) | (None, Dump::Interrupted) => {
                Err(receive_error(what, Errno::EINTR))
            }
            (Some(errno), _) => Err(super::error::from_errno(object, what.into(), errno)),
            (None, Dump::Consistent) => Ok(true),
        }
    }

    fn send(&self, bytes: &[u8], what: &str) -> Result<(), Error> {
        loop {
            match self.socket.send(bytes) {
                Ok(_) => return Ok(()),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.raw_os_error() == Some(libc::EMSGSIZE) => {
                    return Err(Error::TooLarge {
                        what: what.into(),
                        bytes: bytes.len(),
                    });
                }
                Err(source) => {
                    return Err(Error::Send {
                        what: what.into(),
                        source,
                    });
                }
            }
        }
    }
}

/// From linux/netlink.h. libc does not define it for all targets.
const NLM_F_DUMP_INTR: u16 = 0x10;

/// Performs one read and calls `each` for every message received. The buffer's type aligns the
/// messages for libnftnl.
fn receive(
    socket: &mnl::Socket,
    buffer: &mut [u32],
    mut each: impl FnMut(Message<'_>),
) -> Result<(), Errno> {
    // SAFETY: it is always valid to read and write integers as bytes.
    let (_, bytes, _) = unsafe { buffer.align_to_mut::<u8>() };
    let messages = loop {
        match socket.recv_raw(bytes) {
            Ok(len) => break netlink::messages(&bytes[..len]),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(errno_of(e)),
        }
    };

    for message in messages {
        each(message);
    }
    Ok(())
}

fn errno_of(error: io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))
}

fn option_error(option: &'static str) -> impl Fn(Errno) -> Error {
    move |errno| Error::SocketOption { option, errno }
}

fn receive_error(what: &str, errno: Errno) -> Error {
    Error::Receive {
        what: what.into(),
        source: errno.into(),
    }
}

#[cfg(test)]
impl Socket {
    /// Gives the socket the send buffer that it would have in an unprivileged container.
    pub(crate) fn limit_as_in_container(&mut self) {
        const DEFAULT_WMEM_MAX: usize = 212_992;

        setsockopt(&self.fd(), sockopt::SndBufForce, &DEFAULT_WMEM_MAX).unwrap();
        self.send_limit = Some(getsockopt(&self.fd(), sockopt::SndBuf).unwrap());
        self.send_buffer = usize::MAX;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprivileged_socket_gets_the_largest_buffer_and_names_the_sysctl() {
        let unprivileged = std::thread::spawn(|| {
            // SAFETY: the call takes no pointers. Unlike libc's wrapper, it affects only this
            // thread. It fails if the thread has no privileges to give up.
            unsafe { libc::syscall(libc::SYS_setresuid, 65_534, 65_534, 65_534) };
            let socket = Socket::open().unwrap();
            let allowed = std::fs::read_to_string("/proc/sys/net/core/wmem_max").unwrap();
            // The kernel doubles the size.
            let limit = 2 * allowed.trim().parse::<usize>().unwrap();
            assert_eq!(socket.send_limit, Some(limit));
            let error = socket
                .send(&vec![0; limit], "install the ruleset")
                .unwrap_err()
                .to_string();
            assert!(error.contains("sysctl -w net.core.wmem_max="), "{error}");
        });
        unprivileged.join().unwrap();
    }
}
